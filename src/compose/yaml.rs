//! A YAML tree with line numbers. Anchors and `<<` merge keys are resolved. Scalars are kept
//! verbatim as strings, unless [`Node::canonicalize_scalar`] is called.
//!
//! This is the only reader of YAML, for Compose files and for the definitions of `put -f`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use maelstrom_model::text::{InvalidText, Text};
use maelstrom_model::units::parse_boolean;
use serde_json::Value as Json;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, StrInput, Tag};

use super::diagnostics::{Diagnostics, Severity, SourceLocation};

/// Maximum tree size in bytes after alias expansion, counting [`NODE_SIZE`] per value. Guards
/// against billion-laughs attacks.
pub(super) const TREE_MAX: usize = 64 << 20;
const NODE_SIZE: usize = 64;

pub(super) const DEPTH_MAX: usize = 64;

/// Maximum documents in a file, each of which costs a merge.
pub(super) const DOCUMENTS_MAX: usize = 64;

#[derive(Debug, Clone)]
pub(super) struct Node {
    /// Source location. For a map value, this is the line of its key.
    pub(super) location: SourceLocation,
    pub(super) value: Value,
    /// Whether the value is tagged `!override` or `!reset`, and so replaces the value from an
    /// earlier file.
    pub(super) replaces: bool,
    /// Whether the value is an unquoted, untagged scalar.
    pub(super) is_plain: bool,
    /// Set if the value comes from an included or extended file.
    pub(super) scope: Option<Rc<Scope>>,
}

/// What the values of an included or extended file refer to.
#[derive(Debug)]
pub(super) struct Scope {
    /// The base of relative paths.
    pub(super) dir: PathBuf,
    /// Defaults for the variables that the project does not set.
    pub(super) variables: Rc<BTreeMap<String, String>>,
}

#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

impl Node {
    /// Parses a Compose file into its documents, of which there is at least one. On failure, records an
    /// error in `diagnostics` and returns `None`.
    pub(super) fn parse(
        text: &Text,
        display_name: &str,
        diagnostics: &Diagnostics,
    ) -> Option<Vec<Self>> {
        let documents = parse_documents(text, display_name)
            .map_err(|error| {
                let problem = error.problem.to_string();
                diagnostics.add(Severity::Error, Some(&error.location), problem);
            })
            .ok()?;

        if let Some(other) = documents.iter().find(|root| !root.is_map()) {
            let text = "invalid Compose file: expected top-level keys such as `services:`";
            diagnostics.error(other, text);
            return None;
        }
        let size = documents.iter().map(Self::size).sum();
        diagnostics.charge(size).then_some(documents)
    }

