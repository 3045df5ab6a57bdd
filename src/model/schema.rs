//! Field metadata that `fields!` generates, and the JSON Schema derived from it. It is plain data, so that
//! the model builds without clap and utoipa.
//!
//! The schema describes structure only. The parser also checks syntax and rules that span fields, and
//! tolerates more spellings, such as `"80"` for `80`.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::{Value, json};

use crate::aliases::{ALIASES, SHORTHANDS};
use crate::fields::ToDocValue;

/// One field of a definition.
#[derive(Debug)]
pub struct FieldSpec {
    /// The field's path in the document: `NAME` or `GROUP.NAME`.
    pub path: &'static str,
    /// Help text; empty if the field has no description.
    pub help: &'static str,
    pub value: FieldType,
    pub flag: Option<Flag>,
}

/// The values that a field accepts.
#[derive(Debug)]
pub enum FieldType {
    /// A string or number with its own syntax, such as an image reference.
    Scalar,
    Duration(RangeInclusive<Duration>),
    /// A size in bytes.
    Size(RangeInclusive<u64>),
    Integer(RangeInclusive<u32>),
    Boolean,
    /// A boolean, `on` or `off`.
    Switch,
    Enum(Vec<&'static str>),
    /// A string with shell quoting, or a list of arguments.
    CommandLine,
    /// An object of scalars, or a list of `NAME=VALUE`.
    Map,
    List(Box<Self>),
    Object(Vec<FieldSpec>),
    /// An object that also has a short syntax.
    StringOrObject(Vec<FieldSpec>),
}

/// The command-line flag that sets a field.
#[derive(Debug, Default)]
pub struct Flag {
    pub heading: Heading,
    /// Sort key within the `--help` section; need not be unique. Declaration order is unsuitable,
    /// because it follows the dependencies between defaults.
    pub position: u8,
    pub value_name: &'static str,
    /// The long flag name. Defaults to the field's path in kebab-case.
    pub long: Option<&'static str>,
    pub short: Option<char>,
    /// Separates several values in one argument.
    pub delimiter: Option<char>,
    /// The value if the flag is given without `=VALUE`.
    pub implicit_value: Option<&'static str>,
}

/// The sections of `--help`, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Heading {
    #[default]
    Common,
    Scaling,
    Resources,
    Health,
    Rollouts,
    Requests,
    Networking,
    Functions,
    Runtime,
    Logging,
    Security,
}

impl Heading {
    /// The section title. Common flags have none, because they lead the default section.
    pub fn title(self) -> Option<&'static str> {
        match self {
            Self::Common => None,
            Self::Scaling => Some("Scaling and placement"),
            Self::Resources => Some("Resource limits"),
            Self::Health => Some("Health checks"),
            Self::Rollouts => Some("Rollouts and shutdown"),
            Self::Requests => Some("Request handling"),
            Self::Networking => Some("Networking"),
            Self::Functions => Some("Lambda functions"),
            Self::Runtime => Some("Image and runtime"),
            Self::Logging => Some("Logging"),
            Self::Security => Some("Security"),
        }
    }
}

impl FieldSpec {
    pub(super) fn new(path: &'static str, value: FieldType) -> Self {
        Self {
            path,
            help: "",
            value,
            flag: None,
        }
    }

    pub(super) fn scalar(path: &'static str) -> Self {
        Self::new(path, FieldType::Scalar)
    }

    pub(super) fn with_help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }
}

impl FieldType {
    /// Infers the type of a struct member from an accessor, since `fields!` sees only its name.
    pub(super) fn of<S, T: ToDocValue>(_member: fn(&S) -> &T) -> Self {
        T::field_type()
    }

    /// Returns the JSON Schema for this type. Fields are nullable, because `null` selects the
    /// default, or removes a value in a merge patch.
    fn schema(&self) -> Value {
        match self {
            Self::Scalar | Self::Duration(_) | Self::Size(_) => {
                json!({"type": ["string", "number", "null"]})
            }
            Self::Integer(range) => {
                json!({"type": ["integer", "null"], "minimum": range.start(), "maximum": range.end()})
            }
            Self::Boolean => json!({"type": ["boolean", "null"]}),
            Self::Switch => json!({"enum": [true, false, "on", "off", null]}),
            Self::Enum(names) => {
                json!({"enum": names.iter().map(Some).chain([None]).collect::<Vec<_>>()})
            }
            Self::CommandLine => {
                json!({"type": ["string", "array", "null"], "items": {"type": ["string", "number"]}})
            }
            Self::Map => json!({
                "type": ["object", "array", "null"],
                "additionalProperties": {"type": ["string", "number", "boolean", "null"]},
                "items": {"type": "string"},
            }),
            Self::List(item) => json!({"type": ["array", "null"], "items": item.schema()}),
            Self::Object(fields) => json!({"anyOf": [object(fields), {"type": "null"}]}),
            Self::StringOrObject(fields) => json!({"anyOf": [object(fields), {"type": "string"}]}),
        }
    }
}

