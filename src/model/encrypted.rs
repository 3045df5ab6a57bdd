//! Values that are encrypted inside a definition: a component's variables and a schedule's headers.
//!
//! Unlike a secret setting, such a value is part of its definition, so a rollback reverts it. The
//! catalog has the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use maelstrom_base::id::{ComponentName, SourceName};
use serde_json::Value;

use crate::component::PORT_VARIABLE;

/// Precedes a ciphertext. No variable or header can contain it, so a version that does not know it
/// refuses the definition instead of passing the ciphertext on.
const MARK: char = '\0';

/// Shown in place of an encrypted value. In a submitted definition, it stands for the stored value.
pub const MASK: &str = "(encrypted)";

const VARIABLES: &str = "/env";
const HEADERS: &str = "/cron/headers";

/// The names of the values to encrypt in each definition.
pub type Selection = BTreeMap<Holder, BTreeSet<String>>;

/// A definition that can have encrypted values.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Holder {
    #[strum(to_string = "component {0}")]
    Component(ComponentName),
    #[strum(to_string = "event source {0}")]
    Source(SourceName),
}

/// The value that a definition has for a ciphertext.
pub fn from_ciphertext(ciphertext: &str) -> String {
    format!("{MARK}{ciphertext}")
}

/// `None` if the value is not encrypted.
pub fn ciphertext(value: &str) -> Option<&str> {
    value.strip_prefix(MARK)
}

/// Whether encryption would hide anything. Nodes route to the port in `PORT`, and display it.
pub fn is_exposed(name: &str, value: &str) -> bool {
    let is_port = name == PORT_VARIABLE && value.parse::<NonZeroU16>().is_ok();
    !value.is_empty() && !is_port && ciphertext(value).is_none()
}

/// The variables or headers in the canonical document of a component or source.
pub fn values_mut(doc: &mut Value) -> impl Iterator<Item = (&String, &mut String)> {
    let is_source = doc.get("component").is_some();
    let values = doc.pointer_mut(if is_source { HEADERS } else { VARIABLES });
    let pairs = values.and_then(Value::as_object_mut).into_iter().flatten();
    pairs.filter_map(|(name, value)| {
        let Value::String(text) = value else {
            return None;
        };
        Some((name, text))
    })
}

/// Replaces the encrypted values of a canonical document with [`MASK`].
pub fn mask(doc: &mut Value) {
    for (_, value) in values_mut(doc).filter(|(_, value)| ciphertext(value).is_some()) {
        MASK.clone_into(value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Component, Source};

    #[test]
    fn only_variables_and_a_schedules_headers_take_a_ciphertext_and_never_show_it() {
        let hidden = from_ciphertext(&"c".repeat(170_000));
        let parse = |field: &str| {
            let doc = json!({"image": "app", field: {"A": hidden, "B": "b"}});
            Component::parse(&"web".parse().unwrap(), &doc)
        };
        let component = parse("env").unwrap();
        assert_eq!(component.to_doc()["env"]["A"], hidden);
        assert_eq!(component.redacted()["env"], json!({"A": MASK, "B": "b"}));
        assert!(parse("labels").is_err());

        let cron = json!({"schedule": "@daily", "headers": {"a": hidden}});
        let doc = json!({"component": "web", "cron": cron});
        let source = Source::parse(&"tick".parse().unwrap(), &doc).unwrap();
        assert_eq!(source.to_doc()["cron"]["headers"]["a"], hidden);
        assert_eq!(source.with_defaults()["cron"]["headers"]["a"], MASK);
    }
}
