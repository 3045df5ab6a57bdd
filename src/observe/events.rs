//! The entries of the event log: what happened in the cluster, where, when and why.
//!
//! Each node keeps its latest entries in blocks that are replicated as rows of its node status.
//! Whoever reads the log merges the blocks of all nodes by time. A core without IO: it knows
//! nothing of how blocks are replicated, and must be told when a node is gone.

use serde::{Deserialize, Serialize};

use crate::base::time::Wall;
use crate::model::event_kind::EventKind;

mod merged;
mod ring;

pub use merged::{EventRecord, Filter, Timeline};
pub use ring::{BLOCKS, Block, KEPT, Ring};

/// The maximum length of a text in bytes; a longer one is cut. It fits two lines of a wide
/// terminal: a reason, and the last line that an instance wrote.
pub const TEXT_MAX: usize = 400;

/// A node that does not know a variant drops the whole block of entries, so prefer an existing one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// By name.
    Component(String),
    /// By id.
    Instance(String),
    /// By name.
    Source(String),
    /// By name.
    Setting(String),
    /// By name.
    Node(String),
    /// By name.
    Project(String),
    /// By name.
    Alert(String),
    /// By host.
    Certificate(String),
    /// Of the admin API, by name.
    Token(String),
    /// Of the cluster, by number.
    Secret(String),
    /// By name.
    Volume(String),
    /// By name.
    Queue(String),
}

impl Subject {
    /// The kind as a word, and the name or id.
    #[must_use]
    pub fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Component(name) => ("component", name),
            Self::Instance(id) => ("instance", id),
            Self::Source(name) => ("source", name),
            Self::Setting(name) => ("setting", name),
            Self::Node(name) => ("node", name),
            Self::Project(name) => ("project", name),
            Self::Alert(name) => ("alert", name),
            Self::Certificate(host) => ("certificate", host),
            Self::Token(name) => ("token", name),
            Self::Secret(number) => ("secret", number),
            Self::Volume(name) => ("volume", name),
            Self::Queue(name) => ("queue", name),
        }
    }
}

/// One entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The time on the clock of the node that wrote the entry.
    pub at: Wall,
    pub what: EventKind,
    pub subject: Subject,
    /// The component that the entry concerns, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// The reason and other details; at most [`TEXT_MAX`] bytes.
    pub text: String,
    /// A key for what several nodes observe independently. Of all entries with the same key only
    /// one is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<String>,
    /// Who has asked for it, and from where.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

impl Entry {
    /// An entry that only one node writes. If `text` begins with the name of the event kind, that
    /// prefix is removed.
    #[must_use]
    pub fn new(
        at: Wall,
        what: EventKind,
        subject: Subject,
        component: Option<&str>,
        text: &str,
    ) -> Self {
        let text = text.strip_prefix(&format!("{what}: ")).unwrap_or(text);
        let text = if text.len() > TEXT_MAX {
            format!(
                "{}…",
                &text[..text.floor_char_boundary(TEXT_MAX - '…'.len_utf8())]
            )
        } else {
            text.to_owned()
        };
        Self {
            at,
            what,
            subject,
            component: component.map(str::to_owned),
            text,
            once: None,
            by: None,
        }
    }

    /// Marks the entry as one that several nodes write, with the key that they share.
    #[must_use]
    pub fn once(self, key: String) -> Self {
        Self {
            once: Some(key),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_says_no_word_twice_and_a_long_one_is_cut_between_two_letters() {
        let entry = |text: &str| {
            Entry::new(
                Wall(1),
                EventKind::Starting,
                Subject::Node("n".into()),
                None,
                text,
            )
            .text
        };
        assert_eq!(entry("starting: 1 request waits"), "1 request waits");
        let long = entry(&"ü".repeat(TEXT_MAX));
        assert!(long.len() <= TEXT_MAX && long.ends_with("ü…"), "{long}");
    }

    #[test]
    fn an_entry_of_a_later_release_is_still_one() {
        let json = r#"{"at":5,"what":"exploded","subject":{"node":"n1"},"text":"x","more":1}"#;
        let entry: Entry = serde_json::from_str(json).expect("an entry");
        assert_eq!(
            (entry.what, entry.subject.parts()),
            (EventKind::Unknown, ("node", "n1"))
        );
    }
}
