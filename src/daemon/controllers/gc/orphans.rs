//! Removes the instances that removed nodes of the cluster left on this machine. A node that lost
//! its data directory comes back under another id, and no other node knows its old instances.
//!
//! Knows nothing of containers: the runtime removes them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::base::id::NodeId;
use crate::runtime::Runtime;

/// The pause before the next attempt if the runtime does not answer. Nothing waits for the removal,
/// and a runtime that restarts is back within seconds.
const RETRY: Duration = Duration::from_secs(30);

/// Runs until `leave` is cancelled.
pub(crate) async fn clear(
    runtime: Arc<dyn Runtime>,
    mut removed: watch::Receiver<BTreeSet<NodeId>>,
    leave: CancellationToken,
) {
    let work = async {
        loop {
            let gone = removed.borrow_and_update().clone();
            if let Err(error) = runtime.remove_left_by(&gone).await {
                tracing::debug!(%error, "cannot remove the instances of removed nodes yet");
                tokio::time::sleep(RETRY).await;
            } else if removed.changed().await.is_err() {
                return;
            }
        }
    };
    leave.run_until_cancelled(work).await;
}
