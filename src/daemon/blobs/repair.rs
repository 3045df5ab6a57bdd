//! Keeps referenced blobs replicated on two nodes and garbage-collects the rest.
//! `placement::replicas` chooses the repair coordinator and targets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{ClusterBlobs, TransferError};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, NodeId};
use crate::daemon::cluster::rpc::stream::StreamRequest;
use crate::daemon::deadline::within;
use crate::model::blob::{Artifact, Digest};
use crate::placement::replicas::{self, UnderReplication};
use crate::proxy::PeerStream;
use crate::runtime::ProgressCallback;

/// Timeout for a peer to replicate an artifact. The peer detects stalls itself.
const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The success response to a replication request. Any other text is an error message.
const SUCCESS_RESPONSE: &str = "copied";

/// Maximum response size in bytes.
const MAX_RESPONSE_SIZE: u64 = 4096;

impl ClusterBlobs {
    /// The live nodes that are not being drained.
    pub(crate) fn eligible_nodes(&self) -> BTreeSet<NodeId> {
        let placement = self.view.placement();
        let nodes = self.cluster.live_peers().into_iter().map(|peer| peer.node);
        let nodes = nodes.chain([self.view.me()]);
        nodes
            .filter(|node| placement.is_schedulable(*node))
            .collect()
    }

    /// The artifacts referenced by definitions and releases, with their blob lists where known
    /// locally.
    pub(crate) async fn needed(&self) -> Result<Vec<(Artifact, Vec<Digest>)>, TransferError> {
        let catalog = Arc::clone(&self.catalog);
        self.on_disk(move |store| {
            let all = catalog.artifacts().into_iter();
            Ok(Vec::from_iter(
                all.filter_map(|one| Some((one, store.blobs(one)?))),
            ))
        })
        .await
    }

    /// Counts the needed artifacts that only draining nodes have, and that another node could take,
    /// now or once it is back.
    pub(crate) async fn count_leaving(&self) -> Result<usize, TransferError> {
        let deficits = self.replication_deficits(&self.needed().await?).await;
        let is_any_down = !self.cluster.down_nodes().is_empty();
        let is_leaving = |one: &UnderReplication| {
            one.asker.is_some() && one.kept == 0 && (one.count > 0 || is_any_down)
        };
        Ok(deficits.iter().filter(|(_, one)| is_leaving(one)).count())
    }

    /// Updates [`Self::lost`]. `needed` lists the blobs of the artifacts that are known here.
    pub(crate) async fn find_lost(&self, needed: Vec<(Artifact, Vec<Digest>)>) {
        let mut users = Vec::new();
        for entry in self.catalog.read().components() {
            let artifacts = entry.value.artifacts().into_iter();
            users.extend(artifacts.map(|artifact| (artifact, entry.value.name.clone())));
        }
        let mut all = BTreeMap::from_iter(users.iter().map(|(one, _)| (*one, vec![one.digest()])));
        all.extend(needed);
        let mut deficits = self.replication_deficits(&Vec::from_iter(all)).await;
        deficits.retain(|(_, deficit)| deficit.asker.is_none());
        users.retain(|(artifact, _)| deficits.iter().any(|(lost, _)| lost == artifact));
        let mut lost = self.lost.lock();
        let since = |name: &ComponentName| lost.get(name).copied().unwrap_or_else(Clock::wall);
        *lost = BTreeMap::from_iter(users.iter().map(|(_, name)| (name.clone(), since(name))));
    }

    /// Deletes blobs that have been unreferenced for `after`.
    pub(crate) async fn sweep(&self, after: Duration) {
        let Ok(needed) = self.needed().await else {
            return;
        };
        let needed = self.here(needed.into_iter().flat_map(|one| one.1).collect());
        let needed = BTreeSet::from_iter(needed.await);
        let swept = self.on_disk(move |store| Ok(store.sweep(&needed, after, Clock::wall())));
        if let Ok(count @ 1..) = swept.await {
            tracing::info!(count, "removed unreferenced blobs");
        }
    }

    pub(crate) async fn replication_deficits(
        &self,
        all: &[(Artifact, Vec<Digest>)],
    ) -> Vec<(Artifact, UnderReplication)> {
        let digests = BTreeSet::from_iter(all.iter().flat_map(|(_, blobs)| blobs).copied());
        if digests.is_empty() {
            return Vec::new();
        }
        let (found, eligible) = (
            self.locate(&Vec::from_iter(digests)).await,
            self.eligible_nodes(),
        );
        let deficit = |(artifact, blobs): &(Artifact, Vec<Digest>)| {
            let holders = found.iter();
            let holders = holders.filter(|(_, has)| blobs.iter().all(|one| has.contains(one)));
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
    pub(crate) async fn copy(
        &self,
        artifact: Artifact,
        deficit: UnderReplication,
    ) -> Option<TransferError> {
        let (mut missing, mut problem) = (deficit.count, None);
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
                    let name = self.view.status().node_name(node);
                    problem = Some(TransferError::Replicate(name, Box::new(cause)));
                }
            }
        }
        problem.filter(|_| missing > 0)
    }

    async fn request_replica(&self, node: NodeId, artifact: Artifact) -> Result<(), TransferError> {
        let peers = self.cluster.live_peers();
        match peers.into_iter().find(|peer| peer.node == node) {
            Some(peer) => {
                let request = StreamRequest::KeepBlobs(artifact);
                let stream = request.send(&self.cluster.transport, peer).await?;
                let (mut response, mut from) =
                    (String::new(), stream.receive.take(MAX_RESPONSE_SIZE));
                from.read_to_string(&mut response)
                    .await
                    .map_err(TransferError::Disconnected)?;
                (response == SUCCESS_RESPONSE)
                    .then_some(())
                    .ok_or(TransferError::Remote(response))
            }
            None if node == self.view.me() => self.fetch_quietly(artifact).await,
            None => Err(TransferError::PeerGone),
        }
    }

    pub(crate) async fn fetch_quietly(&self, artifact: Artifact) -> Result<(), TransferError> {
        let progress: ProgressCallback = Arc::new(|_| {});
        self.fetch_all(artifact, &progress).await
    }

    /// Handles a peer's request to replicate an artifact here.
    pub(crate) async fn keep(&self, artifact: Artifact, mut stream: PeerStream) {
        let response = self.fetch_quietly(artifact).await.err();
        let response =
            response.map_or_else(|| SUCCESS_RESPONSE.to_owned(), |error| error.to_string());
        // Ignore write errors: a stored replica remains valid even if the response is lost.
        let _ = stream.send.write_all(response.as_bytes()).await;
        let _ = stream.send.shutdown().await;
    }
}
