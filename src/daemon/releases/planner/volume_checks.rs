//! The steps of planning that depend on other nodes: where a release's data is, whether those nodes
//! are up, what else writes to it, and whether a project that Docker Compose ran is taken over with
//! all of it.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{ApiError, ProjectPlan};
use maelstrom_base::id::NodeId;
use maelstrom_deploy::release::SnapshotState;
use maelstrom_model::Component;
use maelstrom_model::component::{VolumeKind, Workload};
use maelstrom_node::binding::DataLocations;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_runtime::ComposeMount;
use maelstrom_runtime::docker::undeclared_volumes;

use super::DataSearch;
use crate::context::Context;
use crate::volumes::restore::takeover;
use crate::volumes::rpc::{FindComposeMounts, FindConflict, FindData};
use crate::volumes::status::{node_name, outage, restore_advice};
use crate::volumes::{failover, snapshots};

/// Finds the data that `components` mount.
pub(crate) async fn locate_data(
    context: &Context,
    mut components: Vec<Component>,
    external: &BTreeSet<String>,
) -> DataSearch {
    for component in &mut components {
        let definitions = context.catalog.read();
        component.home = definitions.node_bindings.of(component);
        component.moves = definitions.volume_moves.of(component);
    }
    let mut sources: BTreeSet<_> = components
        .iter()
        .flat_map(Component::data_sources)
        .map(str::to_owned)
        .collect();

    let mut data = DataLocations::default();
    // Bindings overrule the disks, which may hold stale copies or be unreachable.
    for (_, binding) in context
        .catalog
        .read()
        .node_bindings
        .iter()
        .take_while(|_| !sources.is_empty())
    {
        // Nothing deletes the binding of a host path, so it must not attract new components to
        // a removed node.
        let is_removed = context.catalog.removed.borrow().contains(&binding.node);
        let paths = (!is_removed)
            .then_some(&binding.paths)
            .into_iter()
            .flatten();
        for source in binding
            .volumes
            .iter()
            .chain(paths)
            .filter(|source| sources.contains(*source))
        {
            data.nodes
                .entry(source.clone())
                .or_default()
                .insert(binding.node);
            data.pinning.insert(source.clone());
        }
    }

    // A `node=NAME` constraint can select a same-named volume on another node.
    let named: BTreeSet<_> = components
        .iter()
        .filter(|component| component.named_node().is_some() && component.home.is_none())
        .flat_map(Component::data_sources)
        .collect();
    sources.retain(|source| !data.nodes.contains_key(source) || named.contains(&**source));

    let mut unreachable = Vec::new();
    if !sources.is_empty() {
        let request = FindData(sources);
        let mut found = context.cluster.gather_all(&request).await;
        for (node, info) in &context.view.status().nodes {
            // Fall back to the last status report of a slow node.
            found
                .responses
                .entry(*node)
                .or_insert_with(|| &info.volumes & &request.0);
        }
        for (node, sources) in found.responses {
            for source in sources {
                data.nodes.entry(source).or_default().insert(node);
            }
        }

        // On any other node, Docker would create an empty volume for the reader of an external one.
        let pinnable = components
            .iter()
            .filter(|component| !component.spans_nodes());
        let mounted = pinnable.flat_map(Component::data_sources);
        data.pinning.extend(
            mounted
                .filter(|source| external.contains(*source))
                .map(str::to_owned),
        );
        unreachable = context.cluster.names(&found.missing);
    }

    DataSearch {
        components,
        data,
        live: context.cluster.live_nodes(),
        unreachable,
    }
}

/// Warns of the plan's volumes whose node is lost, and fails if the release must snapshot one.
pub(crate) fn check_planned_nodes(
    context: &Context,
    plan: &mut ProjectPlan,
    snapshots: &BTreeMap<String, SnapshotState>,
) -> Result<(), ApiError> {
    let named = plan
        .volumes
        .iter()
        .filter(|volume| !volume.host_path && !volume.new);
    if let Err(lost) = check_volume_nodes(context, named.map(|volume| &volume.name)) {
        plan.warnings.push(lost.message);
    }
    if plan.changes.is_empty() {
        return Ok(());
    }
    check_volume_nodes(context, snapshots.keys())
}

