//! Builds the admin API view of a rollout from the catalog and node statuses.
//!
//! Read-only; decisions are made in `deploy`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::catalog::Catalog;
use super::rows::{Definitions, revisions};
use crate::admin::api::{
    BakeView, RevisionOutcome, RevisionView, RolloutNode, RolloutView, rfc3339,
};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, NodeId};
use crate::deploy::{ChangeReason, NodeProgress, Outcome, Revision, START_WINDOW, State, progress};
use crate::model::Component;
use crate::model::bake::BakeReport;
use crate::node::ClusterView;
use crate::node::status::ComponentCounters;

/// The state of the rollout of a component. `None` if there is no such component.
pub(crate) fn status(
    catalog: &Catalog,
    cluster: &ClusterView,
    name: &ComponentName,
    counters: &BTreeMap<NodeId, ComponentCounters>,
) -> Option<RolloutView> {
    let definitions = catalog.read();
    let revision = revisions::current_revision(&definitions, name)?;
    let component = Arc::clone(&definitions.component(name)?.value);
    let min = component.remaining_min();
    let age = Clock::wall().since(revision.at());
    let restore_commands = match revision.why {
        ChangeReason::Rollback { to, .. } | ChangeReason::Undo { to } => {
            definitions.restore_commands_since(name, to)
        }
        ChangeReason::Put => Vec::new(),
    };
    drop(definitions);
    let view = cluster.status();
    let bake_reports = counters.values().filter_map(|one| one.bake.as_ref());
    let bake = BakeReport::sum(&revision.fingerprint, bake_reports);
    let (mut state, nodes) = progress(
        &revision,
        (!component.overrides.is_stopped).then_some(min),
        view.instance_reports(name),
        view.start_failures(name),
    );
    let mut shown: Vec<RolloutNode> = nodes
        .into_iter()
        .map(
            |(
                node,
                NodeProgress {
                    ready,
                    starting,
                    old,
                    problem,
                },
            )| RolloutNode {
                node: view.node_name(node),
                ready,
                coming: starting,
                old,
                problem,
            },
        )
        .collect();
    drop(view);
    shown.sort_by(|a, b| a.node.cmp(&b.node));
    let sum = |count: fn(&RolloutNode) -> u32| shown.iter().map(count).sum();
    let (ready, starting, old) = (
        sum(|node| node.ready),
        sum(|node| node.coming),
        sum(|node| node.old),
    );
    let problem = problem(&revision, &shown);
    if revision.has_errors() && state != State::Stopped {
        state = State::Failed;
    } else if state == State::Done && revision.is_pending() && age < START_WINDOW {
        state = State::Rolling;
    }
    Some(RolloutView {
        bake: (revision.is_pending() && component.has_bake_time()).then_some(BakeView {
            answers: bake.new.requests,
            failed: bake.new.failed,
        }),
        name: name.to_string(),
        state,
        message: if component.is_completed() {
            format!(
                "revision {} has completed (exited with code 0)",
                revision.number
            )
        } else {
            message(state, &revision, (ready, starting, old), problem.as_deref())
        },
        revision: revision.number,
        reason: revision.why.to_string(),
        version: revision.fingerprint.clone(),
        ready,
        coming: starting,
        old,
        healthy: revision.is_healthy(),
        min,
        nodes: shown,
        restore_commands,
        problem,
        updated_at: rfc3339(revision.at()),
    })
}

fn problem(revision: &Revision, nodes: &[RolloutNode]) -> Option<String> {
    let now = nodes.iter().find_map(|node| node.problem.clone());
    let before = match &revision.why {
        ChangeReason::Rollback { problem, .. } => Some(problem),
        ChangeReason::Put | ChangeReason::Undo { .. } => None,
    };
    let failed = revision.outcome.as_ref().and_then(Outcome::problem);
    failed.or(before).cloned().or(now)
}

fn message(
    state: State,
    revision: &Revision,
    counts: (u32, u32, u32),
    problem: Option<&str>,
) -> String {
    let number = revision.number;
    let problem = problem.unwrap_or("unknown reason");
    let (ready, starting, old) = counts;
    match (state, &revision.why) {
        (State::Done, _) if ready + starting == 0 => {
            format!("revision {number} is current; scaled to zero (instances start on demand)")
        }
        (State::Done, _) => {
            format!("revision {number} is current; instances: {ready} ready")
        }
        (State::Stopped, _) => {
            format!(
                "revision {number} is current; the component is stopped until you run `maelctl start`"
            )
        }
        (State::Rolling, _) => {
            format!(
                "revision {number}: new instances: {ready} ready, {starting} starting; old instances: {old} running"
            )
        }
        (State::Failing, _) => {
            format!(
                "revision {number} is failing to start (retrying); old instances: {old} running; {problem}"
            )
        }
        (State::RolledBack, ChangeReason::Rollback { of, to, .. }) => {
            format!(
                "revision {of} failed and was rolled back to revision {to} (redeployed as revision \
                 {number}): {problem}"
            )
        }
        (State::Failed | State::RolledBack, _) => {
            format!("revision {number} failed; old instances: {old} running; {problem}")
        }
    }
}

/// All revisions of a component, the newest first. `None` if there is no such component.
pub(crate) fn history(
    definitions: &Definitions,
    name: &ComponentName,
) -> Option<Vec<RevisionView>> {
    let entry = definitions.component(name)?;
    let now = revisions::current_revision(definitions, name)?.number;
    let shown = |doc: &serde_json::Value| {
        Component::parse_stored(name, doc, definitions.image_volumes.of(name))
            .ok()
            .map(|component| component.redacted())
    };
    let revisions = definitions.revisions(name)?;
    let views = revisions.iter().rev().map(|revision| {
        let problem = revision
            .outcome
            .as_ref()
            .and_then(Outcome::problem)
            .cloned();
        let outcome = if problem.is_some() {
            RevisionOutcome::Failed
        } else {
            RevisionOutcome::Healthy
        };
        let outcome = revision.outcome.as_ref().map(|_| outcome);
        let definition = revision
            .doc
            .as_ref()
            .map_or_else(|| Some(entry.value.redacted()), shown);
        RevisionView {
            revision: revision.number,
            in_force: revision.number == now,
            reason: revision.why.to_string(),
            outcome,
            problem,
            version: revision.fingerprint.clone(),
            at: rfc3339(revision.at()),
            definition: definition.unwrap_or_default(),
        }
    });
    Some(views.collect())
}

/// Whether instances of the current definition are serving.
pub(crate) fn serves(catalog: &Catalog, view: &ClusterView, name: &ComponentName) -> bool {
    let fingerprint = {
        let definitions = catalog.read();
        let current = definitions.component(name);
        current.map(|current| definitions.fingerprint(&current.value))
    };
    fingerprint.is_some_and(|fingerprint| view.status().serves(name, &fingerprint))
}
