//! Ordered shutdown phases, for both stop and reload. Each task waits for its phase; `Daemon::stop`
//! and `lifecycle::successor` trigger them in order.

use tokio_util::sync::CancellationToken;

/// One cancellation token per shutdown phase.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shutdown {
    /// Stops event sources, rollbacks and volume moves on this node.
    pub(crate) sources: CancellationToken,
    /// Stops the public servers from accepting connections.
    pub(crate) servers: CancellationToken,
    /// Stops the admin API from accepting connections.
    pub(crate) api: CancellationToken,
    /// Stops the image, volume and log maintenance tasks.
    pub(crate) tasks: CancellationToken,
    /// Cancelled once this node can no longer record job results.
    pub(crate) jobs: CancellationToken,
}
