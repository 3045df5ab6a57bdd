//! Says whether a service works, from the reports of all nodes. Releases, the monitor and the admin API
//! all read the result of [`ServiceStatus::of`].

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::reason::{ProgramOutput, Reason};
use serde::{Deserialize, Serialize};

use crate::evaluate::START_WINDOW;
use crate::revisions::{ChangeReason, Revision};

#[cfg(test)]
mod tests;

/// An instance, as its node reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstanceReport<'a> {
    pub node: NodeId,
    pub id: &'a str,
    /// Fingerprint of the definition that the instance was started with.
    pub fingerprint: &'a str,
    pub state: InstanceState,
    /// Whether it is failing its health checks.
    pub is_unhealthy: bool,
}

impl InstanceReport<'_> {
    /// Whether the instance can handle events, possibly after a thaw.
    pub fn serves(&self) -> bool {
        matches!(self.state, InstanceState::Ready | InstanceState::Frozen)
    }
}

/// The last failed start on a node, if none has succeeded since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartFailure<'a> {
    pub node: NodeId,
    /// The fingerprint of the definition that was to be started.
    pub fingerprint: &'a str,
    /// Consecutive failed starts with this fingerprint.
    pub count: u32,
    pub phase: Phase,
    pub problem: &'a str,
    pub output: ProgramOutput,
}

/// What the cluster knows about a service, beyond its definition.
#[derive(Debug, Default)]
pub struct ServiceFacts<'a> {
    /// The fingerprint of the current definition.
    pub fingerprint: &'a str,
    pub instances: Vec<InstanceReport<'a>>,
    /// Ready instances that their nodes only count, because a report lists a limited number.
    pub unlisted: u32,
    pub failures: Vec<StartFailure<'a>>,
    /// The nodes that have yet to learn that an operator has ended the instances.
    pub unaware: Vec<NodeId>,
    pub is_asleep: bool,
    /// The exit code of a replica that has failed and is not restarted.
    pub exit_code: Option<i32>,
    /// Why no node can run the service.
    pub obstacle: Option<String>,
    /// Why no instance is starting, although a node can run one.
    pub delay: Option<String>,
}

/// What a service is doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ServicePhase {
    /// A release has yet to change, run or remove it.
    Waiting,
    /// It lacks an instance and none is starting, or no node could run one.
    #[default]
    Pending,
    /// Instances are starting, or old ones are being replaced.
    Starting,
    /// Its starts fail, and are retried.
    Failing,
    /// Enough instances are ready, and all have the current definition.
    Ready,
    /// The same, but an instance fails its health check.
    Unhealthy,
    /// A job is running.
    Running,
    /// It has no instance until an event starts one.
    Idle,
    Asleep,
    /// It has exited with code 0, and is not restarted.
    Completed,
    /// It has exited with another code, and is not restarted.
    Failed,
    Stopped,
    Removed,
}

/// The instances of a service, on one node or on all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Instances of the current definition that are ready or frozen.
    pub ready: u32,
    /// Instances of the current definition that are starting.
    pub starting: u32,
    /// Instances that are to be replaced.
    pub old: u32,
    /// Instances that take no more events. They block no rollout, because an upload may take an hour.
    pub stopping: u32,
    /// The ready instances, and the old ones that still take events.
    pub serving: u32,
    /// Those of them that fail their health checks.
    pub unhealthy: u32,
}

impl Counts {
    fn add(&mut self, instance: &InstanceReport<'_>, is_current: bool) {
        let count = match instance.state {
            InstanceState::Draining | InstanceState::Stopping => &mut self.stopping,
            _ if !is_current => &mut self.old,
            InstanceState::Ready | InstanceState::Frozen => &mut self.ready,
            InstanceState::Pulling | InstanceState::Starting => &mut self.starting,
        };
        *count += 1;

        self.serving += u32::from(instance.serves());
        self.unhealthy += u32::from(instance.serves() && instance.is_unhealthy);
    }

    /// The instances that take events, or are about to.
    pub fn live(&self) -> u32 {
        self.ready + self.starting + self.old
    }
}

/// A service on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeProgress {
    pub counts: Counts,
    /// Why the last start of the current definition has failed, or is not ready yet.
    pub problem: Option<Reason>,
}

/// Whether a service works, and why not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceStatus {
    pub phase: ServicePhase,
    pub counts: Counts,
    /// The instances that must be ready now.
    pub min: u32,
    /// The failed starts in a row of the current definition, on all nodes.
    pub failures: u32,
    /// Whether the last start on some node has failed, or was refused.
    pub has_failed_start: bool,
    pub is_pulling: bool,
    /// Whether no node can run the service.
    pub is_unschedulable: bool,
    pub problem: Option<Reason>,
    pub nodes: BTreeMap<NodeId, NodeProgress>,
}

