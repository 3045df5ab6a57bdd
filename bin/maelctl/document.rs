//! Builds a definition document from a file and flag overrides.
//!
//! Produces the structure the API expects; the node validates the values.

use std::path::Path;

use clap::Args;
use maelstrom_admin::api::{BODY_MAX, VersionPrecondition};
use maelstrom_compose::read_definition;
use maelstrom_model::aliases::{ALIASES, SHORTHANDS};
use maelstrom_model::text::Text;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::cli::Precondition;
use crate::exit::Failure;
use crate::input;

/// Extracts the merge key of a list element.
type MergeKeyFn = fn(&Value) -> Option<&str>;

/// Lists that flags patch per element, with their merge keys: the host name in `uses`, the setting
/// in `cfg`, a volume's target, a constraint's label.
const MERGE_KEYS: [(&str, MergeKeyFn); 8] = [
    ("uses", |item| item.as_str()?.split(['=', ':']).next()),
    ("peers", |item| item.as_str()?.split(['=', ':']).next()),
    ("network_aliases", |item| item.as_str()),
    ("network_links", |item| item.as_str()?.rsplit(':').next()),
    // Ports have no merge key; the node ignores duplicates.
    ("expose", |_| None),
    ("cfg", |item| match item.as_str() {
        Some(text) => text.split('=').next(),
        None => item["name"].as_str(),
    }),
    ("volumes", |item| match item.as_str() {
        Some(text) => text.split(':').nth(1),
        None => item["target"].as_str(),
    }),
    ("constraints", |item| {
        let label = item.as_str()?.split('=').next()?;
        Some(label.trim_end_matches('!').trim())
    }),
];

/// Whether flags add to this list instead of replacing it.
pub(crate) fn is_merged_list(path: &str) -> bool {
    MERGE_KEYS.iter().any(|(list, _)| *list == path)
}

/// Flags of every `put`.
#[derive(Debug, Args)]
pub(crate) struct PutFlags {
    /// Read the definition from a JSON or YAML file, or from stdin with `-`. Flags override values
    /// in the file
    #[arg(short, long, value_name = "FILE")]
    file: Option<String>,
    #[command(flatten)]
    precondition: Precondition,
    /// Validate the definition and show the result without applying it
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl PutFlags {
    pub(crate) fn document(&self) -> Result<Document, Failure> {
        match &self.file {
            Some(path) => Document::read(path),
            None => Ok(Document::default()),
        }
    }

    pub(crate) fn reads_stdin(&self) -> bool {
        self.file.as_deref() == Some("-")
    }

    pub(crate) fn expect(&self) -> VersionPrecondition {
        self.precondition.expect()
    }
}

/// A resource definition as a JSON object.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Document(Map<String, Value>);

impl Document {
    pub(crate) fn read(path: &str) -> Result<Self, Failure> {
        let shown = if path == "-" { "stdin" } else { path };
        Self::parse(shown, &input::read_text(path, BODY_MAX)?)
    }

    /// Parses YAML, of which JSON is a subset.
    fn parse(name: &str, text: &Text) -> Result<Self, Failure> {
        let extension = Path::new(name)
            .extension()
            .and_then(|extension| extension.to_str());
        let is_json = match extension {
            Some("json") => true,
            Some("yml" | "yaml") => false,
            _ => text.trim_start().starts_with('{'),
        };
        // YAML would give some mistakes a meaning, such as null for a missing value.
        if is_json && let Err(error) = serde_json::from_str::<IgnoredAny>(text) {
            return Err(Failure::other(format!("{name}: {error}")));
        }

        let mut object =
            read_definition(text, name).map_err(|error| Failure::other(error.to_string()))?;
        // Output of `show -o yaml` wraps the definition in status fields.
        if let Some(Value::Object(definition)) = object.get_mut("definition") {
            object = std::mem::take(definition);
        }
        Ok(Self(object))
    }

    /// Copies every flag that was specified into `section`. Each flag must serialize under the name
    /// of its target field: `NAME` or `GROUP.NAME`.
    pub(crate) fn set_all(&mut self, section: &str, flags: &impl Serialize) {
        for (name, value) in given(flags) {
            self.set(&format!("{section}.{name}"), value);
        }
    }

    /// Sets `field` or `field.part`. Pairs and keyed list elements are merged, replacing those with
    /// the same key.
    pub(crate) fn set(&mut self, path: &str, value: impl Into<Value>) {
        // Remove any alias of the field that the file used, because the node rejects duplicate
        // fields.
        for (_, alias) in ALIASES.iter().filter(|(name, _)| *name == path) {
            self.remove(alias);
        }

        let field = match path.split_once('.') {
            None => self.0.entry(path).or_insert(Value::Null),
            Some((field, part)) => self.object(field).entry(part).or_insert(Value::Null),
        };
        let value = value.into();
        match value.as_array() {
            Some(pairs) if pairs.iter().all(Value::is_array) => {
                let pairs = pairs.iter().filter_map(|pair| {
                    let name = pair[0].as_str()?.to_owned();
                    Some((name, pair[1].clone()))
                });
                as_object(field, None).extend(pairs);
            }
            Some(_) if let Some((_, name)) = MERGE_KEYS.iter().find(|(list, _)| *list == path) => {
                merge_list(field, value, *name);
            }
            _ => *field = value,
        }
    }

