//! A component's revision history, newest last, from which it is rolled back.
//!
//! Stored as one registry row. Concurrent writes merge by union, so no definition is lost. The
//! component's own row determines the current revision.

use std::collections::BTreeSet;

use maelstrom_base::time::Wall;
use maelstrom_base::wire::known_entries;
use maelstrom_model::reason::{ProgramOutput, Reason};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// History limit, including the current revision; the same number as in Kubernetes. At about 1 KiB
/// per revision, the row stays small enough to replicate on every change.
pub(crate) const REVISION_HISTORY_LIMIT: usize = 10;

/// The cause of a new revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeReason {
    /// Created by a user's write.
    Put,
    /// A user or a project's rollback restored an earlier revision.
    Undo {
        /// Number of the revision whose definition was restored.
        to: u32,
    },
    /// Automatic rollback after the previous revision failed.
    Rollback {
        /// The revision that failed.
        of: u32,
        /// Number of the revision whose definition was restored.
        to: u32,
        /// The failure message.
        problem: String,
        #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
        output: ProgramOutput,
    },
}

/// Result of a revision's rollout. Variant order matters: the greater value wins a merge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The revision's instances did not become ready.
    Failed {
        problem: String,
        #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
        output: ProgramOutput,
    },
    /// The rollout is done: the revision has started and passed its bake time.
    Healthy,
    /// The revision returned too many errors during its bake time.
    Errors { problem: String },
}

impl Outcome {
    pub fn failed(reason: impl Into<Reason>) -> Self {
        let Reason { text, output } = reason.into();
        Self::Failed {
            problem: text,
            output,
        }
    }

    /// Returns the reason for the failure, if any.
    pub fn problem(&self) -> Option<Reason> {
        match self {
            Self::Failed { problem, output } => Some(Reason::new(problem, output.clone())),
            Self::Errors { problem } => Some(problem.as_str().into()),
            Self::Healthy => None,
        }
    }
}

/// One definition in the history of a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Revision number, which increases with each change.
    pub number: u32,
    /// Hash of everything whose change requires new instances.
    pub fingerprint: String,
    /// Time at which the revision became current, in Unix milliseconds.
    at: u64,
    pub why: ChangeReason,
    /// `None` until the outcome is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// The full definition, or `None` if it is stored only in the component's registry row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doc: Option<Value>,
}

impl Revision {
    /// Returns the time at which the revision became current.
    pub fn at(&self) -> Wall {
        Wall(self.at)
    }

    /// Whether the revision has served and has not failed its bake.
    pub fn is_healthy(&self) -> bool {
        self.outcome == Some(Outcome::Healthy)
    }

    /// Whether the outcome is final. A revision that failed to start may still become healthy.
    pub fn is_settled(&self) -> bool {
        self.is_healthy() || self.has_errors()
    }

    /// Whether the revision may still be rolled back: it is a change whose outcome is unknown.
    pub fn is_pending(&self) -> bool {
        self.outcome.is_none() && self.why == ChangeReason::Put && self.number > 1
    }

    /// Whether the revision's instances failed to start.
    pub fn has_failed(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Failed { .. }))
    }

    /// Whether the revision failed its bake.
    pub fn has_errors(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Errors { .. }))
    }
}

/// A bounded revision history.
///
/// Invariant: revision numbers are increasing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Revisions {
    #[serde(deserialize_with = "known_entries")]
    revisions: Vec<Revision>,
}

impl Revisions {
    /// Creates the history of a component that has had only one definition. The document itself
    /// stays in the component's registry row.
    #[cfg(test)]
    pub(crate) fn first(fingerprint: String, at: Wall) -> Self {
        Self::default().with(fingerprint, at)
    }

    /// Adds the current definition if it is missing.
    #[must_use]
    pub fn with(mut self, fingerprint: String, at: Wall) -> Self {
        if self.newest_of(&fingerprint).is_none() {
            let number = self.next();
            self.revisions.push(Revision {
                number,
                fingerprint,
                at: at.0,
                why: ChangeReason::Put,
                outcome: None,
                doc: None,
            });
        }
        self.keep_newest(REVISION_HISTORY_LIMIT)
    }

