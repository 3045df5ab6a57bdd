//! Hands established TCP connections to the successor, over the channel that carried the listeners.
//!
//! The old process keeps proxying until the successor is serving and requests them. Each connection
//! is one message, with its state in a memfd, because it can exceed the socket buffer.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use maelstrom_io::workers;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_proxy::tcp::{Connection, RESUME_TIMEOUT, TcpConnections};
use maelstrom_runtime::mesh_names;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::timeout;

use crate::agent::Agent;
use crate::network::listeners::handover::{receive_message, send_message};

/// The payload of every message. Change it with the encoding of a [`Connection`].
const VERSION: &[u8] = b"connections/1";

pub(super) async fn send(successor: OwnedFd, connections: &TcpConnections) -> io::Result<()> {
    if connections.is_empty() {
        return Ok(());
    }

    let channel = register(successor)?;
    let sent = async {
        let (request, _) = channel
            .async_io(Interest::READABLE, receive_message)
            .await?;
        if request != VERSION {
            return Err(io::Error::other(
                "the new daemon has exited or is incompatible",
            ));
        }

        for connection in connections.suspend().await {
            let file = File::from(memfd_create("connection", MemfdFlags::CLOEXEC)?);
            let (state, mut descriptors) = connection.encode()?;
            file.write_all_at(&state, 0)?;
            descriptors.insert(0, file.as_fd());
            channel
                .async_io(Interest::WRITABLE, |channel| {
                    send_message(channel, VERSION, &descriptors)
                })
                .await?;
        }
        Ok(())
    };

    timeout(RESUME_TIMEOUT, sent).await?
}

/// Continues the predecessor's connections. Those that cannot be received are reset.
pub(super) async fn adopt(predecessor: Option<OwnedFd>, agent: &Agent) {
    let mut inherited = Vec::new();
    if let Some(channel) = predecessor {
        let received = timeout(RESUME_TIMEOUT, receive(channel, &mut inherited)).await;
        if let Err(error) = received.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!(%error, "cannot take over some TCP connections from the previous daemon process");
        }
        tracing::info!(
            count = inherited.len(),
            "took over TCP connections from the previous daemon process"
        );
    }

    agent.forwarder.tcp().adopt(&mut inherited);
    for connection in inherited {
        let live = connection
            .component()
            .and_then(|name| agent.context.catalog.live(&name));
        // The handover does not name the caller, which is most likely of the same project.
        let is_own = connection
            .local_addr()
            .is_ok_and(|at| mesh_names::is_mesh_address(&at));

        let forwarder = Arc::clone(&agent.forwarder);
        workers::spawn("inherited connection", async move {
            if let Err(failure) = forwarder.serve_connection(connection, live, is_own).await {
                tracing::debug!(%failure, "a connection inherited from the previous daemon process was reset");
            }
        });
    }
}

async fn receive(channel: OwnedFd, inherited: &mut Vec<Connection>) -> io::Result<()> {
    // A predecessor without connections has closed the channel, which reads as EOF.
    _ = send_message(&channel, VERSION, &[]);
    let channel = register(channel)?;

    loop {
        let (_, descriptors) = channel
            .async_io(Interest::READABLE, receive_message)
            .await?;
        let mut descriptors = descriptors.into_iter();
        let mut state = Vec::new();
        let Some(file) = descriptors.next() else {
            return Ok(());
        };
        File::from(file).read_to_end(&mut state)?;
        inherited.push(Connection::decode(&state, descriptors)?);
    }
}

#[expect(deprecated, reason = "the replacement is unsafe; owning is sound")]
fn register(channel: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(channel)
}
