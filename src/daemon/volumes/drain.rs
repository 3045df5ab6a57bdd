//! Finds what is bound to a draining node, and proposes destinations for its volumes and published
//! ports. The client starts the moves.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_admin::api::{ApiError, ProposedMove};
use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_model::node_mode::NodeMode;
use maelstrom_node::binding::{NoNode, NodeChoice};
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::node_bindings::VolumeGroup;

use super::{check_not_diverged, is_stale};
use crate::agent::host_checks::HostSurvey;
use crate::context::Context;

#[derive(Debug, thiserror::Error)]
enum NoDestination {
    #[error("a component is pinned to the node because it mounts host path {0}")]
    HostPath(String),
    #[error("no other schedulable node can run all of the components that must move together: {0}")]
    NoFit(#[from] NoNode),
    #[error("component {0} has the constraint node={1}, so it stays")]
    Named(ComponentName, String),
}

/// Returns the names of the components that can run only on `node`.
pub(crate) fn bound_components(context: &Context, node: NodeId) -> Vec<String> {
    let placement = context.view.placement();
    let definitions = context.catalog.read();
    let components = definitions.components().map(|entry| &entry.value);
    let bound = components.filter(|component| {
        placement.is_bound(node, &needs(component))
            && !definitions.leaves_with_project(component, node, &placement)
    });
    bound.map(|component| component.name.to_string()).collect()
}

/// Proposes one move per project, and per volume group outside of projects.
pub(crate) async fn propose_moves(context: &Context, from: NodeId) -> Vec<ProposedMove> {
    let survey = &mut HostSurvey::gather(context, context.cluster.live_nodes()).await;
    // Claims list the volumes that hold data. A binding may list some that were never created.
    let mut remaining: BTreeSet<_> = context
        .catalog
        .read()
        .volume_claims
        .on(from)
        .into_iter()
        .collect();

    let mut moves = Vec::new();
    while let Some(first) = remaining.pop_first() {
        let (group, related) = project_group(&context.catalog.read(), first.clone(), from);
        let others = remaining.extract_if(.., |volume| group.volumes.contains(volume));
        let volumes: Vec<_> = [first].into_iter().chain(others).collect();
        // The per-node volumes of global components have no binding, and stay.
        if group.nodes().contains(&from) {
            moves.push(ProposedMove {
                volumes,
                ..proposal(context, survey, &group, &related, from)
            });
        }
    }

    let projects: Vec<_> = context.catalog.read().projects.keys().cloned().collect();
    moves.extend(projects.iter().filter_map(|project| {
        let group = pinned_by_ports(&context.catalog.read(), project, from)?;
        Some(ProposedMove {
            project: Some(project.to_string()),
            ..proposal(context, survey, &group, &BTreeSet::new(), from)
        })
    }));
    moves
}

fn proposal(
    context: &Context,
    survey: &mut HostSurvey,
    group: &VolumeGroup,
    related: &BTreeSet<NodeId>,
    from: NodeId,
) -> ProposedMove {
    let to = destination(context, survey, group, related, from);
    let publishers = group
        .components
        .values()
        .filter(|it| it.uses_node_address());
    ProposedMove {
        volumes: Vec::new(),
        project: None,
        publishers: publishers.map(|it| it.name.to_string()).collect(),
        problem: to.as_ref().err().map(ToString::to_string),
        to: to.ok().map(|node| unique_name(context, node)),
    }
}

/// The direct services of a project that only its published ports keep on `node`.
fn pinned_by_ports(
    definitions: &Definitions,
    project: &ProjectName,
    node: NodeId,
) -> Option<VolumeGroup> {
    let members = definitions.colocated_services(project);
    let is_pinned = definitions.project_nodes.node(project) == Some(node)
        && members.iter().any(|member| member.uses_node_address())
        && !members.iter().any(|member| member.anchors_project());

    let mut group = VolumeGroup::default();
    group.components = members
        .into_iter()
        .map(|it| (it.name.clone(), it))
        .collect();
    is_pinned.then_some(group)
}

/// The proposed move of a project without volumes: its name and its destination.
pub(crate) async fn project_move(
    context: &Context,
    name: &str,
    from: NodeId,
) -> Result<(ProjectName, NodeId), ApiError> {
    let unproposed = || ApiError::invalid(format!("no move of project {name:.80} is proposed"));
    let project = name.parse().ok().ok_or_else(unproposed)?;
    let group = pinned_by_ports(&context.catalog.read(), &project, from).ok_or_else(unproposed)?;

    let survey = &mut HostSurvey::gather(context, context.cluster.live_nodes()).await;
    let to = destination(context, survey, &group, &BTreeSet::new(), from)
        .map_err(|error| ApiError::invalid(error.to_string()))?;
    Ok((project, to))
}

/// Extends a volume's group by the other volumes of its projects on `node`. Also returns all nodes
/// on which those projects have volumes.
fn project_group(
    definitions: &Definitions,
    volume: String,
    node: NodeId,
) -> (VolumeGroup, BTreeSet<NodeId>) {
    let mut group = definitions.moving_group([volume]);
    let mut related = BTreeSet::new();
    while group.nodes().contains(&node) {
        let projects = definitions
            .projects
            .values()
            .map(|project| &project.members.components);
        let members = projects.filter(|members| {
            members
                .iter()
                .any(|name| group.components.contains_key(name))
        });

        let mut volumes = group.volumes.clone();
        for entry in members
            .flatten()
            .filter_map(|name| definitions.component(name))
        {
            let Some(binding) = &entry.value.home else {
                continue;
            };
            for volume in entry.value.named_volumes() {
                related.insert(binding.node);
                if binding.node == node {
                    volumes.insert(volume.source.clone());
                }
            }
        }

        if volumes == group.volumes {
            break;
        }
        group = definitions.moving_group(volumes);
    }
    (group, related)
}

/// Chooses a node for a group, preferring the `related` nodes, so that repeating an interrupted
/// drain reunites a project. A node with stale copies is the last resort, because they have
/// to be saved first.
fn destination(
    context: &Context,
    survey: &mut HostSurvey,
    group: &VolumeGroup,
    related: &BTreeSet<NodeId>,
    from: NodeId,
) -> Result<NodeId, NoDestination> {
    if let Some(path) = group.host_paths().pop_first() {
        return Err(NoDestination::HostPath(path));
    }
    // The constraint may be what keeps the members of a cluster on different hosts.
    for (name, component) in &group.components {
        if let Some(node) = component.named_node() {
            return Err(NoDestination::Named(name.clone(), node.to_owned()));
        }
    }

    // Read the modes from the cluster state, because node status lags behind a drain request.
    let mut candidates = context.cluster.live_nodes();
    candidates.retain(|node| *node != from && context.catalog.node_mode(*node) == NodeMode::Active);

    let placement = &context.view.placement();
    let status = &Arc::clone(&survey.status);
    let definitions = &context.catalog.read();
    let members = &group.members();
    let copies = |node| {
        status
            .nodes
            .get(&node)
            .into_iter()
            .flat_map(|info| info.volumes.intersection(&group.volumes))
    };

    let mut hosts = survey.hosts(definitions, members, survey.architecture(from));
    for (node, host) in &mut hosts {
        let name = status.node_name(*node);
        if let Err(error) = check_not_diverged(definitions, copies(*node), *node, &name) {
            host.obstacle = Some(error.to_string());
        } else if let Some(volume) = copies(*node).find(|it| !is_stale(definitions, it, *node)) {
            host.obstacle = Some(format!(
                "node {name} already has a conflicting copy of volume {volume}"
            ));
        }
    }

    let sizes = group
        .volumes
        .iter()
        .filter_map(|it| definitions.snapshots.get(it)?.status.as_ref()?.bytes);
    let data = sizes.sum();

    let choice = NodeChoice {
        members,
        data,
        hosts: &hosts,
        status,
        placement,
    };
    let rank = |node| {
        (
            copies(node).next().is_some(),
            !related.contains(&node),
            !choice.has_images(node),
        )
    };

    let node = choice.choose(None, candidates, rank)?;
    survey.promise(node, members, data);
    Ok(node)
}

/// Checks that `group` can run on a node that the operator has chosen, before it is stopped.
pub(crate) async fn check_destination(
    context: &Context,
    group: &VolumeGroup,
    node: NodeId,
) -> Result<(), ApiError> {
    let survey = HostSurvey::gather(context, [node].into()).await;
    let placement = &context.view.placement();
    let status = &survey.status;
    let members = &group.members();
    let hosts = &survey.hosts(&context.catalog.read(), members, "");

    let choice = NodeChoice {
        members,
        data: 0,
        hosts,
        status,
        placement,
    };
    choice.misfit(node).map_or(Ok(()), |reason| {
        Err(ApiError::conflict(format!(
            "the components cannot run on the destination: {reason}"
        )))
    })
}

/// A node's name, or its ID if the name is ambiguous.
fn unique_name(context: &Context, node: NodeId) -> String {
    context.node_bindings().with(|directory| {
        let name = directory
            .name(node)
            .filter(|name| directory.named(name).len() == 1);
        name.unwrap_or_else(|| node.to_string())
    })
}