/// Fails if the node of one of these volumes is down or removed.
fn check_volume_nodes<'a>(
    context: &Context,
    volumes: impl Iterator<Item = &'a String>,
) -> Result<(), ApiError> {
    let owners = snapshots::owners(&context.catalog.read());
    let restarting = context.cluster.restarting(context.clock.mono());

    let mut lost = Vec::new();
    let mut causes = Vec::new();
    for volume in volumes {
        if let Some(&node) = owners.get(volume)
            && !restarting.contains_key(&node)
            && let Some(outage) = outage(context, node)
        {
            let node = node_name(context, volume, node);
            causes.push(format!(
                "volume {volume} is on node {node}, which is {outage}"
            ));
            lost.push(volume.as_str());
        }
    }

    if lost.is_empty() {
        return Ok(());
    }
    let causes = causes.join("; ");
    let will_fail_over = |volume: &&str| {
        let project = context
            .catalog
            .read()
            .project_using(&(*volume).to_owned())
            .cloned();
        project
            .is_some_and(|it| failover::status::view(context, &it).is_some_and(|view| view.ready))
    };
    if lost.iter().all(will_fail_over) {
        let message = format!("{causes}; another node is about to take over");
        return Err(ApiError::conflict(message)
            .hint("nothing was changed; try again when `maelctl project ls` shows the project on its new node"));
    }

    let (action, flag) = restore_advice(takeover::is_degraded_pair(context));
    let lost = lost.join(" ");
    let message = format!(
        "{causes}; if the node is permanently lost, {action} `maelctl volume restore {lost}{flag}`"
    );
    Err(ApiError::conflict(message).hint(
        "nothing was changed; try again when the node is back online or the restore has completed",
    ))
}

/// Describes the foreign containers that write to volumes of the components that a plan changes.
pub(crate) async fn plan_conflicts(
    context: &Context,
    plan: &ProjectPlan,
    components: &[Component],
) -> BTreeSet<String> {
    let is_changed = |component: &&Component| {
        let mut changes = plan.changes.iter();
        changes.any(|change| change.kind == "component" && change.name == component.name.as_str())
    };
    let changed = components.iter().filter(is_changed);
    let checks = changed.map(|component| volume_conflicts(context, component));
    let conflicts = futures_util::future::join_all(checks).await;
    conflicts.into_iter().flatten().collect()
}

/// Describes the foreign containers that would keep a component from starting. Unresponsive
/// nodes are skipped, because every start repeats the check.
async fn volume_conflicts(context: &Context, component: &Component) -> Vec<String> {
    let volumes = component.writable_volumes();
    if volumes.is_empty() {
        return Vec::new();
    }
    let nodes: BTreeSet<NodeId> = match &component.home {
        Some(binding) => [binding.node].into(),
        None => context.cluster.live_nodes(),
    };
    let component = component.name.clone();
    let request = FindConflict { component, volumes };
    let conflicts = context.cluster.gather(nodes, &request).await;
    conflicts.responses.into_values().flatten().collect()
}

/// A mount of the Compose container that a new component replaces.
pub(crate) struct Takeover {
    pub(crate) node: NodeId,
    mount: ComposeMount,
    component: Component,
}

/// Finds the Compose containers of the services that `target` creates.
pub(crate) async fn find_takeovers(
    context: &Context,
    owner: &ReleaseOwner,
    target: &ProjectState,
) -> Vec<Takeover> {
    let ReleaseOwner::Project(project) = owner else {
        return Vec::new();
    };
    let created: Vec<_> = target
        .components
        .iter()
        .filter_map(|(name, wanted)| {
            let definitions = context.catalog.read();
            let component = definitions.wanted(name, wanted).ok()?;
            let is_container = matches!(component.workload, Workload::Image(_));
            (is_container && definitions.component(name).is_none())
                .then_some((&wanted.service, component))
        })
        .collect();

    let mut takeovers = Vec::new();
    if created.is_empty() {
        return takeovers;
    }

    let request = FindComposeMounts(project.to_string());
    for (node, mounts) in context.cluster.gather_all(&request).await.responses {
        takeovers.extend(mounts.into_iter().filter_map(|mount| {
            let (_, component) = created
                .iter()
                .find(|(service, _)| **service == mount.service)?;
            Some(Takeover {
                node,
                mount,
                component: component.clone(),
            })
        }));
    }
    takeovers
}

