//! Listening sockets, TCP event sources, the service mesh and project networks.

pub(crate) mod gc;
pub(crate) mod listeners;
pub(crate) mod mesh;
pub(crate) mod tcp;

use std::net::SocketAddr;
use std::sync::Arc;

use maelstrom_activation::endpoints::EndpointSet;
use maelstrom_base::id::InstanceId;
use maelstrom_io::connections::{DescriptorClass, accept_failed};
use maelstrom_model::Component;
use maelstrom_model::failure::Failure;
use maelstrom_proxy::Forwarder;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Accept loop, limited by a semaphore. `serve` receives each connection with its client address
/// and permit.
async fn accept(
    socket: &TcpListener,
    connection_limit: &Arc<Semaphore>,
    serve: impl Fn(TcpStream, SocketAddr, OwnedSemaphorePermit),
) {
    loop {
        match DescriptorClass::Client.accept(socket).await {
            Ok((stream, client)) => {
                maelstrom_proxy::tcp::keep_alive(&stream);
                // The semaphore is never closed.
                if let Ok(permit) = Arc::clone(connection_limit).acquire_owned().await {
                    serve(stream, client, permit);
                }
            }
            Err(error) => accept_failed("TCP listener", error).await,
        }
    }
}

/// Proxies a connection to a component's port until it closes.
///
/// # Errors
/// No instance accepted the connection.
async fn proxy_connection(
    forwarder: &Forwarder,
    client: TcpStream,
    live: (Arc<Component>, Arc<EndpointSet>),
    port: Option<u16>,
    preamble: Vec<u8>,
    instance: Option<InstanceId>,
    is_own: bool,
) -> Result<(), Failure> {
    let component = live.0.name.clone();
    // Registers the socket with this worker's reactor.
    let client = client
        .into_std()
        .and_then(TcpStream::from_std)
        .map_err(|error| Failure::Upstream {
            component: component.clone(),
            sent: false,
            reason: error.to_string(),
        })?;

    let destination = maelstrom_proxy::tcp::Destination {
        component,
        instance,
        port,
        preamble,
    };
    let connection = maelstrom_proxy::tcp::Connection::new(client, destination);
    forwarder
        .serve_connection(connection, Some(live), is_own)
        .await
}
