//! Watch connections: idle TCP connections to a few peers, whose end shows that a peer's process
//! has died.
//!
//! When a process dies, the system closes its TCP connections at once, while a closed UDP port is
//! noticed only with the next packet to it. So a node keeps a TCP connection to the HTTP port,
//! which every node has, of the few nodes that it watches. The connection requests the node's
//! health once, so that the HTTP server treats it as an ordinary idle connection. It is opened
//! again whenever it ends, which costs some 20 bytes a second. If that fails, the UDP port is
//! checked ([`super::probe`]), and only a closed port proves that the process is dead. Where no
//! watch connection is possible, pings notice the death later. Knows nothing of which nodes must be
//! watched.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::Inner;
use super::close::{Code, Ending};
use crate::base::id::NodeId;
use crate::base::time::Backoff;

/// The timeout for connecting: a handshake on a LAN takes a millisecond, and a lost packet is sent
/// again after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// The pauses before connecting again. A port behind a firewall need not be tried often.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// A connection that ends sooner was not closed because it was idle: the process is dying or
/// refuses it. The shortest idle timeout of our own HTTP server is 75 s.
const SHORT_LIVED: Duration = Duration::from_secs(5);

/// How often to check whether the node is connected. A handshake on a LAN is much shorter.
const LINK_CHECK_EVERY: Duration = Duration::from_millis(200);

/// When to check the UDP port after the connection has ended. A dying process closes its sockets
/// one after the other, within a millisecond as measured.
const CHECK_AFTER: [Duration; 3] = [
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
            tokio::time::sleep(LINK_CHECK_EVERY).await;
            continue;
        };
        if let Ok(Ok(stream)) =
            tokio::time::timeout(CONNECT_TIMEOUT, connect(target, inner.watch_path)).await
        {
            let ended = until_ended(&stream);
            tokio::pin!(ended);
            if tokio::time::timeout(SHORT_LIVED, &mut ended).await.is_err() {
                ended.await;
                // Connecting again shows whether the process is still there.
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

async fn until_ended(stream: &TcpStream) {
    let mut bytes = [0; 256];
    while stream.readable().await.is_ok() {
        match stream.try_read(&mut bytes) {
            // The answer to the request does not matter.
            Ok(1..) => {}
            Ok(0) => return,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

/// Checks whether the process is still there, and closes its control connection if not.
async fn check_process(inner: &Inner, node: NodeId) {
    for wait in CHECK_AFTER {
        tokio::time::sleep(wait).await;
        let Some(link) = inner.table.lock().current(node).cloned() else {
            return;
        };
        if inner.rejecting.is_closed(link.peer.seen).await {
            link.end(Code::Unused, Ending::Reset);
            return;
        }
    }
}
