//! Handlers for node status, modes and labels.

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, List, ModeQuery, NodeChange, NodeView, PutResponse, RemoveNodeQuery,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_base::id::{NodeId, NodeName};
use maelstrom_base::time::millis;
use maelstrom_catalog::Catalog;
use maelstrom_crdt::replica::ReplicationLag;
use maelstrom_gossip::{Member, State as MemberState};
use maelstrom_model::node_mode::NodeMode;
use maelstrom_registry::rows::{node_labels, nodes, project_nodes, unknown};

use super::{ApiContext, ApiResult, ApiState, stopping};
use crate::cluster::Members;
use crate::monitor::nodes::DescribeNode;
use crate::volumes::drain::{bound_components, project_move, propose_moves};
use crate::volumes::fencing::Unfence;
use crate::volumes::snapshots::evacuation;

/// Deletes a row of the cluster state that this node cannot read. The name is `KIND/NAME`, as in the
/// node's `upgrade` problem.
#[utoipa::path(post, path = "/v1/doctor/discard/{name}", responses((status = 200, body = PutResponse)))]
pub(super) async fn discard(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
) -> ApiResult<PutResponse> {
    let edit = unknown::discard(name.clone(), context.name.to_string());
    context.put(&name, edit).await.map(Json)
}

/// Lists nodes.
#[utoipa::path(get, path = "/v1/nodes", responses((status = 200, body = List<NodeView>)))]
pub(super) async fn list_nodes(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<NodeView>> {
    Ok(context.list(all_nodes(&context).await?))
}

/// Returns a node by name or ID.
#[utoipa::path(get, path = "/v1/nodes/{name}", responses((status = 200, body = NodeView)))]
pub(super) async fn get_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    _: Query<()>,
) -> ApiResult<NodeView> {
    let (node, _) = find_node(&context, &name).await?;
    Ok(Json(node))
}

/// Permanently removes a node that is down or has left the cluster.
#[utoipa::path(
    delete,
    path = "/v1/nodes/{name}",
    params(RemoveNodeQuery),
    responses((status = 200, body = NodeView))
)]
pub(super) async fn remove_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    Query(query): Query<RemoveNodeQuery>,
) -> ApiResult<NodeView> {
    let (node, _) = find_node(&context, &name).await?;
    if node.own || node.state.is_live() {
        let message = format!(
            "node {} is {}; only a node that is down or has left the cluster can be removed",
            node.name, node.state
        );
        return Err(ApiError::conflict(message).hint("stop `maelstromd` on that node first"));
    }

    let removed = id(&node)?;
    let lost = evacuation::volumes_losing_snapshots(&context, removed);
    if !lost.is_empty() && !query.force {
        let message = format!(
            "node {name} has the only copy of some snapshots of volume {}",
            lost.join(", ")
        );
        return Err(ApiError::conflict(message).hint(format!(
            "to keep them, start the node and run `maelctl node drain {name} --wait`; to give them up, run `maelctl node rm {name} --force`"
        )));
    }

    let name = context.view.status().node_name(removed);
    context.edit(nodes::remove(removed, name)).await?;
    Ok(Json(node))
}

/// Updates a node's name or labels, overriding its local configuration.
#[utoipa::path(patch, path = "/v1/nodes/{name}", request_body = NodeChange, responses((status = 200, body = NodeView)))]
pub(super) async fn change_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    _: Query<()>,
    document: JsonBody,
) -> ApiResult<NodeView> {
    let change: NodeChange = document.read()?;
    let (mut node, others) = find_node(&context, &name).await?;

    if let Some(new) = &change.name {
        new.parse::<NodeName>()
            .map_err(|error| ApiError::invalid(format!("name {new:.80?} {error}")))?;
        if others
            .iter()
            .any(|other| other.name == *new || other.id == *new)
        {
            return Err(ApiError::conflict(format!(
                "another node is already named {new}"
            )));
        }
    }

    for (key, value) in &change.labels {
        let text = format!("{key}={}", value.as_deref().unwrap_or("x"));
        crate::config::label(&text)
            .map_err(|rejection| ApiError::invalid(format!("labels: {text:.80} {rejection}")))?;
    }

    context
        .edit(node_labels::change(id(&node)?, node.name.clone(), change))
        .await?;
    relabel(&context.catalog, &mut node);
    Ok(Json(node))
}

