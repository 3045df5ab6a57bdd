//! The steps in which a daemon stops or gives way to a successor. Each task waits for the step that ends
//! it; `Daemon::stop` and `process::successor` take the steps in order.

use tokio_util::sync::CancellationToken;

/// One token for each step, which is cancelled when the step begins.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shutdown {
    /// Event sources, rollbacks and moves of volumes end on this node.
    pub(crate) sources: CancellationToken,
    /// The public servers accept no more connections.
    pub(crate) servers: CancellationToken,
    /// The admin API accepts no more connections.
    pub(crate) api: CancellationToken,
    /// The tasks end that look after images, volumes and logs.
    pub(crate) tasks: CancellationToken,
    /// The results of jobs can no longer be recorded here.
    pub(crate) jobs: CancellationToken,
}
