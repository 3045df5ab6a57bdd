//! RPCs of the blob store. Blob contents travel on streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ClusterBlobs;
use crate::daemon::cluster::rpc::{Rpc, RpcResult};
use crate::model::blob::Digest;

/// Returns the subset of the given blobs that the node stores.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindBlobs(pub(crate) Vec<Digest>);

impl Rpc for FindBlobs {
    const METHOD: &'static str = "find_blobs";
    /// Longer than the default timeout, because the handler accesses the disk.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = BTreeSet<Digest>;
    type State = ClusterBlobs;

    async fn handle(self, blobs: Arc<ClusterBlobs>) -> RpcResult<Self> {
        Ok(blobs.here(self.0).await.into_iter().collect())
    }
}
