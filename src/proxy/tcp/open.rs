//! Tracks proxied TCP connections, to hand them over at an upgrade or close them at shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use tokio::sync::{Mutex, watch};
use tokio_util::task::TaskTracker;

use super::tunnel::TunnelTable;
use super::{Connection, Route, TunnelId};
use crate::PeerStream;

/// The daemon's lifecycle stage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The predecessor may still hand over connections.
    #[default]
    Starting,
    Serving,
    /// Connections without an instance wait for the successor.
    Retiring,
    Suspended,
}

/// All open connections. Their number is bounded by the accepting servers.
#[derive(Debug, Default)]
pub struct TcpConnections {
    stage: watch::Sender<Stage>,
    pub(crate) running: TaskTracker,
    pub(crate) suspended: parking_lot::Mutex<Vec<Connection>>,
    pub(crate) tunnels: Arc<TunnelTable>,
    connect_locks: parking_lot::Mutex<BTreeMap<ComponentName, Arc<Mutex<()>>>>,
}

impl TcpConnections {
    /// Registers the predecessor's connections. From now on, other tunnels cannot be resumed.
    pub fn adopt(&self, inherited: &mut [Connection]) {
        for connection in inherited {
            if let Route::Remote { tunnel, .. } = &mut connection.route {
                tunnel.register(&self.tunnels);
            }
        }
        self.stage.send_replace(Stage::Serving);
    }

    /// Serves a stream that a peer has opened with `PeerStreamOpener::resume`.
    pub async fn resume(&self, id: TunnelId, stream: PeerStream) {
        self.reached(Stage::Serving).await;
        self.tunnels.resume(id, stream).await;
    }

    /// Leaves connections that have no instance yet to the successor. The others continue.
    pub fn retire(&self) {
        self.stage.send_replace(Stage::Retiring);
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Stops proxying and returns the open connections.
    pub async fn suspend(&self) -> Vec<Connection> {
        self.stage.send_replace(Stage::Suspended);
        self.running.close();
        self.running.wait().await;
        std::mem::take(&mut *self.suspended.lock())
    }

    /// Resets the connections that do not end within `grace`.
    pub async fn close(&self, grace: Duration) {
        self.running.close();
        _ = tokio::time::timeout(grace, self.running.wait()).await;

        let aborts = self
            .suspend()
            .await
            .into_iter()
            .map(|connection| async move {
                if let Route::Remote { mut tunnel, .. } = connection.route {
                    tunnel.abort().await;
                }
            });
        futures_util::future::join_all(aborts).await;
    }

    pub(crate) async fn reached(&self, stage: Stage) {
        // Cannot fail: the sender lives as long as `self`.
        _ = self.stage.subscribe().wait_for(|now| *now >= stage).await;
    }

    /// Returns the per-component lock that new connections hold while waiting for an instance.
    pub(crate) fn connect_lock(&self, component: &ComponentName) -> Arc<Mutex<()>> {
        let mut all = self.connect_locks.lock();
        all.retain(|name, lock| name == component || Arc::strong_count(lock) > 1);
        Arc::clone(all.entry(component.clone()).or_default())
    }
}
