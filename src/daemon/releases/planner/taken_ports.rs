//! Leaves out the optional TCP sources of a release whose ports are taken.

use std::collections::BTreeMap;

use maelstrom_base::id::NodeId;
use maelstrom_model::Source;
use maelstrom_model::address::CALL_PORT;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_runtime::docker::Inventory;

use crate::agent::host_checks::GetInventory;
use crate::context::Context;

/// Removes the new optional sources from `target` that could not listen, and says why of each.
pub(crate) async fn leave_out(
    context: &Context,
    project: &ReleaseOwner,
    target: &mut ProjectState,
) -> Vec<String> {
    let mut new = Vec::new();
    for (name, doc) in &target.sources {
        if target.optional_sources.contains(name.as_str())
            && !context.catalog.read().sources.contains_key(name)
        {
            new.extend(Source::parse(name, doc));
        }
    }
    if new.is_empty() {
        return Vec::new();
    }

    let hosts = context.cluster.gather_all(&GetInventory).await.responses;
    let mut reasons = Vec::new();
    for source in new {
        if let Some(port) = source.tcp_port()
            && let Some(owner) = owner(context, port, project, &hosts)
        {
            target.sources.remove(&source.name);
            reasons.push(format!(
                "port {port} of {} is not published, because a TCP source would need it on every node, and it is taken by {owner}",
                source.component
            ));
        }
    }
    reasons
}

/// Names what has a port on some node, unless that belongs to `project`, whose release frees it.
fn owner(
    context: &Context,
    port: u16,
    project: &ReleaseOwner,
    hosts: &BTreeMap<NodeId, Inventory>,
) -> Option<String> {
    let status = context.view.status();
    let has_listener = status.nodes.values().any(|it| it.ports.contains(&port));
    if has_listener || port == CALL_PORT {
        return Some("maelstromd".to_owned());
    }
    drop(status);

    let definitions = context.catalog.read();
    let row = definitions.projects.of(project);
    let own = row.map(|it| it.members.clone()).unwrap_or_default();
    if let Some(source) = definitions.sources.tcp().get(&port) {
        let is_own = own.sources.contains(&source.name);
        return (!is_own).then(|| format!("event source {}", source.name));
    }

    let mut own_nodes = Vec::new();
    for publisher in definitions.publishers() {
        let mut mappings = publisher.workload.published_ports().iter();
        if mappings.any(|mapping| mapping.uses_tcp_port(port)) {
            if !own.components.contains(&publisher.name) {
                return Some(format!("component {}", publisher.name));
            }
            own_nodes.extend(publisher.home.as_ref().map(|home| home.node));
        }
    }
    drop(definitions);

    let (node, _) = hosts.iter().find(|(node, host)| {
        !own_nodes.contains(node) && host.listeners.iter().any(|it| it.port() == port)
    })?;
    Some(format!("a program on node {}", context.cluster.name(*node)))
}
