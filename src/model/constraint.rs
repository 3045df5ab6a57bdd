//! A condition on the labels of a node, as components state it: `zone=a` or `disk!=hdd`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::Refusal;
use crate::base::id::NodeId;

/// The longest key and the longest value of a label in bytes. Docker's and Kubernetes' are shorter,
/// and a hundred of this length still fit into the status of a node.
pub const LABEL_MAX: usize = 128;

/// The label with the name of the node, which every node has. Its ID counts as well.
pub const NODE: &str = "node";

/// The label with the ID of the node. Only placement knows it.
pub const NODE_ID: &str = "node/id";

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
        (is(&self.key) || (self.key == NODE && is(NODE_ID))) == self.equal
    }

    /// The condition that only this node meets.
    #[must_use]
    pub fn on(node: NodeId) -> Self {
        Self {
            key: NODE.to_owned(),
            value: node.to_string(),
            equal: true,
        }
    }

    /// Whether it names the only node that will do, as `node=NAME`.
    pub fn names_node(&self) -> bool {
        self.key == NODE && self.equal
    }
}

impl FromStr for Constraint {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let (left, value) = text
            .split_once('=')
            .ok_or_else(|| refuse("is not a condition on a label"))?;
        let value = value.strip_prefix('=').unwrap_or(value);
        let (key, equal) = left
            .strip_suffix('!')
            .map_or((left, true), |key| (key, false));
        let (key, value) = (key.trim(), value.trim());
        if !is_word(key) || !is_word(value) {
            return Err(refuse("has an empty or invalid key or value"));
        }
        Ok(Self {
            key: key.to_owned(),
            value: value.to_owned(),
            equal,
        })
    }
}

fn refuse(problem: &str) -> Refusal {
    Refusal::new(
        problem,
        "KEY=VALUE or KEY!=VALUE, such as zone=a, of letters, digits and . _ / - each",
    )
}

/// Whether a text can be the key or the value of a node's label.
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
    fn a_condition_is_read_as_it_is_written() {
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
    fn a_node_is_meant_by_its_name_or_by_its_id() {
        let id = NodeId(7).to_string();
        let labels = [(NODE, "debian"), (NODE_ID, &id)];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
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
