//! The nodes that read the queues of event sources, and how they fare.

use std::collections::{BTreeMap, BTreeSet};

use super::ApiContext;
use crate::admin::api::PollerView;
use crate::base::id::{NodeId, SourceName};
use crate::daemon::rpc::request::PeerRequest;
use crate::model::source::Trigger;
use crate::source::sqs::status::QueueStatus;

impl ApiContext {
    /// The queues of a source that this node reads.
    pub(super) fn pollers(&self, source: &SourceName) -> Vec<PollerView> {
        let views = self.queue_statuses.of(source).into_iter().map(|status| {
            let QueueStatus {
                queue,
                partition,
                in_flight,
                allowed,
                backlog,
                oldest_ms,
                counters,
                problem,
            } = status;
            PollerView {
                node: self.view.status().node_name(self.node),
                partition,
                queue,
                in_flight,
                allowed,
                backlog,
                oldest_ms,
                received: counters.received,
                delivered: counters.delivered,
                deleted: counters.deleted,
                failed: counters.failed,
                released: counters.released,
                extended: counters.extended,
                buried: counters.buried,
                lease_lost: counters.lease_lost,
                empty_receives: counters.empty_receives,
                api_calls: counters.calls,
                problem,
            }
        });
        views.collect()
    }

    /// The event sources whose queues cannot be read, and why. A node that does not answer is left
    /// out.
    pub(super) async fn unreadable_queues(&self) -> BTreeMap<SourceName, String> {
        let readers: BTreeSet<NodeId> = {
            let definitions = self.catalog.read();
            let is_queue = |name: &SourceName| {
                definitions
                    .sources
                    .get(name)
                    .is_some_and(|source| matches!(source.value.trigger, Trigger::Sqs(_)))
            };
            let heard = self.view.status();
            let claims = heard.partitions.iter().filter(|(name, _)| is_queue(name));
            claims
                .flat_map(|(_, claims)| claims.keys().copied())
                .collect()
        };
        let theirs: Vec<(SourceName, String)> =
            self.ask_nodes(&readers, &PeerRequest::Unreadable).await;
        theirs
            .into_iter()
            .chain(self.queue_statuses.problems())
            .collect()
    }

    /// The queues of a source on all nodes that read them. A node that does not answer is left out.
    pub(super) async fn all_pollers(&self, source: &SourceName) -> Vec<PollerView> {
        let attending: BTreeSet<NodeId> = self
            .view
            .status()
            .partitions
            .get(source)
            .into_iter()
            .flat_map(|claims| claims.keys().copied())
            .collect();
        let mut pollers = self.pollers(source);
        pollers.extend(
            self.ask_nodes(&attending, &PeerRequest::Pollers(source.clone()))
                .await,
        );
        pollers.sort_by(|a, b| {
            (a.partition, &a.queue, &a.node).cmp(&(b.partition, &b.queue, &b.node))
        });
        pollers
    }
}
