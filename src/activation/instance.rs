//! Per-instance state tracked by the activation.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_model::Component;
use maelstrom_model::component::HealthPolicy;
use maelstrom_model::component::Kind;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::reason::Reason;

use super::Effect;
use super::start_order::UnreadyDependency;
use super::stop_reason::StopReason;
use crate::endpoints::{Endpoint, StartTimings};

/// Lifecycle state of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Starting, currently in the given phase.
    Starting(Phase),
    /// Accepting events.
    Ready,
    /// Being frozen.
    Freezing {
        /// An event needs the instance: thaw it as soon as it is frozen.
        wake: bool,
    },
    Frozen,
    Thawing,
    /// Finishing in-flight events and accepting no new ones.
    Draining {
        /// When draining began.
        since: Mono,
        /// Deadline after which the instance is stopped even with events in flight.
        until: Mono,
        /// The instance was frozen, freezing or thawing when the drain began. It is not thawed, so
        /// it may be unresponsive.
        may_be_frozen: bool,
    },
    /// A stop has been requested.
    Stopping,
}

/// Number of memory samples retained. One is taken per health check, so they cover about 30
/// seconds.
const MEMORY_SAMPLE_WINDOW: usize = 3;

#[derive(Debug)]
pub(super) struct Instance {
    pub(super) id: InstanceId,
    /// The definition the instance was started with.
    pub(super) component: Arc<Component>,
    pub(super) fingerprint: String,
    pub(super) state: State,
    pub(super) timings: StartTimings,
    pub(super) started_at: Wall,
    pub(super) address: Option<SocketAddr>,
    pub(super) handle: String,
    /// Whether the start has got past the checks that precede its container, such as those of volumes.
    pub(super) has_container: bool,
    pub(super) unready_dependency: Option<UnreadyDependency>,
    /// The instance's data plane endpoint. `None` until the instance is ready.
    pub(super) endpoint: Option<Arc<Endpoint>>,
    /// The instance is running but unreachable.
    pub(super) is_unreachable: bool,
    /// Consecutive failed health checks.
    pub(super) failures: u32,
    /// Why the latest of them failed.
    pub(super) check_failure: Reason,
    /// False for jobs, which run to completion.
    pub(super) has_health_checks: bool,
    /// Whether a health check is in flight.
    pub(super) checking: bool,
    pub(super) next_check: Mono,
    /// Whether an attempt to freeze the instance failed. If so, it keeps running while idle.
    pub(super) unfreezable: bool,
    /// Whether a previous daemon process started the instance.
    pub(super) is_adopted: bool,
    /// Time until which requests from the previous daemon process may still use the instance.
    pub(super) used_until: Mono,
    /// Latest CPU sample: timestamp and cumulative CPU time.
    pub(super) processor: Option<(Mono, Duration)>,
    /// Recent memory usage samples, in bytes.
    pub(super) memory: VecDeque<u64>,
    /// Memory usage estimated from other instances of the same revision.
    pub(super) expected_memory: u64,
    /// Last time the instance was CPU-busy without a request.
    pub(super) last_busy: Mono,
    /// When the instance was last thawed.
    pub(super) thawed: Mono,
    /// Whether the instance was started outside the placement plan, as a fallback for an event that
    /// could not reach the instances on other nodes.
    pub(super) is_last_resort: bool,
    /// When the instance was preempted for another component.
    pub(super) preempted_at: Option<Mono>,
    /// The reason for stopping the instance. `None` until a stop is decided.
    pub(super) stop_reason: Option<StopReason>,
}

impl Instance {
    pub(super) fn starting(
        id: InstanceId,
        component: Arc<Component>,
        fingerprint: String,
        now: Now,
    ) -> Self {
        Self {
            id,
            component,
            fingerprint,
            state: State::Starting(Phase::Start),
            timings: StartTimings::at(now.mono),
            started_at: now.wall,
            address: None,
            handle: String::new(),
            has_container: false,
            unready_dependency: None,
            endpoint: None,
            is_unreachable: false,
            failures: 0,
            check_failure: Reason::default(),
            has_health_checks: true,
            checking: false,
            next_check: now.mono,
            unfreezable: false,
            is_adopted: false,
            used_until: Mono(0),
            processor: None,
            memory: VecDeque::new(),
            expected_memory: 0,
            last_busy: Mono(0),
            thawed: Mono(0),
            is_last_resort: false,
            preempted_at: None,
            stop_reason: None,
        }
    }

