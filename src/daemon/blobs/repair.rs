//! Keeps referenced blobs replicated on two nodes and garbage-collects the rest.
//! Every node checks the artifacts that it stores. `placement::replicas` chooses the repair
//! coordinator and targets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_base::wire;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_placement::controller::Scope;
use maelstrom_placement::replicas::{self, UnderReplication};
use maelstrom_proxy::PeerStream;
use maelstrom_runtime::ProgressCallback;
use maelstrom_runtime::blobs::BLOB_RETENTION;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{ClusterBlobs, TransferError};
use crate::cluster::rpc::stream::StreamRequest;
use crate::context::controller::{BoxError, Controller, SingletonKey};
use crate::deadline::within;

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
    async fn needed(&self) -> Result<Vec<(Artifact, Vec<Digest>)>, TransferError> {
        let catalog = Arc::clone(&self.context.catalog);
        self.on_disk(move |store| {
            let all = catalog.artifacts().into_iter();
            Ok(all
                .filter_map(|artifact| Some((artifact, store.blobs(artifact)?)))
                .collect::<Vec<_>>())
        })
        .await
    }

    /// Counts the needed artifacts that only draining nodes have, and that another node could take,
    /// now or once it is back.
    pub(crate) async fn count_leaving(&self) -> Result<usize, TransferError> {
        let deficits = self.replication_deficits(&self.needed().await?).await;
        let is_any_down = !self.context.cluster.down_nodes().is_empty();
        let is_leaving = |deficit: &UnderReplication| {
            deficit.asker.is_some() && deficit.kept == 0 && (deficit.count > 0 || is_any_down)
        };
        Ok(deficits
            .iter()
            .filter(|(_, deficit)| is_leaving(deficit))
            .count())
    }

    /// Updates [`Self::lost`]. `needed` lists the blobs of the artifacts that are known here.
    async fn find_lost(&self, needed: Vec<(Artifact, Vec<Digest>)>) {
        let mut users = Vec::new();
        for entry in self.context.catalog.read().components() {
            let artifacts = entry.value.artifacts().into_iter();
            users.extend(artifacts.map(|artifact| (artifact, entry.value.name.clone())));
        }
        let mut all: BTreeMap<_, _> = users
            .iter()
            .map(|(artifact, _)| (*artifact, vec![artifact.digest()]))
            .collect();
        all.extend(needed);
        let mut deficits = self
            .replication_deficits(&all.into_iter().collect::<Vec<_>>())
            .await;
        deficits.retain(|(_, deficit)| deficit.asker.is_none());
        users.retain(|(artifact, _)| deficits.iter().any(|(lost, _)| lost == artifact));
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
        // A field that this version does not know may refer to any blob.
        if self.context.catalog.read().unreadable().next().is_some() {
            return;
        }
        let needed = self.here(needed.into_iter().flat_map(|(_, blobs)| blobs).collect());
        let needed: BTreeSet<_> = needed.await.into_iter().collect();
        let swept = self.on_disk(move |store| Ok(store.sweep(&needed, after, Clock::wall())));
        if let Ok(count @ 1..) = swept.await {
            tracing::info!(count, "removed unreferenced blobs");
        }
    }

    async fn replication_deficits(
        &self,
        all: &[(Artifact, Vec<Digest>)],
    ) -> Vec<(Artifact, UnderReplication)> {
        let digests: BTreeSet<_> = all.iter().flat_map(|(_, blobs)| blobs).copied().collect();
        if digests.is_empty() {
            return Vec::new();
        }
        let found = self.locate(&digests.into_iter().collect::<Vec<_>>()).await;
        let eligible = self.eligible_nodes();
        let deficit = |(artifact, blobs): &(Artifact, Vec<Digest>)| {
            let holders = found.iter();
            let holders = holders.filter(|(_, has)| blobs.iter().all(|blob| has.contains(blob)));
            let holders = holders.map(|(node, _)| *node).collect();
            let deficit = replicas::under_replication(artifact.digest(), &holders, &eligible);
            (*artifact, deficit)
        };
        all.iter().map(deficit).collect()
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
        let blobs = self.on_disk(move |store| Ok(store.blobs(artifact))).await?;
        let blobs = blobs.ok_or_else(|| TransferError::NotAManifest(artifact.digest()))?;
        let all = [(artifact, blobs)];
        let mut problem = None;
        for (_, deficit) in self.replication_deficits(&all).await {
            problem = self.copy(artifact, deficit).await;
        }
        let is_held = |(_, deficit): &(_, UnderReplication)| deficit.asker.is_some();
        match problem {
            Some(problem) if !self.replication_deficits(&all).await.iter().any(is_held) => {
                Err(problem)
            }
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
        problem.filter(|_| missing > 0)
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
            Vec::new()
        };
        blobs.find_lost(needed.clone()).await;
        if !blobs.lost.lock().is_empty() {
            self.next_pass = blobs.context.clock.mono().after(LOST_INTERVAL);
        }
        if !has_store {
            return Ok(());
        }
        let mut result = Ok(());
        for (artifact, deficit) in blobs.replication_deficits(&needed).await {
            if deficit.asker == Some(blobs.context.me.node)
                && let Some(problem) = blobs.copy(artifact, deficit).await
            {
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
