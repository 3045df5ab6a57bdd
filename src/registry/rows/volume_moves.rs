//! The last move of each volume, as rows of the registry. Volumes that one component mounts move
//! together, so each edit writes the rows of all of them.
//!
//! `model::volume_move` decides what a move allows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::{Wall, millis};
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::volume_move::{Stage, VolumeAccess, VolumeMove};
use maelstrom_model::volume_state::VolumeState;

use super::node_bindings::{self, VolumeGroup};
use super::{Definitions, Rows, json_row, project_nodes, values, volume_claims};
use crate::edit::{Edit, EditError, EditOutcome};

/// Time allowed for a change of a volume's owner to take effect on all nodes. The new owner's disk
/// may still be busy after the copy.
const HANDOVER_WINDOW: Duration = Duration::from_secs(10);

/// Time after a move or restore in which components start again and their problems close.
const RECOVERY_WINDOW: Duration = Duration::from_secs(60);

/// The latest move of each volume, if one was ever attempted, and the time of its last write.
#[derive(Debug, Default)]
pub struct VolumeMoveRows(BTreeMap<String, (Arc<VolumeMove>, Wall)>);

/// Identifies one move of a volume group: maps each volume name to its move sequence number.
pub type MoveSequenceNumbers = BTreeMap<String, u64>;

impl Rows for VolumeMoveRows {
    const KIND: Kind = Kind::MOVE;
    type Name = String;
    type Value = (Arc<VolumeMove>, Wall);
    type Stored = VolumeMove;

    fn read(_: &String, register: &Register) -> Option<Self::Value> {
        let last = VolumeMove::read(values(register))?;
        Some((Arc::new(last), register.latest().wall()))
    }

    fn set(definitions: &mut Definitions, volume: String, last: Option<Self::Value>) {
        for name in definitions.users(&volume) {
            definitions.components.invalidate(&name);
            definitions.node_bindings.note_changed(name);
        }
        super::set(&mut definitions.volume_moves.0, volume, last);
    }
}

impl VolumeMoveRows {
    pub fn get(&self, volume: &str) -> Option<&VolumeMove> {
        self.0.get(volume).map(|(last, _)| &**last)
    }

    /// The last moves of the volumes that a component mounts.
    pub fn of(&self, component: &Component) -> Vec<Arc<VolumeMove>> {
        let volumes = component.named_volumes();
        let moves = volumes.filter_map(|volume| self.0.get(&volume.source));
        moves.map(|(last, _)| Arc::clone(last)).collect()
    }

    /// The owner of the component's volumes, if they are changing hands. Nodes learn of the change
    /// at different times, so for a moment the old and the new owner may both reject events.
    pub fn owner_in_handover(&self, component: &Component, now: Wall) -> Option<NodeId> {
        component.named_volumes().find_map(|volume| {
            let (last, written) = self.0.get(&volume.source)?;
            let is_in_handover = match last.stage {
                Stage::Copying => true,
                Stage::Done => now.since(*written) < HANDOVER_WINDOW,
                Stage::Preparing | Stage::Failed => false,
            };
            is_in_handover.then(|| last.holder())
        })
    }

    /// Whether a move or restore has stopped the users of `volume`, and they have not had time to
    /// recover.
    pub fn is_interrupted(&self, volume: &str, now: Wall) -> bool {
        self.0
            .get(volume)
            .is_some_and(|(last, written)| match last.stage {
                Stage::Preparing => false,
                Stage::Copying => true,
                // The writer's clock may be ahead.
                Stage::Failed | Stage::Done => now.0.abs_diff(written.0) < millis(RECOVERY_WINDOW),
            })
    }

    /// The volumes that were restored elsewhere at or after `since`, without fencing `node`.
    pub fn diverged_since(&self, node: NodeId, since: Wall) -> Vec<&str> {
        let all = self.0.iter();
        all.filter(|(_, (last, at))| *at >= since && last.diverged.contains(&node))
            .map(|(volume, _)| volume.as_str())
            .collect()
    }

    /// Whether `check` holds for every volume in `numbers`. `check` receives the volume's latest
    /// move and its expected sequence number.
    pub fn all(
        &self,
        numbers: &MoveSequenceNumbers,
        check: impl Fn(&VolumeMove, u64) -> bool,
    ) -> bool {
        let mut all = numbers.iter();
        all.all(|(volume, number)| self.get(volume).is_some_and(|last| check(last, *number)))
    }

