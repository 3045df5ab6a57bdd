//! Peer-to-peer data streams: opens outgoing ones for the proxy and dispatches incoming ones. A
//! stream that is not a forwarded event starts with a [`StreamRequest`].

use std::io::{self, ErrorKind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::id::{NodeId, NodeName};
use crate::base::telemetry;
use crate::daemon::agent::Services;
use crate::daemon::agent::sessions::ExecSessions;
use crate::daemon::blobs::ClusterBlobs;
use crate::daemon::cluster::Cluster;
use crate::daemon::cluster::rpc::stream::StreamRequest;
use crate::daemon::monitor::logs;
use crate::daemon::volumes::moves;
use crate::daemon::volumes::snapshots::store::RepositoryStore;
use crate::proxy::components::ComponentLookup as _;
use crate::proxy::tcp::TunnelId;
use crate::proxy::{
    Forwarder, IncomingRpc, OpenStreamFuture, PeerStream, PeerStreamOpener, StreamHandoff,
};
use crate::registry::catalog::Catalog;
use crate::runtime::exec::Pipes;
use crate::runtime::logs::LogStore;
use crate::transport::DataStream;

use futures_util::future::BoxFuture;
use tokio_util::task::TaskTracker;

/// Timeout for opening a peer stream before trying another node. Covers a two-round-trip handshake
/// and one lost packet.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens streams to other nodes.
#[derive(Debug)]
pub(crate) struct PeerConnector(pub(crate) Cluster);

impl PeerStreamOpener for PeerConnector {
    fn open(&self, node: NodeId) -> OpenStreamFuture<'_> {
        Box::pin(async move {
            let cluster = &self.0;
            let address = cluster.address(node);
            let unknown = || {
                io::Error::new(
                    ErrorKind::NotFound,
                    format!("node {node} is not a known cluster member"),
                )
            };
            let address = address.ok_or_else(unknown)?;
            let opened = cluster
                .transport
                .open_data(node, address, OPEN_TIMEOUT)
                .await;
            let stream = opened.map_err(|error| {
                let text = format!("node {} is unreachable: {error}", cluster.name(node));
                io::Error::new(ErrorKind::HostUnreachable, text)
            })?;
            let silence = stream.silence();
            let (receive, send) = stream.into_halves();
            Ok((PeerStream { send, receive }, silence))
        })
    }

    fn resume(&self, node: NodeId, id: TunnelId) -> BoxFuture<'_, io::Result<PeerStream>> {
        Box::pin(async move {
            match self.open(node).await {
                Ok((stream, _)) => StreamRequest::Resume(id).send_on(stream).await,
                // The port stays bound during an upgrade.
                Err(_) if self.0.transport.is_port_closed(node) => {
                    Err(ErrorKind::ConnectionRefused.into())
                }
                Err(error) => Err(error),
            }
        })
    }
}

/// Dependencies for serving peer streams. Holds no registry writer handle, so a hung request cannot
/// block the writer's shutdown.
#[derive(Debug)]
pub(crate) struct PeerStreamServer {
    pub(crate) blobs: Arc<ClusterBlobs>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) name: NodeName,
    pub(crate) repositories: Arc<RepositoryStore>,
    /// Upgraded only by requests that end when shutdown begins.
    pub(crate) services: Weak<Services>,
    pub(crate) sessions: Arc<ExecSessions>,
}

/// Serves peer requests until the transport closes. `requests` tracks those in flight.
pub(crate) async fn serve(cluster: Cluster, server: Arc<PeerStreamServer>, requests: TaskTracker) {
    let control_plane = tokio::runtime::Handle::current();
    let handler = move |stream: DataStream| {
        let (server, control_plane) = (Arc::clone(&server), control_plane.clone());
        // Boxed to avoid copying the large future several times while spawning it.
        let request = Box::pin(async move {
            let abandoned = stream.abandoned();
            let (receive, send) = stream.into_halves();
            let stream = PeerStream { send, receive };
            let unfinished = server
                .forwarder
                .serve_peer(|name| server.catalog.live(name), stream, abandoned)
                .await;
            match unfinished {
                Some(StreamHandoff::Rpc(rpc)) => {
                    let _runtime = control_plane.enter();
                    telemetry::spawn("peer stream", handle_stream_request(server, rpc));
                }
                Some(StreamHandoff::Connection(accepted, peer)) => {
                    let forwarder = Arc::clone(&server.forwarder);
                    let join = async move { forwarder.join_peer(accepted, peer).await };
                    telemetry::spawn("peer connection", join);
                }
                None => {}
            }
        });
        telemetry::spawn("peer request", requests.track_future(request));
    };
    cluster.transport.serve_data(handler).await;
}

/// Serves a peer stream that starts with a `StreamRequest`: logs, exec, a volume move or a blob
/// transfer.
async fn handle_stream_request(
    server: Arc<PeerStreamServer>,
    rpc: IncomingRpc<impl Future<Output = ()>>,
) {
    let IncomingRpc {
        bytes,
        stream,
        abandoned,
    } = rpc;
    match StreamRequest::decode(&bytes) {
        Some(StreamRequest::Logs(request)) => {
            let (logs, name) = (Arc::clone(&server.logs), server.name.clone());
            logs::serve(logs, name, request, stream.send, abandoned).await;
        }
        Some(StreamRequest::Exec(request)) => {
            let PeerStream { send, receive } = stream;
            server
                .sessions
                .serve(request, Pipes { send, receive })
                .await;
        }
        Some(StreamRequest::Volumes(offer)) => {
            if let Some(services) = server.services.upgrade() {
                Box::pin(moves::target::serve(&services, offer, stream, abandoned)).await;
            }
        }
        Some(StreamRequest::Repository(request)) => {
            Arc::clone(&server.repositories)
                .serve(request, stream)
                .await;
        }
        Some(StreamRequest::Resume(id)) => server.forwarder.tcp().resume(id, stream).await,
        Some(StreamRequest::Blob(digest)) => server.blobs.serve(digest, stream).await,
        Some(StreamRequest::KeepBlobs(artifact)) => server.blobs.keep(artifact, stream).await,
        None => tracing::debug!("cannot read a peer request"),
    }
}
