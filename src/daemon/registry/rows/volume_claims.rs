//! Volume claims: each row records that a volume on a node holds data of this cluster.
//!
//! A home cannot tell that: it may be assigned before its volumes exist, and need not list volumes
//! that were added later. Like the data, a claim outlives the components that mount the volume.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, json_row};
use crate::crdt::{Kind, Register, Write};
use crate::daemon::registry::edit::{Edit, EditError, Edited};
use crate::hash::hash64;
use crate::id::{ComponentName, NodeId};
use crate::model::volume_move::Access;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    node: NodeId,
    volume: String,
    /// The last component that used the volume was removed, so another program may own it by now.
    is_orphaned: bool,
}

/// One row per node and volume, so nodes with volumes of the same name never conflict.
#[derive(Debug, Default)]
pub(crate) struct ClaimRows(BTreeMap<String, Claim>);

impl Rows for ClaimRows {
    const KIND: Kind = Kind(26);
    type Name = String;
    type Value = Claim;

    fn read(_: &String, register: &Register) -> Option<Claim> {
        serde_json::from_slice(&register.winner()?.bytes).ok()
    }

    fn set(definitions: &mut Definitions, name: String, claim: Option<Claim>) {
        super::set(&mut definitions.volume_claims.0, name, claim);
    }
}

impl ClaimRows {
    pub(crate) fn contains(&self, node: NodeId, volume: &str) -> bool {
        self.0.contains_key(&row_name(node, volume))
    }

    /// Whether a claim exists and is not orphaned.
    pub(crate) fn is_bound(&self, node: NodeId, volume: &str) -> bool {
        let claim = self.0.get(&row_name(node, volume));
        claim.is_some_and(|claim| !claim.is_orphaned)
    }

    /// The claimed volumes of a node.
    pub(crate) fn on(&self, node: NodeId) -> Vec<String> {
        let claims = self.0.values().filter(|claim| claim.node == node);
        claims.map(|claim| claim.volume.clone()).collect()
    }

    /// The write that deletes a claim, if it exists.
    pub(super) fn without(&self, node: NodeId, volume: &str) -> Result<Option<Write>, EditError> {
        self.contains(node, volume)
            .then(|| Self::write(&row_name(node, volume), None))
            .transpose()
    }
}

/// Claims volumes that an instance has mounted on `node`.
pub(crate) fn claim(node: NodeId, volumes: Vec<String>) -> Edit {
    Edit::new(move |definitions, _| {
        let mut writes = BTreeMap::new();
        for volume in &volumes {
            // A move or a removal may have finished since the caller saw the mount.
            let last_move = definitions.volume_moves.get(volume);
            let has_moved = last_move.is_some_and(|last| last.access(node) == Access::Stale);
            if !has_moved && !definitions.users(volume).is_empty() {
                writes.insert(volume, write(node, volume)?);
            }
        }
        Ok(Edited::of(writes.into_values()))
    })
}

/// Releases a claim, which allows the node to create the volume again.
pub(crate) fn release(node: NodeId, volume: String) -> Edit {
    Edit::new(move |definitions, _| {
        Ok(Edited::of(
            definitions.volume_claims.without(node, &volume)?,
        ))
    })
}

/// The writes that orphan the claims whose only user is a component that is being removed.
pub(super) fn orphan(
    definitions: &Definitions,
    removed: &ComponentName,
) -> Result<Vec<Write>, EditError> {
    let claims = definitions.volume_claims.0.iter();
    claims
        .filter(|(_, claim)| definitions.users(&claim.volume).iter().eq([removed]))
        .map(|(name, claim)| {
            let orphaned = Claim {
                node: claim.node,
                volume: claim.volume.clone(),
                is_orphaned: true,
            };
            ClaimRows::write(name, Some(json_row(&orphaned)))
        })
        .collect()
}

pub(super) fn write(node: NodeId, volume: &str) -> Result<Write, EditError> {
    let claim = Claim {
        node,
        volume: volume.to_owned(),
        is_orphaned: false,
    };
    ClaimRows::write(&row_name(node, volume), Some(json_row(&claim)))
}

/// Hashed, because a volume name alone can fill a key.
fn row_name(node: NodeId, volume: &str) -> String {
    format!("{node}/{:016x}", hash64(volume.as_bytes()))
}
