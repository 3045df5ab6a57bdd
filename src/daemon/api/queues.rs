//! Handlers to manage the embedded queues and their messages.

use axum::extract::State;

use super::event_queue::EmbeddedQueue;
use super::{ApiResult, Context};
use crate::admin::api::{
    List, PeekQuery, PeekResponse, PurgeQuery, PurgeResponse, QueueView, RedriveQuery,
    RedriveResponse,
};
use crate::admin::server::{Json, Name, Query};

/// Default number of messages to peek at.
const DEFAULT_PEEK_COUNT: u32 = 10;

/// Lists the embedded queues.
#[utoipa::path(get, path = "/v1/queues", responses((status = 200, body = List<QueueView>)))]
pub(super) async fn list_queues(
    State(context): Context,
    _: Query<()>,
) -> ApiResult<List<QueueView>> {
    let (views, missing) = EmbeddedQueue::list(&context).await;
    Ok(context.partial_list(views, &missing))
}

/// Returns messages from a queue without deleting them.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/peek",
    params(PeekQuery),
    responses((status = 200, body = PeekResponse))
)]
pub(super) async fn peek_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(PeekQuery { dlq, limit }): Query<PeekQuery>,
) -> ApiResult<PeekResponse> {
    let limit = limit.unwrap_or(DEFAULT_PEEK_COUNT).max(1) as usize;
    let queue = EmbeddedQueue::find(&context, &name)?;
    Ok(Json(queue.peek(dlq, limit)))
}

/// Moves messages from a dead-letter queue back to the source queue.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/redrive",
    params(RedriveQuery),
    responses((status = 200, body = RedriveResponse))
)]
pub(super) async fn redrive_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(RedriveQuery { max }): Query<RedriveQuery>,
) -> ApiResult<RedriveResponse> {
    let queue = EmbeddedQueue::find(&context, &name)?;
    Ok(Json(queue.redrive(max).await?))
}

/// Deletes all messages in a queue.
#[utoipa::path(
    post,
    path = "/v1/queues/{name}/purge",
    params(PurgeQuery),
    responses((status = 200, body = PurgeResponse))
)]
pub(super) async fn purge_queue(
    State(context): Context,
    Name(name): Name<String>,
    Query(PurgeQuery { dlq }): Query<PurgeQuery>,
) -> ApiResult<PurgeResponse> {
    let queue = EmbeddedQueue::find(&context, &name)?;
    Ok(Json(queue.purge(dlq).await?))
}
