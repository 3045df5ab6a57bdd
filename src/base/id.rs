//! Validated newtypes for names and ids, with a canonical display form and cheap comparison.
//!
//! Uses no clock or randomness: ids are built from numbers that the caller provides.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The longest name in bytes. 60 leaves room for `-` and an instance suffix inside the 63 bytes of
/// a DNS label and of a container host name.
pub const NAME_MAX: usize = 60;

/// A name validation error. Valid names match `[a-z0-9][a-z0-9_-]*` and have at most [`NAME_MAX`]
/// bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("is empty; a name must match `[a-z0-9][a-z0-9_-]*` and be 1 to {NAME_MAX} bytes long")]
    Empty,
    /// The name is longer than [`NAME_MAX`] bytes.
    #[error("is {0} bytes long; the limit is {NAME_MAX} bytes")]
    TooLong(usize),
    /// A character that is not allowed at its position.
    #[error("has {found:?} at position {at}; a name must match `[a-z0-9][a-z0-9_-]*`")]
    Character {
        found: char,
        /// Byte offset, from 0.
        at: usize,
    },
    /// An instance id lacks its suffix.
    #[error("has no `-`; expected an instance ID of the form COMPONENT-SUFFIX")]
    NoSuffix,
}

/// Validates a name.
///
/// # Errors
/// Returns the first violation.
pub fn check_name(text: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > NAME_MAX {
        return Err(NameError::TooLong(text.len()));
    }

    for (at, found) in text.char_indices() {
        let inner = at > 0 && (found == '-' || found == '_');
        if !(found.is_ascii_lowercase() || found.is_ascii_digit() || inner) {
            return Err(NameError::Character { found, at });
        }
    }
    Ok(())
}

/// Declares a string type whose values have passed `$check`.
macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $check:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $type(Arc<str>);

        impl $type {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                $check(text)?;
                Ok(Self(text.into()))
            }
        }

        impl TryFrom<String> for $type {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(name: $type) -> Self {
                name.0.as_ref().to_owned()
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

name! {
    /// The name of a component, unique in the cluster.
    ComponentName, check_name
}
name! {
    /// The name of an event source, unique in the cluster.
    SourceName, check_name
}
name! {
    /// The name of a project, unique in the cluster.
    ProjectName, check_name
}
name! {
    /// The name of an alert, unique in the cluster.
    AlertName, check_name
}
name! {
    /// A client-chosen invocation ID, used to look up or terminate the job later.
    CallId, check_name
}
name! {
    /// The human-readable name of a node. Its identity is [`NodeId`].
    NodeName, check_name
}

/// A node's unique ID, generated randomly on first start and persisted in the data directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeId(pub u64);

/// A cluster's unique ID, generated randomly by its first node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterId(pub u64);

/// The text is not sixteen hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {0:?}: expected 16 hexadecimal digits")]
pub struct IdError(String);

macro_rules! hex_id {
    ($type:ident) => {
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl FromStr for $type {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                if text.len() != 16 {
                    return Err(IdError(text.to_owned()));
                }
                u64::from_str_radix(text, 16)
                    .map(Self)
                    .map_err(|_| IdError(text.to_owned()))
            }
        }
        impl TryFrom<String> for $type {
            type Error = IdError;
            fn try_from(text: String) -> Result<Self, IdError> {
                text.parse()
            }
        }
        impl From<$type> for String {
            fn from(id: $type) -> Self {
                id.to_string()
            }
        }
    };
}

hex_id!(NodeId);
hex_id!(ClusterId);

name! {
    /// The id of one instance of a component, for as long as it runs: `<component>-<8 characters>`.
    ///
    /// Invariant: the part before the last `-` is the component's name.
    InstanceId, check_instance_id
}

/// The characters of an instance suffix: Crockford's base 32, which has no look-alikes.
const SUFFIX_ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

impl InstanceId {
    /// Builds the id of a new instance from 40 random bits (the rest of `random` is ignored).
    pub fn new(component: &ComponentName, random: u64) -> Self {
        let mut text = String::with_capacity(component.as_str().len() + 9);
        text.push_str(component.as_str());
        text.push('-');
        for digit in 0..8 {
            let index = (random >> (digit * 5)) & 31;
            text.push(char::from(SUFFIX_ALPHABET[index as usize]));
        }
        Self(text.into())
    }

    /// The component that this is an instance of.
    pub fn component(&self) -> ComponentName {
        let end = self.0.rfind('-').unwrap_or(self.0.len());
        ComponentName(self.0[..end].into())
    }
}

fn check_instance_id(text: &str) -> Result<(), NameError> {
    let (component, suffix) = text.rsplit_once('-').ok_or(NameError::NoSuffix)?;
    check_name(component)?;
    check_name(suffix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_length_limit_is_sixty_bytes() {
        assert!("a".repeat(60).parse::<ComponentName>().is_ok());
        assert_eq!(
            "a".repeat(61).parse::<ComponentName>(),
            Err(NameError::TooLong(61))
        );
    }

    #[test]
    fn name_error_reports_invalid_character() {
        assert_eq!(
            "aB".parse::<SourceName>(),
            Err(NameError::Character { found: 'B', at: 1 })
        );
        assert_eq!(
            "-a".parse::<SourceName>(),
            Err(NameError::Character { found: '-', at: 0 })
        );
        assert_eq!("".parse::<SourceName>(), Err(NameError::Empty));
    }

    #[test]
    fn an_instance_id_names_its_component() {
        let component: ComponentName = "my-api".parse().expect("a name");
        let id = InstanceId::new(&component, u64::MAX);
        assert_eq!(id.as_str(), "my-api-zzzzzzzz");
        assert_eq!(id.component(), component);
        assert_eq!(id.as_str().parse::<InstanceId>().expect("an id"), id);
        assert_eq!("api".parse::<InstanceId>(), Err(NameError::NoSuffix));
    }
}
