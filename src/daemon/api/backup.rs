//! Handler for cluster state backups.

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use maelstrom_admin::api::ApiError;
use maelstrom_admin::server::Query;
use maelstrom_io::disk::on_disk;
use tokio_util::io::ReaderStream;

use super::{ApiState, stopping};
use crate::volumes::backup;

/// Downloads a backup of the cluster state, including secrets, for `maelstromd restore`.
#[utoipa::path(
    get,
    path = "/v1/backup/file",
    responses((status = 200, body = String, content_type = "application/octet-stream"))
)]
pub(super) async fn get_backup_file(
    State(context): ApiState,
    _: Query<()>,
) -> Result<Response, ApiError> {
    let path = context.backup_file.lock().await;
    let view = context
        .registry_writer
        .read_view()
        .await
        .ok_or_else(stopping)?
        .map_err(failed)?;

    let file = path.clone();
    let writing = on_disk(move || {
        let written = backup::write(&view, &file);
        let opened = std::fs::File::open(&file);
        // Unlink now; the open handle keeps the contents readable.
        let _ = std::fs::remove_file(&file);
        written.map(|()| opened)
    });
    let written = writing
        .await
        .ok_or_else(|| failed("see the maelstromd log"))?;
    let file = written.map_err(failed)?.map_err(failed)?;

    let length = file.metadata().map_err(failed)?.len();
    let body = Body::from_stream(ReaderStream::new(tokio::fs::File::from_std(file)));
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_LENGTH, length.to_string()),
    ];
    Ok((headers, body).into_response())
}

fn failed(error: impl std::fmt::Display) -> ApiError {
    let message = format!("cannot create a backup: {error}");
    ApiError::unavailable(message)
        .hint("try another node with --node; every node has the full cluster state")
}
