//! Streams tar archives between the node that serves an API request and the node with the volume.
//!
//! Streams use the framing of volume moves. After a JSON request and a JSON response, the archive
//! follows in frames, terminated by an empty one. Without that terminator, it is incomplete.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::operation::Progress;
use super::restore::{self, RestoreError};
use super::{ARCHIVE_TIMEOUT, SnapshotError};
use crate::admin::api::{ApiError, ErrorCode, OperationView};
use crate::base::clock::Clock;
use crate::base::id::NodeId;
use crate::base::telemetry;
use crate::daemon::agent::Services;
use crate::daemon::agent::moves::error::MoveError;
use crate::daemon::agent::moves::{FRAME_MAX, read_frame, write_frame};
use crate::daemon::deadline::{STALL_TIMEOUT, STEP_TIMEOUT, within};
use crate::daemon::rpc::snapshots::StartRestore;
use crate::daemon::rpc::stream::StreamRequest;
use crate::model::event_kind::EventKind;
use crate::observe::events::Subject;
use crate::proxy::PeerStream;
use crate::runtime::volume::{self, ByteCounter};

/// Capacity of in-process pipes, in bytes.
const PIPE_CAPACITY: usize = 256 * 1024;

/// Bytes that an upload must deliver per [`STALL_TIMEOUT`], because it holds the node's move lock.
const UPLOAD_PROGRESS_MIN: usize = 4 << 20;

#[derive(Debug, Serialize, Deserialize)]
enum TransferRequest {
    Export(String),
    Import(StartRestore),
}

/// Streams an archive of a volume on `node`. Returns once its staging copy is up to date.
pub(crate) async fn export(
    services: &Arc<Services>,
    node: NodeId,
    volume: String,
) -> Result<impl Stream<Item = Result<Bytes, MoveError>> + Send + use<>, ApiError> {
    let ((), peer) = call::<()>(services, node, &TransferRequest::Export(volume)).await?;
    Ok(stream::try_unfold(peer, |mut peer| async move {
        let frame = within(
            STALL_TIMEOUT,
            "reading the archive",
            read_frame(&mut peer.receive),
        )
        .await;
        frame.map(|frame| (!frame.is_empty()).then_some((frame, peer)))
    }))
}

/// Starts an import on `node` and uploads its archive. The operation reports a failed upload.
pub(crate) async fn import(
    services: &Arc<Services>,
    node: NodeId,
    request: StartRestore,
    archive: impl Stream<Item = Result<Bytes, impl Display>>,
) -> Result<OperationView, ApiError> {
    let (operation, mut peer) = call(services, node, &TransferRequest::Import(request)).await?;
    let upload = async {
        within(
            STEP_TIMEOUT,
            "preparing the import",
            read_frame(&mut peer.receive),
        )
        .await?;
        send_archive(archive, &mut peer.send).await?;
        within(
            STALL_TIMEOUT,
            "waiting for the upload acknowledgment",
            read_frame(&mut peer.receive),
        )
        .await
    };
    if let Err(error) = upload.await {
        tracing::debug!(%error, "volume archive upload aborted");
    }
    Ok(operation)
}

/// Serves an export or an import on the node with the volume.
pub(crate) async fn serve(services: Arc<Services>, mut peer: PeerStream) {
    let served = async {
        match within(
            STALL_TIMEOUT,
            "waiting for the request",
            read_json(&mut peer.receive),
        )
        .await?
        {
            TransferRequest::Export(volume) => serve_export(&services, &volume, peer).await,
            TransferRequest::Import(request) => {
                // The operation's frames pass through a pipe, so that they follow the response.
                let (send, mut frames) = tokio::io::duplex(PIPE_CAPACITY);
                let upload = PeerStream {
                    send: Box::new(send),
                    receive: peer.receive,
                };
                write_json(
                    &mut peer.send,
                    &restore::start(&services, request, Some(upload)),
                )
                .await?;
                tokio::io::copy(&mut frames, &mut peer.send).await?;
                Ok(())
            }
        }
    };
    if let Some(Err(error)) = services
        .stopping
        .run_until_cancelled(Box::pin(served))
        .await
    {
        tracing::info!(%error, "volume archive transfer failed");
    }
}

/// Unpacks an uploaded archive into `tree`. Sends an empty frame to request the archive, and another
/// one to acknowledge it.
pub(super) async fn receive_archive(
    mut peer: PeerStream,
    tree: PathBuf,
    copied: ByteCounter,
) -> Result<(), RestoreError> {
    let (mut pipe, tar) = tokio::io::duplex(PIPE_CAPACITY);
    let receive = async move {
        write_frame(&mut peer.send, &[]).await?;
        let (clock, mut budget, mut received) = (Clock::new(), STALL_TIMEOUT, 0);
        loop {
            // Only the time spent waiting for the sender counts, not that of a slow disk.
            let start = clock.mono();
            let frame = tokio::time::timeout(budget, read_frame(&mut peer.receive)).await;
            let frame = frame.map_err(|_| MoveError::TooSlow(UPLOAD_PROGRESS_MIN >> 20))??;
            budget = budget.saturating_sub(clock.mono().since(start));
            received += frame.len();
            if received >= UPLOAD_PROGRESS_MIN {
                (budget, received) = (STALL_TIMEOUT, 0);
            } else if budget.is_zero() {
                return Err(MoveError::TooSlow(UPLOAD_PROGRESS_MIN >> 20));
            }
            if frame.is_empty() {
                return write_frame(&mut peer.send, &[]).await;
            }
            // If `unpack` has stopped reading, it has failed or the rest is padding.
            let _ = pipe.write_all(&frame).await;
        }
    };
    tokio::try_join!(
        async {
            within(ARCHIVE_TIMEOUT, "the upload", receive)
                .await
                .map_err(RestoreError::Upload)
        },
        async {
            volume::unpack(tar, tree, copied)
                .await
                .map_err(RestoreError::Archive)
        },
    )?;
    Ok(())
}

