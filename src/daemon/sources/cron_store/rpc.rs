//! RPCs of cron workers.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CronStore, PREWARM_TIMEOUT};
use crate::base::id::{ComponentName, SourceName};
use crate::daemon::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::registry::catalog::Catalog;
use crate::registry::rows::runs::RunClaim;
use crate::source::cron::RunHistory;

/// Returns the node's replica of a schedule's run history.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetRuns(pub(crate) SourceName);

impl Rpc for GetRuns {
    const METHOD: &'static str = "get_runs";
    /// The timeout allows for many network round trips.
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Response = Option<RunHistory>;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        Ok(catalog.read().run_history(&self.0))
    }
}

/// Requests the node's vote to execute one scheduled run. Returns whether the vote was granted.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GrantRun(pub(crate) RunClaim);

impl Rpc for GrantRun {
    const METHOD: &'static str = "grant_run";
    /// The timeout allows for a disk write and many network round trips.
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Response = bool;
    type State = CronStore;

    async fn handle(self, store: Arc<CronStore>) -> RpcResult<Self> {
        Ok(store.grant(self.0).await)
    }
}

/// Waits for a ready instance of a component, and starts one if necessary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WarmUp(pub(crate) ComponentName);

impl Rpc for WarmUp {
    const METHOD: &'static str = "warm_up";
    /// Longer than the handler's own timeout, so that the caller receives the handler's more
    /// specific error.
    const TIMEOUT: Duration = Duration::from_secs(PREWARM_TIMEOUT.as_secs() + 5);
    type Response = ();
    type State = CronStore;

    async fn handle(self, store: Arc<CronStore>) -> RpcResult<Self> {
        let ready = store.event_sender.warm(&self.0, PREWARM_TIMEOUT).await;
        ready.map_err(RpcError::remote)
    }
}