    /// A log entry about this instance.
    pub(super) fn log(&self, event: Option<EventKind>, text: impl Into<Reason>) -> Effect {
        Effect::Log(Some(self.id.clone()), event, text.into())
    }

    /// Stops the instance without draining it.
    pub(super) fn stop(&mut self, out: &mut Vec<Effect>) {
        self.state = State::Stopping;
        out.push(Effect::Stop(self.id.clone(), Arc::clone(&self.component)));
    }

    /// Enters the draining state and logs why. A drain in progress keeps its deadline if that is earlier.
    pub(super) fn drain(
        &mut self,
        reason: StopReason,
        now: Mono,
        mut until: Mono,
        out: &mut Vec<Effect>,
    ) {
        let event = if reason.is_move() {
            Some(EventKind::Moved)
        } else if reason == StopReason::Asleep || !self.is_in_use() {
            // A project's own connections are open until it sleeps. An idle instance stops immediately,
            // and the stop is logged.
            None
        } else {
            Some(EventKind::Draining)
        };
        out.push(self.log(event, format!("draining: {reason}")));
        self.stop_reason = Some(reason);

        if let State::Starting(_) = self.state {
            out.push(Effect::Abandon(self.id.clone()));
        }

        let may_be_frozen = match self.state {
            State::Freezing { .. } | State::Frozen | State::Thawing => true,
            State::Draining {
                until: earlier,
                may_be_frozen,
                ..
            } => {
                until = until.min(earlier);
                may_be_frozen
            }
            State::Starting(_) | State::Ready | State::Stopping => false,
        };
        self.state = State::Draining {
            since: now,
            until,
            may_be_frozen,
        };
    }

    /// Stops an idle instance, whose endpoint is already closed, and logs why.
    pub(super) fn stop_idle(&mut self, reason: StopReason, out: &mut Vec<Effect>) {
        debug_assert!(self.endpoint.iter().all(|it| it.is_closed()));

        out.push(self.log(None, format!("stopping: {reason}")));
        self.stop_reason = Some(reason);
        self.stop(out);
    }

    /// Memory usage in bytes, or 0 before the first sample. The minimum of recent samples, which
    /// filters out short peaks such as at startup.
    pub(super) fn used_memory(&self) -> u64 {
        self.memory.iter().min().copied().unwrap_or_default()
    }

    /// Records a memory usage sample.
    pub(super) fn add_memory(&mut self, bytes: u64) {
        self.memory.push_back(bytes);
        if self.memory.len() > MEMORY_SAMPLE_WINDOW {
            self.memory.pop_front();
        }
    }

    /// Bytes of memory accounted to the instance: observed or estimated usage, but at least its
    /// reservation.
    pub(super) fn size(&self) -> u64 {
        let used = match self.used_memory() {
            0 => self.expected_memory,
            used => used,
        };
        used.max(self.component.memory_reserve)
    }

    /// Whether the instance accepts new events, or soon will.
    pub(super) fn is_awake(&self) -> bool {
        matches!(
            self.state,
            State::Starting(_) | State::Ready | State::Thawing | State::Freezing { wake: true }
        )
    }

    /// Whether existing sticky sessions can still be routed to the instance.
    pub(super) fn accepts_sticky_sessions(&self) -> bool {
        let endpoint = self.endpoint.as_ref();
        match self.state {
            State::Stopping => false,
            State::Draining { .. } => endpoint.is_some_and(|endpoint| !endpoint.is_closed()),
            State::Starting(_)
            | State::Ready
            | State::Freezing { .. }
            | State::Frozen
            | State::Thawing => endpoint.is_some(),
        }
    }