async fn serve_export(
    services: &Services,
    name: &str,
    mut peer: PeerStream,
) -> Result<(), MoveError> {
    let lock = services.snapshots.lock([name.to_owned()]).await;
    let export = async {
        let staged = super::stage(services, &lock, &Progress::default()).await;
        let staged = staged
            .and_then(|mut staged| {
                staged
                    .remove(name)
                    .ok_or_else(|| SnapshotError::NotCreated(name.to_owned()))
            })
            .map_err(|error| {
                ApiError::new(
                    ErrorCode::Conflict,
                    format!("cannot export volume {name}: {error}"),
                )
            });
        write_json(&mut peer.send, &staged.as_ref().map(|_| ())).await?;
        match staged {
            Ok(staged) => send_archive(volume::pack(staged.dir.join("data")), &mut peer.send).await,
            Err(_) => Ok(()),
        }
    };
    let result = tokio::select! {
        biased;
        result = export => result,
        // The requester sends nothing more, so this resolves when it disconnects.
        _ = read_frame(&mut peer.receive) => Err(MoveError::Abandoned),
    };
    drop(peer);
    if let Err(error) = &result {
        let (subject, text) = (
            Subject::Volume(name.to_owned()),
            format!("export failed: {error}"),
        );
        services
            .event_log
            .note(EventKind::Failed, subject, None, &text);
    }
    let is_scheduled = {
        let definitions = services.catalog.read();
        definitions.wants_snapshots(name)
            && super::owners(&definitions).get(name) == Some(&services.me.node)
    };
    if let Some(copier) = services.moves.copier.as_ref().filter(|_| !is_scheduled) {
        copier.discard_staging(name).await?;
    }
    result
}

/// Opens a stream to `node`, which may be this one, and exchanges the request and the response.
async fn call<T: DeserializeOwned>(
    services: &Arc<Services>,
    node: NodeId,
    request: &TransferRequest,
) -> Result<(T, PeerStream), ApiError> {
    let name = services.cluster.name(node);
    let exchange = async {
        let mut peer = if node == services.me.node {
            let (near, far) = local_stream();
            telemetry::spawn("volume transfer", serve(Arc::clone(services), far));
            near
        } else {
            let peer = services.cluster.live_peer(node);
            let peer = peer.ok_or_else(|| MoveError::TargetGone(name.clone()))?;
            StreamRequest::Archive
                .send(&services.cluster.transport, peer)
                .await?
        };
        write_json(&mut peer.send, request).await?;
        let response: Result<T, ApiError> = read_json(&mut peer.receive).await?;
        Ok::<_, MoveError>(response.map(|response| (response, peer)))
    };
    let exchanged = within(STEP_TIMEOUT, "waiting for the response", exchange).await;
    exchanged
        .map_err(|error| ApiError::new(ErrorCode::Unavailable, format!("node {name}: {error}")))?
}

/// Both ends of an in-process stream whose directions close independently, as in QUIC.
fn local_stream() -> (PeerStream, PeerStream) {
    let (up, down) = (
        tokio::io::duplex(PIPE_CAPACITY),
        tokio::io::duplex(PIPE_CAPACITY),
    );
    (
        PeerStream {
            send: Box::new(up.0),
            receive: Box::new(down.0),
        },
        PeerStream {
            send: Box::new(down.1),
            receive: Box::new(up.1),
        },
    )
}

async fn send_archive(
    archive: impl Stream<Item = Result<Bytes, impl Display>>,
    to: &mut (impl AsyncWrite + Unpin),
) -> Result<(), MoveError> {
    let mut archive = pin!(archive);
    loop {
        let next = async {
            let chunk = archive.next().await.transpose();
            chunk.map_err(|error| MoveError::Io(io::Error::other(error.to_string())))
        };
        let Some(chunk) = within(STALL_TIMEOUT, "reading the archive", next).await? else {
            return write_frame(to, &[]).await;
        };
        for frame in chunk.chunks(FRAME_MAX) {
            write_frame(to, frame).await?;
        }
    }
}

async fn write_json(
    to: &mut (impl AsyncWrite + Unpin),
    value: &impl Serialize,
) -> Result<(), MoveError> {
    let frame = serde_json::to_vec(value).map_err(io::Error::from)?;
    write_frame(to, &frame).await
}

async fn read_json<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> Result<T, MoveError> {
    Ok(serde_json::from_slice(&read_frame(from).await?).map_err(io::Error::from)?)
}
