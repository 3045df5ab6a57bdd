//! This node's part of the cluster blob store: fetches missing blobs from peers and serves local
//! ones. `repair` maintains the replication factor.
//!
//! Each blob uses its own stream: an 8-byte size, then the content. A node without the blob closes
//! the stream.

mod images;
pub(crate) mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::try_on_disk;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_model::failure::Phase;
use maelstrom_placement::replicas;
use maelstrom_proxy::PeerStream;
use maelstrom_runtime::blobs::{BLOB_RETENTION_MIN, BlobError, BlobStore};
use maelstrom_runtime::{BlobFetcher, BoxFuture, Progress, ProgressCallback, RuntimeError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::cluster::rpc::stream::StreamRequest;
use crate::cluster::rpc::{Rpc, RpcResult};
use crate::context::Context;
use crate::deadline::{STALL_TIMEOUT, StepTimeout, within};

/// Disk write size in bytes.
const CHUNK_SIZE: u64 = 1 << 20;

/// An error from storing or replicating a blob. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(
        "blob {0} not found on any available node (it is part of an uploaded image or directory); start the nodes that are down, or repeat the upload with `maelctl deploy`"
    )]
    Unavailable(Digest),
    #[error("{0} is not a valid artifact manifest")]
    NotAManifest(Digest),
    #[error("{0} is truncated")]
    Truncated(Digest),
    #[error("the connection was lost ({0})")]
    Disconnected(std::io::Error),
    #[error("the peer node is unavailable")]
    PeerGone,
    /// An error message from the peer.
    #[error("{0}")]
    Remote(String),
    #[error("cannot fetch an uploaded image or directory from node {0}: {1}")]
    Fetch(String, Box<Self>),
    #[error("node {0}: {1}")]
    Replicate(String, Box<Self>),
    #[error(transparent)]
    Timeout(#[from] StepTimeout),
    #[error(transparent)]
    Store(#[from] BlobError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// This node's interface to the replicated blob store. It never writes to the registry, and its
/// errors are user-facing.
#[derive(Debug)]
pub(crate) struct ClusterBlobs {
    context: Arc<Context>,
    store: BlobStore,
    /// The components with an artifact that no live node has, each with the time since when.
    pub(crate) lost: Mutex<BTreeMap<ComponentName, Wall>>,
    /// Per-blob locks that deduplicate concurrent fetches.
    fetching: Mutex<BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>>,
}

impl BlobFetcher for ClusterBlobs {
    fn store(&self) -> &BlobStore {
        &self.store
    }

    fn fetch(
        &self,
        artifact: Artifact,
        progress: ProgressCallback,
    ) -> BoxFuture<'_, Result<(), RuntimeError>> {
        Box::pin(async move {
            let fetched = self.fetch_all(artifact, &progress).await;
            fetched.map_err(|cause| RuntimeError::new(Phase::Pull, cause.to_string()))
        })
    }
}

impl ClusterBlobs {
    pub(crate) fn new(context: &Arc<Context>, store: BlobStore) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            store,
            lost: Mutex::default(),
            fetching: Mutex::default(),
        })
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BlobStore) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, TransferError> {
        let store = self.store.clone();
        try_on_disk(move || Ok(work(&store)?)).await
    }

    /// Returns the subset of `digests` stored locally and refreshes their last-use time.
    async fn touch_local(&self, mut digests: Vec<Digest>) -> Vec<Digest> {
        let found = self.on_disk(move |store| {
            digests.retain(|digest| store.touch(*digest, Clock::wall()));
            Ok(digests)
        });
        found.await.unwrap_or_default()
    }

    /// Returns the subset of `digests` held by each live node, including this one. Omits nodes that
    /// do not respond.
    pub(crate) async fn locate(&self, digests: &[Digest]) -> BTreeMap<NodeId, BTreeSet<Digest>> {
        let request = FindBlobs(digests.to_vec());
        self.context.cluster.gather_all(&request).await.responses
    }

    /// Removes the images and uploads that nothing needs, without their usual day of retention.
    pub(crate) async fn collect_garbage(&self) {
        self.sweep(BLOB_RETENTION_MIN).await;

        // A node without components may have lost its state, which a backup is about to restore.
        if self.context.catalog.read().names().next().is_none() {
            return;
        }
        for name in self.unused_images().await {
            self.remove_image(&name, "the disk is short of space").await;
        }
    }

    /// Ensures `bytes` of free disk space, collecting garbage if necessary.
    pub(crate) async fn ensure_free_space(&self, bytes: u64) -> Result<(), TransferError> {
        let check = || self.on_disk(move |store| store.check_free_space(bytes));
        if check().await.is_err() {
            self.collect_garbage().await;
        }
        check().await
    }

    /// Receives a blob and stores it durably. Calls `on_progress` with the size of each chunk.
    pub(crate) async fn receive(
        &self,
        (digest, size): (Digest, u64),
        from: &mut (impl AsyncRead + Unpin),
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), TransferError> {
        self.ensure_free_space(size).await?;
        let mut new = self.on_disk(move |store| store.create(size)).await?;

        let mut left = size;
        while left > 0 {
            let mut bytes = vec![0; left.min(CHUNK_SIZE) as usize];
            let mut filled = 0;
            while filled < bytes.len() {
                let read = async {
                    from.read(&mut bytes[filled..])
                        .await
                        .map_err(TransferError::Disconnected)
                };
                match within(STALL_TIMEOUT, "reading a blob chunk", read).await? {
                    0 => return Err(TransferError::Truncated(digest)),
                    read => filled += read,
                }
            }

            left -= filled as u64;
            on_progress(filled as u64);
            new = self
                .on_disk(move |_| new.write(&bytes).map(|()| new))
                .await?;
        }

        self.on_disk(move |store| store.keep(new, digest)).await
    }

    /// Fetches all of an artifact's blobs that are missing locally.
    async fn fetch_all(
        &self,
        artifact: Artifact,
        progress: &ProgressCallback,
    ) -> Result<(), TransferError> {
        let mut done = 0;
        let mut on_progress = |bytes| {
            done += bytes;
            progress(Progress::Pulling(done, None));
        };

        self.fetch_one(artifact.digest(), &mut on_progress).await?;
        let all = self.on_disk(move |store| Ok(store.blobs(artifact))).await?;
        for digest in all.ok_or_else(|| TransferError::NotAManifest(artifact.digest()))? {
            self.fetch_one(digest, &mut on_progress).await?;
        }
        Ok(())
    }

    async fn fetch_one(
        &self,
        digest: Digest,
        on_progress: &mut impl FnMut(u64),
    ) -> Result<(), TransferError> {
        let lock = {
            let mut all = self.fetching.lock();
            all.retain(|_, lock| lock.strong_count() > 0);
            let lock = all.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(digest, Arc::downgrade(&lock));
            lock
        };
        let _fetching = lock.lock().await;

        if !self.touch_local(vec![digest]).await.is_empty() {
            return Ok(());
        }

        let mut problem = TransferError::Unavailable(digest);
        let peers = self.context.cluster.live_peers();
        let ranked = replicas::ranked(digest, peers.iter().map(|peer| peer.node)).into_iter();
        for peer in ranked.filter_map(|node| peers.iter().find(|peer| peer.node == node)) {
            let offered = async {
                let request = StreamRequest::Blob(digest);
                let mut stream = request.send(&self.context.cluster.transport, *peer).await?;
                let size = stream.receive.read_u64().await?;
                Ok::<_, TransferError>((size, stream))
            };
            let Ok((size, mut stream)) =
                within(STALL_TIMEOUT, "waiting for the response", offered).await
            else {
                continue;
            };

            let received = self.receive((digest, size), &mut stream.receive, &mut *on_progress);
            match received.await {
                Ok(()) => return Ok(()),
                Err(cause) => {
                    let from = self.context.cluster.name(peer.node);
                    problem = TransferError::Fetch(from, Box::new(cause));
                }
            }
        }
        Err(problem)
    }

    /// Streams a blob to the requesting peer.
    pub(crate) async fn serve(&self, digest: Digest, mut stream: PeerStream) {
        let sent = async {
            let mut file = tokio::fs::File::open(self.store.path(digest)).await?;
            stream.send.write_u64(file.metadata().await?.len()).await?;
            let mut buffer = vec![0; CHUNK_SIZE as usize / 4];
            while let read @ 1.. = file.read(&mut buffer).await? {
                tokio::time::timeout(STALL_TIMEOUT, stream.send.write_all(&buffer[..read]))
                    .await??;
            }
            stream.send.shutdown().await
        };
        if let Err(error) = sent.await {
            tracing::debug!(%digest, %error, "failed to send a blob to a peer");
        }
    }
}

/// Returns the subset of the given blobs that the node stores.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindBlobs(Vec<Digest>);

impl Rpc for FindBlobs {
    const METHOD: &'static str = "find_blobs";
    /// Longer than the default timeout, because the handler accesses the disk.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = BTreeSet<Digest>;
    type State = ClusterBlobs;

    async fn handle(self, blobs: Arc<ClusterBlobs>) -> RpcResult<Self> {
        Ok(blobs.touch_local(self.0).await.into_iter().collect())
    }
}
