//! Parses a component's setting references, in short and long syntax.

use serde_json::{Value, json};

use crate::cfg::{CfgName, FilePermissions, InjectionMode, SettingRef, check_path, check_target};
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
    let permissions = permissions(object, e);
    if permissions.is_some() && !file.is_given() {
        let problem = "is required if `uid`, `gid` or `mode` is set";
        file.reject(e, problem, "a path or a file name");
    }

    let name = name?;
    let to = match path {
        Some(path) => InjectionMode::File { path, variable },
        None => InjectionMode::Variable(variable.unwrap_or_else(|| name.to_string())),
    };
    Some(SettingRef {
        name,
        to,
        permissions,
    })
}

fn permissions(object: &Object<'_>, e: &mut Errors) -> Option<FilePermissions> {
    let public = FilePermissions::PUBLIC;
    // To `chown`, the largest ID means no change.
    let [uid, gid] = ["uid", "gid"].map(|key| object.get(key).whole::<u32>(e, 0..=u32::MAX - 1));
    let mode = object.get("mode").parsed(e, FilePermissions::parse_mode);

    let given = FilePermissions {
        uid: uid.unwrap_or(public.uid),
        gid: gid.unwrap_or(public.gid),
        mode: mode.unwrap_or(public.mode),
    };
    (given != public).then_some(given)
}

impl ToDocValue for SettingRef {
    fn written(&self) -> Value {
        let file = match &self.to {
            InjectionMode::Variable(_) => None,
            InjectionMode::File { path, .. } => Some(path),
        };
        let mut doc = json!({"name": self.name.as_str(), "env": self.to.variable(), "file": file});
        if let Some(FilePermissions { uid, gid, mode }) = self.permissions {
            doc["uid"] = uid.into();
            doc["gid"] = gid.into();
            doc["mode"] = format!("{mode:04o}").into();
        }
        doc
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
            FieldSpec::scalar("uid").with_help("User ID that owns the file in a container [default: 0]"),
            FieldSpec::scalar("gid").with_help("Group ID that owns the file in a container [default: 0]"),
            FieldSpec::scalar("mode").with_help("Permissions of the file in a container, as a string in octal [default: 0444]"),
        ])
    }
}
