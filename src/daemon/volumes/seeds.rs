//! Syncs the seeds of volumes when no instance starts, as after a failed release whose old instances
//! kept running, and previews the merge of a seed into a volume.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_model::blob::Digest;
use maelstrom_model::seed::Obstacle;
use maelstrom_runtime::{BlobFetcher as _, ProgressCallback};
use serde::{Deserialize, Serialize};

use crate::agent::Agent;
use crate::agent::seeds::VolumeError;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::context::controller::{BoxError, Controller};

const INTERVAL: Duration = Duration::from_secs(1);

/// The most paths that a message names.
const LISTED_MAX: usize = 20;

pub(crate) struct SeedController(pub(crate) Arc<Agent>);

impl Controller for SeedController {
    const NAME: &str = "seeds";
    /// A volume and the ID of its project's latest release, so that each release is followed by a sync.
    type Key = String;
    /// Whether the volume is in sync.
    type State = bool;

    fn keys(&mut self) -> BTreeSet<String> {
        let definitions = self.0.context.catalog.read();
        let mut keys = BTreeSet::new();
        for (volume, release) in definitions.settled_seeds() {
            if definitions
                .volume_claims
                .is_bound(self.0.context.me.node, volume)
            {
                keys.insert(format!("{volume}/{release:016x}"));
            }
        }
        keys
    }

    async fn reconcile(&mut self, key: &String, is_synced: &mut bool) -> Result<(), BoxError> {
        let volume = key.split('/').next().unwrap_or(key);
        if *is_synced || !self.0.is_volume_open(volume) {
            return Ok(());
        }

        // A lost volume must not be replaced silently.
        self.0.volume_guard.check_data(volume).await?;
        if self.0.copier()?.has(volume).await? {
            let progress: ProgressCallback = Arc::new(|_| {});
            self.0.sync_seed(volume, &progress).await?;
        }
        *is_synced = true;
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Responds with `None` if there is nothing to merge on the node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PreviewMerge {
    pub(crate) volume: String,
    pub(crate) index: Digest,
    /// Where a container sees the volume, for messages.
    pub(crate) target: String,
    pub(crate) is_file: bool,
    pub(crate) is_rollback: bool,
    /// Whether another mount replaces the volume, so that everything written to it is a conflict.
    pub(crate) is_replaced: bool,
}

/// A summary of [`maelstrom_model::seed::Merge`], with paths formatted for messages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MergePreview {
    pub(crate) conflicts: String,
    pub(crate) retained: String,
    pub(crate) deleted: String,
    pub(crate) obstacle: Option<Obstacle>,
    pub(crate) fingerprint: u64,
}

impl Rpc for PreviewMerge {
    const METHOD: &'static str = "preview_merge";
    /// The handler hashes the volume's uploaded files.
    const TIMEOUT: Duration = Duration::from_secs(600);
    type Response = Option<MergePreview>;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        self.preview(&agent).await.map_err(RpcError::remote)
    }
}

impl PreviewMerge {
    async fn preview(&self, agent: &Agent) -> Result<Option<MergePreview>, VolumeError> {
        let name = &self.volume;
        let Some(copier) = &agent.copier else {
            return Ok(None);
        };

        let exists = copier.has(name).await?;
        if self.is_replaced && !(exists && agent.is_volume_open(name)) {
            return Ok(None);
        }
        if copier.check_access().is_err() {
            return Ok((exists || self.is_file).then(|| MergePreview {
                conflicts: self.target.clone(),
                obstacle: Some(Obstacle::NoAccess),
                ..MergePreview::default()
            }));
        }
        if !exists || (!self.is_replaced && copier.has_seen(name, self.index).await?) {
            return Ok(None);
        }

        agent.fetch_indexes(name, self.index).await?;
        let found = copier
            .compare(
                name,
                agent.blobs.store().clone(),
                self.index,
                self.is_rollback,
            )
            .await?;

        let conflicts = if self.is_replaced {
            found.live.files_not_in(&found.local)
        } else {
            found.merge.conflicts
        };
        let mut deleted = found.merge.updates;
        deleted
            .retain(|path| found.local.content(path).is_none() && !found.live.is_directory(path));

        Ok(Some(MergePreview {
            conflicts: self.list(&conflicts),
            deleted: self.list(&deleted),
            retained: self.list(&found.merge.retained),
            obstacle: found.merge.obstacle,
            fingerprint: found.fingerprint,
        }))
    }

    fn list(&self, paths: &BTreeSet<OsString>) -> String {
        if self.is_file && !paths.is_empty() {
            return self.target.clone();
        }

        let show =
            |path: &OsString| format!("{}/{}", self.target, path.to_string_lossy().escape_debug());
        let mut listed: Vec<_> = paths.iter().take(LISTED_MAX).map(show).collect();
        if paths.len() > LISTED_MAX {
            listed.push(format!("and {} more", paths.len() - LISTED_MAX));
        }
        listed.join(", ")
    }
}
