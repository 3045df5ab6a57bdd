//! Re-replicates under-replicated blobs, and deletes unreferenced ones.
//!
//! Every node checks the artifacts that it stores. `placement::replicas` picks one holder to repair each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::Clock;
use crate::base::disk::on_disk;
use crate::base::id::NodeId;
use crate::base::time::{Backoff, Mono};
use crate::daemon::agent::Services;
use crate::daemon::agent::blobs::ClusterBlobs;
use crate::daemon::controllers::{BoxError, Controller, Singleton};
use crate::placement::controller::Scope;
use crate::runtime::Blobs as _;
use crate::runtime::blobs::KEPT_FOR;

/// Repair interval while membership is unchanged.
const INTERVAL: Duration = Duration::from_secs(60);

/// Poll interval for membership changes.
const LOOK: Duration = Duration::from_secs(1);

pub(super) struct BlobController {
    node: NodeId,
    clock: Clock,
    blobs: Arc<ClusterBlobs>,
    /// The nodes that could hold replicas at the last pass.
    nodes: BTreeSet<NodeId>,
    next_pass: Mono,
}

impl BlobController {
    pub(super) fn new(services: &Services) -> Self {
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
    /// Short, because one failing artifact also delays the repair of the others.
    const BACKOFF: Backoff = Backoff::new(LOOK, Duration::from_secs(10));
    type Key = Singleton;
    type State = ();

    fn keys(&mut self) -> BTreeSet<Singleton> {
        [Singleton].into()
    }

    fn scope(&self, _: &Singleton) -> Scope {
        Scope::EveryNode
    }

    async fn reconcile(&mut self, _: &Singleton, (): &mut ()) -> Result<(), BoxError> {
        self.nodes = self.blobs.staying();
        self.next_pass = self.clock.mono().after(INTERVAL);
        let store = self.blobs.store().clone();
        if on_disk(move || store.exists()).await != Some(true) {
            return Ok(());
        }
        let needed = self.blobs.needed().await?;
        let mut result = Ok(());
        for (artifact, shortage) in self.blobs.shortages(&needed).await {
            if shortage.asker == Some(self.node)
                && let Some(problem) = self.blobs.copy(artifact, shortage).await
            {
                result = Err(format!("cannot replicate {}: {problem}", artifact.digest()).into());
            }
        }
        self.blobs.sweep(KEPT_FOR).await;
        result
    }

    async fn wait(&mut self) {
        loop {
            tokio::time::sleep(LOOK).await;
            if self.blobs.staying() != self.nodes || self.next_pass <= self.clock.mono() {
                break;
            }
        }
    }
}
