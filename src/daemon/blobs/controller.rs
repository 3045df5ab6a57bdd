//! Re-replicates under-replicated blobs, and deletes unreferenced ones.
//!
//! Every node checks the artifacts that it stores. `placement::replicas` picks one holder to repair each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::ClusterBlobs;
use crate::base::clock::Clock;
use crate::base::disk::on_disk;
use crate::base::id::NodeId;
use crate::base::time::{Backoff, Mono};
use crate::daemon::agent::Services;
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::placement::controller::Scope;
use crate::runtime::BlobFetcher as _;
use crate::runtime::blobs::BLOB_RETENTION;

/// Repair interval while membership is unchanged.
const INTERVAL: Duration = Duration::from_secs(60);

/// The same while an artifact is lost, so that its problem closes soon after a new upload.
const LOST_INTERVAL: Duration = Duration::from_secs(10);

/// Poll interval for membership changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct BlobController {
    node: NodeId,
    clock: Clock,
    blobs: Arc<ClusterBlobs>,
    /// The nodes that could hold replicas at the last pass.
    nodes: BTreeSet<NodeId>,
    next_pass: Mono,
}

impl BlobController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            node: services.me.node,
            clock: services.clock,
            blobs: Arc::clone(&services.blobs),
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
        self.nodes = self.blobs.eligible_nodes();
        self.next_pass = self.clock.mono().after(INTERVAL);
        let store = self.blobs.store().clone();
        let has_store = on_disk(move || store.exists()).await == Some(true);
        let needed = if has_store {
            self.blobs.needed().await?
        } else {
            Vec::new()
        };
        self.blobs.find_lost(needed.clone()).await;
        if !self.blobs.lost.lock().is_empty() {
            self.next_pass = self.clock.mono().after(LOST_INTERVAL);
        }
        if !has_store {
            return Ok(());
        }
        let mut result = Ok(());
        for (artifact, deficit) in self.blobs.replication_deficits(&needed).await {
            if deficit.asker == Some(self.node)
                && let Some(problem) = self.blobs.copy(artifact, deficit).await
            {
                result = Err(format!("cannot replicate {}: {problem}", artifact.digest()).into());
            }
        }
        self.blobs.sweep(BLOB_RETENTION).await;
        result
    }

    async fn wait(&mut self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.blobs.eligible_nodes() != self.nodes || self.next_pass <= self.clock.mono() {
                break;
            }
        }
    }
}
