//! The run-as user of a process, and detection of fields that grant host privileges.

use std::str::FromStr;

use serde_json::Value;

use crate::model::component::{Component, Image, LogOptions, VolumeKind, Workload};
use crate::model::fields::ToDocValue;
use crate::model::validation::ValueError;

/// The user that a process runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum User {
    /// The working directory's owner, or [`Self::Own`] if that is root. Uses the daemon's user if
    /// the daemon is unprivileged or configured that way.
    Auto,
    /// A dedicated user for this component.
    Own,
    /// A host user and optional group, each by name or ID.
    Named(String, Option<String>),
}

impl FromStr for User {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_name = |name: &str| {
            let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"._-@".contains(&b);
            (1..=64).contains(&name.len()) && !name.starts_with('-') && name.bytes().all(is_plain)
        };
        match (text, text.split_once(':')) {
            ("auto", _) => Ok(Self::Auto),
            ("own", _) => Ok(Self::Own),
            (user, None) if is_name(user) => Ok(Self::Named(user.to_owned(), None)),
            (_, Some((user, group))) if is_name(user) && is_name(group) => {
                Ok(Self::Named(user.to_owned(), Some(group.to_owned())))
            }
            _ => Err(ValueError::new(
                "is not a user",
                "auto, own, USER or USER:GROUP",
            )),
        }
    }
}

impl ToDocValue for User {
    fn written(&self) -> Value {
        match self {
            Self::Auto => "auto".into(),
            Self::Own => "own".into(),
            Self::Named(user, None) => user.as_str().into(),
            Self::Named(user, Some(group)) => format!("{user}:{group}").into(),
        }
    }
}

impl Component {
    /// Describes the first host privilege that this definition requires, if any. `has_users` says
    /// whether all nodes map [`User::Auto`] to a user other than the daemon's.
    pub fn privilege(&self, has_users: bool) -> Option<&'static str> {
        let is_root = |name: &str| name == "root" || name.parse() == Ok(0_u32);
        let image = match &self.workload {
            Workload::Image(image) => image,
            Workload::Command(program) => {
                return match &program.user {
                    None => Some("the user of its node"),
                    Some(User::Auto) => (!has_users).then_some("the user of its node"),
                    Some(User::Own) => None,
                    Some(User::Named(user, group)) => (is_root(user)
                        || group.as_deref().is_some_and(is_root))
                    .then_some("the user root"),
                };
            }
        };
        let Image { container, .. } = image;
        let is_stricter = |option: &String| {
            [
                "no-new-privileges",
                "no-new-privileges:true",
                "no-new-privileges=true",
            ]
            .contains(&&**option)
        };
        let all = [
            (
                self.host_paths().next().is_some(),
                "a mount of a path of its node",
            ),
            (self.network.is_some(), "a network of its node"),
            (container.privileged, "privileged"),
            (!container.cap_add.is_empty(), "cap_add"),
            (!container.devices.is_empty(), "devices"),
            (
                !container.security_opt.iter().all(is_stricter),
                "security_opt",
            ),
            (
                self.log != LogOptions::default(),
                "a log driver or its options",
            ),
        ];
        all.into_iter().find_map(|(has, what)| has.then_some(what))
    }

    /// Returns the bind-mounted host paths.
    pub fn host_paths(&self) -> impl Iterator<Item = &str> {
        let binds = self
            .volumes
            .iter()
            .filter(|volume| volume.kind == VolumeKind::Bind);
        binds.map(|volume| &*volume.source)
    }
}
