//! Simulates revisions that never start, and their rollback. Records the decisions of
//! `ClusterView::evaluate_rollout`, and checks the guarantees in
//! `docs/guides/deploy-and-roll-back.md`.

use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_deploy::{
    CHECK_INTERVAL, Outcome, Revision, Revisions, RolloutDecision, START_WINDOW,
};
use maelstrom_model::failure::Phase;
use maelstrom_node::ComponentDefinitions as _;
use maelstrom_placement::controller::Scope;
use maelstrom_registry::rows::components::record_outcome;

use super::faults::component;
use super::machine::REJOIN_GRACE;
use super::process::Process;
use super::simulation::{Machine, SimTask, Simulation};
use crate::net::Host;

/// The simulated `rollout.deadline`.
pub const DEADLINE: Duration = Duration::from_secs(15);

/// Readiness timeout of the runtime; longer than the rollout deadline.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of failed starts after which a revision is considered failed, as documented.
const FAILED_STARTS: u32 = 3;

/// The revisions of a component on one node, and the current one.
pub fn revisions(process: &Process, name: &ComponentName) -> Option<(Revisions, Revision)> {
    let (_, version) = process.components.component(name)?;
    let all = process.definitions.revisions(name)?;
    let current = all.newest_of(&version)?.clone();
    Some((all, current))
}

impl Simulation {
    /// Index of the component with revisions. A scenario has at most one.
    pub fn watched(&self) -> Option<usize> {
        self.script
            .mix
            .components
            .iter()
            .position(|profile| profile.rolls_back)
    }

    /// Simulates an instance that never becomes ready.
    pub fn hangs_at_start(&mut self, host: Host, id: InstanceId) {
        let name = id.component();
        let at = self.net.now().after(START_TIMEOUT);
        let input = ActivationInput::StartFailed {
            id,
            phase: Phase::Ready,
            reason: "it does not listen".into(),
            log: Vec::new(),
        };
        self.later(host, at, SimTask::Runtime(name, input));
    }

    /// Evaluates the rollout and schedules the next evaluation.
    pub fn watch_rollouts(&mut self, host: Host) {
        // Stop evaluating rollouts once the final probes have been sent, because the final checks
        // need a quiescent registry.
        let Some(index) = self.watched().filter(|_| self.probed.is_empty()) else {
            return;
        };

        self.later(
            host,
            self.net.now().after(CHECK_INTERVAL),
            SimTask::Rollouts,
        );

        let name = component(index);
        let Some((all, current, decision)) = self.decide_rollout(host, &name) else {
            return;
        };
        self.note(host, || {
            format!("{name} {}: {decision:?}", current.fingerprint)
        });

        self.check_decision(host, &name, &all, &current, &decision);
        self.check_bake_decision(host, &current, &decision);

        let coverage_point = match (decision.outcome.problem(), decision.back_to) {
            (None, _) => "revision found healthy",
            (Some(_), None) => "no revision to go back to",
            (Some(problem), _) if problem.text.starts_with("not ready") => {
                "rolled back at the deadline"
            }
            (Some(problem), _) if problem.text.contains("5xx") => "rolled back for its answers",
            (Some(_), _) => "rolled back",
        };

        let edit = record_outcome(
            name.clone(),
            current.number,
            decision.outcome,
            decision.back_to,
        );
        let is_written = self.edit(host, edit);
        let now = self.net.now();
        if is_written {
            self.coverage.note(coverage_point);
        }

        match self.process(host) {
            Some(process) if is_written => process.rollouts.handle_success(&name),
            Some(process) => _ = process.rollouts.handle_failure(&name, now, 0),
            None => {}
        }
        self.tick(host);
    }

    fn decide_rollout(
        &mut self,
        host: Host,
        name: &ComponentName,
    ) -> Option<(Revisions, Revision, RolloutDecision)> {
        let now = self.now(host);
        let process = self.process(host)?;
        let view = process.node.view();
        if process
            .rollout_tracker
            .are_outdated(view.current_since(now))
        {
            return None;
        }

        let election = view.election_view(|_| true, now);
        process
            .rollouts
            .poll(name, &Scope::owner(name), &election, now.mono)?;

        let (all, current) = revisions(process, name)?;
        let component = process.components.component(name)?.0;
        let tracker = &mut process.rollout_tracker;
        // Pass a predicate that accepts every revision, because settings are not simulated.
        let decision = view.evaluate_rollout(tracker, &component, &all, &current, now, |_| true)?;
        Some((all, current, decision))
    }