/// The JSON Schema of an object with these fields, including their aliases and short forms.
pub(super) fn object(fields: &[FieldSpec]) -> Value {
    let mut properties = json!({});
    for field in fields {
        let mut schema = field.value.schema();
        if !field.help.is_empty() {
            schema["description"] = field.help.into();
        }

        let aliases = ALIASES.iter().filter(|(path, _)| *path == field.path);
        for path in aliases.map(|(_, alias)| *alias).chain([field.path]) {
            let Some((name, part)) = path.split_once('.') else {
                properties[path] = schema.clone();
                continue;
            };
            let group = &mut properties[name];
            if group.is_null() {
                *group = FieldType::Object(Vec::new()).schema();
            }
            group["anyOf"][0]["properties"][part] = schema.clone();
            if SHORTHANDS.contains(&(name, part)) {
                group["anyOf"][1] = schema.clone();
            }
        }
    }
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{Component, Source};

    /// Validates against the subset of JSON Schema that this module emits.
    pub(crate) fn conforms(schema: &Value, value: &Value) -> bool {
        if let Some(accepts) = schema.as_bool() {
            return accepts;
        }

        let has_type = |name: &Value| match value {
            Value::Null => name == "null",
            Value::Bool(_) => name == "boolean",
            Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
            Value::String(_) => name == "string",
            Value::Array(_) => name == "array",
            Value::Object(_) => name == "object",
        };

        let keywords = schema.as_object().expect("a schema");
        keywords.iter().all(|(keyword, rule)| {
            let mut options = rule.as_array().into_iter().flatten();
            let mut members = value.as_object().into_iter().flatten();
            let mut items = value.as_array().into_iter().flatten();
            match keyword.as_str() {
                "description" => true,
                "type" => has_type(rule) || options.any(has_type),
                "enum" => options.any(|option| option == value),
                "anyOf" => options.any(|option| conforms(option, value)),
                "minimum" => !value.is_number() || value.as_f64() >= rule.as_f64(),
                "maximum" => !value.is_number() || value.as_f64() <= rule.as_f64(),
                "items" => items.all(|item| conforms(rule, item)),
                "properties" => members
                    .all(|(name, member)| rule.get(name).is_none_or(|rule| conforms(rule, member))),
                "additionalProperties" => members.all(|(name, member)| {
                    schema["properties"].get(name).is_some() || conforms(rule, member)
                }),
                unknown => panic!("unsupported keyword {unknown}"),
            }
        })
    }

    #[test]
    fn the_component_schema_agrees_with_the_parser() {
        let schema = Component::json_schema();
        let name = "api".parse().expect("a name");
        for (field, valid, invalid) in [
            ("port", json!(80), json!(65_536)),
            ("max", json!(3), json!(0)),
            ("concurrency", json!(5), json!("many")),
            ("memory", json!("1GiB"), json!({"limt": "1GiB"})),
            ("stop", json!({"grace": "3s"}), json!("3s")),
            ("singleton", json!("best-effort"), json!("no")),
            ("affinity", json!("none"), json!("auto")),
            ("buffer", json!("off"), json!("maybe")),
            ("init", json!(true), json!(1)),
            ("command", json!("serve --fast"), json!({})),
            ("env", json!(["A=1"]), json!({"A": []})),
            ("expose", json!([9090]), json!([0])),
            ("volumes", json!(["data:/data"]), json!([{"type": "nfs"}])),
            ("cfg", json!([{"name": "A"}]), json!([{"nam": "A"}])),
        ] {
            for (value, is_valid) in [(valid, true), (invalid, false)] {
                let doc = json!({"image": "nginx:1", field: value});
                assert_eq!(Component::parse(&name, &doc).is_ok(), is_valid, "{doc}");
                assert_eq!(conforms(&schema, &doc), is_valid, "{doc}");
            }
        }
    }

    #[test]
    fn the_source_schema_rejects_a_field_of_another_trigger() {
        let doc = |trigger: &str| json!({"component": "api", trigger: {"schedule": "@daily"}});
        assert!(conforms(&Source::json_schema(), &doc("cron")));
        assert!(!conforms(&Source::json_schema(), &doc("http")));
    }
}
