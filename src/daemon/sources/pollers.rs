//! RPCs about the queues that a node polls.

use std::sync::Arc;

use maelstrom_admin::api::PollerView;
use maelstrom_base::id::SourceName;
use maelstrom_source::sqs::status::QueueStatuses;
use serde::{Deserialize, Serialize};

use super::Sources;
use crate::cluster::rpc::{Rpc, RpcResult};

/// Lists the node's pollers of an event source.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListPollers(pub(crate) SourceName);

impl Rpc for ListPollers {
    const METHOD: &'static str = "list_pollers";
    type Response = Vec<PollerView>;
    type State = Sources;

    async fn handle(self, sources: Arc<Sources>) -> RpcResult<Self> {
        let context = &sources.context;
        let node = context.view.status().node_name(context.me.node);
        let statuses = sources.queue_statuses.of(&self.0).into_iter();
        let views = statuses.map(|status| PollerView {
            node: node.clone(),
            partition: status.partition,
            queue: status.queue,
            in_flight: status.in_flight,
            allowed: status.allowed,
            backlog: status.backlog,
            oldest_ms: status.oldest_ms,
            oldest_run_ms: status.oldest_run_ms,
            received: status.counters.received,
            delivered: status.counters.delivered,
            deleted: status.counters.deleted,
            failed: status.counters.failed,
            released: status.counters.released,
            extended: status.counters.extended,
            buried: status.counters.buried,
            lease_lost: status.counters.lease_lost,
            empty_receives: status.counters.empty_receives,
            api_calls: status.counters.calls,
            problem: status.problem,
        });
        Ok(views.collect())
    }
}

/// Lists the event sources whose queues the node cannot read, with the reason.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListQueueErrors;

impl Rpc for ListQueueErrors {
    const METHOD: &'static str = "list_queue_errors";
    type Response = Vec<(SourceName, String)>;
    type State = QueueStatuses;

    async fn handle(self, statuses: Arc<QueueStatuses>) -> RpcResult<Self> {
        Ok(statuses.problems())
    }
}