    /// Checks a rollout decision against the defects and crashes that the simulation actually
    /// injected.
    fn check_decision(
        &mut self,
        host: Host,
        name: &ComponentName,
        all: &Revisions,
        current: &Revision,
        decision: &RolloutDecision,
    ) {
        let now = self.net.now();
        let version = &current.fingerprint;
        let works = |revision: &Revision| !self.defects.contains_key(&revision.fingerprint);
        let has_served = |revision: &Revision| {
            let process = self.machines[host].process.as_ref();
            revision.is_healthy()
                || revision.outcome.is_none()
                    && process.is_some_and(|process| {
                        process
                            .node
                            .view()
                            .status()
                            .serves(name, &revision.fingerprint)
                    })
        };
        let is_healthy = |machine: &Machine| {
            machine
                .healthy_since
                .is_some_and(|since| now.since(since) > DEADLINE + REJOIN_GRACE)
        };
        let crashes = self.crashes.get(version).copied().unwrap_or(0);

        let property = match (
            &decision.outcome,
            decision.back_to.and_then(|to| all.get(to)),
        ) {
            (Outcome::Errors { .. }, _) => return,
            (Outcome::Healthy, _) if works(current) => return,
            (Outcome::Healthy, _) => "a revision that never starts is not healthy",
            (Outcome::Failed { .. }, Some(back)) if !works(back) => {
                "a rollback goes to a revision that worked"
            }
            (Outcome::Failed { problem, .. }, _) if works(current) => {
                // A working revision may legitimately miss the deadline if the owner missed its
                // readiness report or its only instance crashed.
                let may_be_late = now.since(self.put_at[version]) >= DEADLINE
                    && (crashes > 0 || !self.machines.iter().all(is_healthy));
                if crashes >= FAILED_STARTS || (problem.starts_with("not ready") && may_be_late) {
                    return;
                }
                "a revision that works does not fail"
            }
            (Outcome::Failed { .. }, Some(_)) => return,
            (Outcome::Failed { .. }, None) => {
                let mut earlier = all
                    .iter()
                    .filter(|revision| revision.number < current.number && revision.doc.is_some());
                // The rollout of a component that is scaled to zero is done if nothing starts it.
                // That time is measured between the clocks of two nodes.
                let seems_old = self.oracle.has_clock_skew
                    && self.now(host).wall.since(current.at()) >= START_WINDOW;
                let is_done = (seems_old || now.since(self.put_at[version]) >= START_WINDOW / 2)
                    && (self.watched()).is_some_and(|at| self.script.mix.components[at].min == 0);
                if is_done || !earlier.any(has_served) {
                    return;
                }
                "a revision that fails is rolled back"
            }
        };

        let text = format!(
            "host {host} decides {decision:?} of {name} {version}, which crashed {crashes} times"
        );
        self.fail(property, text);
    }

    /// The current revision on the first host, if it is one that always fails to start.
    fn broken_revision(&self) -> Option<(usize, Revision)> {
        let index = self.watched()?;
        let (_, current) = revisions(self.machines[0].process.as_ref()?, &component(index))?;
        self.defects
            .contains_key(&current.fingerprint)
            .then_some((index, current))
    }

    /// Deploys a working revision, as an operator would, if there is no rollback target or the
    /// broken revision is never started. All other rollouts must resolve automatically.
    pub fn repair_revision(&mut self) {
        if let Some((index, broken)) = self.broken_revision()
            && (broken.has_failed()
                || self.script.mix.components[index].min == 0
                || self.is_memory_scarce())
        {
            self.put(0, index, None);
        }
    }

    /// Checks that the current revision is able to start.
    pub fn check_revision(&self) -> Result<(), String> {
        match self.broken_revision() {
            Some((_, broken)) => Err(format!(
                "a revision that never starts is not given up: {broken:?}"
            )),
            None => Ok(()),
        }
    }
}
