//! Fast crash detection through idle TCP connections to a few peers.
//!
//! The kernel closes a dead process's TCP connections immediately, whereas a closed UDP port is
//! only detected by the next packet. Each node therefore holds a connection to the HTTP port of the
//! peers it watches. One health request makes the server treat it as an ordinary keep-alive
//! connection. It is reopened whenever it closes, at about 20 bytes per second. If that fails, the
//! UDP port is probed ([`super::probe`]); only a closed port proves the process dead. Without a
//! watch connection, pings detect the failure later. The caller selects the peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Backoff;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::Inner;
use super::close::{CloseCode, CloseReason};

/// The timeout for connecting: a handshake on a LAN takes a millisecond, and a lost packet is sent
/// again after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Reconnect backoff. A firewalled port need not be retried often.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Lifetime below which a closed connection means that the peer is exiting or rejecting
/// connections. The HTTP server's idle timeout is at least 75 s.
const SHORT_LIVED_THRESHOLD: Duration = Duration::from_secs(5);

/// Poll interval while waiting for the control connection. A LAN handshake is much shorter.
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Delays before each UDP port probe after the connection closes. An exiting process closes its
/// sockets sequentially, within a millisecond as measured.
const PROBE_DELAYS: [Duration; 3] = [
    Duration::from_millis(5),
    Duration::from_millis(20),
    Duration::from_millis(100),
];

/// Keeps a watch connection to a node until the task is aborted.
pub(super) async fn keep(inner: Arc<Inner>, node: NodeId) {
    let mut failures = 0;
    loop {
        let target = inner.table.lock().current(node).and_then(|link| {
            let port = link.peer.hello.http;
            (port != 0).then(|| SocketAddr::new(link.peer.seen.ip(), port))
        });
        let Some(target) = target else {
            // The node is not connected yet.
            tokio::time::sleep(LINK_POLL_INTERVAL).await;
            continue;
        };

        if let Ok(Ok(mut stream)) =
            tokio::time::timeout(CONNECT_TIMEOUT, connect(target, inner.watch_path)).await
        {
            let ended = until_ended(&mut stream);
            tokio::pin!(ended);
            if tokio::time::timeout(SHORT_LIVED_THRESHOLD, &mut ended)
                .await
                .is_err()
            {
                ended.await;
                // A long-lived connection has closed. Reconnect immediately, which reveals whether
                // the peer process is still alive.
                failures = 0;
                continue;
            }
        }

        check_process(&inner, node).await;
        failures += 1;
        tokio::time::sleep(RETRY.pause(failures, inner.random())).await;
    }
}

/// Connects and requests the node's health.
async fn connect(target: SocketAddr, path: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(target).await?;
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: {target}\r\n\r\n").as_bytes())
        .await?;
    Ok(stream)
}

async fn until_ended(stream: &mut TcpStream) {
    let _ = tokio::io::copy(stream, &mut tokio::io::sink()).await;
}

/// Probes the peer process and closes its control connection if it is dead.
async fn check_process(inner: &Inner, node: NodeId) {
    for wait in PROBE_DELAYS {
        tokio::time::sleep(wait).await;
        let Some(link) = inner.table.lock().current(node).cloned() else {
            return;
        };
        if inner.port_prober.is_closed(link.peer.seen).await {
            link.end(CloseCode::Unused, CloseReason::Reset);
            return;
        }
    }
}
