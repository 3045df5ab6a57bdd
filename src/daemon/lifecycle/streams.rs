//! Dispatches the data streams of peers to the features. A stream that is not a forwarded event
//! starts with a [`StreamRequest`].

use std::sync::Arc;

use maelstrom_io::telemetry;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_proxy::{IncomingRpc, PeerStream, StreamHandoff};
use maelstrom_runtime::exec::Pipes;
use maelstrom_transport::DataStream;
use tokio_util::task::TaskTracker;

use crate::api::Features;
use crate::cluster::rpc::stream::StreamRequest;
use crate::monitor::logs;
use crate::volumes::moves;

/// Serves peer requests until the transport closes. `requests` tracks those in flight.
pub(super) async fn serve(features: Arc<Features>, requests: TaskTracker) {
    let transport = features.agent.context.cluster.transport.clone();
    let control_plane = tokio::runtime::Handle::current();
    let handler = move |stream: DataStream| {
        let features = Arc::clone(&features);
        let control_plane = control_plane.clone();
        // Boxed to avoid copying the large future several times while spawning it.
        let request = Box::pin(async move {
            let abandoned = stream.abandoned();
            let (receive, send) = stream.into_halves();
            let stream = PeerStream { send, receive };
            let agent = &features.agent;
            let unfinished = agent
                .forwarder
                .serve_peer(|name| agent.context.catalog.live(name), stream, abandoned)
                .await;

            match unfinished {
                Some(StreamHandoff::Rpc(rpc)) => {
                    let _runtime = control_plane.enter();
                    telemetry::spawn("peer stream", handle_stream_request(features, rpc));
                }
                Some(StreamHandoff::Connection(accepted, peer)) => {
                    let forwarder = Arc::clone(&agent.forwarder);
                    let join = async move { forwarder.join_peer(accepted, peer).await };
                    telemetry::spawn("peer connection", join);
                }
                None => {}
            }
        });
        telemetry::spawn("peer request", requests.track_future(request));
    };
    transport.serve_data(handler).await;
}

/// Serves a peer stream that starts with a `StreamRequest`: logs, exec, a volume move or a blob
/// transfer.
async fn handle_stream_request(
    features: Arc<Features>,
    rpc: IncomingRpc<impl Future<Output = ()>>,
) {
    let IncomingRpc {
        bytes,
        stream,
        abandoned,
    } = rpc;
    let agent = &features.agent;

    match StreamRequest::decode(&bytes) {
        Some(StreamRequest::Logs(request)) => {
            let logs = Arc::clone(&agent.logs);
            let name = agent.context.name.clone();
            logs::serve(logs, name, request, stream.send, abandoned).await;
        }
        Some(StreamRequest::Exec(request)) => {
            let PeerStream { send, receive } = stream;
            features
                .sessions
                .serve(request, Pipes { send, receive })
                .await;
        }
        Some(StreamRequest::Volumes(offer)) => {
            Box::pin(moves::target::serve(
                &features.volumes,
                offer,
                stream,
                abandoned,
            ))
            .await;
        }
        Some(StreamRequest::Repository(request)) => {
            Arc::clone(&features.volumes.snapshots.store)
                .serve(request, stream)
                .await;
        }
        Some(StreamRequest::Resume(id)) => agent.forwarder.tcp().resume(id, stream).await,
        Some(StreamRequest::Blob(digest)) => agent.blobs.serve(digest, stream).await,
        Some(StreamRequest::KeepBlobs(artifact)) => agent.blobs.keep(artifact, stream).await,
        None => tracing::debug!("cannot read a peer request"),
    }
}
