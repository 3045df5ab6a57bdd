//! Manages the instances and queued events of one component on this node.
//!
//! A sans-IO state machine: [`Activation::handle`] takes an input and the current time and emits
//! [`Effect`]s; [`Activation::poll_timeout`] returns the next deadline. Permits come from the
//! [`EndpointSet`], which is shared with the data plane. Independent of HTTP, runtimes and other
//! components.
//!
//! Invariants:
//! - An instance is closed to new events before it is frozen or stopped.
//! - At most one start is in progress per desired instance, however many events are queued.
//! - Every ticket is resolved exactly once.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

mod affinity;
mod bake;
mod container;
mod instance;
mod lifecycle;
mod memory;
mod messages;
mod overload;
mod preemption;
pub mod queue;
mod reconcile;
mod scale_down;
mod scale_up;
mod sleep;
mod start_order;
mod starts;
mod stop_reason;
mod strict;
mod target;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::Component;
use maelstrom_model::bake::BakeReport;
use maelstrom_model::failover::LeaseFence;
use maelstrom_model::failure::{Failure, Phase};
use maelstrom_model::node_target::NodeTarget;
use maelstrom_model::reason::Reason;
use maelstrom_model::units::round_bytes;
use maelstrom_model::volume_move::VolumeAccess;

use crate::endpoints::EndpointSet;

use bake::BakeState;
use container::KeptContainer;
use instance::{Instance, State};
use memory::MemoryAccounting;
pub use messages::{
    ActivationInput, Effect, EffectError, Headroom, InstanceView, StartFailureDetails,
};
pub use preemption::PreemptionCandidate;
pub use queue::WaiterId;
use queue::{Queue, Waiter};
use scale_up::START_COOLDOWN;
pub use scale_up::START_SLOT_DURATION;
pub use sleep::{GateOrder, GateState, Purpose};
pub use start_order::{StartState, UnreadyDependency};
use starts::StartBackoff;
use stop_reason::StopReason;

/// During start backoff, an event is queued if the next attempt is due within this time. Otherwise
/// it is rejected with the last start error.
const MAX_BACKOFF_WAIT: Duration = Duration::from_millis(500);

/// After draining this long, an instance is assumed to have a long-running request, and its memory
/// no longer counts as about to be freed.
const MEMORY_WAIT: Duration = Duration::from_secs(1);

/// Load check interval for a busy component. Bounds the reaction time to demand above the soft
/// target.
const LOAD_CHECK_BUSY: Duration = Duration::from_millis(250);

/// Load check interval for an idle component.
const LOAD_CHECK_IDLE: Duration = Duration::from_secs(1);

/// State machine for one component on this node.
#[derive(Debug)]
pub struct Activation {
    component: Arc<Component>,
    fingerprint: String,
    endpoints: Arc<EndpointSet>,
    instances: BTreeMap<InstanceId, Instance>,
    queue: Queue,
    /// Events that wait for the project's gate to open.
    held: Queue,
    gate: GateState,
    /// The target from the placement plan, and the one in effect after the project's gate.
    planned: NodeTarget,
    target: NodeTarget,
    /// Whether this node is requesting the singleton lease. Used only if the component is a strict
    /// singleton.
    wants_lease: bool,
    singleton_lease: Option<Mono>,
    /// Forwarded events that do not count as a peer's load yet.
    forwarded: u32,
    memory: MemoryAccounting,
    /// Earliest time of the next on-demand usage sample.
    next_usage_sample: Mono,
    starts: StartBackoff,
    bake: BakeState,
    /// Retry time of a start that was deferred until other starts finish.
    next_start: Option<Mono>,
    /// See [`ActivationInput::ReserveId`].
    reserved_id: Option<(InstanceId, String)>,
    container: Option<KeptContainer>,
    removed: bool,
    draining: bool,
    /// Time of the last log entry about an oversized request.
    too_large_at: Option<Mono>,
    /// The last instance that ignored its assigned port. Such a process has a hard-coded port, so
    /// two of them cannot run side by side.
    ignored_port: Option<InstanceId>,
    /// End of the cooldown after an instance was evicted or terminated by an operator. Until then,
    /// instances start only for queued events or the configured minimum.
    start_cooldown_until: Mono,
    next_load_check: Mono,
    /// When [`Activation::reconcile`] last ran.
    last_reconciled: Mono,
    /// Total number of events served by all instances, as of the last load check.
    last_served: u64,
    /// Time since which all planned instances have been ready, including one on this node.
    at_scale_since: Option<Mono>,
    /// Hashes of the instances and their states, for change detection: the current hash, and the
    /// hash at the last [`Activation::take_changed`].
    state_hash: (u64, u64),
}

