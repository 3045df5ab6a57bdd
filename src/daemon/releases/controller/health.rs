//! Evaluates the health of a release's components from the nodes' instance and job reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_deploy::release::{Health, Release};
use maelstrom_deploy::{ChangeReason, Outcome, Revision, progress};
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::units::format_duration;
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::revisions;

use crate::agent::Agent;
use crate::agent::warm_up::PREWARM_TIMEOUT;

/// Timeout for a component that no node can run. Long enough to ride out a node restart.
const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Health tracking state for one release.
#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    /// Start of the wait for each component. Reset while its image is being pulled, and when the
    /// rollout makes progress.
    pending: BTreeMap<ComponentName, Mono>,
    /// Scale-to-zero components for which a start has been requested, with their bound node. A
    /// start is abandoned if it discovers image volumes that belong on another node.
    start_requested: BTreeSet<(ComponentName, Option<NodeId>)>,
    /// The highest number of ready instances seen for each component, if above zero.
    peak_ready: BTreeMap<ComponentName, u32>,
}

impl HealthTracker {
    /// The health of a component deployed by the release. `differs` means its definition has
    /// changed since.
    pub(super) fn health(
        &mut self,
        agent: &Arc<Agent>,
        release: &Release,
        name: &ComponentName,
        differs: bool,
    ) -> Health {
        let definitions = agent.context.catalog.read();
        let component = definitions
            .component(name)
            .map(|entry| Arc::clone(&entry.value));
        let Some((component, revision)) =
            component.zip(revisions::current_revision(&definitions, name))
        else {
            return Health::Pending;
        };
        drop(definitions);
        if let (true, ChangeReason::Rollback { problem, .. }) = (differs, &revision.why) {
            return Health::Failed(problem.clone());
        }
        let is_judged = release.undo_to.is_none() && release.introduced(name, &revision);
        if is_judged && let Some(Outcome::Errors { problem }) = &revision.outcome {
            return Health::Failed(problem.clone());
        }
        if is_judged
            && component.is_completed()
            && let Some(Outcome::Failed { problem }) = &revision.outcome
        {
            return Health::Failed(problem.clone());
        }
        match component.kind {
            _ if component.overrides.is_stopped => Health::Ready,
            Kind::Job => Health::Ready,
            Kind::Service | Kind::Function | Kind::Worker => {
                self.instances(agent, &component, &revision)
            }
        }
    }

    fn instances(
        &mut self,
        agent: &Arc<Agent>,
        component: &Component,
        revision: &Revision,
    ) -> Health {
        let context = &agent.context;
        let name = &component.name;
        let now = context.clock.mono();
        let placement = context.view.placement();
        let needs = needs(component);
        let status = context.view.status();
        let reports = status.instance_reports(name);
        let failures = status.start_failures(name);
        let (_, nodes) = progress(revision, Some(0), reports, failures);
        let is_pulling =
            (status.instance_reports(name)).any(|report| report.state == InstanceState::Pulling);
        let fitting = status
            .nodes
            .keys()
            .filter(|node| placement.ineligibility_reason(**node, &needs).is_none());
        let fitting = u32::try_from(fitting.count()).unwrap_or(u32::MAX);
        drop(status);
        let ready: u32 = nodes.values().map(|node| node.ready).sum();
        if let (Some(Outcome::Failed { problem }), 0) = (&revision.outcome, ready) {
            return Health::Failed(problem.clone());
        }
        let problem = nodes.values().find_map(|node| node.problem.as_ref());
        if ready > self.peak_ready.get(name).copied().unwrap_or(0) {
            self.peak_ready.insert(name.clone(), ready);
            self.pending.remove(name);
        }
        let has_enough = match component.remaining_min() {
            _ if component.is_global => ready >= fitting.max(1),
            0 if component.kind == Kind::Worker || revision.is_healthy() => true,
            // Having been ready once is enough, because the component may have scaled back to zero
            // while idle.
            0 => self.peak_ready.contains_key(name) && (ready > 0 || problem.is_none()),
            min => ready >= min,
        };
        if has_enough && nodes.values().all(|node| node.old == 0) {
            self.pending.remove(name);
            let is_baking = ready > 0 && revision.is_pending() && component.has_bake_time();
            return if is_baking {
                Health::Baking
            } else {
                Health::Ready
            };
        }
        let node = component.home.as_ref().map(|binding| binding.node);
        if component.min_instances == 0
            && !has_enough
            && self.start_requested.insert((name.clone(), node))
        {
            let agent = Arc::clone(agent);
            let name = name.clone();
            // Start an instance in the background. The result is ignored, because start failures
            // are reported through node status.
            telemetry::spawn("release start", async move {
                agent.warm(&name, PREWARM_TIMEOUT).await
            });
        }
        let since = self.pending.entry(name.clone()).or_insert(now);
        if is_pulling {
            *since = now;
        }
        let waited = now.since(*since);
        if waited >= UNSCHEDULABLE_TIMEOUT && ready == 0 && fitting == 0 {
            return Health::Failed(format!(
                "no node can run the component: {}",
                placement.explain_no_fit(&needs)
            ));
        }
        if waited < component.rollout.deadline {
            return Health::Pending;
        }
        let reason = problem
            .cloned()
            .unwrap_or_else(|| format!("see `maelctl explain {name}`"));
        let time = format_duration(component.rollout.deadline);
        Health::Failed(format!(
            "timed out after {time} with only {ready} instance(s) ready: {reason}"
        ))
    }
}
