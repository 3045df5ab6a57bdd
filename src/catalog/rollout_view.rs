//! Builds the admin API view of a rollout from the catalog and node statuses.
//!
//! Read-only; decisions are made in `deploy`.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_admin::api::{BakeView, RolloutNode, RolloutView};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_deploy::{
    ChangeReason, NodeProgress, Outcome, Revision, START_WINDOW, State, progress,
};
use maelstrom_io::clock::Clock;
use maelstrom_model::bake::BakeReport;
use maelstrom_model::reason::Reason;
use maelstrom_node::ClusterView;
use maelstrom_node::status::{ComponentCounters, StatusView};
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::{Definitions, revisions};

use crate::Catalog;

/// The state of the rollout of a component. `None` if there is no such component.
pub fn status(
    catalog: &Catalog,
    cluster: &ClusterView,
    name: &ComponentName,
    counters: &BTreeMap<NodeId, ComponentCounters>,
) -> Option<RolloutView> {
    let definitions = catalog.read();
    let revision = revisions::current_revision(&definitions, name)?;
    let component = Arc::clone(&definitions.component(name)?.value);
    // From the same state as the revision, or a new release would look as done as the one before.
    let release = revisions::release_number(&definitions, name);
    let age = Clock::wall().since(revision.at());
    let restore_commands = restore_commands(&definitions, name, &revision)?;
    drop(definitions);

    let view = cluster.status();
    let min = if view.is_asleep(&component) {
        0
    } else {
        component.remaining_min()
    };
    let bake_reports = counters.values().filter_map(|entry| entry.bake.as_ref());
    let bake = BakeReport::sum(&revision.fingerprint, bake_reports);

    let (mut state, nodes) = progress(
        &revision,
        (!component.overrides.is_stopped).then_some(min),
        view.instance_reports(name),
        view.start_failures(name),
    );
    let mut shown: Vec<RolloutNode> = nodes
        .into_iter()
        .map(|(node, counts)| node_view(&view, node, counts))
        .collect();

    let failures = view.start_failures(name);
    let failures = failures.filter(|it| it.fingerprint == revision.fingerprint);
    let failures = failures.fold(0, |sum: u32, it| sum.saturating_add(it.count));
    drop(view);

    shown.sort_by(|a, b| a.node.cmp(&b.node));
    let sum = |count: fn(&RolloutNode) -> u32| shown.iter().map(count).sum();
    let ready = sum(|node| node.ready);
    let starting = sum(|node| node.coming);
    let old = sum(|node| node.old);

    let problem = problem(&revision, &shown);
    if revision.has_errors() && state != State::Stopped {
        state = State::Failed;
    } else if state == State::Done && revision.is_pending() && age < START_WINDOW {
        state = State::Rolling;
    }

    let definitions = catalog.read();
    Some(RolloutView {
        bake: (revision.is_pending() && component.has_bake_time()).then_some(BakeView {
            answers: bake.new.requests,
            failed: bake.new.failed,
        }),
        name: name.to_string(),
        state: state.into(),
        message: message(
            &definitions,
            name,
            state,
            (ready, starting, old),
            problem.as_deref(),
        ),
        release,
        version: revision.fingerprint.clone(),
        ready,
        coming: starting,
        old,
        healthy: revision.is_healthy(),
        min,
        failures,
        nodes: shown,
        restore_commands,
        problem,
    })
}

/// The commands that bring back the data from before a rolled-back release.
fn restore_commands(
    definitions: &Definitions,
    name: &ComponentName,
    revision: &Revision,
) -> Option<Vec<String>> {
    let ChangeReason::Rollback { .. } = revision.why else {
        return Some(Vec::new());
    };
    let owner = ReleaseOwner::Component(name.clone());
    let history = definitions.history(&owner)?;
    Some(definitions.restore_commands(&owner, &history))
}

fn node_view(view: &StatusView, node: NodeId, counts: NodeProgress) -> RolloutNode {
    RolloutNode {
        node: view.node_name(node),
        ready: counts.ready,
        coming: counts.starting,
        old: counts.old,
        problem: counts.problem.as_ref().map(Reason::with_output),
    }
}

fn problem(revision: &Revision, nodes: &[RolloutNode]) -> Option<String> {
    let now = nodes.iter().find_map(|node| node.problem.clone());
    let before = match &revision.why {
        ChangeReason::Rollback {
            problem, output, ..
        } => Some(output.after(problem)),
        ChangeReason::Put | ChangeReason::Undo { .. } => None,
    };
    let failed = revision.outcome.as_ref().and_then(Outcome::problem);
    failed.map(|it| it.with_output()).or(before).or(now)
}

fn message(
    definitions: &Definitions,
    name: &ComponentName,
    state: State,
    (ready, starting, old): (u32, u32, u32),
    problem: Option<&str>,
) -> String {
    let label = revisions::label(definitions, name);
    let problem = problem.unwrap_or("unknown reason");
    if definitions
        .component(name)
        .is_some_and(|entry| entry.value.is_completed())
    {
        return format!("{label} has completed (exited with code 0)");
    }
    match state {
        State::Done if ready + starting == 0 => {
            format!("{label} is current; scaled to zero (instances start on demand)")
        }
        State::Done => format!("{label} is current; instances: {ready} ready"),
        State::Stopped => {
            format!("{label} is current; the component is stopped until you run `maelctl start`")
        }
        State::Rolling => format!(
            "{label}: new instances: {ready} ready, {starting} starting; old instances: {old} running"
        ),
        State::Failing => format!(
            "{label} is failing to start (retrying); old instances: {old} running; {problem}"
        ),
        State::RolledBack => format!("{label} failed and was rolled back: {problem}"),
        State::Failed => {
            format!("{label} failed; old instances: {old} running; {problem}")
        }
    }
}

/// Whether instances of the current definition are serving.
pub fn serves(catalog: &Catalog, view: &ClusterView, name: &ComponentName) -> bool {
    let fingerprint = {
        let definitions = catalog.read();
        let current = definitions.component(name);
        current.map(|current| definitions.fingerprint(&current.value))
    };
    fingerprint.is_some_and(|fingerprint| view.status().serves(name, &fingerprint))
}