    /// Whether the instance is draining or stopping.
    pub(super) fn is_terminating(&self) -> bool {
        matches!(self.state, State::Draining { .. } | State::Stopping)
    }

    /// Whether the health check failure threshold has been reached.
    pub(super) fn is_failing(&self) -> bool {
        self.failures >= self.component.health.failures.get()
    }

    /// Whether the instance is failing, and must therefore be replaced.
    pub(super) fn is_unhealthy(&self) -> bool {
        self.is_failing() && self.component.health.policy == HealthPolicy::Replace
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.endpoint
            .as_ref()
            .map_or(0, |endpoint| endpoint.in_flight())
    }

    /// Open WebSockets and event streams.
    pub(super) fn connections(&self) -> u32 {
        self.endpoint
            .as_ref()
            .map_or(0, |endpoint| endpoint.connections())
    }

    /// Concurrency limit available to new clients; 0 while retiring or ejected.
    pub(super) fn permits(&self) -> u32 {
        let endpoint = self.endpoint.as_ref();
        let open =
            endpoint.filter(|endpoint| !endpoint.is_retiring() && !endpoint.health.is_ejected());
        open.map_or(0, |endpoint| endpoint.limit())
    }

    /// Whether the instance has in-flight events or open connections.
    pub(super) fn is_in_use(&self) -> bool {
        self.in_flight() > 0 || self.connections() > 0
    }

    /// Whether the instance is retiring and has no requests in flight, only idle connections.
    pub(super) fn has_only_idle_connections(&self) -> bool {
        let endpoint = self.endpoint.as_ref();
        endpoint.is_some_and(|endpoint| endpoint.is_retiring()) && self.in_flight() == 0
    }

    /// When the next health check is due. `None` if one is in flight or the instance has none.
    pub(super) fn check_due_at(&self) -> Option<Mono> {
        (self.has_health_checks && !self.checking).then_some(self.next_check)
    }

    /// Whether this is a job that has received its event.
    pub(super) fn is_running_job(&self) -> bool {
        self.component.kind == Kind::Job && self.in_flight() > 0
    }

    /// Whether an operator requested the stop.
    pub(super) fn is_stopped_by_operator(&self) -> bool {
        self.stop_reason
            .as_ref()
            .is_some_and(StopReason::is_operator_initiated)
    }

    /// The drain deadline: `until`, or later if a job's timeout was extended.
    pub(super) fn drain_end(&self, until: Mono) -> Mono {
        match &self.endpoint {
            Some(endpoint) if !self.is_stopped_by_operator() => until.max(endpoint.held_until()),
            _ => until,
        }
    }

    /// Completion time of the last request, or the time the instance became ready.
    pub(super) fn last_request(&self) -> Mono {
        self.endpoint
            .as_ref()
            .map_or(self.timings.ready, |endpoint| endpoint.last_release())
    }

    /// Time of the last request or CPU activity.
    pub(super) fn last_used(&self) -> Mono {
        self.last_request().max(self.last_busy)
    }

    /// Whether the instance was CPU-busy at its last health check.
    pub(super) fn was_busy(&self, now: Mono) -> bool {
        let health = &self.component.health;
        self.last_busy > Mono(0)
            && now.since(self.last_busy) <= health.interval + health.timeout * 2
    }

    /// Start of the idle timer for freezing. A thaw resets it: the triggering event may have been
    /// forwarded, but another is likely to follow.
    pub(super) fn awake_since(&self) -> Mono {
        self.last_used().max(self.thawed)
    }

    /// The state reported by the API.
    pub(super) fn shown(&self) -> InstanceState {
        match self.state {
            State::Starting(Phase::Pull) => InstanceState::Pulling,
            State::Starting(_) => InstanceState::Starting,
            State::Ready => InstanceState::Ready,
            State::Freezing { .. } | State::Frozen | State::Thawing => InstanceState::Frozen,
            State::Draining { .. } => InstanceState::Draining,
            State::Stopping => InstanceState::Stopping,
        }
    }
}