    /// Creates a node with this node's source location and scope.
    pub(super) fn with(&self, value: Value) -> Self {
        Self {
            location: self.location.clone(),
            value,
            replaces: false,
            is_plain: false,
            scope: self.scope.clone(),
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    pub(super) fn as_bool(&self) -> Option<bool> {
        parse_boolean(self.text()?)
    }

    pub(super) fn is_true(&self) -> bool {
        self.as_bool() == Some(true)
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self.value, Value::Map(_))
    }

    /// The items of a list. A single value counts as a list of one.
    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::Null => &[],
            Value::List(items) => items,
            Value::Text(_) | Value::Map(_) => std::slice::from_ref(self),
        }
    }

    pub(super) fn entries(&self) -> &[(String, Self)] {
        match &self.value {
            Value::Map(entries) => entries,
            Value::Null | Value::Text(_) | Value::List(_) => &[],
        }
    }

    pub(super) fn entries_mut(&mut self) -> &mut [(String, Self)] {
        match &mut self.value {
            Value::Map(entries) => entries,
            Value::Null | Value::Text(_) | Value::List(_) => &mut [],
        }
    }

    /// The entries of a map, or of a list of `NAME` and `NAME=VALUE`.
    pub(super) fn pairs(&self) -> Vec<(String, Self)> {
        let pair = |item: &Self| {
            let text = item.text()?;
            Some(match text.split_once('=') {
                Some((name, value)) => (name.to_owned(), item.with(Value::Text(value.to_owned()))),
                None => (text.to_owned(), item.with(Value::Null)),
            })
        };
        if self.is_map() {
            self.entries().to_vec()
        } else {
            self.items().iter().filter_map(pair).collect()
        }
    }

    /// The value of a key, even if null.
    pub(super) fn child(&self, key: &str) -> Option<&Self> {
        let found = self.entries().iter().find(|(name, _)| name == key);
        found.map(|(_, node)| node)
    }

    /// The value at a path of keys such as `deploy.replicas`, unless it is null.
    pub(super) fn get(&self, path: &str) -> Option<&Self> {
        let found = path.split('.').try_fold(self, |node, key| node.child(key));
        found.filter(|node| !matches!(node.value, Value::Null))
    }

    pub(super) fn get_text(&self, path: &str) -> Option<&str> {
        self.get(path)?.text().filter(|text| !text.is_empty())
    }

    pub(super) fn is_on(&self, path: &str) -> bool {
        self.get(path).is_some_and(Self::is_true)
    }

    /// The items of the list at a path.
    pub(super) fn list(&self, path: &str) -> &[Self] {
        self.get(path).map_or(&[], Self::items)
    }

    /// The entries of the map at a path.
    pub(super) fn entries_at(&self, path: &str) -> &[(String, Self)] {
        self.get(path).map(Self::entries).unwrap_or_default()
    }

    /// The [`Self::pairs`] of the value at a path.
    pub(super) fn pairs_at(&self, path: &str) -> Vec<(String, Self)> {
        self.get(path).map(Self::pairs).unwrap_or_default()
    }

    /// The text of `key` in the long syntax, or of this value in the short syntax.
    pub(super) fn key_or_text(&self, key: &str) -> &str {
        self.get(key).unwrap_or(self).text().unwrap_or_default()
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        let found = self.entries_mut().iter_mut().find(|(name, _)| name == key);
        found.map(|(_, node)| node)
    }

    pub(super) fn take(&mut self, key: &str) -> Option<Self> {
        let Value::Map(entries) = &mut self.value else {
            return None;
        };
        let at = entries.iter().position(|(name, _)| name == key)?;
        Some(entries.remove(at).1)
    }

    /// Sets a key of a map.
    pub(super) fn insert(&mut self, key: &str, node: Self) {
        self.take(key);
        if let Value::Map(entries) = &mut self.value {
            entries.push((key.to_owned(), node));
        }
    }

    /// Calls `change` on each value at a path, where `*` is any key and `[]` is any of [`Self::items`].
    pub(super) fn visit(&mut self, path: &str, change: &mut dyn FnMut(&mut Self)) {
        let (key, rest) = path.split_once('.').unwrap_or((path, ""));
        match (key, &mut self.value) {
            ("", _) => change(self),
            ("[]", Value::List(items)) => {
                items.iter_mut().for_each(|item| item.visit(rest, change))
            }
            ("[]", _) => self.visit(rest, change),
            _ => {
                for (name, node) in self.entries_mut() {
                    if key == "*" || name == key {
                        node.visit(rest, change);
                    }
                }
            }
        }
    }

    pub(super) fn set_scope(&mut self, scope: &Rc<Scope>) {
        self.scope = Some(Rc::clone(scope));
        match &mut self.value {
            Value::Null | Value::Text(_) => {}
            Value::List(items) => items.iter_mut().for_each(|item| item.set_scope(scope)),
            Value::Map(entries) => entries
                .iter_mut()
                .for_each(|(_, node)| node.set_scope(scope)),
        }
    }

    /// Removes the values tagged `!reset`, once all files are merged.
    pub(super) fn remove_resets(&mut self) {
        let keep = |node: &mut Self| {
            node.remove_resets();
            !(node.replaces && matches!(node.value, Value::Null))
        };
        match &mut self.value {
            Value::Null | Value::Text(_) => {}
            Value::List(items) => items.retain_mut(keep),
            Value::Map(entries) => entries.retain_mut(|(_, node)| keep(node)),
        }
    }

    /// Rewrites an unquoted boolean, number or date as Docker Compose passes it to a container: `True`
    /// becomes `true`, `022` becomes `18`, and `1.10` becomes `1.1`.
    pub(super) fn canonicalize_scalar(&mut self) {
        if let (true, Value::Text(text)) = (self.is_plain, &mut self.value) {
            if ["True", "TRUE", "False", "FALSE"].contains(&text.as_str()) {
                text.make_ascii_lowercase();
            } else if let Some(number) = canonical_number(text) {
                *text = number;
            } else if text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok() {
                text.push_str(" 00:00:00 +0000 UTC");
            }
        }
    }

    /// Converts to JSON. Scalars become strings, which all definition fields accept.
    pub(super) fn json(&self) -> Json {
        match &self.value {
            Value::Null => Json::Null,
            Value::Text(text) => text.as_str().into(),
            Value::List(items) => items.iter().map(Self::json).collect(),
            Value::Map(entries) => entries
                .iter()
                .map(|(key, value)| (key.clone(), value.json()))
                .collect(),
        }
    }

    pub(super) fn size(&self) -> usize {
        NODE_SIZE
            + match &self.value {
                Value::Null => 0,
                Value::Text(text) => text.len(),
                Value::List(items) => items.iter().map(Self::size).sum(),
                Value::Map(entries) => entries
                    .iter()
                    .map(|(key, value)| key.len() + value.size())
                    .sum(),
            }
    }

    fn depth(&self) -> usize {
        let inner = match &self.value {
            Value::Null | Value::Text(_) => None,
            Value::List(items) => items.iter().map(Self::depth).max(),
            Value::Map(entries) => entries.iter().map(|(_, value)| value.depth()).max(),
        };
        1 + inner.unwrap_or(0)
    }
}

