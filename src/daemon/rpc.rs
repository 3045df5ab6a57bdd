//! Typed remote procedure calls and streams between nodes.
//!
//! To add an RPC, implement [`Rpc`] for a request type in a file below, and register it in [`router`].
//! Send it with `Cluster::call`, `Cluster::broadcast` or `Cluster::gather`, which can address the local
//! node like any other.

pub(crate) mod blobs;
pub(crate) mod client;
pub(crate) mod codec;
#[cfg(test)]
mod compatibility;
pub(crate) mod cron;
pub(crate) mod doctor;
pub(crate) mod event_queue;
pub(crate) mod fencing;
pub(crate) mod instances;
pub(crate) mod logs;
pub(crate) mod monitor;
pub(crate) mod nodes;
pub(crate) mod pollers;
pub(crate) mod releases;
pub(crate) mod seeds;
pub(crate) mod server;
pub(crate) mod snapshots;
pub(crate) mod stream;
pub(crate) mod volume_moves;
pub(crate) mod volumes;

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::daemon::agent::Services;
use crate::daemon::monitor::Monitor;
use crate::transport::CallError;
use nodes::LocalNode;
use server::Router;

/// A request type, with its response and its handler.
pub(crate) trait Rpc: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the request on the wire. Must be unique.
    const METHOD: &'static str;
    /// Call timeout. The default suits a handler that only reads memory: it allows many round
    /// trips, yet keeps cluster-wide listings fast.
    const TIMEOUT: Duration = Duration::from_millis(500);
    type Response: Serialize + DeserializeOwned + Send;
    /// Shared state passed to the handler.
    type State: Send + Sync + 'static;

    /// Runs on the target node in its own task, and completes even if the caller gives up.
    fn handle(self, state: Arc<Self::State>) -> impl Future<Output = RpcResult<Self>> + Send;
}

pub(crate) type RpcResult<R> = Result<<R as Rpc>::Response, RpcError>;

/// A failed call. The handler may have run, except after `UnknownMethod` and `Overloaded`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RpcError {
    /// The node is down, or the connection failed.
    #[error("{0}")]
    Unreachable(String),
    #[error("timed out waiting for a response")]
    Timeout,
    #[error("the node does not support RPC method {0}")]
    UnknownMethod(String),
    #[error("the node is overloaded")]
    Overloaded,
    #[error("the node is shutting down")]
    Stopping,
    #[error("invalid RPC message: {0}")]
    Codec(String),
    /// The handler failed.
    #[error("{0}")]
    Remote(String),
}

impl RpcError {
    pub(crate) fn remote(error: impl ToString) -> Self {
        Self::Remote(error.to_string())
    }

    fn codec(error: impl ToString) -> Self {
        Self::Codec(error.to_string())
    }
}

impl From<CallError> for RpcError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Deadline => Self::Timeout,
            CallError::TooLong(_) => Self::codec(error),
            CallError::Dial(_) | CallError::NoResponse(_) => Self::Unreachable(error.to_string()),
        }
    }
}

/// Every RPC that this node serves.
pub(crate) fn router(services: &Arc<Services>, monitor: &Arc<Monitor>, node: LocalNode) -> Router {
    let node = Arc::new(node);
    Router::default()
        .route::<blobs::FindBlobs>(&services.blobs)
        .route::<cron::GetRuns>(&services.catalog)
        .route::<cron::GrantRun>(&services.cron_store)
        .route::<cron::WarmUp>(&services.cron_store)
        .route::<doctor::Diagnose>(&node)
        .route::<event_queue::CountDeliveries>(&services.event_queue)
        .route::<event_queue::FindMissingEvents>(&services.catalog)
        .route::<fencing::FindForeignVolume>(services)
        .route::<fencing::GetEpochs>(&services.catalog)
        .route::<fencing::GetOwnership>(&services.catalog)
        .route::<fencing::Unfence>(services)
        .route::<instances::FindJob>(&services.jobs)
        .route::<instances::GetCounters>(&services.view)
        .route::<instances::ListInstances>(services)
        .route::<instances::StopInstance>(services)
        .route::<monitor::GetHistory>(monitor)
        .route::<monitor::GetPastEvents>(&services.event_log)
        .route::<monitor::GetPaths>(&services.catalog)
        .route::<monitor::GetSample>(monitor)
        .route::<monitor::GetTime>(&Arc::new(()))
        .route::<nodes::AnnounceRestart>(&services.cluster.restarts)
        .route::<nodes::DescribeNode>(&node)
        .route::<pollers::ListPollers>(services)
        .route::<pollers::ListQueueErrors>(&services.queue_statuses)
        .route::<releases::GetLockHolder>(&services.catalog)
        .route::<snapshots::GetOperation>(services)
        .route::<snapshots::StartRestore>(services)
        .route::<snapshots::StartSnapshot>(services)
        .route::<volume_moves::GetMove>(services)
        .route::<volume_moves::StartMove>(services)
        .route::<volumes::FindConflict>(&services.volume_guard)
        .route::<seeds::PreviewMerge>(services)
        .route::<volumes::FindData>(services)
        .route::<volumes::FindComposeMounts>(services)
        .route::<volumes::ListVolumes>(services)
        .route::<volumes::RemoveVolume>(services)
}
