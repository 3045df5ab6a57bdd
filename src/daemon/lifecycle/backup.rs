//! Backups of what the cluster knows: definitions, settings, secrets and the recorded runs of schedules.
//! What is on a node only, such as volumes and logs, is not in them.
//!
//! A restored backup belongs to a new node of the same cluster: the old one may have written, voted
//! and started runs after the backup, and may still be there.

use std::cell::Cell;
use std::path::Path;

use crate::base::clock;
use crate::base::id::NodeId;
use crate::base::time::Wall;
use crate::crdt::{Registry, Write};
use crate::daemon::DaemonError;
use crate::daemon::cluster::identity::SECRET;
use crate::model::component::Kind;
use crate::registry::edit::EditError;
use crate::registry::rows::{Definitions, homes, orders, runs};
use crate::registry::store::{Loaded, SYNCED, Snapshot, Store, StoreError};

/// The notes that belong to the cluster, and not to the node that has them.
const NOTES: [&str; 2] = [SYNCED, SECRET];

/// What a restored backup has.
#[derive(Debug, Clone, Copy, Default)]
pub struct Restored {
    pub components: usize,
    pub sources: usize,
}

/// Writes a backup to a new file that only its owner can read.
pub(crate) fn write(snapshot: &Snapshot, to: &Path) -> Result<(), StoreError> {
    snapshot.write(to, &NOTES)
}

/// Restores a backup into an empty data directory. The next start in it is that of a new node, which
/// knows no other one and works at once.
///
/// # Errors
/// The directory is not empty, the backup cannot be read, or the disk fails. The directory is then no
/// node.
pub fn restore(backup: &Path, data_dir: &Path) -> Result<Restored, DaemonError> {
    let seed = clock::seed().map_err(DaemonError::io("read randomness from the system"))?;
    restore_as(|_| NodeId(seed), false, backup, data_dir)
}

/// Like [`restore`]. `node` chooses the ID of the new node by that of the old one. `is_copy`: the new
/// node has copies of the volumes of the old one, which may still work.
pub(crate) fn restore_as(
    node: impl FnOnce(NodeId) -> NodeId,
    is_copy: bool,
    backup: &Path,
    data_dir: &Path,
) -> Result<Restored, DaemonError> {
    let mut restored = Restored::default();
    let original = Cell::new(None);
    let node = |old| {
        original.set(Some(old));
        node(old)
    };
    Store::restore(backup, data_dir, node, &NOTES, |store, loaded| {
        let Loaded {
            node,
            hlc,
            registers,
            ..
        } = loaded;
        let mut registry = Registry::restore(node, hlc, registers);
        let definitions = Definitions::of(&registry);
        restored = Restored {
            components: definitions.names().count(),
            sources: definitions.sources.len(),
        };
        let now = clock::Clock::wall();
        let writes = runs::restored(&definitions, now);
        let refused = |error: &dyn std::fmt::Display| DaemonError::Io {
            doing: "continue the schedules of the backup".to_owned(),
            source: std::io::Error::other(error.to_string()),
        };
        let mut writes = writes.map_err(|error| refused(&error))?;
        match original.get() {
            Some(original) if is_copy => {
                let moved = definitions.homes.moved(original, node);
                writes.extend(moved.map_err(|error| refused(&error))?);
                let claims = &definitions.volume_claims;
                let claims = claims.transfer(&claims.on(original), original, node);
                writes.extend(claims.map_err(|error| refused(&error))?);
                let stopped = stop_workers(&definitions, now);
                writes.extend(stopped.map_err(|error| refused(&error))?);
            }
            _ => {
                let homes = homes::restored(&definitions);
                writes.extend(homes.map_err(|error| refused(&error))?);
            }
        }
        let written = registry
            .write(writes, now)
            .map_err(|error| refused(&error))?;
        Ok::<_, DaemonError>(store.commit(&written.changed, registry.hlc())?)
    })?;
    Ok(restored)
}

/// Workers stay stopped until somebody starts them: they would take their work from the queues of the
/// original.
fn stop_workers(definitions: &Definitions, now: Wall) -> Result<Vec<Write>, EditError> {
    let workers = definitions.components().map(|entry| &entry.value);
    let mut writes = Vec::new();
    for worker in workers.filter(|component| component.kind == Kind::Worker) {
        let edit = orders::stop(worker.name.clone(), true);
        writes.extend(edit.check(definitions, now)?.writes);
    }
    Ok(writes)
}