/// Parses a number as go-yaml does, and formats it like Go's `%v`.
fn canonical_number(text: &str) -> Option<String> {
    if text.starts_with('_') {
        return None;
    }

    let text = text.replace('_', "").to_ascii_lowercase();
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(&text);
    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)]
        .into_iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix)))?;
    if !digits.starts_with('+')
        && let Ok(number) = u64::from_str_radix(digits, radix)
    {
        let sign = if text.starts_with('-') { -1 } else { 1 };
        return Some((i128::from(number) * sign).to_string());
    }

    let number: f64 = text.parse().ok()?;
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    Some(match exponent.parse::<i32>().ok()? {
        -4..6 => number.to_string(),
        exponent => format!("{mantissa}e{exponent:+03}"),
    })
}

/// Reads a user's text file.
pub(super) fn read_text(path: &Path) -> std::io::Result<Text> {
    Text::read(std::fs::File::open(path)?)
}

/// Parses the definition of a component or an event source. Its scalars stay text, because only the
/// field knows whether `NO` is a boolean or `1.10` a number.
///
/// # Errors
/// The text is not one YAML document with a map.
pub fn read_definition(
    text: &Text,
    display_name: &str,
) -> Result<serde_json::Map<String, Json>, YamlError> {
    let documents = parse_documents(text, display_name)?;
    let refuse = |at: &Node, problem| YamlError {
        location: at.location.clone(),
        problem,
    };
    match &documents[..] {
        [_, second, ..] => Err(refuse(second, ParseError::SecondDefinition)),
        [root] if !root.is_map() => Err(refuse(root, ParseError::NotADefinition)),
        _ => {
            let fields = documents.iter().flat_map(Node::entries);
            Ok(fields.map(|(key, it)| (key.clone(), it.json())).collect())
        }
    }
}

/// Returns the documents that are not empty, or else one empty map.
fn parse_documents(text: &Text, display_name: &str) -> Result<Vec<Node>, YamlError> {
    let mut builder = TreeBuilder {
        text,
        events: Parser::new_from_str(text),
        location: SourceLocation {
            file: Rc::from(display_name),
            line: 1,
        },
        anchors: BTreeMap::new(),
        size: 0,
    };
    builder.documents().map_err(|problem| YamlError {
        location: builder.location,
        problem,
    })
}

/// Why a file cannot be read, and in which line.
#[derive(Debug, thiserror::Error)]
#[error("{}:{}: {problem}", location.file, location.line)]
pub struct YamlError {
    location: SourceLocation,
    problem: ParseError,
}

#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error("{0}")]
    Syntax(String),
    #[error("the line is indented with a tab; YAML requires spaces")]
    Tab,
    #[error(transparent)]
    Encoding(#[from] InvalidText),
    #[error("invalid definition: expected an object such as {{\"image\": \"nginx:1\"}}")]
    NotADefinition,
    #[error("the file contains more than one YAML document; use one definition per file")]
    SecondDefinition,
    #[error("the file exceeds the limit of {DOCUMENTS_MAX} YAML documents")]
    TooManyDocuments,
    #[error("YAML values are nested more than {DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("a YAML alias refers to its own anchor")]
    RecursiveAlias,
    #[error("YAML aliases exceed the expansion limit of {TREE_MAX} bytes")]
    AliasExpansion,
    #[error("a YAML mapping key must be a string")]
    NonScalarKey,
    #[error("duplicate key {0}")]
    DuplicateKey(String),
    #[error("a YAML mapping key has no value")]
    MissingValue,
    #[error("the merge key `<<` requires a map or a list of maps")]
    InvalidMerge,
}

/// Builds the tree from the events of the parser. Errors refer to `location`.
struct TreeBuilder<'a> {
    text: &'a Text,
    events: Parser<'a, StrInput<'a>>,
    location: SourceLocation,
    anchors: BTreeMap<usize, Node>,
    size: usize,
}

