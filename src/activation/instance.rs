//! One instance as the core sees it: its state, and since when.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::stop_reason::StopReason;
use crate::activation::endpoints::{Endpoint, StartTimings};
use crate::base::id::InstanceId;
use crate::base::time::{Mono, Now, Wall};
use crate::model::Component;
use crate::model::component::Kind;
use crate::model::failure::Phase;
use crate::model::instance::InstanceState;

/// The state of an instance, with what each step needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Being started; the phase says how far it is.
    Starting(Phase),
    /// Takes events.
    Ready,
    /// Being frozen.
    Freezing {
        /// An event needs the instance: thaw it as soon as it is frozen.
        wake: bool,
    },
    Frozen,
    Thawing,
    /// Finishes its events and takes no new ones.
    Draining {
        /// When draining began.
        since: Mono,
        /// When the instance is stopped even if events are open.
        until: Mono,
        /// It was frozen, or on its way to or from that. Nobody thaws it, so it may not answer.
        may_be_frozen: bool,
    },
    /// Asked to stop.
    Stopping,
}

/// How many checks decide what an instance uses: half a minute.
const MEMORY_CHECKS: usize = 3;

#[derive(Debug)]
pub(super) struct Instance {
    pub(super) id: InstanceId,
    /// The definition that it was started with.
    pub(super) component: Arc<Component>,
    pub(super) fingerprint: String,
    pub(super) state: State,
    pub(super) timings: StartTimings,
    pub(super) started_at: Wall,
    pub(super) address: Option<SocketAddr>,
    pub(super) handle: String,
    /// `Some` once the instance is ready.
    pub(super) endpoint: Option<Arc<Endpoint>>,
    /// It has started, but no event can reach it.
    pub(super) is_unreachable: bool,
    /// Failed health checks in a row.
    pub(super) failures: u32,
    pub(super) checking: bool,
    pub(super) next_check: Mono,
    /// Freezing failed once, so the instance stays warm.
    pub(super) unfreezable: bool,
    /// An earlier daemon process has started it.
    pub(super) is_adopted: bool,
    /// Until then, requests of the previous daemon process may still use the instance.
    pub(super) used_until: Mono,
    /// The processor time that it had used at a moment.
    pub(super) processor: Option<(Mono, Duration)>,
    /// The memory that it used at the last checks, in bytes.
    pub(super) memory: VecDeque<u64>,
    /// The memory that it will use if it is like others of its version.
    pub(super) expected_memory: u64,
    /// When it last used the processor without a request.
    pub(super) last_busy: Mono,
    /// When it was last thawed.
    pub(super) thawed: Mono,
    /// The plan places no instance here: this one was started for an event that could not reach the
    /// instances on other nodes.
    pub(super) is_last_resort: bool,
    /// Why it is stopped, once that is decided.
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
            timings: StartTimings {
                asked: now.mono,
                pulled: now.mono,
                started: now.mono,
                ready: now.mono,
            },
            started_at: now.wall,
            address: None,
            handle: String::new(),
            endpoint: None,
            is_unreachable: false,
            failures: 0,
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
            stop_reason: None,
        }
    }

    /// The memory that it uses, in bytes; 0 before its first check. A peak that is soon over, as at
    /// a start, does not count.
    pub(super) fn used_memory(&self) -> u64 {
        self.memory.iter().min().copied().unwrap_or_default()
    }

    /// Adds what it used at a check.
    pub(super) fn add_memory(&mut self, bytes: u64) {
        self.memory.push_back(bytes);
        if self.memory.len() > MEMORY_CHECKS {
            self.memory.pop_front();
        }
    }

    /// The memory to count for it, in bytes.
    pub(super) fn size(&self) -> u64 {
        let used = match self.used_memory() {
            0 => self.expected_memory,
            used => used,
        };
        used.max(self.component.memory_reserve)
    }

    /// Whether it takes new events, or soon will.
    pub(super) fn is_awake(&self) -> bool {
        matches!(
            self.state,
            State::Starting(_) | State::Ready | State::Thawing | State::Freezing { wake: true }
        )
    }

    /// Whether clients that have been there can come back.
    pub(super) fn is_known(&self) -> bool {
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

    /// Whether it is draining or stopping.
    pub(super) fn is_leaving(&self) -> bool {
        matches!(self.state, State::Draining { .. } | State::Stopping)
    }

    /// Whether its health checks failed too often.
    pub(super) fn is_unhealthy(&self) -> bool {
        self.failures >= self.component.health.failures.get()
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

    /// How many events of new clients it takes at once.
    pub(super) fn permits(&self) -> u32 {
        let endpoint = self.endpoint.as_ref();
        endpoint.map_or(0, |one| if one.is_retiring() { 0 } else { one.limit() })
    }

    /// Whether anybody waits for it or is connected.
    pub(super) fn is_in_use(&self) -> bool {
        self.in_flight() > 0 || self.connections() > 0
    }

    /// Whether it is not needed any more, and has clients connected that ask for nothing now.
    pub(super) fn is_only_open(&self) -> bool {
        let endpoint = self.endpoint.as_ref();
        endpoint.is_some_and(|one| one.is_retiring()) && self.in_flight() == 0
    }

    /// Whether it is a job that has got its event.
    pub(super) fn is_running_job(&self) -> bool {
        self.component.kind == Kind::Job && self.in_flight() > 0
    }

    /// Whether an operator wants the instance to end.
    pub(super) fn is_ordered(&self) -> bool {
        self.stop_reason.as_ref().is_some_and(StopReason::is_order)
    }

    /// When a draining instance is stopped at the latest: at `until`, or later if a job was given
    /// more time.
    pub(super) fn drain_end(&self, until: Mono) -> Mono {
        let endpoint = self.endpoint.as_ref().filter(|_| !self.is_ordered());
        endpoint.map_or(until, |endpoint| until.max(endpoint.held_until()))
    }

    /// When its last request ended; becoming ready counts as one.
    pub(super) fn last_request(&self) -> Mono {
        self.endpoint
            .as_ref()
            .map_or(self.timings.ready, |endpoint| endpoint.last_release())
    }

    /// When it was last in use.
    pub(super) fn last_used(&self) -> Mono {
        self.last_request().max(self.last_busy)
    }

    /// Whether it used the processor at its last check.
    pub(super) fn was_busy(&self, now: Mono) -> bool {
        let health = &self.component.health;
        self.last_busy > Mono(0)
            && now.since(self.last_busy) <= health.interval + health.timeout * 2
    }

    /// The start of the idle time after which it is frozen. A thaw counts as use: the event that
    /// caused it may have been forwarded, and the next one comes soon.
    pub(super) fn awake_since(&self) -> Mono {
        self.last_used().max(self.thawed)
    }

    /// The state as the API shows it.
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
