//! A component's part in the sleep of its project. It follows the orders of the project's gate
//! (`node::sleep`), and holds the events that wait for the gate to open.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::{Mono, Now};
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::{Failure, Phase};
use maelstrom_model::node_target::NodeTarget;

use super::instance::State;
use super::queue::Waiter;
use super::stop_reason::StopReason;
use super::{Activation, Effect};
use crate::endpoints::{EndpointSet, Use};

/// What an event means for a project that sleeps.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Purpose {
    /// Neither wakes the project nor keeps it awake, and is served whenever its component runs. This
    /// covers the project's own calls, and all events of components that sleep with no project.
    #[default]
    Own,
    /// Like `Own`, but served only while the gate is open.
    Probe,
    /// Comes from outside. The text describes it for the event log, such as `a schedule`.
    Use(Arc<str>),
    /// Like `Use`, but needs no instance. [`Effect::Forward`] reports that the gate is open.
    Wake(Arc<str>),
}

impl Purpose {
    /// The purpose of an event from outside the project of `component`.
    pub fn using(component: &Component, describe: impl FnOnce() -> String) -> Self {
        if component.sleeps_with_project() {
            Self::Use(describe().into())
        } else {
            Self::Own
        }
    }

    fn cause(&self) -> Option<&Arc<str>> {
        match self {
            Self::Use(cause) | Self::Wake(cause) => Some(cause),
            Self::Own | Self::Probe => None,
        }
    }

    /// Begins to count the event, if it is use. Call before [`Self::is_admitted`].
    pub fn begin(&self, endpoints: &EndpointSet) -> Option<Use> {
        self.cause().map(|cause| endpoints.usage.begin(cause))
    }

    /// Whether the event may take a free permit without asking the node task.
    pub fn is_admitted(&self, endpoints: &EndpointSet) -> bool {
        *self == Self::Own || endpoints.usage.is_open()
    }
}

/// What a project's gate asks of one of its components.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum GateOrder {
    /// Neither start nor stop instances: the gate has yet to decide, or their clients have yet to
    /// exit.
    #[default]
    Keep,
    /// Run no instances.
    Stop,
    /// Run, but serve only the project itself.
    Run,
    Open,
}

/// The state that a project's gate has set for a component.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GateState {
    pub order: GateOrder,
    /// Why the project's last wake failed.
    pub failure: Option<Arc<str>>,
}

impl Activation {
    pub fn gate(&self) -> &GateState {
        &self.gate
    }

    /// The description of the oldest event that waits for the gate to open.
    pub fn wake_cause(&self) -> Option<&Arc<str>> {
        self.held.oldest()?.purpose.cause()
    }

    /// The number of instances that run while the project is awake.
    pub fn awake_count(&self) -> u32 {
        if self.removed || self.component.overrides.is_stopped {
            return 0;
        }
        self.component.remaining_min()
    }

    /// Whether sleep would interrupt a start, a job or an invocation, whoever asked for it.
    pub fn postpones_sleep(&self) -> bool {
        let runs_events = matches!(self.component.kind, Kind::Job | Kind::Function);
        !self.queue.is_empty()
            || self.instances.values().any(|instance| {
                matches!(instance.state, State::Starting(_))
                    || (runs_events && instance.in_flight() > 0)
            })
    }

    /// Bytes reserved by instances that are neither about to exit nor evictable.
    pub fn kept_memory(&self, now: Mono) -> u64 {
        let evictable = self.evictable(true).into_iter().map(|(.., bytes)| bytes);
        let spare = evictable.fold(self.leaving(now), u64::saturating_add);
        self.reserved_memory().saturating_sub(spare)
    }

    pub(super) fn order(&self) -> GateOrder {
        if self.component.sleeps_with_project() {
            self.gate.order
        } else {
            GateOrder::Open
        }
    }

    /// Applies the gate to the planned target, which omits the minimum of a project that sleeps.
    pub(super) fn gated_target(&self) -> NodeTarget {
        let min = self.awake_count();
        match self.gate.order {
            _ if !self.component.sleeps_with_project() => self.planned,
            GateOrder::Stop => NodeTarget::default(),
            GateOrder::Keep if self.instances.is_empty() => NodeTarget::default(),
            GateOrder::Keep | GateOrder::Run | GateOrder::Open => NodeTarget {
                count: self.planned.count.max(min),
                warm: min,
                placed_total: self.planned.placed_total.max(min),
                draining: false,
                ..self.planned
            },
        }
    }

    /// Returns an event unless the gate holds, answers or rejects it.
    pub(super) fn pass_gate(&mut self, waiter: Waiter, out: &mut Vec<Effect>) -> Option<Waiter> {
        let ticket = waiter.ticket;
        let effect = match (&waiter.purpose, self.order()) {
            (Purpose::Wake(_), GateOrder::Open) => Effect::Forward(ticket),
            (_, GateOrder::Open) | (Purpose::Own, GateOrder::Run | GateOrder::Keep) => {
                return Some(waiter);
            }
            (Purpose::Own | Purpose::Probe, _) => Effect::Reject(ticket, self.asleep_failure()),
            (Purpose::Use(_) | Purpose::Wake(_), _) => {
                let Err(full) = self.held.push(waiter, self.component.queue_limit) else {
                    return None;
                };
                let failure = Failure::QueueFull {
                    component: self.component.name.clone(),
                    what: full.0,
                    retry_after: Duration::from_secs(1),
                    is_shed: false,
                };
                Effect::Reject(ticket, failure)
            }
        };
        out.push(effect);
        None
    }

    /// Expires the held events, and releases them once the gate is open.
    pub(super) fn release_held(&mut self, now: Now, out: &mut Vec<Effect>) {
        while let Some(waiter) = self.held.pop_expired(now.mono) {
            let failure = Failure::Deadline {
                component: self.component.name.clone(),
                phase: Phase::Ready,
                limit: waiter.deadline.since(waiter.since),
            };
            out.push(Effect::Reject(waiter.ticket, failure));
        }

        while self.order() == GateOrder::Open
            && let Some(waiter) = self.held.pop()
        {
            // The wake does not count toward `queue_timeout`.
            let since = now.mono;
            self.wait(Waiter { since, ..waiter }, now, out);
        }
    }

    /// Rejects the held events: with the failure of the wake, unless another is given.
    pub(super) fn reject_held(&mut self, failure: Option<Failure>, out: &mut Vec<Effect>) {
        let failure = failure.unwrap_or_else(|| self.asleep_failure());
        while let Some(waiter) = self.held.pop() {
            out.push(Effect::Reject(waiter.ticket, failure.clone()));
        }
    }

    /// Stops all instances, and forgets what would keep the component in the node's status.
    pub(super) fn fall_asleep(&mut self, now: Mono, out: &mut Vec<Effect>) {
        self.drain_where(now, &StopReason::Asleep, out, |_| true);
        self.starts.redefined();
        while let Some(waiter) = self.queue.pop() {
            // Nothing passes a gate whose order is to stop.
            self.pass_gate(waiter, out);
        }
    }

    fn asleep_failure(&self) -> Failure {
        Failure::Asleep {
            component: self.component.name.clone(),
            wake_failure: self.gate.failure.as_deref().map(str::to_owned),
        }
    }
}