/// The state of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RolloutState))]
pub enum State {
    /// All instances have the current definition, which is no longer rolled back automatically.
    Done,
    /// New instances are starting, old ones are being stopped, or the bake time is not over.
    Rolling,
    /// New instances fail to start; more attempts follow.
    Failing,
    /// The release failed, and there is no rollback target or rollbacks are disabled.
    Failed,
    /// The previous release failed and has stopped serving, and a working one was restored.
    RolledBack,
    /// An operator has stopped the component, so no instance is to start.
    Stopped,
}

impl ServiceStatus {
    pub fn of(component: &Component, facts: ServiceFacts<'_>) -> Self {
        let is_current =
            |node, fingerprint| fingerprint == facts.fingerprint && !facts.unaware.contains(&node);
        let mut status = Self::default();
        if !facts.is_asleep && component.kind != Kind::Job {
            status.min = component.remaining_min();
        }

        status.counts.ready = facts.unlisted;
        status.counts.serving = facts.unlisted;
        for instance in &facts.instances {
            let is_current = is_current(instance.node, instance.fingerprint);
            let node = status.nodes.entry(instance.node).or_default();
            node.counts.add(instance, is_current);
            status.counts.add(instance, is_current);
            status.is_pulling |= instance.state == InstanceState::Pulling;
        }

        let failures = facts.failures.iter();
        for failure in failures.filter(|it| is_current(it.node, it.fingerprint)) {
            status.failures = status.failures.saturating_add(failure.count);
            // A start that is only slow also reports why it is not ready.
            status.has_failed_start |= failure.count > 0 || failure.phase != Phase::Ready;
            let text = format!("{} (phase {})", failure.problem, failure.phase);
            let node = status.nodes.entry(failure.node).or_default();
            node.problem = Some(Reason::new(text, failure.output.clone()));
        }

        status.is_unschedulable = status.counts.ready == 0 && facts.obstacle.is_some();
        status.phase = status.decide_phase(component, &facts);
        status.problem = status.find_problem(facts);
        status
    }

    fn decide_phase(&self, component: &Component, facts: &ServiceFacts<'_>) -> ServicePhase {
        let counts = self.counts;
        let is_short = counts.ready < self.min.max(1);

        match component.kind {
            _ if component.is_completed() && facts.exit_code.is_some() => ServicePhase::Failed,
            _ if component.is_completed() => ServicePhase::Completed,
            _ if component.overrides.is_stopped => ServicePhase::Stopped,
            _ if facts.is_asleep => ServicePhase::Asleep,
            Kind::Job if counts.live() > 0 => ServicePhase::Running,
            Kind::Job => ServicePhase::Idle,
            _ if is_short && self.has_failed_start => ServicePhase::Failing,
            _ if counts.old > 0 || (is_short && counts.starting > 0) => ServicePhase::Starting,
            _ if counts.ready < self.min || self.is_unschedulable => ServicePhase::Pending,
            _ if counts.ready == 0 => ServicePhase::Idle,
            _ if counts.unhealthy > 0 => ServicePhase::Unhealthy,
            Kind::Service | Kind::Function | Kind::Worker => ServicePhase::Ready,
        }
    }

    fn find_problem(&self, facts: ServiceFacts<'_>) -> Option<Reason> {
        if let Some(code) = facts.exit_code {
            return Some(format!("exited with code {code}").into());
        }
        if let ServicePhase::Completed | ServicePhase::Stopped = self.phase {
            return None;
        }
        if let Some(why) = facts.obstacle.filter(|_| self.is_unschedulable) {
            return Some(format!("no node can run the component: {why}").into());
        }

        let of_start = self.nodes.values().find_map(|node| node.problem.clone());
        let delay = facts.delay.filter(|_| self.counts.starting == 0);
        of_start.or_else(|| delay.map(Reason::from))
    }

    /// Whether it lacks instances, and is not simply on its way to them. Starts and stops have their own
    /// timeouts.
    pub fn is_below_minimum(&self) -> bool {
        let expected = if self.has_failed_start {
            self.counts.serving
        } else {
            self.counts.live() + self.counts.stopping
        };
        expected < self.min
    }

    /// The state of the rollout of `revision`, which has been the current one for `age`.
    pub fn rollout(&self, revision: &Revision, age: Duration) -> State {
        let Counts {
            ready,
            starting,
            old,
            ..
        } = self.counts;
        let is_rollback = matches!(revision.why, ChangeReason::Rollback { .. });
        let is_untried = ready == 0 && starting > 0;
        let is_watched = revision.is_pending() && (ready > 0 || age < START_WINDOW);

        if let ServicePhase::Stopped | ServicePhase::Completed | ServicePhase::Failed = self.phase {
            State::Stopped
        } else if revision.has_errors() || (revision.has_failed() && ready == 0) {
            State::Failed
        } else if is_rollback && self.counts.serving == ready {
            State::RolledBack
        } else if self.has_failed_start && ready < self.min.max(1) {
            State::Failing
        } else if old > 0 || ready < self.min || is_untried || is_watched {
            State::Rolling
        } else {
            State::Done
        }
    }
}
