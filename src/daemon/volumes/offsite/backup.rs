//! Backs up the cluster state and the blobs, and performs `maelctl backup run`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{OperationState, OperationView};
use maelstrom_base::hash::Hash64;
use maelstrom_base::id::NodeId;
use maelstrom_catalog::store::ReadView;
use maelstrom_io::disk::try_on_disk;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_model::snapshot::{Location, Trigger};
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::offsite::{OffsiteRows, SavedState, update_status};
use maelstrom_runtime::BlobFetcher as _;

use super::{
    BLOBS_DIR, MANIFEST_FILE, Manifest, Offsite, OffsiteError, STATE_FILE, STATE_TAG,
    recorded_replicas,
};
use crate::cluster::rpc::RpcError;
use crate::volumes::backup;
use crate::volumes::rpc::ListVolumes;
use crate::volumes::snapshots::operation::Progress;
use crate::volumes::snapshots::owners;
use crate::volumes::snapshots::rpc::{GetOperation, StartSnapshot};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a snapshot's record may take to replicate to this node.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for the binding of a new volume, which follows its first instance's readiness.
const BINDING_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of consecutive timeouts after which a volume's node counts as unreachable.
const TIMEOUTS_MAX: u32 = 10;

impl Offsite<'_> {
    /// Backs up every volume and then the cluster state. Continues after a failure, to save as much
    /// as possible.
    pub(crate) async fn back_up_all(&self, progress: &Progress) -> Result<(), OffsiteError> {
        let (mut pending, mut errors) = self.select_volumes(progress).await;
        while let Some((volume, node)) = pending.pop_first() {
            match self.snapshot_volume(&volume, node, progress).await {
                Ok(mut done) => {
                    done.volumes
                        .retain(|other| *other == volume || pending.remove(other).is_some());
                    errors.extend(self.upload_error(&done).await);
                }
                Err(error) => errors.push(format!(
                    "volume {volume} on node {}: {error}",
                    self.manager.context.cluster.name(node)
                )),
            }
        }

        match self.back_up_state(progress).await {
            Ok(()) if errors.is_empty() => return Ok(()),
            Ok(()) => {}
            Err(OffsiteError::Incomplete(more)) => errors.extend(more),
            Err(error) => errors.push(format!("cluster state: {error}")),
        }
        Err(OffsiteError::Incomplete(errors))
    }

    /// Returns the volumes to back up with their nodes, and an error for each that is not bound yet.
    async fn select_volumes(&self, progress: &Progress) -> (BTreeMap<String, NodeId>, Vec<String>) {
        let catalog = &self.manager.context.catalog;
        let listed = self
            .manager
            .context
            .cluster
            .gather_all(&ListVolumes)
            .await
            .responses;
        let existing: BTreeSet<_> = listed
            .values()
            .flatten()
            .filter(|volume| !volume.stale)
            .map(|volume| volume.name.clone())
            .collect();

        let unbound = || {
            let definitions = catalog.read();
            let owners = owners(&definitions);
            let kept = definitions
                .components()
                .flat_map(|entry| entry.value.kept_volumes());
            kept.filter(|name| existing.contains(*name) && !owners.contains_key(*name))
                .map(|name| {
                    format!("volume {name} has no snapshot yet: its component has not become ready")
                })
                .collect::<Vec<_>>()
        };

        let bound = async {
            while !unbound().is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(BINDING_TIMEOUT, bound).await;
        let errors = unbound();

        let definitions = catalog.read();
        let mut selected = owners(&definitions);
        selected.retain(|name, node| {
            // A component that has never started can have a binding, but has no volume yet.
            let may_exist = existing.contains(name) || !listed.contains_key(node);
            may_exist && definitions.wants_snapshots(name)
        });

        for name in existing.iter().filter(|name| !selected.contains_key(*name)) {
            progress.warn(format!(
                "skipped volume {name}: snapshots are disabled or unavailable for this volume; see `maelctl volume ls`"
            ));
        }
        (selected, errors)
    }

    /// Takes a snapshot on the volume's node, relays its progress, and returns the ended operation.
    async fn snapshot_volume(
        &self,
        volume: &str,
        node: NodeId,
        progress: &Progress,
    ) -> Result<OperationView, RpcError> {
        let cluster = &self.manager.context.cluster;
        let request = StartSnapshot {
            volumes: [volume.to_owned()].into(),
            trigger: Trigger::Manual,
        };
        let started = cluster.call(node, &request).await?;
        let mut view = started.map_err(|error| RpcError::Remote(error.message))?;

        let mut timeouts = 0;
        while view.state == OperationState::Running {
            tokio::time::sleep(POLL_INTERVAL).await;
            match cluster.call(node, &GetOperation(view.id.clone())).await {
                Err(RpcError::Timeout) if timeouts < TIMEOUTS_MAX => timeouts += 1,
                result => (view, timeouts) = (result?.ok_or(RpcError::Stopping)?, 0),
            }
            let bytes = progress.phase(view.phase.clone(), view.total);
            bytes.store(view.bytes, std::sync::atomic::Ordering::Relaxed);
        }
        Ok(view)
    }

    /// Waits until this node's cluster state lists the off-site replicas of a snapshot. Returns the
    /// reason if it does not.
    async fn upload_error(&self, done: &OperationView) -> Option<String> {
        let is_recorded = |volume: &String| {
            let definitions = self.manager.context.catalog.read();
            let history = definitions.snapshots.get(volume);
            let snapshot = history.and_then(|history| history.find(done.snapshot.as_ref()?));
            snapshot.is_some_and(|snapshot| snapshot.replica(Location::Offsite).is_some())
        };
        let recorded = async {
            while !done.volumes.iter().all(is_recorded) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let volumes = done.volumes.join(", ");
        if let Some(error) = &done.error {
            return Some(format!("volume {volumes}: {error}"));
        }
        tokio::time::timeout(REPLICATION_TIMEOUT, recorded)
            .await
            .err()?;

        let mut reasons = vec![format!(
            "volume {volumes} was not uploaded to the backup repository"
        )];
        reasons.extend_from_slice(&done.warnings);
        Some(reasons.join(": "))
    }

    /// Whether the last state backup lists other volumes or snapshots than the current state.
    pub(crate) fn have_replicas_changed(&self) -> bool {
        let current = self.replicas_fingerprint();
        self.status()
            .saved
            .is_none_or(|saved| saved.replicas != current)
    }

    /// Whether the cluster state differs from its last backup. Reads the whole store.
    pub(crate) async fn has_state_changed(&self) -> Result<bool, OffsiteError> {
        let view = self.store_view().await?;
        let current =
            try_on_disk::<_, OffsiteError>(move || Ok(view.fingerprint(OffsiteRows::KIND)?))
                .await?;
        Ok(self
            .status()
            .saved
            .is_none_or(|saved| saved.rows != current))
    }

    /// Backs up the cluster state and the blobs, and records the outcome.
    pub(crate) async fn back_up_state(&self, progress: &Progress) -> Result<(), OffsiteError> {
        let dir = self.manager.snapshots.offsite_dir.lock().await;
        let (saved, result) = match self.upload_state(&dir, progress).await {
            Ok((saved, missing)) if missing.is_empty() => (Some(saved), Ok(())),
            Ok((saved, missing)) => (Some(saved), Err(OffsiteError::Incomplete(missing))),
            Err(error) => (None, Err(error)),
        };

        let path = dir.clone();
        // The next backup removes any leftovers.
        let _ = try_on_disk(move || fs::remove_dir_all(path)).await;

        let error = result.as_ref().err().map(ToString::to_string);
        let edit = update_status(&self.config, move |status, now| {
            status.backup.record(error, now);
            status.saved = saved.or_else(|| status.saved.take());
        });
        self.manager.context.registry_writer.edit(edit).await?;
        result
    }

    /// Returns what was saved, and an error for each component whose blobs are unavailable.
    async fn upload_state(
        &self,
        dir: &Path,
        progress: &Progress,
    ) -> Result<(SavedState, Vec<String>), OffsiteError> {
        let replicas = self.replicas_fingerprint();
        // The catalog cannot be read atomically with the store, so collect the references both before
        // and after opening the view.
        let (mut volumes, mut artifacts) = self.references().await?;
        let view = self.store_view().await?;
        let after = self.references().await?;
        volumes.extend(after.0);
        artifacts.extend(after.1);

        let path = dir.to_owned();
        let rows = try_on_disk::<_, OffsiteError>(move || {
            let _ = fs::remove_dir_all(&path);
            fs::create_dir_all(path.join(BLOBS_DIR))?;
            backup::write(&view, &path.join(STATE_FILE))?;
            Ok(view.fingerprint(OffsiteRows::KIND)?)
        })
        .await?;

        // The blobs have a snapshot of their own, so that they are read only when the set changes.
        let bytes = progress.phase("uploading images and other artifacts", None);
        let (digests, missing) = self.stage_blobs(artifacts, dir).await?;
        let blobs = fingerprint(digests.iter().map(|digest| digest.0));
        let blobs_id = match self.status().saved.filter(|saved| saved.blobs == blobs) {
            Some(saved) => saved.blobs_id,
            None if digests.is_empty() => None,
            None => Some(
                self.upload(dir, &["--force", "--tag", "blobs", BLOBS_DIR], bytes)
                    .await?,
            ),
        };

        let bytes = progress.phase("uploading the cluster state", None);
        let manifest = serde_json::to_vec(&Manifest {
            blobs: blobs_id.clone(),
            volumes,
        })?;
        let path = dir.join(MANIFEST_FILE);
        try_on_disk(move || fs::write(path, manifest)).await?;
        // `--force` skips the search for a parent snapshot, which downloads every snapshot file.
        let args = ["--force", "--tag", STATE_TAG, STATE_FILE, MANIFEST_FILE];
        self.upload(dir, &args, bytes).await?;

        Ok((
            SavedState {
                rows,
                replicas,
                blobs,
                blobs_id,
            },
            missing,
        ))
    }

    /// Fetches the artifacts from peers, and hard-links their blobs into `dir`. An unavailable
    /// artifact is an error only if a component uses it now, since old revisions cannot be repaired.
    async fn stage_blobs(
        &self,
        artifacts: BTreeSet<Artifact>,
        dir: &Path,
    ) -> Result<(BTreeSet<Digest>, Vec<String>), OffsiteError> {
        let mut available = Vec::new();
        let mut missing = Vec::new();
        for artifact in artifacts {
            let Err(error) = self.manager.agent.blobs.fetch_quietly(artifact).await else {
                available.push(artifact);
                continue;
            };
            let definitions = self.manager.context.catalog.read();
            let user = definitions
                .components()
                .find(|entry| entry.value.artifacts().contains(&artifact));
            missing.extend(user.map(|user| format!("component {}: {error}", user.value.name)));
        }

        let store = self.manager.agent.blobs.store().clone();
        let dir = dir.join(BLOBS_DIR);
        try_on_disk(move || {
            let digests: BTreeSet<_> = available
                .into_iter()
                .filter_map(|artifact| store.blobs(artifact))
                .flatten()
                .collect();
            for digest in &digests {
                fs::hard_link(store.path(*digest), dir.join(digest.hex()))?;
            }
            Ok((digests, missing))
        })
        .await
    }

    /// Covers the bindings too, without which a restored component would start on an empty volume.
    fn replicas_fingerprint(&self) -> u64 {
        let bound = owners(&self.manager.context.catalog.read()).into_keys();
        fingerprint(bound.chain(recorded_replicas(&self.manager.context.catalog)))
    }

    async fn references(&self) -> Result<(BTreeSet<String>, BTreeSet<Artifact>), OffsiteError> {
        let catalog = Arc::clone(&self.manager.context.catalog);
        try_on_disk(move || Ok((recorded_replicas(&catalog), catalog.artifacts()))).await
    }

    async fn store_view(&self) -> Result<ReadView, OffsiteError> {
        let view = self.manager.context.registry_writer.read_view().await;
        Ok(view.ok_or(EditError::Stopping)??)
    }
}

fn fingerprint(items: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u64 {
    let mut hash = Hash64::default();
    for item in items {
        hash.bytes(item.as_ref());
    }
    hash.finish()
}
