//! Keeps referenced blobs replicated on two nodes and garbage-collects the rest.
//! Every node checks the artifacts that it stores. This module gathers the facts and acts on
//! them, and `plan` decides.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_base::wire;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_model::blob::Artifact;
use maelstrom_placement::controller::Scope;
use maelstrom_placement::replicas::UnderReplication;
use maelstrom_proxy::PeerStream;
use maelstrom_runtime::ProgressCallback;
use maelstrom_runtime::blobs::BLOB_RETENTION;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{ClusterBlobs, TransferError};
use crate::cluster::rpc::stream::StreamRequest;
use crate::context::controller::{BoxError, Controller, SingletonKey};
use crate::deadline::within;
use plan::{Artifacts, Survey};

/// Timeout for a peer to replicate an artifact. The peer detects stalls itself.
const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The response to [`StreamRequest::KeepBlobs`]. The error is a message for the user.
type KeepResponse = Result<(), String>;

/// Maximum response size in bytes.
const MAX_RESPONSE_SIZE: usize = 4096;

/// Repair interval while membership is unchanged.
const INTERVAL: Duration = Duration::from_secs(60);

/// The same while an artifact is lost, so that its problem closes soon after a new upload.
const LOST_INTERVAL: Duration = Duration::from_secs(10);

/// Poll interval for membership changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ClusterBlobs {
    /// The live nodes that are not being drained.
    fn eligible_nodes(&self) -> BTreeSet<NodeId> {
        let placement = self.context.view.placement();
        let mut nodes = self.context.cluster.live_nodes();
        nodes.retain(|node| placement.is_schedulable(*node));
        nodes
    }

    /// The artifacts referenced by definitions and releases, with their blob lists where known
    /// locally.
    async fn needed(&self) -> Result<Artifacts, TransferError> {
        let catalog = Arc::clone(&self.context.catalog);
        self.on_disk(move |store| {
            let all = catalog.artifacts().into_iter();
            Ok(all
                .filter_map(|artifact| Some((artifact, store.blobs(artifact)?)))
                .collect())
        })
        .await
    }

    /// Counts the needed artifacts that a drain of this node must wait for.
    pub(crate) async fn count_leaving(&self) -> Result<usize, TransferError> {
        let survey = self.survey(self.needed().await?).await;
        let is_any_down = !self.context.cluster.down_nodes().is_empty();
        Ok(survey.count_leaving(self.context.me.node, is_any_down))
    }

    /// Updates [`Self::lost`]. `needed` lists the blobs of the artifacts that are known here.
    async fn find_lost(&self, needed: Artifacts) {
        let mut users = Vec::new();
        for entry in self.context.catalog.read().components() {
            let artifacts = entry.value.artifacts().into_iter();
            users.extend(artifacts.map(|artifact| (artifact, entry.value.name.clone())));
        }

        let mut all: Artifacts = users
            .iter()
            .map(|(artifact, _)| (*artifact, vec![artifact.digest()]))
            .collect();
        all.extend(needed);
        let missing = self.survey(all).await.lost();
        users.retain(|(artifact, _)| missing.contains(artifact));

        let mut lost = self.lost.lock();
        let since = |name: &ComponentName| lost.get(name).copied().unwrap_or_else(Clock::wall);
        *lost = users
            .iter()
            .map(|(_, name)| (name.clone(), since(name)))
            .collect();
    }

    /// Deletes blobs that have been unreferenced for `after`.
    pub(crate) async fn sweep(&self, after: Duration) {
        let Ok(needed) = self.needed().await else {
            return;
        };

        let has_unreadable = self.context.catalog.read().require_collectable().is_err();
        let Some(retained) = plan::retained(&needed, has_unreadable) else {
            return;
        };

        // Restart their retention period. One that cannot be opened right now must still be kept.
        self.touch_local(retained.iter().copied().collect()).await;
        let swept = self.on_disk(move |store| Ok(store.sweep(&retained, after, Clock::wall())));
        if let Ok(count @ 1..) = swept.await {
            tracing::info!(count, "removed unreferenced blobs");
        }
    }

    /// Asks the live nodes which blobs of `artifacts` they have.
    async fn survey(&self, artifacts: Artifacts) -> Survey {
        let digests: BTreeSet<_> = artifacts.values().flatten().copied().collect();
        let found = if digests.is_empty() {
            BTreeMap::new()
        } else {
            self.locate(&Vec::from_iter(digests)).await
        };
        Survey {
            artifacts,
            found,
            eligible: self.eligible_nodes(),
        }
    }

    /// Replicates an artifact to two nodes before a release references it. Returns a warning if
    /// only one replica exists.
    ///
    /// # Errors
    /// No node has the complete artifact.
    pub(crate) async fn secure(
        &self,
        artifact: Artifact,
    ) -> Result<Option<TransferError>, TransferError> {
        if let Artifact::Image(manifest) = artifact {
            self.fetch_one(manifest, &mut |_| {}).await?;
        }

        let blobs = self
            .on_disk(move |store| Ok(store.blobs(artifact)))
            .await?
            .ok_or_else(|| TransferError::NotAManifest(artifact.digest()))?;

        let all = Artifacts::from([(artifact, blobs)]);
        let mut problem = None;
        for (_, deficit) in self.survey(all.clone()).await.deficits() {
            problem = self.copy(artifact, deficit).await;
        }

        match problem {
            Some(problem) if self.survey(all).await.lost().contains(&artifact) => Err(problem),
            warning => Ok(warning),
        }
    }

    /// Requests replicas from each candidate in turn. Returns the last error if the artifact stays
    /// under-replicated.
    async fn copy(&self, artifact: Artifact, deficit: UnderReplication) -> Option<TransferError> {
        let mut missing = deficit.count;
        let mut problem = None;
        for node in deficit.candidates {
            if missing == 0 {
                break;
            }
            match within(
                COPY_TIMEOUT,
                "replication",
                self.request_replica(node, artifact),
            )
            .await
            {
                Ok(()) => missing -= 1,
                Err(cause) => {
                    let name = self.context.view.status().node_name(node);
                    problem = Some(TransferError::Replicate(name, Box::new(cause)));
                }
            }
        }

        if missing > 0 { problem } else { None }
    }

    async fn request_replica(&self, node: NodeId, artifact: Artifact) -> Result<(), TransferError> {
        match self.context.cluster.live_peer(node) {
            Some(peer) => {
                let request = StreamRequest::KeepBlobs(artifact);
                let stream = request.send(&self.context.cluster.transport, peer).await?;

                let mut from = stream.receive.take(MAX_RESPONSE_SIZE as u64);
                let mut bytes = Vec::new();
                from.read_to_end(&mut bytes)
                    .await
                    .map_err(TransferError::Disconnected)?;
                let response = wire::decode::<KeepResponse, MAX_RESPONSE_SIZE>(&bytes)
                    .map_err(std::io::Error::other)?;
                response.map_err(TransferError::Remote)
            }
            None if node == self.context.me.node => self.fetch_quietly(artifact).await,
            None => Err(TransferError::PeerGone),
        }
    }

    pub(crate) async fn fetch_quietly(&self, artifact: Artifact) -> Result<(), TransferError> {
        let progress: ProgressCallback = Arc::new(|_| {});
        self.fetch_all(artifact, &progress).await
    }

    /// Handles a peer's request to replicate an artifact here.
    pub(crate) async fn keep(&self, artifact: Artifact, mut stream: PeerStream) {
        let fetched = self.fetch_quietly(artifact).await;
        let response: KeepResponse = fetched.map_err(|error| error.to_string());
        let bytes = wire::encode(&response).unwrap_or_default();
        // Ignore write errors: a stored replica remains valid even if the response is lost.
        let _ = stream.send.write_all(&bytes).await;
        let _ = stream.send.shutdown().await;
    }
}

