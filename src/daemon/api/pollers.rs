//! Collects the state of queue pollers from the nodes that own their partitions.

use std::collections::{BTreeMap, BTreeSet};

use super::ApiContext;
use crate::admin::api::PollerView;
use crate::base::id::{NodeId, SourceName};
use crate::daemon::cluster::rpc::Rpc;
use crate::daemon::sources::pollers::{ListPollers, ListQueueErrors};
use crate::model::source::Trigger;

/// Returns the error of each event source with an unreadable queue, and the nodes that did not
/// respond.
pub(super) async fn errors(
    context: &ApiContext,
) -> (BTreeMap<SourceName, String>, BTreeSet<NodeId>) {
    let (errors, missing) = gather(context, None, &ListQueueErrors).await;
    (errors.into_iter().collect(), missing)
}

/// Returns an event source's pollers, and the nodes that did not respond.
pub(super) async fn list(
    context: &ApiContext,
    source: &SourceName,
) -> (Vec<PollerView>, BTreeSet<NodeId>) {
    let (mut all, missing) = gather(context, Some(source), &ListPollers(source.clone())).await;
    all.sort_by(|a, b| (a.partition, &a.queue, &a.node).cmp(&(b.partition, &b.queue, &b.node)));
    (all, missing)
}

/// Sends `request` to the nodes that poll for `source`, or for any source if `None`. Also returns
/// the nodes that did not respond, which is empty if no queue source matches.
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
