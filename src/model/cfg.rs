//! Settings (`cfg`): names, scopes and delivery to instances.
//!
//! Storage and access control are handled elsewhere.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;

use crate::shell_words;
use crate::validation::ValueError;

/// Maximum name length in bytes. Large frameworks use up to 80 (`SPRING_DATASOURCE_HIKARI_...`).
/// Still fits a registry key when prefixed with a component name.
pub(crate) const NAME_MAX: usize = 120;

/// Maximum value size in bytes: the 64 KiB row limit minus about 40 bytes for version, nonce, tag
/// and lengths, rounded down.
pub const VALUE_MAX: usize = 63 * 1024;

/// The variable that holds the directory of an instance's settings files.
pub const DIRECTORY_VARIABLE: &str = "MAELSTROM_CFG";

/// The prefix of the environment variables that Maelstrom sets.
const RESERVED_PREFIX: &str = "MAELSTROM_";

/// Allowed name syntax, for error messages.
const NAME_SYNTAX: &str = "letters, digits and _ . - : [ ], starting with a letter, a digit or _, but not with MAELSTROM_";

/// Checks the name of an environment variable that a user sets.
///
/// # Errors
/// The name is not valid, or is reserved for Maelstrom.
pub(crate) fn check_variable(name: &str) -> Result<(), ValueError> {
    let inner = |c: char| c.is_alphanumeric() || "_.-:[]".contains(c);
    if !name.starts_with(|c: char| c.is_alphanumeric() || c == '_') || !name.chars().all(inner) {
        return Err(ValueError::new(
            "is not a valid environment variable name",
            NAME_SYNTAX,
        ));
    }
    if name.starts_with(RESERVED_PREFIX) {
        return Err(ValueError::new("is reserved by Maelstrom", NAME_SYNTAX));
    }
    Ok(())
}

/// Checks the name of a variable that holds a setting.
fn check_own_variable(name: &str) -> Result<(), ValueError> {
    check_variable(name)?;
    if name == "PORT" {
        return Err(ValueError::new(
            "is reserved for the instance's port",
            "another name; to set PORT, use the component's `port` or `env` field",
        ));
    }
    if name.len() > NAME_MAX {
        return Err(ValueError::new(
            format!("is {} bytes long", name.len()),
            format!("at most {NAME_MAX} bytes"),
        ));
    }
    Ok(())
}

/// The name of a setting: valid as the name of an environment variable, and at most [`NAME_MAX`]
/// bytes long.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CfgName(Arc<str>);

impl CfgName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for CfgName {
    type Err = ValueError;
    fn from_str(text: &str) -> Result<Self, ValueError> {
        check_own_variable(text)?;
        Ok(Self(text.into()))
    }
}

impl fmt::Display for CfgName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for CfgName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Identifies a setting. A setting of a component overrides the global one of the same name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CfgKey {
    /// The component that the setting belongs to; `None` for a global one.
    pub component: Option<ComponentName>,
    pub name: CfgName,
}

impl CfgKey {
    /// Returns the setting's registry row name: `NAME` or `component/NAME`.
    pub fn row_name(&self) -> String {
        match &self.component {
            Some(component) => format!("{component}/{}", self.name),
            None => self.name.to_string(),
        }
    }

    /// Parses the result of [`Self::row_name`]; `None` if the text is not valid.
    pub fn from_row_name(text: &str) -> Option<Self> {
        let (component, name) = match text.split_once('/') {
            Some((component, name)) => (Some(component.parse().ok()?), name),
            None => (None, text),
        };
        Some(Self {
            component,
            name: name.parse().ok()?,
        })
    }

    /// The `maelctl cfg` arguments that identify this setting.
    pub fn flags(&self) -> String {
        let name = shell_words::quote(self.name.as_str());
        match &self.component {
            Some(component) => format!("{name} --component {component}"),
            None => name,
        }
    }
}

impl fmt::Display for CfgKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.component {
            Some(component) => write!(f, "setting {} of component {component}", self.name),
            None => write!(f, "setting {}", self.name),
        }
    }
}

/// The way a setting is exposed to an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum InjectionMode {
    /// An environment variable of this name.
    Variable(String),
    /// A read-only file.
    File {
        /// An absolute path (containers only), or a file name in the directory given by the
        /// [`DIRECTORY_VARIABLE`] variable.
        path: String,
        /// A variable that holds the path of the file.
        variable: Option<String>,
    },
}