pub(crate) struct BlobController {
    blobs: Arc<ClusterBlobs>,
    /// The nodes that could hold replicas at the last pass.
    nodes: BTreeSet<NodeId>,
    next_pass: Mono,
}

impl BlobController {
    pub(crate) fn new(blobs: &Arc<ClusterBlobs>) -> Self {
        Self {
            blobs: Arc::clone(blobs),
            nodes: BTreeSet::new(),
            next_pass: Mono(0),
        }
    }
}

impl Controller for BlobController {
    const NAME: &str = "blobs";
    /// Retry backoff. Kept short, because one failing artifact delays the repair of all others.
    const BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, Duration::from_secs(10));
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    fn scope(&self, _: &SingletonKey) -> Scope {
        Scope::EveryNode
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let blobs = &self.blobs;
        self.nodes = blobs.eligible_nodes();
        self.next_pass = blobs.context.clock.mono().after(INTERVAL);

        let store = blobs.store.clone();
        let has_store = on_disk(move || store.exists()).await == Some(true);
        let needed = if has_store {
            blobs.needed().await?
        } else {
            Artifacts::new()
        };

        blobs.find_lost(needed.clone()).await;
        if !blobs.lost.lock().is_empty() {
            self.next_pass = blobs.context.clock.mono().after(LOST_INTERVAL);
        }
        if !has_store {
            return Ok(());
        }

        let mut result = Ok(());
        let survey = blobs.survey(needed).await;
        for (artifact, deficit) in survey.repairs(blobs.context.me.node) {
            if let Some(problem) = blobs.copy(artifact, deficit).await {
                result = Err(format!("cannot replicate {}: {problem}", artifact.digest()).into());
            }
        }

        blobs.sweep(BLOB_RETENTION).await;
        result
    }

    async fn wait(&mut self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.blobs.eligible_nodes() != self.nodes
                || self.next_pass <= self.blobs.context.clock.mono()
            {
                break;
            }
        }
    }
}
