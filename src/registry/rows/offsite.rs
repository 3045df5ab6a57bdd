//! The off-site backup's configuration and status, and the cluster's lineage. They are separate
//! last-writer-wins rows, so that a status update cannot revert a concurrent reconfiguration.

use std::time::Duration;

use maelstrom_base::id::ClusterId;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::{Location, Replica};
use maelstrom_observe::events::Subject;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, decode_winner, json_row, snapshots};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Default)]
pub struct OffsiteRows {
    pub config: Option<OffsiteConfig>,
    status: Option<OffsiteStatus>,
    lineage: Option<Lineage>,
}

#[derive(Debug, Clone, Copy, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum RowName {
    Config,
    Status,
    Lineage,
}

/// Distinguishes a restored cluster from the original, which has the same cluster ID and may still
/// be running. Comparable to a PostgreSQL timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(pub u64);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsiteConfig {
    /// The address, password and credentials, encrypted with the cluster key.
    pub sealed: String,
    /// restic's ID of the repository, which is independent of its address.
    pub repository_id: String,
    /// The lineage that may write to the repository.
    pub lineage: Lineage,
    pub since: Wall,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct OffsiteStatus {
    /// The [`OffsiteConfig::since`] of the configuration that this status belongs to.
    since: Wall,
    pub saved: Option<SavedState>,
    pub backup: TaskStatus,
    pub prune: TaskStatus,
    pub check: TaskStatus,
}

/// Fingerprints of the last state backup, for change detection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedState {
    pub rows: u64,
    pub replicas: u64,
    pub blobs: u64,
    /// The restic snapshot with the blobs, if there are any.
    pub blobs_id: Option<String>,
}

/// The outcome of a periodic task.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TaskStatus {
    pub succeeded: Option<Wall>,
    /// The time and error of the last attempt, if it failed.
    pub failed: Option<(Wall, String)>,
}

impl TaskStatus {
    pub fn record(&mut self, error: Option<String>, now: Wall) {
        if error.is_none() {
            self.succeeded = Some(now);
        }
        self.failed = error.map(|error| (now, error));
    }

    pub fn is_due(&self, interval: Duration, retry_delay: Duration, now: Wall) -> bool {
        // A timestamp far in the future must not suspend the task.
        let distance = |at: Wall| now.since(at).max(at.since(now));
        match &self.failed {
            Some((at, _)) => distance(*at) >= retry_delay,
            None => self.succeeded.is_none_or(|at| distance(at) >= interval),
        }
    }
}

/// The value of any [`RowName`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum OffsiteRow {
    Config(OffsiteConfig),
    Status(OffsiteStatus),
    Lineage(Lineage),
}

impl Rows for OffsiteRows {
    const KIND: Kind = Kind(30);
    type Name = RowName;
    type Value = Register;
    type Stored = OffsiteRow;

    fn read(_: &RowName, register: &Register) -> Option<Register> {
        Some(register.clone())
    }

    fn set(definitions: &mut Definitions, name: RowName, register: Option<Register>) {
        let rows = &mut definitions.offsite;
        let register = register.as_ref();
        match name {
            RowName::Config => rows.config = register.and_then(decode_winner),
            RowName::Status => rows.status = register.and_then(decode_winner),
            RowName::Lineage => rows.lineage = register.and_then(decode_winner),
        }
    }
}

impl OffsiteRows {
    pub fn lineage(&self, cluster: ClusterId) -> Lineage {
        self.lineage.unwrap_or(Lineage(cluster.0))
    }

    /// The configuration, unless it was inherited from a backup.
    pub fn writable(&self) -> Option<&OffsiteConfig> {
        let config = self.config.as_ref();
        config.filter(|config| self.lineage.is_none_or(|own| own == config.lineage))
    }

    /// The status of the current configuration.
    pub fn status(&self) -> OffsiteStatus {
        let since = self.config.as_ref().map_or(Wall(0), |config| config.since);
        let current = self.status.clone().filter(|status| status.since == since);
        current.unwrap_or_else(|| OffsiteStatus {
            since,
            ..OffsiteStatus::default()
        })
    }
}

/// Sets or removes the configuration. Drops the recorded off-site replicas, unless the repository
/// stays the same.
pub fn configure(config: Option<OffsiteConfig>) -> Edit {
    Edit::new(move |definitions, now| {
        let mut writes = vec![OffsiteRows::write(
            &RowName::Config,
            config.as_ref().map(json_row),
        )?];

        let both = definitions.offsite.config.as_ref().zip(config.as_ref());
        if both.is_none_or(|(old, new)| old.repository_id != new.repository_id) {
            let edit =
                update_replicas(|all| all.retain(|replica| replica.location != Location::Offsite));
            writes.extend(edit.check(definitions, now)?.writes);
        }

        let (kind, text) = if config.is_some() {
            (EventKind::Put, "configured")
        } else {
            (EventKind::Removed, "removed")
        };
        Ok(EditOutcome::of(writes).logged(AuditEntry::new(kind, Subject::Offsite, None, text)))
    })
}

/// Changes the status, unless `config` has been replaced.
pub fn update_status(
    config: &OffsiteConfig,
    change: impl FnOnce(&mut OffsiteStatus, Wall) + Send + Sync + 'static,
) -> Edit {
    let since = config.since;
    Edit::new(move |definitions, now| {
        let mut status = definitions.offsite.status();
        if status.since != since {
            let reason = "the off-site backup was reconfigured in the meantime";
            return Err(EditError::Rejected(reason.to_owned()));
        }

        change(&mut status, now);
        let write = OffsiteRows::write(&RowName::Status, Some(json_row(&status)))?;
        Ok(EditOutcome::of([write]))
    })
}

/// Marks the matching replicas of all volumes as damaged.
pub fn mark_lost(is_lost: impl Fn(&Replica) -> bool + Send + Sync + 'static) -> Edit {
    update_replicas(move |replicas| {
        for replica in replicas {
            replica.is_damaged |= is_lost(replica);
        }
    })
}

/// Builds the writes for a backup restore. `sealed` is the repository that the backup came from, if
/// any: its address and credentials may be newer than those in the backup.
pub fn restored(
    definitions: &Definitions,
    lineage: Lineage,
    sealed: Option<String>,
    now: Wall,
) -> Result<Vec<Write>, EditError> {
    let mut writes = vec![OffsiteRows::write(
        &RowName::Lineage,
        Some(json_row(&lineage)),
    )?];
    if let Some((config, sealed)) = definitions.offsite.config.clone().zip(sealed) {
        let config = OffsiteConfig { sealed, ..config };
        writes.push(OffsiteRows::write(
            &RowName::Config,
            Some(json_row(&config)),
        )?);
        // Otherwise a restore could select a snapshot that existed only on the lost nodes.
        let lost = mark_lost(|replica| replica.location != Location::Offsite);
        writes.extend(lost.check(definitions, now)?.writes);
    }
    Ok(writes)
}

fn update_replicas(change: impl Fn(&mut Vec<Replica>) + Send + Sync + 'static) -> Edit {
    Edit::new(move |definitions, now| {
        let volumes = definitions.snapshots.iter().map(|(name, _)| name.clone());
        let edit = snapshots::update(volumes, move |_, history, _| {
            for snapshot in &mut history.snapshots {
                change(&mut snapshot.replicas);
            }
        });
        edit.check(definitions, now)
    })
}