/// Marks a node as unschedulable and moves its instances to other nodes.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/drain",
    params(ModeQuery),
    responses((status = 200, body = NodeView))
)]
pub(super) async fn drain_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    Query(query): Query<ModeQuery>,
) -> ApiResult<NodeView> {
    set_mode(&context, &name, NodeMode::Draining, query).await
}

/// Marks a node as unschedulable without stopping its instances.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/cordon",
    params(ModeQuery),
    responses((status = 200, body = NodeView))
)]
pub(super) async fn cordon_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    Query(query): Query<ModeQuery>,
) -> ApiResult<NodeView> {
    set_mode(&context, &name, NodeMode::Cordoned, query).await
}

/// Lets a node use its volumes although it has not synced with a majority since it started.
#[utoipa::path(post, path = "/v1/nodes/{name}/unfence", responses((status = 200, body = NodeView)))]
pub(super) async fn unfence_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    _: Query<()>,
) -> ApiResult<NodeView> {
    let (node, _) = find_node(&context, &name).await?;
    if let Err(error) = context.cluster.call(id(&node)?, &Unfence).await {
        let message = format!("cannot unfence node {name}: {error}");
        return Err(
            ApiError::unavailable(message).hint("run the command directly on the fenced node")
        );
    }
    Ok(Json(node))
}

/// Marks a node as schedulable again.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/uncordon",
    params(ModeQuery),
    responses((status = 200, body = NodeView))
)]
pub(super) async fn uncordon_node(
    State(context): ApiState,
    Name(name): Name<NodeName>,
    Query(query): Query<ModeQuery>,
) -> ApiResult<NodeView> {
    set_mode(&context, &name, NodeMode::Active, query).await
}

/// Lists all nodes, combining their self-reported status with local observations.
pub(super) async fn all_nodes(context: &ApiContext) -> Result<Vec<NodeView>, ApiError> {
    let view = context.cluster.members.load_full();
    let members = view.all.iter();
    let lags = context
        .registry_writer
        .lags(members.clone().map(|member| member.peer.node).collect())
        .await;

    let mut views = context.cluster.gather_all(&DescribeNode).await.responses;
    let mut nodes = vec![views.remove(&context.me.node).ok_or_else(stopping)?];
    let mut lags = lags.into_iter();
    for member in members {
        let reported = views.remove(&member.peer.node);
        nodes.push(peer_view(context, member, reported, &view, lags.next()));
    }

    // Add placeholders for nodes that were known before this daemon restarted but have not been
    // seen since.
    let is_member = |node: &NodeId| view.all.iter().any(|member| member.peer.node == *node);
    let known = view.known.others.iter().chain(view.stopped.keys());
    for node in known.filter(|node| **node != context.me.node && !is_member(node)) {
        nodes.push(NodeView {
            id: node.to_string(),
            name: context.cluster.name(*node),
            mode: context.catalog.node_mode(*node).into(),
            state: if view.stopped.contains_key(node) {
                MemberState::Left.into()
            } else {
                MemberState::Down.into()
            },
            ..NodeView::default()
        });
    }

    // Add placeholders for non-members that components are still bound to, as happens after a
    // restore from backup.
    let node_bindings = context.catalog.read().node_bindings.by_node();
    for (node, name) in node_bindings {
        let id = node.to_string();
        let is_removed = context.catalog.removed.borrow().contains(&node);
        if !is_removed && !nodes.iter().any(|known| known.id == id) {
            nodes.push(NodeView {
                id,
                name,
                ..NodeView::default()
            });
        }
    }

    for node in &mut nodes {
        relabel(&context.catalog, node);
    }
    nodes.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    Ok(nodes)
}

/// Looks up a node by name or ID, and also returns the remaining nodes.
pub(super) async fn find_node(
    context: &ApiContext,
    name: &NodeName,
) -> Result<(NodeView, Vec<NodeView>), ApiError> {
    let name = name.as_str();
    let nodes = all_nodes(context).await?.into_iter();
    let (mut found, others): (Vec<_>, Vec<_>) =
        nodes.partition(|node| node.name == name || node.id == name);
    match (found.pop(), found.is_empty()) {
        (Some(node), true) => Ok((node, others)),
        (Some(last), false) => {
            let ids = found.iter().chain([&last]).map(|node| node.id.as_str());
            Err(ambiguous(name, ids))
        }
        (None, _) => {
            let known = others.iter().map(|node| node.name.as_str());
            Err(ApiError::not_found("node", name, known))
        }
    }
}