    fn next(&self) -> u32 {
        self.revisions
            .last()
            .map_or(1, |last| last.number.saturating_add(1))
    }

    /// Decodes and merges the concurrently written siblings of a row. Skips unreadable ones.
    pub fn read<'a>(siblings: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self::merge(siblings.into_iter().filter_map(Self::parse))
    }

    /// Decodes a row. Returns `None` if this version cannot read it.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let read: Self = serde_json::from_slice(bytes).ok()?;
        Some(Self::merge([read]))
    }

    /// Merges concurrently written siblings. Distinct revisions with the same number are all kept,
    /// and the later ones are renumbered deterministically.
    fn merge(siblings: impl IntoIterator<Item = Self>) -> Self {
        let mut all: Vec<Revision> = siblings
            .into_iter()
            .flat_map(|copy| copy.revisions)
            .collect();
        all.sort_by(|a, b| (a.number, a.at, &a.fingerprint).cmp(&(b.number, b.at, &b.fingerprint)));

        let mut revisions: Vec<Revision> = Vec::with_capacity(all.len());
        // The number that each of `revisions` had before renumbering, by which its copies are found.
        let mut numbers: Vec<u32> = Vec::with_capacity(all.len());
        for mut revision in all {
            let same = numbers
                .iter()
                .zip(&mut revisions)
                .rev()
                .find(|(number, known)| {
                    **number == revision.number && known.fingerprint == revision.fingerprint
                });
            if let Some((_, known)) = same {
                known.outcome = known.outcome.take().max(revision.outcome);
                // If the documents differ, keep the lexicographically greater one, so that all
                // nodes choose the same.
                let text = |doc: &Option<Value>| doc.as_ref().map(Value::to_string);
                if text(&known.doc) < text(&revision.doc) {
                    known.doc = revision.doc;
                }
                continue;
            }

            numbers.push(revision.number);
            let next = revisions
                .last()
                .map_or(0, |last| last.number.saturating_add(1));
            revision.number = revision.number.max(next);
            revisions.push(revision);
        }

        Self { revisions }.keep_newest(REVISION_HISTORY_LIMIT)
    }

    fn keep_newest(mut self, count: usize) -> Self {
        self.revisions
            .drain(..self.revisions.len().saturating_sub(count));
        self
    }

    /// Encodes a row of at most `max` bytes; drops the oldest revisions until the rest fits.
    pub fn encode(&self, max: usize) -> Vec<u8> {
        let mut kept = self.clone();
        loop {
            // Strings, numbers and documents can always be serialized.
            let bytes = serde_json::to_vec(&kept).unwrap_or_default();
            if bytes.len() <= max || kept.revisions.is_empty() {
                return bytes;
            }
            let fewer = kept.revisions.len() - 1;
            kept = kept.keep_newest(fewer);
        }
    }

    /// Appends the revision that replaces `current`, and returns its number. Also saves the
    /// document of `current`, whose row is about to be overwritten. That document may have changed,
    /// because edits that replace no instances, such as scaling, create no revision.
    pub fn push(
        &mut self,
        current: (&str, &Value),
        fingerprint: String,
        at: Wall,
        why: ChangeReason,
        doc: Value,
    ) -> u32 {
        self.record(current.0, current.1.clone());
        let number = self.next();
        self.revisions.push(Revision {
            number,
            fingerprint,
            at: at.0,
            why,
            outcome: None,
            doc: Some(doc),
        });
        *self = std::mem::take(self).keep_newest(REVISION_HISTORY_LIMIT);
        number
    }

    /// The stored definitions, for a change that does not alter what they run.
    pub fn documents_mut(&mut self) -> impl Iterator<Item = &mut Value> {
        self.revisions.iter_mut().filter_map(|it| it.doc.as_mut())
    }

    /// Stores the definition document of the current revision. Earlier revisions with the same
    /// fingerprint are unchanged.
    pub fn record(&mut self, fingerprint: &str, doc: Value) {
        if let Some(current) = self
            .revisions
            .iter_mut()
            .rfind(|revision| revision.fingerprint == fingerprint)
        {
            current.doc = Some(doc);
        }
    }

    /// Records the outcome of the revision about to be replaced. A rollback marks it as failed.
    /// Otherwise, if it is serving, it becomes a valid rollback target.
    pub fn conclude(&mut self, fingerprint: &str, why: &ChangeReason, serves: bool) {
        if let ChangeReason::Rollback {
            of,
            problem,
            output,
            ..
        } = why
        {
            self.mark(*of, Outcome::failed(Reason::new(problem, output.clone())));
        }

        let open = self
            .newest_of(fingerprint)
            .filter(|last| serves && last.outcome.is_none());
        if let Some(number) = open.map(|open| open.number) {
            self.mark(number, Outcome::Healthy);
        }
    }

    /// Records the outcome of a revision. Returns false if the revision is unknown or already has
    /// an outcome of equal or higher precedence.
    pub fn mark(&mut self, number: u32, outcome: Outcome) -> bool {
        let found = self
            .revisions
            .iter_mut()
            .find(|revision| revision.number == number);
        let Some(revision) = found.filter(|revision| revision.outcome.as_ref() < Some(&outcome))
        else {
            return false;
        };
        revision.outcome = Some(outcome);
        true
    }

    /// Iterates over the revisions, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Revision> {
        self.revisions.iter()
    }

    pub fn get(&self, number: u32) -> Option<&Revision> {
        self.iter().find(|revision| revision.number == number)
    }

    /// The newest revision with this fingerprint. For the fingerprint of the current definition,
    /// this is the current revision.
    pub fn newest_of(&self, fingerprint: &str) -> Option<&Revision> {
        self.iter()
            .rev()
            .find(|revision| revision.fingerprint == fingerprint)
    }

    /// Returns the rollback target: the newest revision before `number` with a different definition
    /// that is healthy or in `serving`.
    pub(crate) fn good_before(&self, number: u32, serving: &BTreeSet<String>) -> Option<&Revision> {
        let current = self.get(number)?;
        let mut older = self.iter().rev().filter(|revision| {
            revision.number < number
                && revision.doc.is_some()
                && revision.fingerprint != current.fingerprint
        });
        older.find(|revision| {
            let serves = serving.contains(&revision.fingerprint) && revision.outcome.is_none();
            revision.is_healthy() || serves
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(fingerprints: &[&str]) -> Revisions {
        let mut all = Revisions::first(fingerprints[0].to_owned(), Wall(1));
        for pair in fingerprints.windows(2) {
            push(&mut all, pair[0], pair[1], 2);
        }
        all
    }

    fn push(all: &mut Revisions, current: &str, new: &str, at: u64) {
        let current_doc = json!({"is": current});
        all.push(
            (current, &current_doc),
            new.to_owned(),
            Wall(at),
            ChangeReason::Put,
            json!({"is": new}),
        );
    }

    fn shown(all: &Revisions) -> Vec<(u32, &str)> {
        all.iter()
            .map(|revision| (revision.number, revision.fingerprint.as_str()))
            .collect()
    }

    #[test]
    fn last_ten_are_kept_and_numbering_continues() {
        let names: Vec<String> = (1..=13).map(|number| format!("f{number}")).collect();
        let all = of(&names.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(all.iter().count(), REVISION_HISTORY_LIMIT);
        assert_eq!((shown(&all)[0], shown(&all)[9]), ((4, "f4"), (13, "f13")));
        assert_eq!(Revisions::parse(&all.encode(1 << 20)), Some(all));
    }

    #[test]
    fn unrecorded_current_definition_becomes_the_newest_revision() {
        assert_eq!(
            shown(&of(&["a", "b"]).with("c".into(), Wall(9))),
            [(1, "a"), (2, "b"), (3, "c")]
        );
        assert_eq!(
            shown(&of(&["a", "b"]).with("a".into(), Wall(9))),
            [(1, "a"), (2, "b")]
        );
    }

    #[test]
    fn the_first_definition_is_taken_over_from_the_row_that_is_about_to_be_overwritten() {
        let all = of(&["a", "b"]);
        assert_eq!(
            all.get(1).and_then(|first| first.doc.clone()),
            Some(json!({"is": "a"}))
        );
        assert_eq!(
            Revisions::first("a".into(), Wall(1))
                .get(1)
                .and_then(|first| first.doc.clone()),
            None
        );
    }

    #[test]
    fn revision_retains_edits_made_while_current() {
        let mut all = of(&["a", "b"]);
        let scaled = json!({"is": "b", "min": 2});
        let doc = json!({"is": "c"});
        all.push(("b", &scaled), "c".into(), Wall(3), ChangeReason::Put, doc);
        assert_eq!(
            all.get(2).and_then(|second| second.doc.clone()),
            Some(scaled)
        );
    }

    #[test]
    fn rollback_targets_the_newest_healthy_revision() {
        let mut all = of(&["a", "b", "c", "c2"]);
        let none = BTreeSet::new();
        assert_eq!(all.good_before(4, &none), None);
        assert!(all.mark(1, Outcome::Healthy) && all.mark(3, Outcome::failed("x")));
        assert_eq!(
            all.good_before(4, &none).map(|revision| revision.number),
            Some(1)
        );
        assert_eq!(
            all.good_before(4, &["b".to_owned()].into())
                .map(|revision| revision.number),
            Some(2)
        );
    }

    #[test]
    fn a_definition_that_served_in_spite_of_a_failure_is_healthy_and_stays_so() {
        let mut all = of(&["a", "b"]);
        assert!(all.mark(2, Outcome::failed("x")));
        assert!(all.mark(2, Outcome::Healthy) && !all.mark(2, Outcome::failed("y")));
        assert!(all.get(2).is_some_and(Revision::is_healthy) && !all.mark(7, Outcome::Healthy));
    }

    #[test]
    fn concurrent_puts_are_both_kept_and_numbered_deterministically() {
        let base = of(&["a"]);
        let mut left = base.clone();
        let mut right = base;
        push(&mut left, "a", "b", 5);
        push(&mut right, "a", "c", 6);
        push(&mut right, "c", "d", 7);
        left.mark(1, Outcome::Healthy);
        let merged = Revisions::merge([left.clone(), right.clone()]);
        assert_eq!(merged, Revisions::merge([right, left]));
        assert_eq!(shown(&merged), [(1, "a"), (2, "b"), (3, "c"), (4, "d")]);
        assert!(
            merged.get(1).is_some_and(Revision::is_healthy),
            "what one side knows is known"
        );
        assert_eq!(Revisions::merge([merged.clone(), merged.clone()]), merged);
    }

    #[test]
    fn identical_concurrent_rollbacks_merge_into_one() {
        let base = of(&["a", "b"]);
        let mut left = base.clone();
        let mut right = base;
        let back = ChangeReason::Rollback {
            of: 2,
            to: 1,
            problem: "it exits".into(),
            output: Default::default(),
        };
        for (side, at) in [(&mut left, 5), (&mut right, 6)] {
            side.push(
                ("b", &json!({"is": "b"})),
                "a".into(),
                Wall(at),
                back.clone(),
                json!({"is": "a"}),
            );
        }
        assert_eq!(
            shown(&Revisions::merge([left, right])),
            [(1, "a"), (2, "b"), (3, "a")]
        );
    }

    #[test]
    fn oversized_row_drops_the_oldest_revisions() {
        let all = of(&["a", "b", "c"]);
        let short = Revisions::parse(&all.encode(200)).expect("a row");
        assert!(
            shown(&short).ends_with(&[(3, "c")]) && short.iter().count() < 3,
            "{short:?}"
        );
        assert!(all.encode(0).len() < 30);
        assert_eq!(Revisions::parse(b"[]"), None);
    }

    #[test]
    fn a_superseded_revision_keeps_its_document_when_its_fingerprint_returns() {
        let mut all = of(&["a", "b", "a"]);
        let first = all.get(1).cloned();
        all.record("a", json!({"is": "a", "min": 2}));
        assert_eq!(all.get(1).cloned(), first);
    }
}
