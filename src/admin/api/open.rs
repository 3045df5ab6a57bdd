//! Enum values in responses, to which a newer node may add.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ErrorCode, NodeState};

/// A value of `T`, or the text of one that this version does not know, which is passed on unchanged.
///
/// Every enum in a response has this wrapper. Requests and stored rows use the bare `T`, so that they
/// reject an unknown value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum Open<T> {
    Known(T),
    Unknown(String),
}

impl<T: Copy> Open<T> {
    pub fn known(&self) -> Option<T> {
        match self {
            Self::Known(value) => Some(*value),
            Self::Unknown(_) => None,
        }
    }
}

impl Open<ErrorCode> {
    /// An unknown code counts as an internal error, after which the outcome is unknown too.
    pub fn status(&self) -> http::StatusCode {
        self.known().unwrap_or(ErrorCode::Internal).status()
    }
}

impl Open<NodeState> {
    /// A node in an unknown state may still run instances.
    pub fn is_live(&self) -> bool {
        self.known().is_none_or(NodeState::is_live)
    }
}

impl<T> From<T> for Open<T> {
    fn from(value: T) -> Self {
        Self::Known(value)
    }
}

impl<T: Default> Default for Open<T> {
    fn default() -> Self {
        Self::Known(T::default())
    }
}

impl<T: PartialEq> PartialEq<T> for Open<T> {
    fn eq(&self, other: &T) -> bool {
        matches!(self, Self::Known(value) if value == other)
    }
}

impl<T: fmt::Display> fmt::Display for Open<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(value) => value.fmt(f),
            Self::Unknown(text) => text.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use maelstrom_model::instance::InstanceState;

    use super::*;

    #[test]
    fn unknown_values_and_keys_are_passed_on() {
        type States = BTreeMap<Open<InstanceState>, Open<InstanceState>>;
        let json = r#"{"ready":"paused","paused":"ready"}"#;
        let states: States = serde_json::from_str(json).expect("states");

        let paused = &states[&InstanceState::Ready.into()];
        assert_eq!(paused.known(), None);
        assert_eq!(paused.to_string(), "paused");
        assert_eq!(states[paused], InstanceState::Ready);
        assert_eq!(serde_json::to_string(&states).expect("JSON"), json);
    }
}
