//! Backup and restore of cluster state: definitions, settings, secrets and cron run history.
//! Node-local data such as volumes and logs is excluded.
//!
//! A restore creates a new node of the same cluster, because the old node may have written, voted
//! and started runs since the backup, and may still be running.

use std::cell::Cell;
use std::path::Path;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_catalog::ClusterKey;
use maelstrom_catalog::store::{ReadView, SYNC_WATERMARK_KEY, Store, StoreError};
use maelstrom_crdt::{Registry, Write};
use maelstrom_io::clock;
use maelstrom_model::component::Kind;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::offsite::{self, Lineage};
use maelstrom_registry::rows::{Definitions, node_bindings, overrides, runs};

use super::offsite::seal;
use super::snapshots::restic::Repository;
use crate::cluster::identity::{self, SECRET_METADATA_KEY};
use crate::error::DaemonError;

/// Metadata keys that are cluster-wide rather than node-specific.
const CLUSTER_METADATA_KEYS: [&str; 2] = [SYNC_WATERMARK_KEY, SECRET_METADATA_KEY];

/// Counts of the resources in a restored backup.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreSummary {
    pub components: usize,
    pub sources: usize,
}

/// Writes a backup to a new file that only its owner can read.
pub(crate) fn write(view: &ReadView, to: &Path) -> Result<(), StoreError> {
    view.write(to, &CLUSTER_METADATA_KEYS)
}

/// Restores a backup into an empty data directory. It then starts as a new node without peers, and
/// serves immediately.
///
/// # Errors
/// The directory is not empty, the backup is unreadable, or disk I/O fails. No node is created in
/// that case.
pub fn restore(backup: &Path, data_dir: &Path) -> Result<RestoreSummary, DaemonError> {
    restore_from(backup, None, data_dir)
}

/// Like [`restore`]. `origin` is the off-site repository that the backup was downloaded from.
pub(crate) fn restore_from(
    backup: &Path,
    origin: Option<&Repository>,
    data_dir: &Path,
) -> Result<RestoreSummary, DaemonError> {
    let seed = clock::seed().map_err(DaemonError::io("generate random bytes"))?;
    restore_as(|_| NodeId(seed), false, backup, origin, data_dir)
}

/// Like [`restore`]. `node` derives the new node ID from the old one. `is_copy` means that the new
/// node has copies of the volumes of the old node, which may still be running.
pub(crate) fn restore_as(
    node: impl FnOnce(NodeId) -> NodeId,
    is_copy: bool,
    backup: &Path,
    origin: Option<&Repository>,
    data_dir: &Path,
) -> Result<RestoreSummary, DaemonError> {
    let mut restored = RestoreSummary::default();
    let original = Cell::new(None);
    let node = |old| {
        original.set(Some(old));
        node(old)
    };

    Store::restore(
        backup,
        data_dir,
        node,
        &CLUSTER_METADATA_KEYS,
        |store, loaded| {
            let node = loaded.node;
            let cluster = loaded.cluster;
            let mut registry = Registry::restore(node, loaded.hlc, loaded.registers);
            let definitions = Definitions::of(&registry);
            restored = RestoreSummary {
                components: definitions.names().count(),
                sources: definitions.sources.len(),
            };

            let now = clock::Clock::wall();
            let mut writes = runs::restored(&definitions, now).map_err(refused)?;
            match original.get() {
                Some(original) if is_copy => {
                    let moved = definitions.node_bindings.moved(original, node);
                    writes.extend(moved.map_err(refused)?);
                    let all_claims = &definitions.volume_claims;
                    let claims = all_claims.transfer(&all_claims.on(original), original, node);
                    writes.extend(claims.map_err(refused)?);
                    let stopped = stop_workers(&definitions, now);
                    writes.extend(stopped.map_err(refused)?);
                }
                _ => {
                    let node_bindings = node_bindings::restored(&definitions);
                    writes.extend(node_bindings.map_err(refused)?);
                }
            }

            let sealed = origin
                .zip(identity::stored(store)?)
                .map(|(origin, secret)| {
                    let key = ClusterKey::new(cluster, &secret);
                    key.keyring
                        .send_replace(key.keyring_with(&definitions.keyring.0));
                    seal(&key, origin)
                })
                .transpose()
                .map_err(refused)?;
            let offsite = offsite::restored(&definitions, Lineage(node.0), sealed, now);
            writes.extend(offsite.map_err(refused)?);

            for write in &mut writes {
                definitions.unknown.preserve(write).map_err(refused)?;
            }
            let written = registry.write(writes, now).map_err(refused)?;
            Ok::<_, DaemonError>(store.commit(&written.changed, registry.hlc())?)
        },
    )?;
    Ok(restored)
}

fn refused(error: impl ToString) -> DaemonError {
    DaemonError::Io {
        doing: "prepare the backup for the new node".to_owned(),
        source: std::io::Error::other(error.to_string()),
    }
}

/// Builds the writes that stop all workers until they are started manually. In a standalone copy,
/// they would otherwise consume from the original cluster's queues.
fn stop_workers(definitions: &Definitions, now: Wall) -> Result<Vec<Write>, EditError> {
    let workers = definitions.components().map(|entry| &entry.value);
    let mut writes = Vec::new();
    for worker in workers.filter(|component| component.kind == Kind::Worker) {
        let edit = overrides::stop(worker.name.clone(), true);
        writes.extend(edit.check(definitions, now)?.writes);
    }
    Ok(writes)
}
