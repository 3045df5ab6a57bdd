//! Restore proposals, and the edits with which a restore takes over volumes.
//!
//! `model::volume_restore` describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use maelstrom_crdt::{Kind, Register};
use maelstrom_model::volume_move::VolumeMove;
use maelstrom_model::volume_restore::{Epochs, VolumeEpochs, VolumeRestore, read_proposal};
use maelstrom_model::volume_state::VolumeState;

use super::{Definitions, Rows, json_row, node_bindings, values, volume_claims, volume_moves};
use crate::edit::{Edit, EditError, EditOutcome};
use crate::recovery::Recovery;

/// The highest proposed epoch of each volume. A row outlives its volume, like the snapshots that
/// refer to its epochs.
#[derive(Debug, Default)]
pub struct RestoreProposalRows(BTreeMap<String, u64>);

impl Rows for RestoreProposalRows {
    const KIND: Kind = Kind::RESTORE_PROPOSAL;
    type Name = String;
    type Value = u64;
    type Stored = u64;

    fn read(_: &String, register: &Register) -> Option<u64> {
        read_proposal(values(register))
    }

    fn set(definitions: &mut Definitions, volume: String, epoch: Option<u64>) {
        super::set(&mut definitions.volume_restores.0, volume, epoch);
    }
}

pub fn epochs(definitions: &Definitions, volumes: &BTreeSet<String>) -> VolumeEpochs {
    let of = |volume: &String| Epochs {
        proposed: definitions
            .volume_restores
            .0
            .get(volume)
            .copied()
            .unwrap_or(0),
        committed: definitions
            .volume_moves
            .get(volume)
            .map_or(0, |last| last.epoch),
    };
    volumes
        .iter()
        .map(|volume| (volume.clone(), of(volume)))
        .collect()
}

/// The nodes that use a volume of this name. Removed nodes count only if there are no others. Empty
/// for a new name.
pub fn owners(definitions: &Definitions, volume: &str) -> BTreeSet<NodeId> {
    let mut nodes = definitions.group([volume.to_owned()]).nodes();
    if nodes.is_empty() {
        nodes = definitions.volume_claims.claimants(volume);
    }
    let remaining = &nodes - &definitions.nodes.removed();
    if remaining.is_empty() {
        nodes
    } else {
        remaining
    }
}

/// Proposes the epoch of a restore. A higher proposal is kept, and supersedes the restore.
pub fn propose(restore: &VolumeRestore) -> Edit {
    let volumes = restore.volumes();
    let epoch = restore.epoch();
    Edit::new(move |definitions, _| {
        let writes = epochs(definitions, &volumes)
            .into_iter()
            .filter(|(_, known)| known.proposed < epoch)
            .map(|(volume, _)| RestoreProposalRows::write(&volume, Some(json_row(&epoch))));
        Ok(EditOutcome::of(writes.collect::<Result<Vec<_>, _>>()?))
    })
}

/// Stops the instances that mount `volumes` on the local node `me`, until [`commit`] or
/// [`volume_moves::repair`].
pub fn pause(volumes: BTreeSet<String>, me: NodeId) -> Edit {
    Edit::new(move |definitions, _| {
        let writes = volumes.iter().map(|volume| {
            let paused = VolumeMove::pause(definitions.volume_moves.get(volume), me)
                .map_err(|reason| EditError::Rejected(format!("volume {volume} {reason}")))?;
            volume_moves::write(volume, &paused)
        });
        Ok(EditOutcome::of(writes.collect::<Result<Vec<_>, _>>()?))
    })
}

/// Makes the local node `me`, which is called `name`, the owner of the restored volumes. Bindings
/// keep their `node=` constraint, as after a move.
pub fn commit(restore: &VolumeRestore, me: NodeId, name: String, recovery: Recovery) -> Edit {
    let restore = restore.clone();
    Edit::new(move |definitions, now| {
        let volumes = restore.volumes();
        let mut writes =
            volume_moves::rebind(&definitions.moving_group(volumes.clone()), me, &name)?;
        for volume in &volumes {
            let from = owners(definitions, volume)
                .into_iter()
                .find(|node| *node != me);
            if let Some(from) = from {
                writes.extend(definitions.volume_claims.without(from, volume)?);
            }

            let last = definitions.volume_moves.get(volume);
            let mut next = restore
                .record(volume, last, from.unwrap_or(me))
                .map_err(|error| EditError::Rejected(error.to_string()))?;
            // The old copy then has more than the point, even if nothing has run since.
            next.failover_point
                .take_if(|point| definitions.snapshot_after(volume, point).is_some());
            writes.push(volume_moves::write(volume, &next)?);
            writes.push(volume_claims::write(me, volume, VolumeState::Marked)?);
            if definitions.node_bindings.having(volume).next().is_none() {
                writes.push(node_bindings::unattached(volume, me, &name)?);
            }
        }

        writes.extend(recovery.writes(definitions, restore.epoch(), me, &name, now)?);
        Ok(EditOutcome::of(writes))
    })
}
