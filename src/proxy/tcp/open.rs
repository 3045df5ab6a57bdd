//! Tracks proxied TCP connections and drains them on daemon shutdown or upgrade. They are closed
//! between requests, like idle connections, and clients reconnect.
//!
//! Protocol-agnostic: a client that sent last is assumed to await a response.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Mutex, watch};
use tokio_util::task::TaskTracker;

use super::copy::{TrafficState, copy};
use crate::base::id::ComponentName;

/// Initial and minimum idle time required to close a connection. Starts above typical pauses within
/// a transaction and halves on each attempt, so busy connections close eventually.
const IDLE_THRESHOLD: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(5));

/// Poll interval while waiting for a response.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Daemon shutdown stage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum ShutdownStage {
    #[default]
    Serving,
    Announced,
    ClosingRemote,
    ClosingAll,
}

/// All open connections. Their number is bounded by the accepting servers.
#[derive(Debug, Default)]
pub struct TcpConnections {
    stage: watch::Sender<ShutdownStage>,
    /// Connections still awaiting a response that was pending when shutdown was announced.
    awaiting_response: TaskTracker,
    /// Cross-node connections.
    remote: TaskTracker,
    local: TaskTracker,
    connect_locks: parking_lot::Mutex<BTreeMap<ComponentName, Arc<Mutex<()>>>>,
}

impl TcpConnections {
    /// Waits for responses to the current in-flight requests without closing any connection.
    pub async fn responses_completed(&self) {
        self.advance(ShutdownStage::Announced, &self.awaiting_response)
            .await;
    }

    /// Closes cross-node connections as they become idle, and waits for completion.
    pub async fn close_remote(&self) {
        self.advance(ShutdownStage::ClosingRemote, &self.remote)
            .await;
    }

    /// Like `close_remote`, for local connections.
    pub async fn close_local(&self) {
        self.advance(ShutdownStage::ClosingAll, &self.local).await;
    }

    /// Returns the per-component lock that new connections hold while waiting for an instance.
    pub(in crate::proxy) fn connect_lock(&self, component: &ComponentName) -> Arc<Mutex<()>> {
        let mut all = self.connect_locks.lock();
        all.retain(|name, lock| name == component || Arc::strong_count(lock) > 1);
        Arc::clone(all.entry(component.clone()).or_default())
    }

    async fn advance(&self, to: ShutdownStage, until_empty: &TaskTracker) {
        self.stage.send_modify(|stage| *stage = to.max(*stage));
        until_empty.close();
        until_empty.wait().await;
    }

    /// Copies until the connection ends or is closed.
    ///
    /// # Errors
    /// The connection broke, or was closed while it was busy. Both sides must be reset then.
    pub(in crate::proxy) async fn run(
        &self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        mut server: impl AsyncRead + AsyncWrite + Unpin,
        is_remote: bool,
    ) -> io::Result<()> {
        let (_open, closing) = if is_remote {
            (self.remote.token(), ShutdownStage::ClosingRemote)
        } else {
            (self.local.token(), ShutdownStage::ClosingAll)
        };
        let (traffic, mut stage) = (TrafficState::default(), self.stage.subscribe());
        let awaiting_response =
            (*stage.borrow() == ShutdownStage::Serving).then(|| self.awaiting_response.token());
        let closed = async {
            // Cannot fail: the watch sender lives as long as `self`.
            _ = stage
                .wait_for(|stage| *stage >= ShutdownStage::Announced)
                .await;
            let chunks = traffic.chunks();
            while traffic.awaits_response() && traffic.chunks() == chunks {
                tokio::time::sleep(RESPONSE_POLL_INTERVAL).await;
            }
            drop(awaiting_response);
            _ = stage.wait_for(|stage| *stage >= closing).await;
            wait_until_idle(&traffic).await
        };
        let was_idle = tokio::select! {
            biased;
            copied = copy(&mut client, &mut server, &traffic) => return copied,
            was_idle = closed => was_idle,
        };
        if !was_idle {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        // Ignore shutdown errors, since either side may already be closed.
        let _ = tokio::join!(client.shutdown(), server.shutdown());
        Ok(())
    }
}

/// Waits until the connection is idle. Returns whether it was idle from the start; a shorter pause
/// may be a gap in a download.
async fn wait_until_idle(traffic: &TrafficState) -> bool {
    let mut idle_time = IDLE_THRESHOLD.0;
    loop {
        let chunks = traffic.chunks();
        tokio::time::sleep(idle_time).await;
        if traffic.chunks() == chunks && !traffic.awaits_response() && !traffic.is_behind() {
            return idle_time == IDLE_THRESHOLD.0;
        }
        idle_time = IDLE_THRESHOLD.1.max(idle_time / 2);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn connection_closes_only_after_pending_response() {
        let ((mut client, near), (far, mut server)) = (duplex(64), duplex(64));
        let all = TcpConnections::default();
        client.write_u8(1).await.expect("room");
        let serve = async {
            server.read_u8().await.expect("the question");
            tokio::time::sleep(IDLE_THRESHOLD.0 * 2).await;
            server.write_u8(2).await.expect("an open connection");
        };
        let (_, (), ()) = tokio::join!(all.run(near, far, false), serve, all.close_local());
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.expect("an end");
        assert_eq!(got, [2]);
    }

    #[tokio::test]
    async fn slow_download_is_not_considered_idle() {
        let ((mut client, near), (far, mut server)) = (duplex(8), duplex(64));
        let all = TcpConnections::default();
        server.write_all(&[7; 64]).await.expect("room");
        let mut got = Vec::new();
        let read = async {
            tokio::time::sleep(IDLE_THRESHOLD.0 * 2).await;
            client.read_to_end(&mut got).await.expect("an end");
        };
        let _ = tokio::join!(all.run(near, far, false), read, all.close_local());
        assert_eq!(got, [7; 64]);
    }
}
