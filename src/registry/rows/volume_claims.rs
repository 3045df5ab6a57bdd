//! Volume claims: each row records that a volume on a node holds this cluster's data.
//!
//! A node binding does not imply that: it may predate its volumes or omit ones added later. Like
//! the data, a claim outlives the components that mount the volume.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::Component;
use maelstrom_model::volume_move::VolumeAccess;
use maelstrom_model::volume_state::VolumeState;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, json_row};
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeClaim {
    node: NodeId,
    volume: String,
    /// Whether the last component using the volume was removed, in which case another program may
    /// now own the volume.
    is_orphaned: bool,
    /// The minimum state that the volume must have; a lower state indicates data loss. Reset to
    /// `Absent` when an operator accepts the volume as is, until the node adds the ownership
    /// marker.
    #[serde(default)]
    expected: VolumeState,
}

impl VolumeClaim {
    fn write(&self) -> Result<Write, EditError> {
        VolumeClaimRows::write(&row_name(self.node, &self.volume), Some(json_row(self)))
    }
}

/// All volume claims, with one row per node and volume so that same-named volumes on different
/// nodes never conflict.
#[derive(Debug, Default)]
pub struct VolumeClaimRows(BTreeMap<String, VolumeClaim>);

impl Rows for VolumeClaimRows {
    const KIND: Kind = Kind(26);
    type Name = String;
    type Value = VolumeClaim;
    type Stored = VolumeClaim;

    fn read(_: &String, register: &Register) -> Option<VolumeClaim> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, name: String, claim: Option<VolumeClaim>) {
        super::set(&mut definitions.volume_claims.0, name, claim);
    }
}

impl VolumeClaimRows {
    fn get(&self, node: NodeId, volume: &str) -> Option<&VolumeClaim> {
        self.0.get(&row_name(node, volume))
    }

    /// Returns the minimum state required to mount a volume.
    pub fn expected(&self, node: NodeId, volume: &str) -> VolumeState {
        self.get(node, volume)
            .map_or(VolumeState::Absent, |claim| claim.expected)
    }

    /// Whether a claim exists and is not orphaned.
    pub fn is_bound(&self, node: NodeId, volume: &str) -> bool {
        self.get(node, volume)
            .is_some_and(|claim| !claim.is_orphaned)
    }

    /// The claimed volumes of a node.
    pub fn on(&self, node: NodeId) -> Vec<String> {
        let claims = self.0.values().filter(|claim| claim.node == node);
        claims.map(|claim| claim.volume.clone()).collect()
    }

    /// The nodes that have claimed a volume of this name.
    pub fn claimants(&self, volume: &str) -> BTreeSet<NodeId> {
        let claims = self.0.values().filter(|claim| claim.volume == volume);
        claims.map(|claim| claim.node).collect()
    }

    /// Builds the writes that transfer the claims on `volumes` from node `from` to node `to`. Skips
    /// volumes that `to` has already claimed.
    pub fn transfer<'a>(
        &self,
        volumes: impl IntoIterator<Item = &'a String>,
        from: NodeId,
        to: NodeId,
    ) -> Result<Vec<Write>, EditError> {
        let mut writes = Vec::new();
        for volume in volumes.into_iter().collect::<BTreeSet<_>>() {
            if let (Some(claim), None) = (self.get(from, volume), self.get(to, volume)) {
                writes.push(
                    VolumeClaim {
                        node: to,
                        ..claim.clone()
                    }
                    .write()?,
                );
                writes.extend(self.without(from, volume)?);
            }
        }
        Ok(writes)
    }

    /// The write that deletes a claim, if it exists.
    pub(super) fn without(&self, node: NodeId, volume: &str) -> Result<Option<Write>, EditError> {
        self.get(node, volume)
            .map(|_| Self::write(&row_name(node, volume), None))
            .transpose()
    }
}

/// Claims volumes that an instance has mounted on `node`.
pub fn claim(node: NodeId, volumes: BTreeMap<String, VolumeState>) -> Edit {
    Edit::new(move |definitions, _| {
        let mut writes = Vec::new();
        for (volume, state) in &volumes {
            // Skip volumes that were moved away, or whose last component was removed, since the
            // caller observed the mount.
            let last_move = definitions.volume_moves.get(volume);
            let has_moved = last_move.is_some_and(|last| last.access(node) == VolumeAccess::Stale);
            if !has_moved && !definitions.users(volume).is_empty() {
                writes.push(write(node, volume, *state)?);
            }
        }
        Ok(EditOutcome::of(writes))
    })
}

/// Accepts a volume's current state on a node, even if the volume is missing. The claim is kept, so
/// that a sidecar container mounting the volume does not block the next start.
pub fn accept(node: NodeId, volume: String) -> Edit {
    Edit::new(move |definitions, _| {
        let Some(claim) = definitions.volume_claims.get(node, &volume) else {
            return Err(EditError::Conflict);
        };
        let accepted = VolumeClaim {
            expected: VolumeState::Absent,
            ..claim.clone()
        };
        Ok(EditOutcome::of([accepted.write()?]))
    })
}

/// Releases a claim, which allows the node to create the volume again.
pub fn release(node: NodeId, volume: String) -> Edit {
    Edit::new(move |definitions, _| {
        Ok(EditOutcome::of(
            definitions.volume_claims.without(node, &volume)?,
        ))
    })
}

/// Builds the writes that transfer a component's volume claims to a host that rejoined with node ID
/// `to`. They must precede the binding write, which lets instances start.
///
/// Nothing is transferred for a new `node=` constraint, because the operator explicitly chose the
/// volumes on that node.
pub(super) fn follow(
    definitions: &Definitions,
    component: &Component,
    to: NodeId,
) -> Result<Vec<Write>, EditError> {
    let Some(binding) = definitions.node_bindings.of(component) else {
        return Ok(Vec::new());
    };
    let mounted = component.named_volumes().map(|volume| &volume.source);
    definitions
        .volume_claims
        .transfer(mounted.chain(&binding.volumes), binding.node, to)
}

/// The writes that orphan the claims whose only user is a component that is being removed.
pub(super) fn orphan(
    definitions: &Definitions,
    removed: &ComponentName,
) -> Result<Vec<Write>, EditError> {
    let claims = definitions.volume_claims.0.values();
    claims
        .filter(|claim| definitions.users(&claim.volume).iter().eq([removed]))
        .map(|claim| {
            VolumeClaim {
                is_orphaned: true,
                ..claim.clone()
            }
            .write()
        })
        .collect()
}

pub(super) fn write(node: NodeId, volume: &str, expected: VolumeState) -> Result<Write, EditError> {
    let claim = VolumeClaim {
        node,
        volume: volume.to_owned(),
        is_orphaned: false,
        expected,
    };
    claim.write()
}

/// Returns a claim's row name. Uses a hash, because a volume name alone can reach the key length
/// limit.
fn row_name(node: NodeId, volume: &str) -> String {
    format!("{node}/{:016x}", hash64(volume.as_bytes()))
}
