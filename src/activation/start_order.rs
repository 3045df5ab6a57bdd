//! A component's part in the start order of its project (`node::start_order`).

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_model::component::Kind;

use super::instance::State;
use super::lifecycle::MIN_UPTIME;
use super::{Activation, GateOrder};

/// How far a service has come, as seen by those that wait for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartState {
    /// It has no minimum, or has completed.
    Unneeded,
    /// It lacks memory, a lease or its volume.
    Blocked,
    /// It waits for its turn, or for its container.
    Pending,
    /// It runs, but is not ready.
    Started,
    /// It has been ready since this time.
    Ready(Mono),
    /// Its last start has failed or is overdue, or an operator has stopped it.
    Down,
}

impl StartState {
    /// Whether it will be ready or down within its start timeout.
    pub fn is_starting(self) -> bool {
        matches!(self, Self::Pending | Self::Started)
    }
}

/// Another service that can explain why a start has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnreadyDependency {
    /// It was still starting, so the failure does not count.
    Starting(ComponentName),
    /// It is down, so the failure counts, but not against the container.
    Down,
}

impl Activation {
    pub fn start_state(&self, now: Mono) -> StartState {
        let instances = || self.instances.values();
        let ready = instances().filter(|instance| instance.state == State::Ready);
        if let Some(since) = ready.map(|instance| instance.timings.ready).min() {
            return StartState::Ready(since);
        }
        if self.removed || self.component.remaining_min() == 0 {
            return StartState::Unneeded;
        }
        if self.component.overrides.is_stopped || self.starts.is_failing() {
            return StartState::Down;
        }

        if let Some(instance) = instances().find(|it| matches!(it.state, State::Starting(_))) {
            let is_overdue = now.since(instance.timings.started) >= self.component.start_timeout;
            return match instance.address {
                _ if is_overdue || instance.is_unreachable => StartState::Down,
                Some(_) => StartState::Started,
                None => StartState::Pending,
            };
        }

        let awaits_turn = matches!(self.order(), GateOrder::Keep | GateOrder::Stop)
            || self.waits_to_start()
            || (self.starts.next_try() > now && self.problem().is_none());
        if awaits_turn {
            StartState::Pending
        } else {
            StartState::Blocked
        }
    }

    /// Whether a start has failed or was deferred since an instance last worked.
    pub fn has_retried(&self) -> bool {
        self.starts.has_retried()
    }

    /// Since when an instance has had to prove itself, if its end at `now` would be a failed start.
    pub fn starting_since(&self, id: &InstanceId, now: Mono) -> Option<Mono> {
        let instance = self.instances.get(id)?;
        let is_young = matches!(instance.state, State::Starting(_))
            || (instance.state == State::Ready && now.since(instance.timings.ready) < MIN_UPTIME);
        // A worker may be ready before it has tried its dependencies.
        let since = if instance.state == State::Ready && self.component.kind != Kind::Worker {
            instance.timings.ready
        } else {
            instance.timings.asked
        };
        (is_young && !instance.is_adopted).then_some(since)
    }
}
