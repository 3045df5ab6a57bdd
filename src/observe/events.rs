//! Sans-IO data structures of the cluster event log.
//!
//! Each node keeps its latest entries in blocks, replicated as rows of its node status. Readers
//! merge all nodes' blocks by time. The caller handles replication and reports node departures.

use maelstrom_base::time::Wall;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::{ProgramOutput, Reason};
use maelstrom_model::terminal::shortened;
use serde::{Deserialize, Serialize};

mod merged;
mod ring;

pub use merged::{EventRecord, Filter, MergedEventLog};
pub(crate) use ring::ENTRIES_PER_NODE;
pub use ring::{EventBlock, EventRing};

/// Maximum text length in bytes; longer texts are truncated. Fits two wide terminal lines.
pub const TEXT_MAX: usize = 400;

/// The resource that an event is about. Prefer existing variants: older nodes drop the whole block
/// if it contains an unknown one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// A component name.
    Component(String),
    /// An instance ID.
    Instance(String),
    /// An event source name.
    Source(String),
    /// A setting name.
    Setting(String),
    /// A node name.
    Node(String),
    /// A project name.
    Project(String),
    /// An alert name.
    Alert(String),
    /// A certificate's host name.
    Certificate(String),
    /// An admin API token name.
    Token(String),
    /// A cluster key's generation number.
    #[serde(rename = "secret")]
    ClusterKey(String),
    /// A volume name.
    Volume(String),
    /// A queue name.
    Queue(String),
    /// The off-site backup.
    Offsite,
}

impl Subject {
    /// The subject's kind label and its name or ID.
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
            Self::ClusterKey(number) => ("cluster-key", number),
            Self::Volume(name) => ("volume", name),
            Self::Queue(name) => ("queue", name),
            Self::Offsite => ("backup", "offsite"),
        }
    }
}

/// One entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The timestamp, from the writing node's clock.
    pub at: Wall,
    pub what: EventKind,
    pub subject: Subject,
    /// The component that the entry concerns, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<String>,
    /// The reason and other details; at most [`TEXT_MAX`] bytes.
    pub text: String,
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    pub output: ProgramOutput,
    /// Deduplication key for events that several nodes observe independently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<String>,
    /// Identity and origin of the caller that caused the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

impl Entry {
    /// Creates an entry without a deduplication key. If `text` begins with the name of the event
    /// kind, that prefix is removed.
    #[must_use]
    pub fn new(
        at: Wall,
        what: EventKind,
        subject: Subject,
        component: Option<&str>,
        reason: impl Into<Reason>,
    ) -> Self {
        let Reason { text, output } = reason.into();
        let text = text.strip_prefix(&format!("{what}: ")).unwrap_or(&text);
        let text = shortened(text, TEXT_MAX);
        Self {
            at,
            what,
            subject,
            component: component.map(str::to_owned),
            text,
            output,
            once: None,
            by: None,
        }
    }

    /// Sets the deduplication key, for an event that several nodes record.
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
    fn text_drops_the_kind_prefix_and_is_truncated_at_a_char_boundary() {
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
    fn entry_from_a_newer_version_still_parses() {
        let json = r#"{"at":5,"what":"exploded","subject":{"node":"n1"},"text":"x","more":1}"#;
        let entry: Entry = serde_json::from_str(json).expect("an entry");
        assert_eq!(
            (entry.what, entry.subject.parts()),
            (EventKind::Unknown, ("node", "n1"))
        );
    }
}
