//! Explains what a release is waiting for. Uses only replicated state, so every node can respond.

use maelstrom_base::id::ComponentName;
use maelstrom_catalog::Catalog;
use maelstrom_deploy::release::{Project, SnapshotState, Stage};
use maelstrom_deploy::{Revision, progress};
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::reason::Reason;
use maelstrom_node::ClusterView;
use maelstrom_node::status::StatusView;
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ReleaseSide;
use maelstrom_registry::rows::revisions;

/// Returns the reason the release is waiting, for each component that has one. Includes unchanged
/// components, because a migration job hangs if no node can run its database.
pub(crate) fn reasons(
    catalog: &Catalog,
    view: &ClusterView,
    owner: &ReleaseOwner,
    project: &Project,
) -> Vec<Reason> {
    let release = &project.release;
    let mut stopping = Vec::new();
    if release.is_open() {
        for name in &release.stopped {
            let home = catalog
                .read()
                .component(name)
                .and_then(|it| it.value.home.clone());
            if let Some(home) = home
                && !view.status().nodes.contains_key(&home.node)
            {
                stopping.push(
                    format!(
                        "{name}: node {} must confirm that it has stopped, but is down",
                        home.name
                    )
                    .into(),
                );
            }
        }
    }
    if release.stage != Stage::Rolling || !stopping.is_empty() {
        return stopping;
    }

    let target = catalog
        .read()
        .releases
        .get(owner, release.id, ReleaseSide::Target)
        .cloned();
    let Some(target) = target else {
        // The first release of a component is implied, and has no definitions of its own.
        if !release.put.is_empty() {
            return Vec::new();
        }
        return vec!["the release's definitions have not replicated to this node yet".into()];
    };

    let is_pulling =
        !target.plan.pulls.is_empty() && release.put.is_empty() && release.stopped.is_empty();
    match release.next_snapshot() {
        Some((_, SnapshotState::Pending)) | None if is_pulling && !release.is_locked => {
            return vec!["the new images are being pulled".into()];
        }
        Some((volume, _)) => {
            return vec![format!("the snapshot of volume {volume} has not finished").into()];
        }
        None => {}
    }
    if release.needs_lock(&target.plan) {
        return vec!["not all nodes have acknowledged the deploy lock".into()];
    }

    let names = target.components.keys().chain(target.external_jobs());
    names
        .filter_map(|name| {
            let entry = catalog.read().component(name).cloned()?;
            let is_due = target.plan.jobs().any(|job| job == name) && !release.ran.contains(name);
            if entry.value.overrides.is_stopped || (entry.value.kind == Kind::Job && !is_due) {
                return None;
            }
            let revision = revisions::current_revision(&catalog.read(), name)?;
            let reason = reason(view, &entry.value, &revision)?;
            Some(reason.reworded(format!("{name}: {reason}")))
        })
        .collect()
}

/// Describes the problem of a starting component. An instance that is only slow also has one: the
/// reason why it is not ready yet.
pub(crate) fn start_problem(status: &StatusView, name: &ComponentName, problem: &str) -> String {
    if status.start_failures(name).any(|failure| failure.count > 0) {
        format!("failing to start: {problem}")
    } else {
        format!("not ready yet: {problem}")
    }
}

fn reason(view: &ClusterView, component: &Component, revision: &Revision) -> Option<Reason> {
    let name = &component.name;
    let placement = view.placement();
    let needs = needs(component);
    let status = view.status();
    let (_, nodes) = progress(
        revision,
        Some(0),
        status.instance_reports(name),
        status.start_failures(name),
    );
    let ready: u32 = nodes.values().map(|node| node.ready).sum();
    let has = |state| {
        status
            .instance_reports(name)
            .any(|report| report.state == state)
    };
    let mut loads = status.loads.get(name).into_iter().flatten();

    let text = if ready == 0 && !placement.fits_anywhere(&needs) {
        format!(
            "no node can run the component: {}",
            placement.explain_no_fit(&needs)
        )
    } else if let Some(problem) = nodes.values().find_map(|node| node.problem.as_ref()) {
        return Some(problem.reworded(start_problem(&status, name, &problem.text)));
    } else if let Some(failure) = status
        .sleep_status(component)
        .and_then(|it| it.failure.as_ref())
        && !has(InstanceState::Starting)
        && ready == 0
    {
        format!("the project failed to wake: {failure}")
    } else if has(InstanceState::Pulling) {
        "the image is being pulled".to_owned()
    } else if has(InstanceState::Starting) {
        "an instance has started and is not ready yet".to_owned()
    } else if let Some((node, what)) =
        loads.find_map(|(node, load)| Some((*node, load.waits_for.as_ref()?)))
    {
        format!("node {} is waiting for {what}", status.node_name(node))
    } else if component.kind == Kind::Job && ready > 0 {
        format!("the job is running; view the output with `maelctl logs {name}`")
    } else if ready < component.remaining_min() {
        format!(
            "{ready} of {} instances are ready",
            component.remaining_min()
        )
    } else {
        return None;
    };
    Some(text.into())
}