    /// Builds the write that clears a volume's move record after its last copy was removed, so it
    /// can be recreated on any node.
    pub(super) fn without(&self, volume: &str) -> Result<Option<Write>, EditError> {
        let delete = |_| Self::write(&volume.to_owned(), None);
        self.get(volume).map(delete).transpose()
    }
}

/// A hash that is equal on nodes that agree on the owner of every volume.
pub fn ownership_digest(definitions: &Definitions) -> u64 {
    let moves: Vec<_> = definitions
        .volume_moves
        .0
        .iter()
        .map(|(name, (last, _))| (name, last.epoch, last.holder()))
        .collect();
    let bindings: Vec<_> = definitions
        .node_bindings
        .iter()
        .map(|(name, binding)| (name.to_string(), binding.node))
        .collect();
    hash64(&json_row(&(moves, bindings)).bytes)
}

/// Starts moving `volumes` from the local node `from` to node `to`.
pub fn begin(volumes: BTreeSet<String>, from: NodeId, to: NodeId) -> Edit {
    Edit::new(move |definitions, _| {
        let writes = volumes.iter().map(|volume| {
            let first = VolumeMove::begin(definitions.volume_moves.get(volume), from, to)
                .map_err(|reason| EditError::Rejected(format!("volume {volume} {reason}")));
            write(volume, &first?)
        });
        Ok(EditOutcome::of(writes.collect::<Result<Vec<_>, _>>()?))
    })
}

/// Advances a move past `stage`. The final step rebinds the components to the node named `target`.
pub fn advance(numbers: MoveSequenceNumbers, stage: Stage, target: String) -> Edit {
    Edit::new(move |definitions, _| {
        let refused = |reason: &str| EditError::Rejected(reason.to_owned());
        let moves = &definitions.volume_moves;
        let is_expected_move =
            |last: &VolumeMove, number| (last.number, last.stage) == (number, stage);
        let last = numbers.keys().find_map(|volume| moves.get(volume));
        let last = match last {
            Some(last) if moves.all(&numbers, is_expected_move) => last,
            _ => {
                return Err(refused(
                    "another node has already finished or aborted the volume move",
                ));
            }
        };

        let group = definitions.moving_group(numbers.keys().cloned());
        if !group.volumes.iter().eq(numbers.keys()) || group.nodes() != [last.from].into() {
            return Err(refused(
                "a component's volumes or assigned node changed during the volume move",
            ));
        }

        let mut writes = match stage {
            Stage::Copying => rebind(&group, last.to, &target)?,
            Stage::Preparing | Stage::Failed | Stage::Done => Vec::new(),
        };
        for volume in numbers.keys() {
            let next = moves.get(volume).map(VolumeMove::advanced);
            writes.extend(next.map(|next| write(volume, &next)).transpose()?);
            if stage == Stage::Copying {
                writes.extend(definitions.volume_claims.without(last.from, volume)?);
                writes.push(volume_claims::write(last.to, volume, VolumeState::Marked)?);
            }
        }
        Ok(EditOutcome::of(writes))
    })
}

/// Records that the stale copy of `volume` on the local node `me` has no writes of its own. If a
/// concurrent move wins over this, the copy counts as diverged again.
pub fn mark_stale(volume: String, me: NodeId) -> Edit {
    Edit::new(move |definitions, _| {
        let last = definitions.volume_moves.get(&volume);
        let mut next = last.ok_or(EditError::Conflict)?.clone();
        next.diverged.remove(&me);
        Ok(EditOutcome::of([write(&volume, &next)?]))
    })
}

