//! Finds a node that can take a project over: ahead of need for its home, and again for a takeover.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use maelstrom_admin::api::{RestoreSelector, RestoreStep};
use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_model::failover::{Facts, Standby};
use maelstrom_node::binding::combined_needs;
use maelstrom_placement::scheduler::needs;

use crate::agent::rpc::PullImage;
use crate::context::Context;
use crate::volumes::restore::plan::survey_and_plan;

/// Checks on a project's home that another node could restore `point`, and run the project.
pub(super) async fn check(
    context: Arc<Context>,
    project: ProjectName,
    mut facts: Facts,
    point: String,
) -> Result<Standby, String> {
    // A takeover itself asks for less, because a project displaces what can run elsewhere.
    let group = context.catalog.read().moving_group(facts.volumes.clone());
    let memory = combined_needs(&group.members()).reserve;
    let placement = context.view.placement();
    facts
        .eligible
        .retain(|node| *node != context.me.node && placement.has_room(*node, memory));
    if facts.eligible.is_empty() {
        return Err("no other node has enough free memory".to_owned());
    }

    let (node, _) = prepare(&context, &project, &facts, &point).await?;
    Ok(Standby {
        node,
        images: facts.images,
    })
}

/// Plans the restore of `point` on an eligible node, which has the project's images afterwards.
pub(super) async fn prepare(
    context: &Context,
    project: &ProjectName,
    facts: &Facts,
    point: &str,
) -> Result<(NodeId, RestoreStep), String> {
    let mut candidates = facts.eligible.clone();
    let mut pull_error = None;
    loop {
        let (node, step) = match plan(context, &candidates, &facts.volumes, point).await {
            Ok(planned) => planned,
            Err(reason) => return Err(pull_error.unwrap_or(reason)),
        };

        // If the registry is down, another node may have the images already.
        match pull_images(context, project, node).await {
            Ok(()) => return Ok((node, step)),
            Err(reason) => pull_error = Some(reason),
        }
        candidates.remove(&node);
    }
}

/// Plans the restore of exactly this recovery point on one of the `candidates`.
async fn plan(
    context: &Context,
    candidates: &BTreeSet<NodeId>,
    volumes: &BTreeSet<String>,
    point: &str,
) -> Result<(NodeId, RestoreStep), String> {
    let selector = RestoreSelector {
        volumes: volumes.iter().cloned().collect(),
        at: Some(point.to_owned()),
        // Together with `at`, this covers only the volumes that have no snapshot at all.
        allow_empty: true,
        ..RestoreSelector::default()
    };
    let planned = survey_and_plan(context, &selector, None, Some(candidates)).await;
    let mut plan = planned.map_err(|error| error.to_string())?;
    if let Some(reason) = plan.skipped.pop() {
        return Err(reason);
    }

    let step = plan.steps.pop().filter(|step| {
        let restored = step.volumes.iter().map(|volume| volume.name.clone());
        restored.collect::<BTreeSet<_>>() == *volumes
    });
    let step = step.ok_or("no other node has room for all of its volumes")?;
    let node = step.node_id.parse().map_err(|_| "the plan names no node")?;
    Ok((node, step))
}

/// Fetches the images of the services that would move to `node`, and of the replicas that it could run.
async fn pull_images(context: &Context, project: &ProjectName, node: NodeId) -> Result<(), String> {
    let placement = context.view.placement();
    let components: Vec<_> = context
        .catalog
        .read()
        .project_components(project)
        .filter(|it| it.home.is_some() || placement.fits(node, &needs(it)) == Some(true))
        .cloned()
        .collect();

    let pulls = components.iter().map(async |component| {
        let request = PullImage(component.name.clone(), component.to_doc());
        let pulled = context.cluster.call(node, &request).await;
        pulled.map_err(|error| {
            let node = context.cluster.name(node);
            format!("node {node} cannot get the image of {}: {error}", request.0)
        })
    });
    try_join_all(pulls).await.map(drop)
}
