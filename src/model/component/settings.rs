//! Parses a component's setting references, in short and long syntax.

use serde_json::{Value, json};

use crate::cfg::{CfgName, InjectionMode, SettingRef, check_path, check_target};
use crate::fields::ToDocValue;
use crate::reader::{Errors, Field, Object};
use crate::schema::{FieldSpec, FieldType};

const SETTING_SYNTAX: &str = "a list of NAME, NAME=VARIABLE, NAME=/path or NAME=./file, or of objects with `name`, `env`, `file`";

/// Parses the `cfg` list.
pub(super) fn read(field: &Field<'_>, e: &mut Errors) -> Vec<SettingRef> {
    let items = field.items(e, SETTING_SYNTAX);
    items
        .iter()
        .filter_map(|item| {
            if item.is_object() {
                item.object(e, long)
            } else {
                item.parsed(e, str::parse)
            }
        })
        .collect()
}

fn long(object: &Object<'_>, e: &mut Errors) -> Option<SettingRef> {
    let name = object.get("name");
    let env = object.get("env");
    let file = object.get("file");
    let name = name.required(e, "the name of a setting", str::parse::<CfgName>);
    let variable = env.parsed(e, check_target);
    let path = file.parsed(e, check_path);

    let name = name?;
    let to = match path {
        Some(path) => InjectionMode::File { path, variable },
        None => InjectionMode::Variable(variable.unwrap_or_else(|| name.to_string())),
    };
    Some(SettingRef { name, to })
}

impl ToDocValue for SettingRef {
    fn written(&self) -> Value {
        let file = match &self.to {
            InjectionMode::Variable(_) => None,
            InjectionMode::File { path, .. } => Some(path),
        };
        json!({"name": self.name.as_str(), "env": self.to.variable(), "file": file})
    }

    fn field_type() -> FieldType {
        FieldType::StringOrObject(vec![
            FieldSpec::scalar("name").with_help("Name of the configuration value or secret"),
            FieldSpec::scalar("env").with_help(
                "Name of the environment variable that receives the configuration value or secret. If `file` is also set, the environment variable contains the path of that file instead of the value",
            ),
            FieldSpec::scalar("file").with_help(
                "File to which the configuration value or secret is written: either an absolute path in the container, or a file name inside the directory given by `$MAELSTROM_CFG`",
            ),
        ])
    }
}