/// Describes what must happen before the release. `directory` is the client's project directory.
pub(crate) async fn takeover_conflicts(
    context: &Context,
    takeovers: &[Takeover],
    target: &ProjectState,
    directory: Option<&str>,
) -> BTreeSet<String> {
    let mut conflicts = BTreeSet::new();
    for Takeover {
        node,
        mount,
        component,
    } in takeovers
    {
        let ComposeMount {
            container,
            target: path,
            directory: origin,
            ..
        } = mount;
        let subject = format!(
            "container {container} on node {}",
            context.cluster.name(*node)
        );
        let discard = format!(
            "to start without the container's data, run `docker rm {container}` on that node"
        );

        if mount.is_running {
            conflicts.insert(format!("{subject} is running and can still write to its volumes; run `docker compose stop` in {origin} on that node"));
        } else if let Some(volume) = former_volume(context, component, mount) {
            conflicts.insert(format!(
                "{subject} has its own data at {path}, but volume {volume} has that of an earlier deployment; to use the container's, run `maelctl volume rm {volume}`; {discard}"
            ));
        } else if let Some(source) = &mount.source {
            let mut volumes = component.volumes.iter();
            let is_uploaded = source.starts_with('/')
                && volumes.any(|volume| volume.target == *path && volume.kind != VolumeKind::Bind);
            if is_uploaded && directory != Some(origin.as_str()) {
                conflicts.insert(format!(
                    "{subject} has data in {source}; to import the data, run `maelctl deploy` from directory {origin} on that node; {discard}"
                ));
            }
        } else if let Some(volume) = volume_at(context, component, path) {
            let home = target
                .bindings
                .get(&component.name)
                .map_or(*node, |binding| binding.node);
            let request = FindData([volume.clone()].into());
            if !context
                .cluster
                .call(home, &request)
                .await
                .is_ok_and(|found| found.contains(&volume))
            {
                conflicts.insert(format!(
                    "{subject} has an anonymous volume at {path}, which is not migrated \
                     automatically; copy the data to node {}, as root, with `docker cp {container}:{path}/. - \
                     | tar -xp --numeric-owner -C \"$(docker volume inspect -f '{{{{.Mountpoint}}}}' \
                     $(docker volume create {volume}))\"`; {discard}",
                    context.cluster.name(home)
                ));
            }
        }
    }
    conflicts
}

/// The volume of a removed project that would be mounted instead of the container's data, as when a
/// project has gone back to Compose and is taken over again.
fn former_volume(context: &Context, component: &Component, mount: &ComposeMount) -> Option<String> {
    let volume = volume_at(context, component, &mount.target)?;
    let definitions = context.catalog.read();
    let mut components = definitions.components();
    let is_former = definitions.node_bindings.having(&volume).next().is_some()
        && !components.any(|it| it.value.kept_volumes().contains(&*volume));
    (is_former && mount.source.as_ref() != Some(&volume)).then_some(volume)
}

/// The persistent volume that replaces an anonymous volume at `path`, if any.
fn volume_at(context: &Context, component: &Component, path: &str) -> Option<String> {
    if let Some(volume) = component
        .named_volumes()
        .find(|volume| volume.target == path)
    {
        return Some(volume.source.clone());
    }
    if component.max_instances.get() != 1 {
        return None;
    }
    let mut declared = undeclared_volumes(
        context.catalog.cluster_key.cluster,
        component,
        &[path.to_owned()],
    );
    declared.remove(path)
}