async fn set_mode(
    context: &ApiContext,
    name: &NodeName,
    mode: NodeMode,
    ModeQuery {
        force,
        move_project,
    }: ModeQuery,
) -> ApiResult<NodeView> {
    let (node, others) = find_node(context, name).await?;
    let is_active =
        |node: &NodeView| node.state == MemberState::Alive && node.mode == NodeMode::Active;
    if !force && mode != NodeMode::Active && node.mode != mode && !others.iter().any(is_active) {
        let message = format!(
            "no other node is schedulable; cordoning or draining node {} would prevent new instances from starting",
            node.name
        );
        return Err(ApiError::conflict(message).hint("use `--force` to proceed anyway"));
    }

    let of = id(&node)?;
    if let Some(project) = move_project
        && mode == NodeMode::Draining
    {
        let (project, to) = project_move(context, &project, of).await?;
        let name = context.node_bindings().name(to);
        let relocation = project_nodes::relocate(project, Some(of), to, name);
        context.edit(relocation).await?;
    }

    let (bound, proposed_moves) = match mode {
        NodeMode::Draining => (
            bound_components(context, of),
            propose_moves(context, of).await,
        ),
        NodeMode::Active | NodeMode::Cordoned => (Vec::new(), Vec::new()),
    };

    let name = context.view.status().node_name(of);
    context
        .edit(nodes::set_mode(of, name, mode, !force))
        .await?;
    Ok(Json(NodeView {
        mode: mode.into(),
        bound,
        leaving: None,
        uploads: None,
        snapshots: None,
        proposed_moves,
        ..node
    }))
}

/// A peer's self-reported status, combined with local observations.
fn peer_view(
    context: &ApiContext,
    member: &Member,
    reported: Option<NodeView>,
    view: &Members,
    lag: Option<ReplicationLag>,
) -> NodeView {
    let Member { peer, state, since } = *member;
    let transport = &context.cluster.transport;
    let is_live = state.is_live();
    let rtt = transport.rtt(peer.node).filter(|_| is_live);
    let info = view.peers.get(&peer.node);
    let now = context.clock.mono();
    let answered = reported.is_some();
    let runtime_lost = context
        .view
        .status()
        .nodes
        .get(&peer.node)
        .is_some_and(|info| info.is_runtime_lost);
    let reported = reported.unwrap_or_else(|| NodeView {
        version: info
            .map(|info| info.hello.version.clone())
            .unwrap_or_default(),
        name: info.map_or_else(
            || context.cluster.name(peer.node),
            |info| info.hello.name.to_string(),
        ),
        ..NodeView::default()
    });

    NodeView {
        id: peer.node.to_string(),
        state: state.into(),
        peer: peer.address.to_string(),
        own: false,
        since_ms: millis(now.since(since)),
        rtt_ms: rtt.map(|rtt| rtt.as_secs_f64() * 1e3),
        registry_lag_ms: lag.filter(|_| is_live).and_then(|lag| {
            let behind = millis(now.since(lag.equal_at?));
            Some(if lag.differs { behind } else { 0 })
        }),
        clock_offset_ms: info.map(|info| info.clock_offset_ms),
        answered,
        mode: context.catalog.node_mode(peer.node).into(),
        runtime_lost,
        ..reported
    }
}

/// Applies name and label overrides, which may not have reached that node yet.
fn relabel(catalog: &Catalog, node: &mut NodeView) {
    let definitions = catalog.read();
    if let Some(change) = id(node)
        .ok()
        .and_then(|id| definitions.node_labels.0.get(&id))
    {
        change.apply(&mut node.name, &mut node.labels);
    }
}

/// Builds the error for an ambiguous node name.
pub(super) fn ambiguous(name: &str, ids: impl IntoIterator<Item = impl Into<String>>) -> ApiError {
    let ids: Vec<String> = ids.into_iter().map(Into::into).collect();
    let message = format!("{} nodes are named {name}: {}", ids.len(), ids.join(", "));
    ApiError::conflict(message).hint("specify the node by ID")
}

fn id(node: &NodeView) -> Result<NodeId, ApiError> {
    node.id.parse().map_err(ApiError::internal)
}