impl InjectionMode {
    /// Returns the environment variable that this injection mode sets, if any.
    pub(crate) fn variable(&self) -> Option<&str> {
        match self {
            Self::Variable(name) => Some(name),
            Self::File { variable, .. } => variable.as_deref(),
        }
    }
}

/// The owner and mode of a setting's file in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FilePermissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

impl FilePermissions {
    /// Those of a file that asks for none, because an image may run as any user.
    pub const PUBLIC: Self = Self {
        uid: 0,
        gid: 0,
        mode: 0o444,
    };

    /// Parses permission bits in octal.
    ///
    /// # Errors
    /// The text is no such number.
    pub fn parse_mode(text: &str) -> Result<u32, ValueError> {
        let mode = u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok();
        mode.filter(|mode| *mode <= 0o777).ok_or_else(|| {
            ValueError::new("is not a file mode", "an octal number such as \"0440\"")
        })
    }
}

/// A component's reference to a setting, with its delivery method.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SettingRef {
    /// Name of the setting. Resolves to the component-scoped setting if there is one, otherwise to
    /// the global setting.
    pub name: CfgName,
    pub to: InjectionMode,
    /// `None` for [`FilePermissions::PUBLIC`], and for a variable.
    pub permissions: Option<FilePermissions>,
}

impl SettingRef {
    /// Creates a reference that exposes the setting as an environment variable of the same name.
    pub fn plain(name: CfgName) -> Self {
        let to = InjectionMode::Variable(name.to_string());
        Self {
            name,
            to,
            permissions: None,
        }
    }
}

impl FromStr for SettingRef {
    type Err = ValueError;
    /// Parses the short form: `NAME`, `NAME=VARIABLE`, `NAME=/path` or `NAME=./file`.
    fn from_str(text: &str) -> Result<Self, ValueError> {
        let Some((name, to)) = text.split_once('=') else {
            return Ok(Self::plain(text.parse()?));
        };
        let to = if to.starts_with(['/', '.']) {
            InjectionMode::File {
                path: check_path(to)?,
                variable: None,
            }
        } else {
            InjectionMode::Variable(check_target(to)?)
        };
        Ok(Self {
            name: name.parse()?,
            to,
            permissions: None,
        })
    }
}

/// Checks the name of the variable that is to hold a setting.
pub(crate) fn check_target(text: &str) -> Result<String, ValueError> {
    check_own_variable(text).map(|()| text.to_owned())
}

/// Checks the file that is to hold a setting: an absolute path, or a name, optionally with `./` in
/// front.
pub(crate) fn check_path(text: &str) -> Result<String, ValueError> {
    const PATHS: &str = "an absolute path such as /etc/tls.key (containers only), or a name such \
                         as tls.key for a file in the directory $MAELSTROM_CFG";
    if text.starts_with('/') {
        return match crate::component::absolute_path(text) {
            Ok(path) if path != "/" => Ok(path),
            Ok(_) => Err(ValueError::new(
                "must not be the container's root directory",
                PATHS,
            )),
            Err(error) => Err(ValueError::new(error.problem, PATHS)),
        };
    }

    let name = text.strip_prefix("./").unwrap_or(text);
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    let is_valid = (1..=NAME_MAX).contains(&name.len())
        && name.bytes().all(inner)
        && name != "."
        && name != "..";
    is_valid
        .then(|| name.to_owned())
        .ok_or_else(|| ValueError::new("is not a valid path or file name", PATHS))
}

/// A setting and its value, for one instance. `Debug` does not show the value.
#[derive(Clone, PartialEq, Eq)]
pub struct SettingValue {
    pub to: InjectionMode,
    /// See [`SettingRef::permissions`].
    pub permissions: Option<FilePermissions>,
    /// The value. For an environment variable, UTF-8 without NUL bytes.
    pub value: Arc<[u8]>,
}

impl fmt::Debug for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} = ***", self.to)
    }
}

/// A binary setting cannot be delivered as an environment variable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "contains binary data and cannot be injected as environment variable {variable}; mount the value as a file instead"
)]
pub struct NotTextError {
    variable: String,
}

