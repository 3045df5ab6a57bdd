//! The version vector: the contiguous prefix of each writer's history that a node has seen. Makes
//! tombstone collection safe.
//!
//! A covered dot that is not among its key's current values has been overwritten and must not be
//! merged again. `replica` decides when a version vector may advance.

use std::collections::BTreeMap;

use maelstrom_base::hash::Hash64;
use maelstrom_base::id::NodeId;

use crate::clock::Hlc;
use crate::row::Dot;

/// Maximum writers in a version vector. Each wiped disk adds one; 4,096 allows ten replaced
/// machines a day for a year. Writers beyond the limit are not covered, so tombstones that depend
/// on them are kept.
pub(crate) const WRITERS_MAX: usize = 4096;

/// A version vector: for each writer, the timestamp up to which all its writes (or their
/// successors) have been seen.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VersionVector(BTreeMap<NodeId, Hlc>);

impl VersionVector {
    /// Whether this write has been seen.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        self.0.get(&dot.by).is_some_and(|seen| dot.at <= *seen)
    }

    /// The timestamp up to which a writer's writes have been seen; zero if there is none.
    #[must_use]
    pub(crate) fn seen(&self, writer: NodeId) -> Hlc {
        self.0.get(&writer).copied().unwrap_or_default()
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.0.iter().map(|(writer, at)| (*writer, *at))
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A digest for comparing version vectors.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hash = Hash64::default();
        for (writer, at) in self.iter() {
            hash.word(writer.0);
            hash.word(at.0);
        }
        hash.finish()
    }

    /// Advances a writer's timestamp and returns whether it changed. Ignores timestamps after
    /// [`Hlc::LAST`], which would cover all future writes of that writer.
    pub(crate) fn raise(&mut self, writer: NodeId, at: Hlc) -> bool {
        if at > Hlc::LAST
            || at <= self.seen(writer)
            || (self.0.len() >= WRITERS_MAX && !self.0.contains_key(&writer))
        {
            return false;
        }
        self.0.insert(writer, at);
        true
    }

    /// Merges another version vector into this one. Returns whether that changed anything.
    pub(crate) fn adopt(&mut self, other: &Self) -> bool {
        other.iter().fold(false, |changed, (writer, at)| {
            self.raise(writer, at) || changed
        })
    }
}

impl FromIterator<(NodeId, Hlc)> for VersionVector {
    fn from_iter<T: IntoIterator<Item = (NodeId, Hlc)>>(iter: T) -> Self {
        let mut context = Self::default();
        for (writer, at) in iter {
            context.raise(writer, at);
        }
        context
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn covers_writes_up_to_timestamp_and_never_regresses() {
        let writer = NodeId(7);
        let dot = |at| Dot {
            at: Hlc(at),
            by: NodeId(7),
        };
        let mut context = VersionVector::default();
        assert!(!context.covers(dot(1)));
        assert!(context.raise(writer, Hlc(5)) && !context.raise(writer, Hlc(4)));
        assert!(context.covers(dot(5)) && !context.covers(dot(6)));
        assert!(!context.covers(Dot {
            at: Hlc(1),
            by: NodeId(8)
        }));
    }

    #[test]
    fn out_of_range_timestamp_is_not_covered() {
        let context: VersionVector = [(NodeId(7), Hlc(u64::MAX)), (NodeId(8), Hlc::LAST)]
            .into_iter()
            .collect();
        assert_eq!(
            (context.seen(NodeId(7)), context.seen(NodeId(8))),
            (Hlc(0), Hlc::LAST)
        );
    }

    #[test]
    fn writer_count_is_bounded() {
        let mut context: VersionVector = (0..5000).map(|id| (NodeId(id), Hlc(1))).collect();
        assert_eq!(context.len(), WRITERS_MAX);
        assert!(context.raise(NodeId(0), Hlc(2)) && !context.raise(NodeId(4999), Hlc(2)));
    }
}
