//! Handlers for finding missing blobs and uploading them.

use axum::body::Body;
use axum::extract::State;
use futures_util::TryStreamExt as _;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use maelstrom_admin::api::{ApiError, BlobList};
use maelstrom_admin::server::{Json, JsonBody, Name, Query, StreamPermit};
use maelstrom_model::blob::Digest;
use tokio::io::AsyncReadExt as _;
use tokio_util::io::StreamReader;

use super::{ApiContext, ApiResult, ApiState};
use crate::blobs::TransferError;
use crate::deadline::STALL_TIMEOUT;

/// Takes a list of blobs (image or file data), and returns the blobs that must be uploaded because
/// no running node has them. The request fails if this node lacks the disk space for the upload.
/// Listed blobs that the cluster already has are protected from garbage collection for one more
/// day.
#[utoipa::path(
    post,
    path = "/v1/blobs/missing",
    request_body = BlobList,
    responses((status = 200, body = BlobList))
)]
pub(super) async fn missing_blobs(
    State(context): ApiState,
    _: Query<()>,
    document: JsonBody,
) -> ApiResult<BlobList> {
    let BlobList { mut blobs } = document.read()?;
    let digests = blobs
        .keys()
        .map(|text| {
            let invalid = |rejection| ApiError::invalid(format!("blobs: {text:.80} {rejection}"));
            text.parse::<Digest>().map_err(invalid)
        })
        .collect::<Result<Vec<_>, _>>()?;

    let digests = context.usable_blobs(digests).await?;
    for digest in context
        .agent
        .blobs
        .locate(&digests)
        .await
        .values()
        .flatten()
    {
        blobs.remove(&digest.to_string());
    }

    if !blobs.is_empty() {
        let bytes = blobs.values().copied().fold(0, u64::saturating_add);
        let space_check = context.agent.blobs.ensure_free_space(bytes).await;
        space_check.map_err(|reason| not_stored(&context, &reason))?;
    }
    Ok(Json(BlobList { blobs }))
}

/// Uploads a blob (image or file data for a deployment) to this node. The blob's name is `sha256:`
/// followed by its hexadecimal digest.
#[utoipa::path(
    put,
    path = "/v1/blobs/{name}",
    request_body(content = String, content_type = "application/octet-stream", description = "The content of the blob"),
    responses((status = 200, body = BlobList))
)]
pub(super) async fn put_blob(
    State(context): ApiState,
    _permit: StreamPermit,
    _: Query<()>,
    Name(digest): Name<Digest>,
    headers: HeaderMap,
    body: Body,
) -> ApiResult<BlobList> {
    let size = headers
        .get(CONTENT_LENGTH)
        .and_then(|size| size.to_str().ok()?.parse().ok())
        .ok_or_else(|| ApiError::invalid("a blob upload requires a Content-Length header"))?;

    let mut bytes = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
    let stored = context
        .agent
        .blobs
        .receive((digest, size), &mut bytes, |_| {});
    if let Err(reason) = stored.await {
        // Drain the body, or a client that is still sending would see a reset instead of the error.
        let mut rest = vec![0; 1 << 16];
        while let Ok(Ok(1..)) = tokio::time::timeout(STALL_TIMEOUT, bytes.read(&mut rest)).await {}
        return Err(not_stored(&context, &reason));
    }

    context.record_upload(digest).await?;
    let blobs = [(digest.to_string(), size)].into();
    Ok(Json(BlobList { blobs }))
}

fn not_stored(context: &ApiContext, reason: &TransferError) -> ApiError {
    let message = format!(
        "node {} cannot store the uploaded images and files: {reason}",
        context.name
    );
    ApiError::unavailable(message)
        .hint("nothing was changed; try again, or connect to another node with --node")
}
