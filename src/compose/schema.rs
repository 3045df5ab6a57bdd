//! Checks a Compose file against the tables in [`super::keys`].
//!
//! Structure is checked in each file as it is written, because a merge could hide a mistake. Values are
//! checked after interpolation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use maelstrom_model::suggest::{did_you_mean, nearest};

use super::diagnostics::Diagnostics;
use super::keys::{KeySupport, SERVICE_KEYS, TOP_LEVEL_KEYS};
use super::yaml::{Node, Value};

/// All keys, by their path from the top of a file.
static KEYS: LazyLock<BTreeMap<String, (Shape, KeySupport)>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    for (prefix, table) in [("", TOP_LEVEL_KEYS), (".services.*", SERVICE_KEYS)] {
        for (keys, support) in table {
            for key in keys.split(' ') {
                let (path, shape) = key.split_once(':').unwrap_or((key, "text"));
                all.insert(format!("{prefix}.{path}"), (Shape(shape), *support));
            }
        }
    }
    all
});

/// The forms that a value may have, in the syntax of [`SERVICE_KEYS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape(&'static str);

impl Shape {
    const ANY: Self = Self("any");
    pub(super) const COMMAND: Self = Self("command");
    pub(super) const LIST_OR_MAP: Self = Self("list|map");
    pub(super) const TEXT_OR_LIST: Self = Self("text|list");

    fn forms(self) -> impl Iterator<Item = &'static str> {
        let is_command = self == Self::COMMAND;
        if is_command { Self::TEXT_OR_LIST } else { self }
            .0
            .split('|')
    }

    fn allows_structure(self, node: &Node) -> bool {
        self.forms().any(|form| match node.value {
            Value::Null => true,
            Value::Text(_) => !["list", "map"].contains(&form),
            Value::List(_) => form == "list",
            Value::Map(_) => form == "map",
        })
    }

    fn allows_word(self, node: &Node) -> bool {
        // An empty variable leaves the default.
        let Some(text) = node.text().filter(|text| !text.is_empty()) else {
            return true;
        };

        // `on-failure` may have a count.
        let word = text.split_once(':').map_or(text, |(word, _)| word);
        self.forms().all(|form| match form {
            "bool" => node.as_bool().is_some(),
            _ => !form.contains(',') || form.split(',').any(|it| it == word),
        })
    }

    fn describe(self) -> String {
        let describe = |form| match form {
            "text" => "a single value".to_owned(),
            "bool" => "`true` or `false`".to_owned(),
            "list" | "map" => format!("a {form}"),
            words => format!("one of {}", words.replace(',', ", ")),
        };
        self.forms().map(describe).collect::<Vec<_>>().join(" or ")
    }
}

/// The place of a value in a file, such as `.services.*.ports[].target`.
#[derive(Debug, Clone, Default)]
pub(super) struct KeyPath(String);

impl KeyPath {
    pub(super) fn service() -> Self {
        Self(".services.*".to_owned())
    }

    /// The path of an entry of the map at this path.
    pub(super) fn child(&self, name: &str) -> Self {
        let has_free_names = self.listed_children().next().is_none() && !self.is_extension();
        Self(format!(
            "{}.{}",
            self.0,
            if has_free_names { "*" } else { name }
        ))
    }

    fn item(&self) -> Self {
        Self(format!("{}[]", self.0))
    }

    /// The names that the map at this path may have. None if it may have any.
    fn listed_children(&self) -> impl Iterator<Item = &'static str> {
        let prefix = format!("{}.", self.0);
        KEYS.range(prefix.clone()..)
            .map_while(move |(path, _)| path.strip_prefix(&prefix))
            .filter(|name| !name.contains(['.', '[', '*']))
    }

    pub(super) fn shape(&self) -> Shape {
        match KEYS.get(&self.0) {
            Some((shape, _)) => *shape,
            None if self.0.is_empty() => Shape("map"),
            None if self.is_extension() => Shape::ANY,
            None => Shape("text"),
        }
    }

    /// Whether the value is in a key that starts with `x-`.
    pub(super) fn is_extension(&self) -> bool {
        self.0.contains(".x-")
    }

    /// The key as users know it, such as `ports.target`.
    pub(super) fn name(&self) -> String {
        let path = self.0.strip_prefix(".services.*.").unwrap_or(&self.0);
        path.trim_start_matches('.')
            .replace("[]", "")
            .replace(".*", "")
    }

    fn mismatch(&self) -> String {
        let part = match self.0.chars().last() {
            Some(']') => "each item of ",
            Some('*') => "each entry of ",
            _ => "",
        };
        format!(
            "{part}`{}` must be {}",
            self.name(),
            self.shape().describe()
        )
    }
}

/// Reports unknown keys, and values of the wrong structure, at and below `path`.
pub(super) fn check_structure(path: &KeyPath, node: &Node, diagnostics: &Diagnostics) {
    let shape = path.shape();
    if shape == Shape::ANY {
        return;
    }

    let is_empty_item = path.0.ends_with(']') && matches!(node.value, Value::Null);
    if is_empty_item || !shape.allows_structure(node) {
        return diagnostics.error(node, path.mismatch());
    }

    if let Value::List(items) = &node.value {
        for item in items {
            check_structure(&path.item(), item, diagnostics);
        }
    }

    let known: Vec<_> = path.listed_children().collect();
    for (name, value) in node.entries() {
        if known.is_empty() || known.contains(&name.as_str()) {
            check_structure(&path.child(name), value, diagnostics);
        } else if !name.starts_with("x-") {
            let key = path.child(name).name();
            let near = did_you_mean(';', nearest(name, known.iter().copied()));
            diagnostics.error(value, format!("{key} is not a valid Compose key{near}"));
        } else if let Some(near) = nearest(name, ["x-maelstrom"]).filter(|near| near != name) {
            diagnostics.warn(value, format!("{name} is ignored; did you mean {near}?"));
        }
    }
}

/// Reports the keys that have no effect, and the words that are not allowed, in an interpolated tree.
pub(super) fn check_values(path: &KeyPath, node: &Node, diagnostics: &Diagnostics) {
    if path.is_extension() || matches!(node.value, Value::Null) {
        return;
    }
    if !path.shape().allows_word(node) {
        return diagnostics.error(node, path.mismatch());
    }

    match KEYS.get(&path.0).map(|(_, support)| support) {
        Some(KeySupport::Harmless) => diagnostics.harmless(&path.name()),
        Some(KeySupport::Ignored(reason)) => {
            diagnostics.warn(node, format!("{} is ignored: {reason}", path.name()));
        }
        Some(KeySupport::Unsupported(reason)) => {
            diagnostics.error(node, format!("{} is not supported: {reason}", path.name()));
        }
        Some(KeySupport::Supported(_)) | None => {
            if let Value::List(items) = &node.value {
                for item in items {
                    check_values(&path.item(), item, diagnostics);
                }
            }
            for (name, value) in node.entries() {
                check_values(&path.child(name), value, diagnostics);
            }
        }
    }
}
