//! Starts this node's registry replica and connects it to the peers.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_catalog::Catalog;
use maelstrom_catalog::ClusterKey;
use maelstrom_catalog::writer::RegistryWriter;
use maelstrom_crdt::replica::{Options, Replica};
use maelstrom_io::clock::Clock;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::cluster::saved_state::SavedState;

/// Maximum time a joining node waits for the initial registry sync before it starts serving.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Poll interval for the initial registry sync.
const INITIAL_SYNC_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Handles to this node's running registry replica: its catalog, writer and disk health.
#[derive(Debug)]
pub(crate) struct RegistryHandle {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) writer: RegistryWriter,
    /// Disk health: the last write succeeded and no write is stalled.
    pub(crate) disk: watch::Receiver<bool>,
    thread: JoinHandle<()>,
}

/// Reads the definitions and starts the registry writer.
pub(crate) fn start(
    saved: SavedState,
    cluster: &Cluster,
    clock: Clock,
    rng: Rng,
) -> RegistryHandle {
    let key = ClusterKey::new(saved.cluster, &saved.secret);
    let catalog = Arc::new(Catalog::load(&saved.registry, key));

    let options = Options::default();
    let now = clock.now();
    let mut replica = Replica::new(saved.registry, saved.node, saved.synced, options, rng, now);
    // Register the persisted known nodes as members immediately, before any of them connects.
    replica.set_members(Default::default(), saved.known.others, now);

    let (works, mut disk) = watch::channel(saved.disk_works);
    // The node assumes a healthy disk until notified, so force a notification.
    disk.mark_changed();

    let store = saved.store;
    let cluster = cluster.clone();
    let push = Box::new(move |to, frame| cluster.push(to, frame));
    let (writer, thread) =
        RegistryWriter::start(replica, store, Arc::clone(&catalog), clock, push, works);
    RegistryHandle {
        catalog,
        writer,
        disk,
        thread,
    }
}

impl RegistryHandle {
    /// Waits for the initial sync from a peer. Without the event sources, this node would respond
    /// with 404.
    pub(crate) async fn wait_for_initial_sync(&self, cluster: &Cluster) {
        let copied = async {
            loop {
                let peers = cluster.transport.connections().into_iter();
                let lags = self.writer.lags(peers.map(|peer| peer.node).collect());
                if lags.await.iter().any(|lag| lag.is_heard) {
                    return;
                }
                tokio::time::sleep(INITIAL_SYNC_POLL_INTERVAL).await;
            }
        };

        if tokio::time::timeout(INITIAL_SYNC_TIMEOUT, copied)
            .await
            .is_err()
        {
            tracing::warn!(
                "serving with incomplete cluster state: the initial sync with peers has not finished"
            );
        }
    }

    /// Closes the store explicitly, because abandoned cron runs may still hold a writer handle.
    pub(crate) async fn close(&mut self) {
        self.writer.close().await;
        let _ = (&mut self.thread).await;
    }
}