/// Returns an edit that marks abandoned moves as failed: those started by the local node `me` (the
/// caller ensures that none is running) and those from removed nodes. It also corrects stale
/// bindings written concurrently with a move to `me`. Returns `None` if nothing needs repair.
pub fn repair(definitions: &Definitions, me: NodeId, name: &str, problem: &str) -> Option<Edit> {
    let name = name.to_owned();
    let problem = problem.to_owned();
    let writes = move |definitions: &Definitions| {
        let mut writes = BTreeMap::new();
        let removed = definitions.nodes.removed();
        for (volume, (last, _)) in &definitions.volume_moves.0 {
            let mut new = Vec::new();
            if last.is_moved_by(me) {
                new.push(write(volume, &last.failed(&problem))?);
            } else if last.is_in_progress() && last.to == me && removed.contains(&last.from) {
                new.push(write(
                    volume,
                    &last.failed("the source node was removed from the cluster"),
                )?);
            } else {
                let mut late = VolumeGroup::default();
                late.node_bindings
                    .extend(definitions.node_bindings.having(volume));
                late.node_bindings
                    .retain(|_, binding| last.corrects(me, binding.node));
                new = rebind(&late, me, &name)?;
            }
            writes.extend(new.into_iter().map(|write| (write.key.clone(), write)));
        }
        Ok::<_, EditError>(writes)
    };

    let is_needed = writes(definitions).is_ok_and(|writes| !writes.is_empty());
    let edit =
        move |definitions: &Definitions, _| Ok(EditOutcome::of(writes(definitions)?.into_values()));
    is_needed.then(|| Edit::new(edit))
}

/// The writes for a put that binds a component to a node with a stale copy of its volume. An operator may
/// choose such a copy only after the node with the data was removed.
pub(super) fn revived(
    definitions: &Definitions,
    component: &Component,
    binding: &NodeBinding,
) -> Result<Vec<Write>, EditError> {
    let volumes = component.named_volumes().map(|volume| &volume.source);
    let mut writes = Vec::new();
    for volume in volumes.collect::<BTreeSet<_>>() {
        let last = definitions.volume_moves.get(volume);
        let Some(last) = last.filter(|last| last.access(binding.node) == VolumeAccess::Stale)
        else {
            continue;
        };

        let removed = definitions.nodes.removed();
        let mut node_bindings = definitions.node_bindings.having(volume);
        if let Some((_, other)) = node_bindings.find(|(_, other)| !removed.contains(&other.node)) {
            return Err(EditError::Rejected(format!(
                "constraints: the selected node has only a stale copy of the data: volume {volume} is on node {}; move the volume \
                 with `maelctl volume move {volume} {}`",
                other.name, binding.name
            )));
        }

        let mut next = last.failed("the volume's node was removed from the cluster");
        next.number = next.number.saturating_add(1);
        next.stale.remove(&binding.node);
        next.diverged.remove(&binding.node);
        writes.push(write(volume, &next)?);
    }
    Ok(writes)
}

/// Builds the writes that rebind a volume group to another node.
pub(super) fn rebind(
    group: &VolumeGroup,
    node: NodeId,
    name: &str,
) -> Result<Vec<Write>, EditError> {
    let writes = group.node_bindings.iter().map(|(row, binding)| {
        let binding = NodeBinding {
            node,
            name: name.to_owned(),
            ..NodeBinding::clone(binding)
        };
        node_bindings::write(row, Some(&binding))
    });
    let projects = group
        .projects
        .iter()
        .map(|project| project_nodes::write(project, node, name));
    writes.chain(projects).collect()
}

pub(super) fn write(volume: &String, last: &VolumeMove) -> Result<Write, EditError> {
    VolumeMoveRows::write(volume, Some(json_row(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_interrupts_from_the_copy_until_a_minute_after_its_end() {
        let is_interrupted = |last: &VolumeMove| {
            let row = (Arc::new(last.clone()), Wall(1_000_000));
            let rows = VolumeMoveRows([("data".to_owned(), row)].into());
            assert!(!rows.is_interrupted("other", Wall(1_000_000)));
            [0, 1_000_000, 1_059_000, 1_060_000].map(|now| rows.is_interrupted("data", Wall(now)))
        };
        let preparing = VolumeMove::begin(None, NodeId(1), NodeId(2)).expect("a move");
        let copying = preparing.advanced();
        assert_eq!(is_interrupted(&preparing), [false; 4]);
        assert_eq!(is_interrupted(&copying), [true; 4]);
        for ended in [copying.advanced(), copying.failed("the disk is full")] {
            assert_eq!(is_interrupted(&ended), [false, true, true, false]);
        }
    }
}
