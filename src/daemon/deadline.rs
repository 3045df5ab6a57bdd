//! Deadlines for the steps of bulk transfers: blobs, volume moves and restores.

use std::time::Duration;

/// Timeout for a transfer that makes no progress. A busy disk can stall for seconds.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for each non-transfer step: pulling images, stopping instances or flushing the disk.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A step of a transfer between nodes missed its deadline.
#[derive(Debug, thiserror::Error)]
#[error("{step} timed out after {}s", limit.as_secs())]
pub(crate) struct StepTimeout {
    step: &'static str,
    limit: Duration,
}

/// Runs `work` with the timeout `limit`. `step` names the operation in the timeout error.
pub(crate) async fn within<T, E: From<StepTimeout>>(
    limit: Duration,
    step: &'static str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let late = |_| Err(StepTimeout { step, limit }.into());
    tokio::time::timeout(limit, work).await.unwrap_or_else(late)
}
