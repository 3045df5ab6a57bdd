//! Typed remote procedure calls and streams between nodes.
//!
//! To add an RPC, implement [`Rpc`] for a request type in the folder of its feature, and register it
//! in `lifecycle/rpc.rs`.
//!
//! Send it with `Cluster::call`, `Cluster::broadcast` or `Cluster::gather`, which can address the local
//! node like any other.

pub(crate) mod client;
pub(crate) mod codec;
pub(crate) mod frames;
pub(crate) mod server;
pub(crate) mod stream;

use std::sync::Arc;
use std::time::Duration;

use maelstrom_transport::CallError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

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
