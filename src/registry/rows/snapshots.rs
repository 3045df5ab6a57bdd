//! The snapshot history of each volume, one row per volume. Concurrent writes merge by union.

use std::collections::BTreeMap;

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register};
use maelstrom_model::snapshot::{Location, Replica, SnapshotHistory};
use serde::Deserialize as _;

use super::{Definitions, Rows, SnapshotPolicyRows, json_row};
use crate::edit::{Edit, EditOutcome};

#[derive(Debug, Default)]
pub struct SnapshotRows(BTreeMap<String, SnapshotHistory>);

impl Rows for SnapshotRows {
    const KIND: Kind = Kind(27);
    type Name = String;
    type Value = SnapshotHistory;
    type Stored = SnapshotHistory;

    fn read(_: &String, register: &Register) -> Option<SnapshotHistory> {
        SnapshotHistory::merge(super::decode_siblings(register))
    }

    fn set(definitions: &mut Definitions, volume: String, history: Option<SnapshotHistory>) {
        super::set(&mut definitions.snapshots.0, volume, history);
    }
}

impl SnapshotRows {
    pub fn get(&self, volume: &str) -> Option<&SnapshotHistory> {
        self.0.get(volume)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &SnapshotHistory)> {
        self.0.iter()
    }
}

impl Definitions {
    /// The restic IDs of a volume's replicas at `location`, also those of snapshots that only a newer
    /// version can read.
    pub fn restic_ids(&self, volume: &String, location: Location) -> impl Iterator<Item = String> {
        let history = self.snapshots.get(volume).into_iter();
        let known = history
            .flat_map(|history| &history.snapshots)
            .flat_map(|snapshot| snapshot.replicas.clone());
        let unknown = self
            .unknown
            .entries::<SnapshotRows>(volume)
            .flat_map(|snapshot| snapshot["replicas"].as_array().into_iter().flatten())
            .filter_map(|replica| Replica::deserialize(replica).ok());

        known
            .chain(unknown)
            .filter(move |replica| replica.location == location)
            .map(|replica| replica.restic_id)
    }
}

/// Atomically changes the histories of `volumes`, and applies their retention policies.
///
/// An empty history keeps its row: repositories read a missing row as "not replicated yet", and an
/// empty one as "expired".
pub fn update(
    volumes: impl IntoIterator<Item = String>,
    change: impl Fn(&str, &mut SnapshotHistory, Wall) + Send + Sync + 'static,
) -> Edit {
    let volumes: Vec<_> = volumes.into_iter().collect();
    Edit::new(move |definitions, now| {
        let mut writes = Vec::new();
        for volume in &volumes {
            let before = definitions
                .snapshots
                .get(volume)
                .cloned()
                .unwrap_or_default();
            let mut history = before.clone();
            change(volume, &mut history, now);

            // The default policy may keep less than the one that this version cannot read.
            if !definitions
                .unknown
                .is_unreadable::<SnapshotPolicyRows>(volume)
            {
                let policy = definitions.snapshot_policies.get(volume);
                history.expire(&policy, definitions.has_failover(volume), now);
            }

            if history != before {
                writes.push(SnapshotRows::write(volume, Some(json_row(&history)))?);
            }
        }
        Ok(EditOutcome::of(writes))
    })
}

/// Records that a volume's data is gone. See [`SnapshotHistory::retire`].
pub fn retire(volume: String) -> Edit {
    update([volume], |_, history, now| history.retire(now))
}
