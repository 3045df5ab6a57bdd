//! Decides which artifacts to copy, which are lost, and which blobs garbage collection must keep.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_placement::replicas::{self, UnderReplication};

#[cfg(test)]
mod tests;

/// Artifacts with their blobs.
pub(super) type Artifacts = BTreeMap<Artifact, Vec<Digest>>;

/// The blobs that must not be deleted, or `None` if no blob may be.
pub(super) fn retained(needed: &Artifacts, has_unreadable: bool) -> Option<BTreeSet<Digest>> {
    // A field that this version does not know may refer to any blob.
    (!has_unreadable).then(|| needed.values().flatten().copied().collect())
}

/// What the nodes have told about some artifacts.
#[derive(Debug, Clone)]
pub(super) struct Survey {
    pub(super) artifacts: Artifacts,
    /// The blobs of each node that responded.
    pub(super) found: BTreeMap<NodeId, BTreeSet<Digest>>,
    /// The live nodes that are not being drained.
    pub(super) eligible: BTreeSet<NodeId>,
}

impl Survey {
    pub(super) fn deficits(&self) -> impl Iterator<Item = (Artifact, UnderReplication)> {
        self.artifacts.iter().map(|(artifact, blobs)| {
            let holders = self
                .found
                .iter()
                .filter(|(_, has)| blobs.iter().all(|blob| has.contains(blob)))
                .map(|(node, _)| *node)
                .collect();
            let deficit = replicas::under_replication(artifact.digest(), &holders, &self.eligible);
            (*artifact, deficit)
        })
    }

    /// The deficits that node `me` must repair.
    pub(super) fn repairs(&self, me: NodeId) -> impl Iterator<Item = (Artifact, UnderReplication)> {
        self.deficits()
            .filter(move |(_, deficit)| deficit.asker == Some(me))
    }

    /// The artifacts that no node has completely.
    pub(super) fn lost(&self) -> BTreeSet<Artifact> {
        self.deficits()
            .filter_map(|(artifact, deficit)| deficit.asker.is_none().then_some(artifact))
            .collect()
    }

    /// Counts the artifacts that only draining nodes such as `me` have, and that another node could
    /// take, now or once it is back.
    pub(super) fn count_leaving(&self, me: NodeId, is_any_down: bool) -> usize {
        // If this node's disk was too slow to respond, an artifact that seems lost may be on it.
        let is_unsure = !self.found.contains_key(&me);
        let is_leaving = |(_, deficit): &(_, UnderReplication)| {
            let may_exist = deficit.asker.is_some() || is_unsure;
            may_exist && deficit.kept == 0 && (deficit.count > 0 || is_any_down)
        };
        self.deficits().filter(is_leaving).count()
    }
}