impl SettingValue {
    /// Prepares a value for delivery. For a variable it must be text, and trailing newlines are
    /// stripped as by `$(cat FILE)`.
    ///
    /// # Errors
    /// The value is not text. The message is meant to follow the setting's name, and never includes
    /// the value.
    pub fn new(to: InjectionMode, value: &[u8]) -> Result<Self, NotTextError> {
        let value = match &to {
            InjectionMode::File { .. } => value,
            InjectionMode::Variable(name) => {
                let text = std::str::from_utf8(value)
                    .ok()
                    .filter(|text| !text.contains('\0'))
                    .ok_or_else(|| NotTextError {
                        variable: name.clone(),
                    })?;
                text.trim_end_matches(['\r', '\n']).as_bytes()
            }
        };
        Ok(Self {
            to,
            permissions: None,
            value: value.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_name_is_valid_as_a_variable_name() {
        for good in [
            "DATABASE_URL",
            "tls.key",
            "_",
            "a-b",
            "2FA",
            "Db:Main",
            "hosts[0]",
            "ä",
            &"x".repeat(NAME_MAX),
        ] {
            assert_eq!(good.parse::<CfgName>().expect(good).as_str(), good);
        }
        for bad in [
            "",
            "-A",
            "..",
            "a b",
            "a/b",
            "a=b",
            "MAELSTROM_X",
            "PORT",
            &"x".repeat(NAME_MAX + 1),
        ] {
            assert!(bad.parse::<CfgName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn keys_and_row_names_correspond_one_to_one() {
        let key = |component: Option<&str>| CfgKey {
            component: component.map(|name| name.parse().expect("a name")),
            name: "A".parse().expect("a name"),
        };
        for key in [key(None), key(Some("api")), key(Some("a"))] {
            assert_eq!(CfgKey::from_row_name(&key.row_name()), Some(key));
        }
        assert_ne!(key(None).row_name(), key(Some("a")).row_name());
        for none in ["", "/", "a/", "/A", "A/B", "a/b/c", "a/-"] {
            assert_eq!(CfgKey::from_row_name(none), None, "{none}");
        }
        let longest = format!(
            "{}/{}",
            "c".repeat(maelstrom_base::id::NAME_MAX),
            "N".repeat(NAME_MAX)
        );
        assert!(CfgKey::from_row_name(&longest).is_some());
    }

    #[test]
    fn the_short_form_gives_a_variable_or_a_file() {
        let to = |text: &str| {
            text.parse::<SettingRef>()
                .map(|setting| setting.to)
                .map_err(|error| error.to_string())
        };
        let file = |path: &str| {
            Ok(InjectionMode::File {
                path: path.into(),
                variable: None,
            })
        };
        assert_eq!(to("A"), Ok(InjectionMode::Variable("A".into())));
        assert_eq!(to("A=B"), Ok(InjectionMode::Variable("B".into())));
        assert_eq!(to("A=/etc//a"), file("/etc/a"));
        assert_eq!(to("A=./a.key"), file("a.key"));
        for bad in [
            "",
            "=B",
            "A=",
            "A=-",
            "A=/",
            "A=/a/../b",
            "A=..",
            "A=./a/b",
            "A=MAELSTROM_CFG",
            "A=PORT",
        ] {
            assert!(to(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_variable_loses_final_line_feeds_and_a_file_is_unchanged() {
        let variable = || InjectionMode::Variable("A".into());
        let file = || InjectionMode::File {
            path: "a".into(),
            variable: None,
        };
        assert_eq!(
            &*SettingValue::new(variable(), b" a\nb \r\n\n")
                .expect("text")
                .value,
            b" a\nb "
        );
        assert_eq!(
            &*SettingValue::new(file(), b"a\n\xff\0")
                .expect("bytes")
                .value,
            b"a\n\xff\0"
        );
        for bad in [&b"hush\xff"[..], b"hush\0"] {
            let error = SettingValue::new(variable(), bad)
                .expect_err("no text")
                .to_string();
            assert!(
                error.contains("as a file") && !error.contains("hush"),
                "{error}"
            );
        }
    }

    #[test]
    fn the_debug_text_hides_the_value() {
        let given = SettingValue::new(InjectionMode::Variable("A".into()), b"hush").expect("text");
        assert_eq!(format!("{given:?}"), "Variable(\"A\") = ***");
    }
}
