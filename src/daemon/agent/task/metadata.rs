//! Persists peer metadata across restarts. A single task does all writes, so an older value never
//! overwrites a newer one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use maelstrom_base::id::NodeId;
use maelstrom_io::telemetry;
use maelstrom_node::KnownNodes;
use tokio::sync::watch;

use super::Message;
use crate::agent::Agent;
use crate::cluster::{KNOWN_NODES_KEY, NODE_NAMES_KEY, PEERS_KEY, join_token};

#[derive(Debug, Clone, Default)]
pub(crate) struct PeerMetadata {
    pub(crate) known: KnownNodes,
    /// The names of the nodes that belong to the cluster.
    pub(crate) names: BTreeMap<NodeId, String>,
    /// Peer addresses to dial.
    pub(crate) peers: Vec<SocketAddr>,
}

impl PeerMetadata {
    /// Spawns the writer task. It persists each update, and confirms changes to known nodes with
    /// [`Message::KnownSaved`].
    pub(super) fn start(self, agent: Arc<Agent>, data_dir: PathBuf) -> watch::Sender<Self> {
        let (sender, mut changes) = watch::channel(self);
        telemetry::spawn_critical("notes", async move {
            let writer = &agent.context.registry_writer;
            let mut stored = Self::default();
            while changes.changed().await.is_ok() {
                let peer_metadata = changes.borrow_and_update().clone();

                if peer_metadata.known != stored.known {
                    writer.note(KNOWN_NODES_KEY, &peer_metadata.known).await;
                    tracing::debug!(
                        voter = !peer_metadata.known.is_newcomer,
                        "saved the cluster member list to disk"
                    );
                    let known = peer_metadata.known.clone();
                    agent.send(Message::KnownSaved(known)).await;
                }

                if peer_metadata.names != stored.names {
                    writer.note(NODE_NAMES_KEY, &peer_metadata.names).await;
                }

                if peer_metadata.peers != stored.peers {
                    writer.note(PEERS_KEY, &peer_metadata.peers).await;
                    let dir = data_dir.clone();
                    let peers = peer_metadata.peers.clone();
                    let write = move || join_token::write_peers(&dir, &peers);
                    if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                        tracing::warn!(%error, "cannot persist peer addresses");
                    }
                }

                stored = peer_metadata;
            }
        });
        sender
    }
}
