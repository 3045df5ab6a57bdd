//! Collects the state of queue pollers from the nodes that own their partitions.

use std::collections::{BTreeMap, BTreeSet};

use super::ApiContext;
use crate::admin::api::PollerView;
use crate::base::id::{NodeId, SourceName};
use crate::daemon::rpc::Rpc;
use crate::daemon::rpc::pollers::{ListPollers, ListQueueErrors};
use crate::model::source::Trigger;

/// The event sources whose queues cannot be read, with the reason, and the missing nodes.
pub(super) async fn errors(
    context: &ApiContext,
) -> (BTreeMap<SourceName, String>, BTreeSet<NodeId>) {
    let (errors, missing) = gather(context, None, &ListQueueErrors).await;
    (errors.into_iter().collect(), missing)
}

/// The pollers of an event source, and the missing nodes.
pub(super) async fn list(
    context: &ApiContext,
    source: &SourceName,
) -> (Vec<PollerView>, BTreeSet<NodeId>) {
    let (mut all, missing) = gather(context, Some(source), &ListPollers(source.clone())).await;
    all.sort_by(|a, b| (a.partition, &a.queue, &a.node).cmp(&(b.partition, &b.queue, &b.node)));
    (all, missing)
}

/// Calls the nodes that poll for one event source, or for any. Without a queue source, no node is missing.
async fn gather<T, R: Rpc<Response = Vec<T>>>(
    context: &ApiContext,
    source: Option<&SourceName>,
    request: &R,
) -> (Vec<T>, BTreeSet<NodeId>) {
    let mut nodes = BTreeSet::new();
    for entry in context.catalog.read().sources.values() {
        let name = &entry.value.name;
        if matches!(entry.value.trigger, Trigger::Sqs(_)) && source.is_none_or(|one| one == name) {
            nodes.insert(context.node);
            if let Some(claims) = context.view.status().partitions.get(name) {
                nodes.extend(claims.keys());
            }
        }
    }
    if nodes.is_empty() {
        return Default::default();
    }
    context.cluster.gather(nodes, request).await.flatten()
}