    /// Seeds the `changed` lists from `current`, so that flags merge into them.
    pub(crate) fn keep_lists(&mut self, current: &Value, changed: &[&str]) {
        for list in changed {
            let given = self.0.entry(*list);
            given.or_insert_with(|| current[*list].clone());
        }
    }

    /// Removes a field, or `field.part` where the field is an object.
    pub(crate) fn remove(&mut self, path: &str) {
        match path.split_once('.') {
            None => drop(self.0.remove(path)),
            Some((field, part)) => {
                if let Some(object) = self.0.get_mut(field).and_then(Value::as_object_mut) {
                    object.remove(part);
                }
            }
        }
    }

    /// Whether the field is set.
    pub(crate) fn has(&self, field: &str) -> bool {
        self.0.get(field).is_some_and(|value| !value.is_null())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn into_value(self) -> Value {
        Value::Object(self.0)
    }

    /// Returns a field as an object, converting it if necessary.
    fn object(&mut self, field: &str) -> &mut Map<String, Value> {
        let part = SHORTHANDS
            .iter()
            .find(|(short, _)| *short == field)
            .map(|(_, part)| *part);
        as_object(self.0.entry(field).or_insert(Value::Null), part)
    }
}

/// Merges `items` into a list, replacing elements with the same key.
fn merge_list(list: &mut Value, items: Value, name: MergeKeyFn) {
    let before = match list.take() {
        Value::Array(before) => before,
        Value::Null => Vec::new(),
        single @ (Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_)) => {
            vec![single]
        }
    };

    let Value::Array(items) = items else { return };
    let is_kept = |old: &Value| {
        items
            .iter()
            .all(|item| name(item).is_none() || name(item) != name(old))
    };
    let kept: Vec<Value> = before.into_iter().filter(is_kept).collect();
    *list = kept.into_iter().chain(items).collect();
}

/// Returns the flags that were specified on the command line, keyed by name.
pub(crate) fn given(flags: &impl Serialize) -> Map<String, Value> {
    let Ok(Value::Object(mut flags)) = serde_json::to_value(flags) else {
        return Map::new();
    };
    flags.retain(|_, value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(values) => !values.is_empty(),
        Value::Bool(true) | Value::Number(_) | Value::String(_) | Value::Object(_) => true,
    });
    flags
}

