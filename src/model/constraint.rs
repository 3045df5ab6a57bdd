//! Placement constraints on node labels, such as `zone=a` or `disk!=hdd`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use maelstrom_base::id::NodeId;

use super::ValueError;

/// Maximum length of a label key or value in bytes. More than Docker and Kubernetes allow, and a
/// hundred such labels still fit in a node's status.
pub(crate) const LABEL_MAX: usize = 128;

/// Built-in label holding the node name. Constraints on it also match the node ID.
pub const NODE_LABEL: &str = "node";

/// Label holding the node ID. Internal to placement.
pub const NODE_ID_LABEL: &str = "node/id";

/// A condition on the labels of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    pub key: String,
    pub value: String,
    /// True for `=`, false for `!=`. A node without the label meets a `!=`.
    pub equal: bool,
}

impl Constraint {
    /// Whether a node with these labels meets the condition.
    pub fn is_met(&self, labels: &BTreeMap<String, String>) -> bool {
        let is = |key: &str| labels.get(key).is_some_and(|value| *value == self.value);
        (is(&self.key) || (self.key == NODE_LABEL && is(NODE_ID_LABEL))) == self.equal
    }

    /// Creates the constraint `key=value`.
    pub(super) fn equals(key: &str, value: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: value.to_owned(),
            equal: true,
        }
    }

    /// Creates a constraint that matches only `node`.
    #[must_use]
    pub fn on(node: NodeId) -> Self {
        Self::equals(NODE_LABEL, &node.to_string())
    }

    /// Whether this pins a single node with `node=NAME`.
    pub fn names_node(&self) -> bool {
        self.key == NODE_LABEL && self.equal
    }
}

impl FromStr for Constraint {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let (left, value) = text
            .split_once('=')
            .ok_or_else(|| invalid_constraint("is not a valid label constraint"))?;
        let value = value.strip_prefix('=').unwrap_or(value);
        let (key, equal) = left
            .strip_suffix('!')
            .map_or((left, true), |key| (key, false));

        let key = key.trim();
        let value = value.trim();
        if !is_word(key) || !is_word(value) {
            return Err(invalid_constraint("has an empty or invalid key or value"));
        }
        Ok(Self {
            key: key.to_owned(),
            value: value.to_owned(),
            equal,
        })
    }
}

fn invalid_constraint(problem: &str) -> ValueError {
    ValueError::new(
        problem,
        "KEY=VALUE or KEY!=VALUE, such as zone=a, using only letters, digits and . _ / -",
    )
}

/// Whether a string is a valid node label key or value.
pub fn is_word(text: &str) -> bool {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"._/-".contains(&b);
    (1..=LABEL_MAX).contains(&text.len()) && text.bytes().all(inner)
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}{}{}",
            self.key,
            if self.equal { "=" } else { "!=" },
            self.value
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraint_round_trips() {
        for (text, key, value, equal) in [
            ("zone=a", "zone", "a", true),
            ("disk!=hdd", "disk", "hdd", false),
            ("a==b", "a", "b", true),
        ] {
            let constraint: Constraint = text.parse().expect("a condition");
            assert_eq!(
                constraint,
                Constraint {
                    key: key.into(),
                    value: value.into(),
                    equal
                }
            );
            assert_eq!(constraint.to_string().parse(), Ok(constraint));
        }
        for text in ["zone", "=a", "zone=", "zo ne=a", "zone!", "!=a"] {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
    }

    #[test]
    fn node_constraint_matches_name_or_id() {
        let id = NodeId(7).to_string();
        let pairs = [(NODE_LABEL, "debian"), (NODE_ID_LABEL, &id)];
        let labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let is_met = |text: &str| {
            let constraint: Constraint = text.parse().expect("a condition");
            constraint.is_met(&labels.clone().into())
        };
        assert!(is_met("node=debian") && is_met(&format!("node={id}")));
        assert!(Constraint::on(NodeId(7)).is_met(&labels.clone().into()));
        assert!(!is_met("node=other") && !is_met(&format!("node!={id}")));
        assert!(!Constraint::on(NodeId(8)).is_met(&labels.clone().into()));
    }

    #[test]
    fn a_node_without_the_label_only_meets_not_equal() {
        let labels = BTreeMap::from([("zone".to_owned(), "a".to_owned())]);
        for (text, met) in [
            ("zone=a", true),
            ("zone=b", false),
            ("zone!=a", false),
            ("zone!=b", true),
            ("x=a", false),
            ("x!=a", true),
        ] {
            assert_eq!(
                text.parse::<Constraint>()
                    .expect("a condition")
                    .is_met(&labels),
                met,
                "{text}"
            );
        }
    }
}
