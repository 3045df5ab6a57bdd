//! RPCs for metrics and clock checks.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_catalog::Catalog;
use maelstrom_io::clock::Clock;
use maelstrom_observe::metrics::blocks::MetricsRange;
use maelstrom_observe::metrics::paths::PathSummary;
use maelstrom_observe::metrics::{MetricCounters, MetricsWindow};
use serde::{Deserialize, Serialize};

use super::{Monitor, NodeSample};
use crate::cluster::rpc::{Rpc, RpcResult};

/// Returns the node's recent metrics.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetSample(pub(crate) MetricsWindow);

impl Rpc for GetSample {
    const METHOD: &'static str = "get_sample";
    type Response = NodeSample;
    type State = Monitor;

    async fn handle(self, monitor: Arc<Monitor>) -> RpcResult<Self> {
        Ok(monitor.sample(self.0).await)
    }
}

/// Returns the node's stored metrics.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetHistory(pub(crate) MetricsRange);

impl Rpc for GetHistory {
    const METHOD: &'static str = "get_history";
    /// Longer than the default timeout, because the handler accesses the disk.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = Vec<(Wall, MetricCounters)>;
    type State = Monitor;

    async fn handle(self, monitor: Arc<Monitor>) -> RpcResult<Self> {
        Ok(monitor.own_history(self.0).await)
    }
}

/// Returns the node's per-path metrics of a component.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetPaths(pub(crate) ComponentName);

impl Rpc for GetPaths {
    const METHOD: &'static str = "get_paths";
    type Response = PathSummary;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        Ok(catalog.endpoint_sets.get(&self.0).paths.summary())
    }
}

/// Reads the node's wall clock.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetTime;

impl Rpc for GetTime {
    const METHOD: &'static str = "get_time";
    type Response = Wall;
    type State = ();

    async fn handle(self, _: Arc<()>) -> RpcResult<Self> {
        Ok(Clock::wall())
    }
}