/// The order in which idle instances are evicted: surplus ones before a component's last, and those
/// with open connections at the end. Otherwise the least recently used is first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionRank {
    is_connected: bool,
    is_last: bool,
    last_used: Mono,
}

impl Activation {
    /// Creates an activation with no instances. It is inert until the first [`Activation::handle`].
    pub fn new(
        component: Arc<Component>,
        fingerprint: String,
        endpoints: Arc<EndpointSet>,
    ) -> Self {
        Self {
            bake: BakeState::new(endpoints.meter(&fingerprint)),
            component,
            fingerprint,
            endpoints,
            instances: BTreeMap::new(),
            queue: Queue::default(),
            held: Queue::default(),
            gate: GateState::default(),
            planned: NodeTarget::default(),
            target: NodeTarget::default(),
            wants_lease: false,
            singleton_lease: None,
            forwarded: 0,
            memory: MemoryAccounting::default(),
            next_usage_sample: Mono(0),
            starts: StartBackoff::default(),
            next_start: None,
            reserved_id: None,
            container: None,
            removed: false,
            draining: false,
            too_large_at: None,
            ignored_port: None,
            start_cooldown_until: Mono(0),
            next_load_check: Mono(0),
            last_reconciled: Mono(0),
            last_served: 0,
            at_scale_since: None,
            state_hash: (0, 0),
        }
    }

    /// The component's current definition.
    pub fn component(&self) -> &Arc<Component> {
        &self.component
    }

    /// The endpoints from which the data plane acquires permits.
    pub fn endpoints(&self) -> &Arc<EndpointSet> {
        &self.endpoints
    }

    /// Number of queued events.
    pub fn waiting(&self) -> u32 {
        self.queue.len()
    }

    /// Arrival time of the oldest queued event.
    pub fn waits_since(&self) -> Option<Mono> {
        self.queue.first_arrival()
    }

    /// The last start failure, until a start succeeds or the component is served without it.
    pub fn problem(&self) -> Option<&StartFailureDetails> {
        self.starts.problem()
    }

    /// The fingerprint of the current definition.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// The request counts for the component's owner, which judges the rollout.
    pub fn bake_report(&self) -> Option<BakeReport> {
        if self.removed {
            None
        } else {
            self.bake.report()
        }
    }

    /// Consecutive start failures of the current definition, excluding those caused by an
    /// unavailable runtime.
    pub fn failures(&self) -> u32 {
        self.starts.failures()
    }

    /// Whether a start of the current definition has done more than exit.
    pub fn has_run(&self) -> bool {
        self.starts.has_run
    }

    /// Whether the component is removed and has no instances or queued events left.
    pub fn is_gone(&self) -> bool {
        self.removed && self.instances.is_empty() && self.queue.is_empty()
    }

    /// Whether an instance was added or removed, or changed its state, since the last call.
    pub fn take_changed(&mut self) -> bool {
        let changed = self.state_hash.0 != self.state_hash.1;
        self.state_hash.1 = self.state_hash.0;
        changed
    }

    pub fn instance_count(&self) -> usize {
        self.instances.len()
    }