impl<'a> TreeBuilder<'a> {
    /// The next event that is part of a value. `None` at the end of the file.
    fn next(&mut self) -> Result<Option<Event<'a>>, ParseError> {
        for found in self.events.by_ref() {
            let (event, span) = found.map_err(|error| {
                self.location.line = error.marker().line();
                let line = self.text.lines().nth(self.location.line.saturating_sub(1));
                if line.is_some_and(|line| line.trim_start_matches(' ').starts_with('\t')) {
                    ParseError::Tab
                } else {
                    ParseError::Syntax(error.info())
                }
            })?;
            if event.is_node() || matches!(event, Event::SequenceEnd | Event::MappingEnd) {
                self.location.line = span.start.line();
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    fn documents(&mut self) -> Result<Vec<Node>, ParseError> {
        let mut documents = Vec::new();
        while let Some(root) = self.node(0)? {
            if !matches!(root.value, Value::Null) {
                documents.push(root);
            }
            if documents.len() > DOCUMENTS_MAX {
                return Err(ParseError::TooManyDocuments);
            }
        }

        // An override file may have only comments.
        if documents.is_empty() {
            documents.push(Node {
                location: self.location.clone(),
                value: Value::Map(Vec::new()),
                replaces: false,
                is_plain: false,
                scope: None,
            });
        }
        Ok(documents)
    }

    /// Parses the next value. Returns `None` at the end of a list or map.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, ParseError> {
        let event = self.next()?;
        let location = self.location.clone();
        if depth > DEPTH_MAX {
            return Err(ParseError::TooDeep);
        }
        let Some(event) = event else {
            return Ok(None);
        };

        if let Some(id) = event.alias_id() {
            let node = self.anchors.get(&id).ok_or(ParseError::RecursiveAlias)?;
            self.size += node.size();
            return if self.size > TREE_MAX {
                Err(ParseError::AliasExpansion)
            } else if depth + node.depth() > DEPTH_MAX {
                Err(ParseError::TooDeep)
            } else {
                Ok(Some(node.clone()))
            };
        }

        let tag = event.tag().map(Tag::suffix).unwrap_or_default();
        let value = if let Some((text, style)) = event.scalar() {
            self.text.check(text)?;
            let is_null = style == ScalarStyle::Plain
                && tag != "str"
                && ["", "~", "null", "Null", "NULL"].contains(&text);
            if is_null {
                Value::Null
            } else {
                Value::Text(text.to_owned())
            }
        } else if matches!(event, Event::SequenceStart(..)) {
            Value::List(
                std::iter::from_fn(|| self.node(depth + 1).transpose())
                    .collect::<Result<_, _>>()?,
            )
        } else if matches!(event, Event::MappingStart(..)) {
            Value::Map(self.entries(depth + 1)?)
        } else {
            return Ok(None);
        };

        let node = Node {
            location,
            value: if tag == "reset" { Value::Null } else { value },
            replaces: ["reset", "override"].contains(&tag),
            is_plain: ["", "merge"].contains(&tag)
                && matches!(event.scalar(), Some((_, ScalarStyle::Plain))),
            scope: None,
        };

        if let Some(id) = event.anchor_id() {
            self.size += node.size();
            if self.size > TREE_MAX {
                return Err(ParseError::AliasExpansion);
            }
            self.anchors.insert(id, node.clone());
        }
        Ok(Some(node))
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<(String, Node)>, ParseError> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        let mut keys = BTreeSet::new();
        while let Some(key) = self.node(depth)? {
            let name = key.text().ok_or(ParseError::NonScalarKey)?.to_owned();
            let is_merge = name == "<<" && key.is_plain;
            if !is_merge && !keys.insert(name.clone()) {
                return Err(ParseError::DuplicateKey(name));
            }

            let value = self.node(depth)?.ok_or(ParseError::MissingValue)?;
            match &*name {
                "<<" if is_merge && value.items().iter().all(Node::is_map) => {
                    merged.extend(value.items().iter().flat_map(Node::entries).cloned());
                }
                "<<" if is_merge => return Err(ParseError::InvalidMerge),
                _ => entries.push((
                    name,
                    Node {
                        location: key.location,
                        ..value
                    },
                )),
            }
        }

        // When several maps are merged in, the first takes precedence.
        entries.extend(
            merged
                .into_iter()
                .filter(|(name, _)| keys.insert(name.clone())),
        );
        Ok(entries)
    }
}