/// Converts a `NAME=VALUE` list, or a scalar shorthand for `part`, into an object. Other items
/// become valueless keys, which the node rejects.
fn as_object<'a>(value: &'a mut Value, part: Option<&str>) -> &'a mut Map<String, Value> {
    if !value.is_object() {
        let mut object = Map::new();
        let mut take = |item: Value| match item.as_str().and_then(|text| text.split_once('=')) {
            Some((name, value)) => drop(object.insert(name.to_owned(), value.into())),
            None => {
                let name = item
                    .as_str()
                    .map_or_else(|| item.to_string(), str::to_owned);
                object.insert(name, Value::Array(Vec::new()));
            }
        };
        match (value.take(), part) {
            (Value::Array(items), _) => items.into_iter().for_each(take),
            (Value::Null, _) => {}
            (other, None) => take(other),
            (scalar, Some(part)) => drop(object.insert(part.to_owned(), scalar)),
        }
        *value = Value::Object(object);
    }
    match value {
        Value::Object(object) => object,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            unreachable!("made an object above")
        }
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_model::Component;
    use serde_json::json;

    use super::*;

    fn document(name: &str, text: impl AsRef<[u8]>) -> Result<Value, String> {
        Document::parse(name, &Text::decode(text.as_ref()))
            .map(Document::into_value)
            .map_err(|failure| format!("{failure:?}"))
    }

    #[test]
    fn json_and_yaml_give_the_same_document() {
        let wanted = json!({"image": "nginx:1", "env": {"A": "1"}, "port": "80"});
        assert_eq!(
            document(
                "stdin",
                " {\"image\": \"nginx:1\", \"env\": {\"A\": \"1\"}, \"port\": 80}"
            ),
            Ok(wanted.clone())
        );
        assert_eq!(
            document("a.yml", "image: nginx:1\nenv:\n  A: \"1\"\nport: 80\n"),
            Ok(wanted)
        );
    }

    #[test]
    fn each_field_reads_a_scalar_as_it_is_typed() {
        let text = "image: x\nuser: 01234\ncommand: [echo, off, 1.10]\ncpu: .5\nread_only: yes\n\
                    env: {COUNTRY: NO, ZIP: 01234, V: 1.10, N: N, E: 1e3}";
        let doc = document("a.yml", text).expect("a document");
        let component = Component::parse(&"a".parse().expect("a name"), &doc);
        let doc = component.expect("valid").to_doc();

        let env = json!({"COUNTRY": "NO", "ZIP": "01234", "V": "1.10", "N": "N", "E": "1e3"});
        assert_eq!(doc["env"], env);
        assert_eq!(doc["command"], json!(["echo", "off", "1.10"]));
        assert_eq!(doc["user"], "01234");
        assert_eq!(doc["read_only"], true);
    }

    #[test]
    fn json_keeps_its_meaning_as_yaml() {
        let strings = [
            "",
            " a: b #c ",
            "null",
            "\t\"\\\n\0",
            "\u{85}\u{2028}😀",
            "*a",
        ];
        let value = json!({"a": strings, "b": null, "c": {}, "<<": {"d": "e"}});
        let pretty = format!("{value:#}");
        let with_tabs = pretty.replace("  ", "\t").replace('\n', "\r\n");
        for text in [value.to_string(), pretty, with_tabs] {
            assert_eq!(document("a.json", text).as_ref(), Ok(&value));
        }

        let text = "\t{\"a\"\n:\t\"\\ud83d\\ude00\\/\",\"b\":1.10}";
        assert_eq!(
            document("a.json", text),
            Ok(json!({"a": "😀/", "b": "1.10"}))
        );
    }

    #[test]
    fn a_definition_is_read_in_the_encoding_that_an_editor_saved() {
        let marked = "\u{feff}{\"user\": \"ü\"}";
        let utf16: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.as_bytes(), &utf16, b"user: \xc3\xbc # f\xfcr"] {
            assert_eq!(document("stdin", bytes), Ok(json!({"user": "ü"})));
        }

        let error = document("a.json", b"{\n\"user\": \"\xfc\"}").expect_err("refused");
        assert!(error.contains("a.json:2: the text is not"), "{error}");
    }

    #[test]
    fn show_output_is_accepted_as_input() {
        let shown = "name: a\nversion: v\ndefinition:\n  image: nginx:1\ninstances: {}\n";
        assert_eq!(document("stdin", shown), Ok(json!({"image": "nginx:1"})));
    }

    #[test]
    fn an_error_names_its_line() {
        for (name, text, place) in [
            ("a.json", "{\n  \"image\": }", "line 2 column 12"),
            (
                "a.json",
                "{\n\t\"a\": 1,\n\t\"a\": 2\n}",
                "a.json:3: duplicate key a",
            ),
            (
                "stdin",
                r#"{"env": {"A": 1, "A": 2}}"#,
                "stdin:1: duplicate key A",
            ),
            ("a.yml", "image: a\n b: c\n", "a.yml:2:"),
            ("a.yml", "image: a\nimage: b\n", "a.yml:2: duplicate key"),
            ("a.yml", "- 1\n", "a.yml:1: invalid definition"),
            (
                "a.yml",
                "image: a\n---\nimage: b\n",
                "more than one YAML document",
            ),
        ] {
            let error = document(name, text).expect_err(text);
            assert!(error.contains(place), "{text:?}: {error}");
        }
    }

    #[test]
    fn flags_add_to_lists_and_replace_elements_of_the_same_name() {
        let mut document = Document::default();
        let current = json!({
            "cfg": [{"name": "A", "variable": "A"}, {"name": "B", "variable": "B"}],
            "volumes": [{"source": "old", "target": "/data"}, {"source": "x", "target": "/x"}],
            "constraints": ["disk!=hdd", "node=a"],
        });
        document.keep_lists(&current, &["cfg", "volumes", "constraints"]);
        document.set("cfg", json!(["B=/b", "C"]));
        document.set("volumes", json!(["new:/data:ro"]));
        document.set("constraints", json!(["node=b"]));
        assert_eq!(
            document.into_value(),
            json!({
                "cfg": [{"name": "A", "variable": "A"}, "B=/b", "C"],
                "volumes": [{"source": "x", "target": "/x"}, "new:/data:ro"],
                "constraints": ["disk!=hdd", "node=b"],
            })
        );
    }

    #[test]
    fn flags_override_individual_file_fields() {
        let mut document = Document::parse(
            "a.yml",
            &"memory: 64MiB\nenv: [A=1, B=2]\nidle:\n  freeze: 1s\n".into(),
        )
        .expect("a document");
        document.set("memory.limit", "128MiB");
        document.set_all("idle", &json!({"stop": "5m", "freeze": null}));
        document.set("env", json!([["B", "3"]]));
        document.set("log.options", json!([["max-size", "1m"]]));
        assert_eq!(
            document.into_value(),
            json!({
                "memory": {"reserve": "64MiB", "limit": "128MiB"},
                "env": {"A": "1", "B": "3"},
                "idle": {"freeze": "1s", "stop": "5m"},
                "log": {"options": {"max-size": "1m"}},
            })
        );
    }
}