    /// The instances, in the order of their ids.
    pub fn instances(&self) -> impl Iterator<Item = InstanceView> + '_ {
        self.instances.values().map(|instance| InstanceView {
            id: instance.id.clone(),
            fingerprint: instance.fingerprint.clone(),
            state: instance.shown(),
            unhealthy: instance.is_failing(),
            address: instance.address,
            handle: instance.handle.clone(),
            started_at: instance.started_at,
            in_flight: instance.in_flight(),
            connections: instance.connections(),
            memory: instance.used_memory(),
            permits: instance.permits(),
            served: instance
                .endpoint
                .as_ref()
                .map_or(0, |endpoint| endpoint.served()),
            last_used: instance.last_used(),
        })
    }

    /// Bytes of memory reserved by all instances, including draining and stopping ones.
    pub fn reserved_memory(&self) -> u64 {
        self.reserved_by(|_| true)
    }

    /// Bytes of reserved memory that terminating instances are about to release.
    pub fn leaving(&self, now: Mono) -> u64 {
        self.reserved_by(|instance| self.is_leaving(instance, now))
    }

    fn is_leaving(&self, instance: &Instance, now: Mono) -> bool {
        let is_new = matches!(instance.state, State::Draining { since, .. } if now.since(since) < MEMORY_WAIT);
        instance.state == State::Stopping || is_new
    }

    fn reserved_by(&self, is_match: impl Fn(&Instance) -> bool) -> u64 {
        let matching = self
            .instances
            .values()
            .filter(|instance| is_match(instance));
        matching.fold(0, |sum, instance| {
            sum.saturating_add(instance.component.memory_reserve)
        })
    }

    /// Total memory usage in bytes, counting each instance as at least its reservation.
    pub fn size(&self) -> u64 {
        let sizes = self.instances.values().map(Instance::size);
        sizes.fold(0, u64::saturating_add)
    }

    /// Observed memory usage of one instance of the current definition, in bytes.
    pub fn used_memory(&self) -> u64 {
        self.memory.used
    }

    /// Memory reservation of the next start in bytes, if it did not fit.
    pub fn missing_memory(&self) -> Option<u64> {
        self.memory.missing_reserve
    }

    /// Whether the next start is deferred until other starts finish.
    pub fn waits_to_start(&self) -> bool {
        self.next_start.is_some()
    }

    /// This node's target from the cluster placement plan.
    pub fn target(&self) -> NodeTarget {
        self.target
    }

    /// Whether the component keeps instances here even if the node is being drained.
    pub fn is_kept(&self) -> bool {
        !self.instances.is_empty() && self.target.count > 0 && !self.target.draining
    }

    /// Describes what blocks this node from scaling up or down to its target, if anything.
    pub fn waits_for(&self, now: Mono) -> Option<String> {
        let ready = |old: bool| {
            let is_match = |i: &&Instance| {
                i.state == State::Ready && (i.fingerprint != self.fingerprint) == old
            };
            self.instances.values().filter(is_match).count()
        };

        if self.is_rollout_held() && ready(true) > 0 {
            return Some("this node's turn in the rollout".to_owned());
        }
        let lacks_lease = self.component.overrides.lease_fence != LeaseFence::Open;
        if self.target.count > 0 && (self.is_fenced() || lacks_lease) {
            return Some(
                "this node to sync with a majority of the nodes (override: `maelctl node unfence`)"
                    .to_owned(),
            );
        }
        if self.target.count > 0 && !self.has_lease(now) {
            return Some(
                "a quorum (a majority of the nodes), which a strict singleton requires".to_owned(),
            );
        }

        if let Some(what) = self
            .memory
            .waits_for()
            .or_else(|| self.starts.waits_for(now))
        {
            return Some(what);
        }
        if self.target.held_elsewhere > 0 {
            return Some(
                "clients to disconnect from instances on other nodes before those instances move to this node".to_owned(),
            );
        }

        let count = self.target.count as usize;
        let here = ready(false);
        let serving = here + ready(true) + self.target.serving_elsewhere as usize;
        let is_needed = self.target.placed_total > 0
            && here > count
            && serving <= self.target.placed_total as usize;
        is_needed.then(|| {
            format!(
                "replacement instances to be ready on other nodes before stopping {} of the instances on this node",
                here - count
            )
        })
    }

    /// Returns eviction candidates as (rank, ID, bytes freed). Leaves as many instances as the node
    /// target requires, or only the warm minimum if `is_urgent`: for a queued event, or for another
    /// minimum.
    pub fn evictable(&self, is_urgent: bool) -> Vec<(EvictionRank, InstanceId, u64)> {
        let kept = if is_urgent {
            self.target.warm
        } else {
            self.target.count
        };

        let present = || {
            self.instances
                .values()
                .filter(|instance| !instance.is_terminating())
        };
        let is_spare = |i: &&Instance| {
            matches!(i.state, State::Ready | State::Frozen)
                && (!i.is_in_use() || i.has_only_idle_connections())
        };
        let rank = |i: &Instance| EvictionRank {
            is_connected: i.is_in_use(),
            is_last: false,
            last_used: i.last_used(),
        };

        let mut idle: Vec<_> = present()
            .filter(is_spare)
            .map(|i| (rank(i), i.id.clone(), i.component.memory_reserve))
            .collect();
        idle.sort();

        // This index exists only if every instance is spare. Otherwise no eviction takes the last one.
        let count = present().count();
        if let Some((rank, ..)) = idle.get_mut(count.saturating_sub(1)) {
            rank.is_last = !self.target.is_last_elsewhere;
        }
        idle.truncate(count.saturating_sub(kept as usize));
        idle
    }

    /// Applies an input and reconciles.
    pub fn handle(
        &mut self,
        input: ActivationInput,
        now: Now,
        headroom: Headroom,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        self.apply(input, now, rng, out);
        self.reconcile(now, headroom, rng, out);
    }

    /// Applies an input without reconciling, so that all instances adopted at daemon startup are
    /// loaded before the first decision.
    pub fn load(&mut self, input: ActivationInput, now: Now, rng: &mut Rng, out: &mut Vec<Effect>) {
        self.apply(input, now, rng, out);
    }

    fn apply(&mut self, input: ActivationInput, now: Now, rng: &mut Rng, out: &mut Vec<Effect>) {
        match input {
            // What should run on this node.
            ActivationInput::Define(component, fingerprint) => {
                self.define(component, fingerprint, now, out)
            }
            ActivationInput::Remove => {
                self.removed = true;
                self.reject_all(&Failure::NoComponent(self.component.name.clone()), out);
            }
            ActivationInput::SetTarget(target) => self.set_target(target),
            ActivationInput::SetGate(gate) => self.gate = gate,
            ActivationInput::LeaseExtended(until) => self.singleton_lease = Some(until),
            ActivationInput::Terminate(id) => {
                self.drain_where(now.mono, &StopReason::OperatorRequest, out, |it| {
                    *it.id == id
                });
            }
            ActivationInput::Drain => {
                self.draining = true;
                self.reject_all(&Failure::Draining, out);
            }

            // Events that wait for a permit.
            ActivationInput::Wait(waiter) => self.wait(waiter, now, out),
            ActivationInput::Cancel(ticket) => self.cancel(ticket),
            ActivationInput::RejectHeld(failure) => self.reject_held(failure, out),
            ActivationInput::TooLarge => self.too_large(now.mono, out),
            ActivationInput::PeerCapacity(free) => self.forward_waiting(free, out),
            ActivationInput::ForwardEnded => self.forwarded = self.forwarded.saturating_sub(1),

            // The progress of a start.
            ActivationInput::ReserveId(next) => self.reserved_id = next,
            ActivationInput::Pulling(id) => self.set_phase(&id, Phase::Pull, now),
            ActivationInput::Creating(id) => self.set_phase(&id, Phase::Start, now),
            ActivationInput::Started(id, address, handle) => {
                self.started(&id, address, handle, now)
            }
            ActivationInput::AddressChanged(id, address) => self.address_changed(id, address),
            ActivationInput::NotReady(id, reason) => {
                self.report_not_ready(id, Phase::Ready, reason, now, out)
            }
            ActivationInput::Unhealthy(id, reason) => {
                self.report_not_ready(id, Phase::Health, reason, now, out)
            }
            ActivationInput::Unreachable(id, reason) => self.unreachable(id, reason, now, out),
            ActivationInput::Ready(id) => self.ready(&id, now, out),
            ActivationInput::ReadyButFailing(id, reason) => {
                self.ready_but_failing(id, reason, now, out)
            }

            // Failed starts, and their backoff.
            ActivationInput::DependencyUnready(id, dependency) => {
                if let Some(instance) = self.instances.get_mut(&id) {
                    instance.unready_dependency = Some(dependency);
                }
            }
            ActivationInput::StartFailed {
                id,
                phase,
                reason,
                log,
            } => {
                self.blame_container(&id);
                let problem = StartFailureDetails::new(phase, reason, log, now);
                self.start_failed(id, problem, now, rng, out);
            }
            ActivationInput::NoRuntime(id, phase, reason) => {
                let problem = StartFailureDetails::new(phase, reason, Vec::new(), now);
                if self.start_failed(id, problem, now, rng, out) {
                    self.starts.blame_runtime();
                }
            }
            ActivationInput::Retry => self.starts.retry(now.mono),
            ActivationInput::ResetBackoff => self.starts.redefined(),

            // Instances that run or have ended.
            ActivationInput::Frozen(id, result) => self.frozen(&id, result, out),
            ActivationInput::Thawed(id, result) => self.thawed(&id, result, now, out),
            ActivationInput::Suspect(id) => self.check_now(&id, now.mono),
            ActivationInput::Checked(id, result) => self.checked(id, result, now, rng, out),
            ActivationInput::Exited {
                id,
                how: exit_status,
                is_success,
                log,
            } => self.exited(id, exit_status, is_success, log, now, rng, out),
            ActivationInput::Completed(id) => self.completed(id, now.mono, out),
            ActivationInput::Stopped(id, Ok(())) => self.stopped(id, now.mono, out),
            // Only log the error, because the instance worker retries the stop.
            ActivationInput::Stopped(id, Err(reason)) => {
                let text = format!("failed to stop: {reason}");
                out.push(Effect::Log(Some(id), None, text.into()));
            }

            // What an earlier daemon has left.
            ActivationInput::Found {
                id,
                fingerprint,
                address,
                handle,
                frozen,
                started_at,
                used_until,
            } => {
                self.found(
                    id,
                    fingerprint,
                    address,
                    handle,
                    frozen,
                    started_at,
                    used_until,
                    now,
                    out,
                );
            }
            ActivationInput::Retained(id, fingerprint, handle) => {
                self.offer_container(id, fingerprint, handle)
            }

            // Memory, which the components of a node share.
            ActivationInput::UsageSampled(id, usage) => {
                self.record_usage(&id, usage, now.mono, out)
            }
            ActivationInput::SampleUsage => self.sample_usage(now.mono, out),
            ActivationInput::Evict(id, by) => self.evict(&id, &by, now, out),
            ActivationInput::Preempt(id, by) => self.preempt(&id, by, now.mono, out),
            ActivationInput::InsufficientMemory { left, capacity } => {
                self.insufficient_memory(left, capacity, now, out)
            }

            // These only need the reconciliation that follows.
            ActivationInput::PermitReleased
            | ActivationInput::StartIdle(_)
            | ActivationInput::Tick => {}
        }
    }

    /// Makes an instance's next health check due at once.
    fn check_now(&mut self, id: &InstanceId, now: Mono) {
        if let Some(instance) = self.instances.get_mut(id) {
            instance.next_check = now;
        }
    }

    fn set_target(&mut self, target: NodeTarget) {
        if target.serving_elsewhere < self.planned.serving_elsewhere {
            // Fewer instances are serving on other nodes, so the unreachable ones may be gone, and
            // the placement plan will replace them. Allow scale-down of the local instances that
            // were started as a fallback for them.
            self.instances
                .values_mut()
                .for_each(|instance| instance.is_last_resort = false);
        }
        self.endpoints.set_has_peers(target.serving_elsewhere > 0);
        self.planned = target;
    }

    fn define(
        &mut self,
        component: Arc<Component>,
        fingerprint: String,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        self.removed = false;

        if fingerprint != self.fingerprint {
            self.starts = StartBackoff::default();
            self.memory.used = 0;
            self.bake
                .begin(self.endpoints.meter(&fingerprint), now.mono);
            if !self.instances.is_empty() {
                out.push(Effect::Log(
                    None,
                    None,
                    "definition changed: instances will be replaced".into(),
                ));
            }
        }

        for instance in self
            .instances
            .values_mut()
            .filter(|instance| instance.fingerprint == fingerprint)
        {
            instance.component = Arc::clone(&component);
        }

        let before = self.component.overrides;
        let overrides = component.overrides;
        let is_started =
            overrides.completed < before.completed || (before.is_stopped && !overrides.is_stopped);
        let is_ended = overrides.ended > before.ended;
        if is_started || is_ended || component.is_completed() {
            self.starts.redefined();
        }

        if !component.sleeps_with_project() {
            // A component that no longer sleeps keeps its minimum until the plan includes it. That
            // plan may also have come first, and is not sent again.
            let gated = self.gated_target();
            if gated.count >= self.planned.count {
                self.planned = gated;
            }
            self.gate = GateState::default();
        }

        self.component = component;
        self.fingerprint = fingerprint;

        if overrides.access == VolumeAccess::Stale {
            // These events were queued during a volume move; forward them to the volume's new node.
            while let Some(waiter) = self.queue.pop().or_else(|| self.held.pop()) {
                self.forwarded = self.forwarded.saturating_add(1);
                out.push(Effect::Forward(waiter.ticket));
            }
        }

        if let Some(failure) = self.forbidden() {
            self.reject_all(&failure, out);
        }
        if is_ended {
            self.drain_where(now.mono, &StopReason::OperatorRequest, out, |_| true);
        }
    }

    /// The error to reject events with, if an operator override prevents serving them here.
    fn forbidden(&self) -> Option<Failure> {
        let Component {
            name, overrides, ..
        } = &*self.component;
        if overrides.is_stopped {
            return Some(Failure::Stopped(name.clone()));
        }
        let reason = if overrides.access == VolumeAccess::Stale {
            "the component's volume has moved, and this node has no valid copy"
        } else if overrides.lease_fence == LeaseFence::Expired {
            LeaseFence::REASON
        } else {
            return None;
        };
        Some(Failure::Nowhere {
            component: name.clone(),
            reason: reason.to_owned(),
        })
    }

    fn wait(&mut self, waiter: Waiter, now: Now, out: &mut Vec<Effect>) {
        let component = Arc::clone(&self.component);
        if self.removed {
            return out.push(Effect::Reject(
                waiter.ticket,
                Failure::NoComponent(component.name.clone()),
            ));
        }
        if let Some(failure) = self.forbidden() {
            return out.push(Effect::Reject(waiter.ticket, failure));
        }
        if self.draining {
            return out.push(Effect::Reject(waiter.ticket, Failure::Draining));
        }

        let Some(mut waiter) = self.pass_gate(waiter, out) else {
            return;
        };

        // No other node may run a bound component, so a node that forwarded the event could not
        // queue it either.
        waiter.waits_for_memory |= component.home.is_some();

        let is_gone = |id: &InstanceId| {
            !self
                .instances
                .get(id)
                .is_some_and(Instance::accepts_sticky_sessions)
        };
        if waiter.instance.as_ref().is_some_and(is_gone) {
            self.forwarded = self.forwarded.saturating_add(1);
            return out.push(Effect::Forward(waiter.ticket));
        }
        if self.target.full_elsewhere && self.instances.values().all(Instance::is_terminating) {
            self.forwarded = self.forwarded.saturating_add(1);
            return out.push(Effect::Forward(waiter.ticket));
        }

        if let Some(failure) = self.backoff_failure(now.mono) {
            return out.push(Effect::Reject(waiter.ticket, failure));
        }

        let ticket = waiter.ticket;
        if let Err(full) = self.queue.push(waiter, component.queue_limit) {
            let open = self.instances.values().map(Instance::connections);
            let what = match open.sum::<u32>() {
                0 => full.0,
                open => format!(
                    "{}; {open} WebSocket or server-sent event connections are open",
                    full.0
                ),
            };
            let failure = Failure::QueueFull {
                component: component.name.clone(),
                what,
                // The wait for a permit is unpredictable, so use the smallest useful `Retry-After`.
                retry_after: Duration::from_secs(1),
                is_shed: false,
            };
            return out.push(Effect::Reject(ticket, failure));
        }

        // Publish the queue length before the next acquire attempt, so that the data plane reports
        // every later permit release.
        self.endpoints.set_waiting(self.queue.len());
    }

    fn evict(&mut self, id: &InstanceId, by: &ComponentName, now: Now, out: &mut Vec<Effect>) {
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };

        let closed = instance.state == State::Frozen
            || (instance.state == State::Ready
                && instance
                    .endpoint
                    .as_ref()
                    .is_some_and(|endpoint| endpoint.close_if_idle()));
        if closed {
            let unused = now.mono.since(instance.last_used());
            instance.stop_idle(StopReason::Evicted(unused, by.clone()), out);
            self.start_cooldown_until = now.mono.after(START_COOLDOWN);
        } else if instance.has_only_idle_connections() {
            let reason = StopReason::Unneeded(by.clone());
            self.drain_where(now.mono, &reason, out, |candidate| candidate.id == id);
            self.start_cooldown_until = now.mono.after(START_COOLDOWN);
        }
    }

    /// Handles insufficient memory for the next start. As a last resort, drains an outdated or
    /// unhealthy instance so that its replacement fits. With no local instance, rejects queued
    /// events so that another node can serve them; events that no other node could serve stay
    /// queued.
    fn insufficient_memory(&mut self, left: u64, capacity: u64, now: Now, out: &mut Vec<Effect>) {
        let Some(reserve) = self.missing_memory() else {
            return;
        };

        let is_moving = |i: &Instance| i.is_terminating() || matches!(i.state, State::Starting(_));
        if !self.instances.values().any(is_moving) {
            let old = self
                .instances
                .values()
                .filter(|instance| self.needs_replacement(instance));
            if let Some(id) = old
                .min_by_key(|i| (i.connections(), i.in_flight()))
                .map(|i| i.id.clone())
            {
                self.drain_where(
                    now.mono,
                    &StopReason::NoMemoryForReplacement,
                    out,
                    |candidate| *candidate.id == id,
                );
            }
        }

        if self.instances.is_empty() {
            let failure = Failure::NoRoom {
                component: self.component.name.clone(),
                reserve: round_bytes(reserve),
                left: round_bytes(left),
                capacity: round_bytes(capacity),
            };
            if reserve > capacity {
                self.reject_all(&failure, out);
            }
            while let Some(waiter) = self.queue.pop_not_waiting_for_memory() {
                out.push(Effect::Reject(waiter.ticket, failure.clone()));
            }
            self.memory.failure = Some(failure);
        }
    }

    fn unreachable(&mut self, id: InstanceId, reason: String, now: Now, out: &mut Vec<Effect>) {
        if let Some(instance) = self.instances.get_mut(&id) {
            instance.is_unreachable = true;
        }
        self.report_not_ready(id, Phase::Ready, reason.into(), now, out);
        if let Some(failure) = self.backoff_failure(now.mono) {
            self.reject_all(&failure, out);
        }
    }

    /// Records and logs why a starting instance of the current definition is not ready yet.
    fn report_not_ready(
        &mut self,
        id: InstanceId,
        phase: Phase,
        reason: Reason,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        if let Some(instance) = self.instances.get(&id)
            && matches!(instance.state, State::Starting(_))
            && self.is_current(instance)
        {
            out.push(Effect::Log(Some(id), None, reason.clone()));
            self.starts
                .set_problem(StartFailureDetails::new(phase, reason, Vec::new(), now));
        }
    }

    /// Returns the error to fail fast with if starts are in backoff with no live instance, or all
    /// instances are unreachable. `None` if the event may be queued.
    fn backoff_failure(&self, now: Mono) -> Option<Failure> {
        let mut alive = self
            .instances
            .values()
            .filter(|instance| !instance.is_terminating());
        let should_fail_fast = match alive.next() {
            None => self.starts.next_try().since(now) > MAX_BACKOFF_WAIT,
            Some(first) => first.is_unreachable && alive.all(|instance| instance.is_unreachable),
        };
        if !should_fail_fast {
            return None;
        }
        self.starts.failure(&self.component.name, now)
    }

    fn reject_all(&mut self, failure: &Failure, out: &mut Vec<Effect>) {
        self.reject_held(Some(failure.clone()), out);
        while let Some(waiter) = self.queue.pop() {
            out.push(Effect::Reject(waiter.ticket, failure.clone()));
        }
    }
}

pub mod endpoints;
#[cfg(test)]
mod tests;
