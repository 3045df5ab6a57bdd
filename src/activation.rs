//! One component on this node: its instances, the events that wait for them, and what has to happen
//! next.
//!
//! A state machine without IO. [`Activation::handle`] takes a fact and a time and produces
//! [`Effect`]s; [`Activation::poll_timeout`] says when to call it again. Permits come from the
//! [`EndpointSet`], which the data plane shares. Knows nothing of HTTP, of runtimes or of other
//! components.
//!
//! Invariants: an instance is closed before it is frozen or stopped, so it gets no new event; at
//! most one start is under way per wanted instance, however many events wait; every ticket is
//! answered exactly once.

mod affinity;
mod instance;
mod lifecycle;
mod memory;
mod messages;
pub mod queue;
mod scale_down;
mod scale_up;
mod settle;
mod starts;
mod stop_reason;
mod strict;
mod target;
mod trial;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::{ComponentName, InstanceId};
use crate::model::Component;
use crate::model::failure::{Failure, Phase};
use crate::model::node_target::NodeTarget;
use crate::model::units::round_bytes;
use crate::model::volume_move::Access;

use crate::activation::endpoints::EndpointSet;
use crate::base::rng::Rng;
use crate::base::time::{Mono, Now};

use instance::{Instance, State};
use memory::Memory;
pub use messages::{Effect, Fact, InstanceView, Problem, Room};
pub use queue::Ticket;
use queue::{Queue, Waiter};
use scale_up::EVICTED_PAUSE;
pub use scale_up::START_SHARE;
use starts::Starts;
use stop_reason::StopReason;
use trial::Trial;

/// An event that arrives during the pause waits if the next start is nearer than this; otherwise it
/// is refused with the reason.
const BACKOFF_HOLD: Duration = Duration::from_millis(500);

/// An instance that drains for longer than this has a long-lasting request; its memory is no longer
/// expected to become free soon.
const MEMORY_WAIT: Duration = Duration::from_secs(1);

/// How often to check the load of a component that is in use. Demand beyond the soft target is
/// acted on within this time.
const LOAD_CHECK_BUSY: Duration = Duration::from_millis(250);

/// The same for a component that is not in use.
const LOAD_CHECK_IDLE: Duration = Duration::from_secs(1);

/// One component on this node.
#[derive(Debug)]
pub struct Activation {
    component: Arc<Component>,
    fingerprint: String,
    endpoints: Arc<EndpointSet>,
    instances: BTreeMap<InstanceId, Instance>,
    queue: Queue,
    target: NodeTarget,
    /// For a strict singleton: whether this node wants the lease, and when it ends.
    wants_lease: bool,
    singleton_lease: Option<Mono>,
    /// Forwarded events that have not ended.
    forwarded: u32,
    memory: Memory,
    starts: Starts,
    trial: Trial,
    /// When the next start is tried again, if it waits until others are done.
    next_start: Option<Mono>,
    removed: bool,
    draining: bool,
    /// When the last request was refused because of its size.
    too_large_at: Option<Mono>,
    /// The last instance that listened on another port than the assigned one. Such a program always
    /// takes the same port, so two of them cannot run side by side.
    ignored_port: Option<InstanceId>,
    /// Before this moment, an instance starts only for a waiting event or for the configured minimum,
    /// because the last instance gave its memory to another component or was ended by an operator.
    starts_unasked: Mono,
    next_load_check: Mono,
    /// When [`Activation::settle`] last ran.
    settled: Mono,
    /// The sum of `served` at the last load check.
    last_served: u64,
    /// How many more requests than by default each instance gets at once.
    extra_requests: u32,
    /// A hash of the instances and their states: now, and at the last [`Activation::take_changed`].
    state_hash: (u64, u64),
}

impl Activation {
    /// A component without instances. Nothing happens before the first [`Activation::handle`].
    pub fn new(
        component: Arc<Component>,
        fingerprint: String,
        endpoints: Arc<EndpointSet>,
    ) -> Self {
        Self {
            trial: Trial::new(endpoints.meter(&fingerprint)),
            component,
            fingerprint,
            endpoints,
            instances: BTreeMap::new(),
            queue: Queue::default(),
            target: NodeTarget::default(),
            wants_lease: false,
            singleton_lease: None,
            forwarded: 0,
            memory: Memory::default(),
            starts: Starts::default(),
            next_start: None,
            removed: false,
            draining: false,
            too_large_at: None,
            ignored_port: None,
            starts_unasked: Mono(0),
            next_load_check: Mono(0),
            settled: Mono(0),
            last_served: 0,
            extra_requests: 0,
            state_hash: (0, 0),
        }
    }

    /// The current definition.
    pub fn component(&self) -> &Arc<Component> {
        &self.component
    }

    /// The endpoints from which the data plane acquires permits.
    pub fn endpoints(&self) -> &Arc<EndpointSet> {
        &self.endpoints
    }

    /// How many events wait.
    pub fn waiting(&self) -> u32 {
        self.queue.len()
    }

    /// When the event arrived that has waited longest.
    pub fn waits_since(&self) -> Option<Mono> {
        self.queue.first_arrival()
    }

    /// Why the last start failed, if no start has succeeded since.
    pub fn problem(&self) -> Option<&Problem> {
        self.starts.problem()
    }

    /// The fingerprint of the current definition.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// How many starts of the current definition have failed in a row, without those that failed
    /// because the runtime was not available.
    pub fn failures(&self) -> u32 {
        self.starts.failures()
    }

    /// Whether the component is removed and nothing of it is left.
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
            unhealthy: instance.is_unhealthy(),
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

    /// The bytes that its instances reserve, including those that are draining or stopping.
    pub fn reserved_memory(&self) -> u64 {
        self.instances.values().fold(0, |sum, instance| {
            sum.saturating_add(instance.component.memory_reserve)
        })
    }

    /// The bytes that stopping instances will free in a moment.
    pub fn leaving(&self, now: Mono) -> u64 {
        let soon = |instance: &&Instance| {
            let is_new = matches!(instance.state, State::Draining { since, .. } if now.since(since) < MEMORY_WAIT);
            instance.state == State::Stopping || (is_new && !self.trial.is_standby(&instance.id))
        };
        let leaving = self.instances.values().filter(soon);
        leaving.fold(0, |sum, instance| {
            sum.saturating_add(instance.component.memory_reserve)
        })
    }

    /// The memory that its instances use, in bytes; at least what they reserve.
    pub fn size(&self) -> u64 {
        let sizes = self.instances.values().map(Instance::size);
        sizes.fold(0, u64::saturating_add)
    }

    /// The memory that an instance of the current definition was seen to use, in bytes.
    pub fn used_memory(&self) -> u64 {
        self.memory.used()
    }

    /// The bytes that the next start needs and that were not free.
    pub fn missing_memory(&self) -> Option<u64> {
        self.memory.missing_reserve()
    }

    /// Whether the next start waits until others are done.
    pub fn waits_to_start(&self) -> bool {
        self.next_start.is_some()
    }

    /// What the cluster's plan wants of this node.
    pub fn target(&self) -> NodeTarget {
        self.target
    }

    /// Whether it has instances that stay although the node may be drained.
    pub fn is_kept(&self) -> bool {
        !self.instances.is_empty() && self.target.count > 0 && !self.target.draining
    }

    /// What keeps this node from reaching its target, whether instances are missing or surplus;
    /// `None` if nothing does.
    pub fn waits_for(&self, now: Mono) -> Option<String> {
        let ready = |old: bool| {
            let is_match = |i: &&Instance| {
                i.state == State::Ready && (i.fingerprint != self.fingerprint) == old
            };
            self.instances.values().filter(is_match).count()
        };
        if self.is_rollout_held() && ready(true) > 0 {
            return Some("its turn in the rollout".to_owned());
        }
        if self.target.count > 0 && !self.has_lease(now) {
            return Some(
                "the votes of more than half of the nodes, which a strict singleton needs"
                    .to_owned(),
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
            return Some("the end of open connections to instances on other nodes".to_owned());
        }
        let (count, here) = (self.target.count as usize, ready(false));
        let serving = here + ready(true) + self.target.serving_elsewhere as usize;
        let is_needed = self.target.placed_total > 0
            && here > count
            && serving <= self.target.placed_total as usize;
        is_needed.then(|| {
            format!(
                "new instances on other nodes, before {} here can stop",
                here - count
            )
        })
    }

    /// Instances that may be stopped for another component, longest unused first, and last those that
    /// are not needed but have clients connected: when each was last used, its id, and the bytes
    /// that stopping it frees. As many instances as the plan wants here are kept; for a waiting
    /// event, only as many as must always be warm.
    pub fn evictable(&self, for_an_event: bool) -> Vec<(Mono, InstanceId, u64)> {
        let kept = if for_an_event {
            self.target.warm
        } else {
            self.target.count
        };
        let present = || {
            self.instances
                .values()
                .filter(|instance| !instance.is_leaving())
        };
        let is_spare = |i: &&Instance| {
            matches!(i.state, State::Ready | State::Frozen) && (!i.is_in_use() || i.is_only_open())
        };
        let last_used = |i: &Instance| {
            if i.is_in_use() {
                Mono(u64::MAX)
            } else {
                i.last_used()
            }
        };
        let mut idle: Vec<_> = present()
            .filter(is_spare)
            .map(|i| (last_used(i), i.id.clone(), i.component.memory_reserve))
            .collect();
        idle.sort();
        idle.truncate(present().count().saturating_sub(kept as usize));
        // The standby goes before all others.
        let standby = self
            .instances
            .values()
            .find(|i| self.trial.is_standby(&i.id));
        idle.extend(standby.map(|i| (Mono(0), i.id.clone(), i.component.memory_reserve)));
        idle
    }

    /// Applies a fact and does everything that is due.
    pub fn handle(
        &mut self,
        fact: Fact,
        now: Now,
        room: Room,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        self.apply(fact, now, rng, out);
        self.settle(now, room, rng, out);
    }

    /// Applies a fact without acting on it. For instances from before the daemon's start, so that
    /// all of them are known before the first decision.
    pub fn load(&mut self, fact: Fact, now: Now, rng: &mut Rng, out: &mut Vec<Effect>) {
        self.apply(fact, now, rng, out);
    }

    fn apply(&mut self, fact: Fact, now: Now, rng: &mut Rng, out: &mut Vec<Effect>) {
        match fact {
            Fact::Define(component, fingerprint) => self.define(component, fingerprint, now, out),
            Fact::Remove => {
                self.removed = true;
                self.refuse_all(&Failure::NoComponent(self.component.name.clone()), out);
            }
            Fact::Wait(waiter) => self.wait(waiter, now, out),
            Fact::Cancel(ticket) => _ = self.queue.cancel(ticket),
            Fact::Freed | Fact::Tick => {}
            Fact::Pulling(id) => self.set_phase(&id, Phase::Pull, now),
            Fact::Creating(id) => self.set_phase(&id, Phase::Start, now),
            Fact::Started(id, address, handle) => {
                self.set_phase(&id, Phase::Ready, now);
                if let Some(instance) = self.instances.get_mut(&id) {
                    instance.address = Some(address);
                    instance.handle = handle;
                }
            }
            Fact::Moved(id, address) => self.moved(id, address),
            Fact::Ready(id) => self.ready(&id, now, out),
            Fact::StartFailed {
                id,
                phase,
                reason,
                log,
            } => _ = self.start_failed(id, Problem::new(phase, reason, log, now), now, rng, out),
            Fact::NoRuntime(id, phase, reason) => {
                let problem = Problem::new(phase, reason, Vec::new(), now);
                if self.start_failed(id, problem, now, rng, out) {
                    self.starts.blame_runtime();
                }
            }
            Fact::Obstacle(id, reason) => self.obstacle(id, reason, now, out),
            Fact::Unreachable(id, reason) => {
                if let Some(instance) = self.instances.get_mut(&id) {
                    instance.is_unreachable = true;
                }
                self.obstacle(id, reason, now, out);
                if let Some(failure) = self.backoff_failure(now.mono) {
                    self.refuse_all(&failure, out);
                }
            }
            Fact::Exited {
                id,
                how,
                is_success,
                log,
            } => self.exited(id, how, is_success, log, now, rng, out),
            Fact::Frozen(id, result) => self.frozen(&id, result, out),
            Fact::Thawed(id, result) => self.thawed(&id, result, now, out),
            Fact::Stopped(id, Ok(())) => self.stopped(id, now.mono, out),
            // The instance worker tries again.
            Fact::Stopped(id, Err(reason)) => {
                let text = format!("could not be stopped: {reason}");
                out.push(Effect::Note(Some(id), None, text));
            }
            Fact::Checked(id, result) => self.checked(id, result, now, out),
            Fact::Used(id, usage) => self.used(&id, usage, now.mono, out),
            Fact::Suspect(id) => {
                if let Some(instance) = self.instances.get_mut(&id) {
                    instance.next_check = now.mono;
                }
            }
            Fact::Found {
                id,
                fingerprint,
                address,
                handle,
                frozen,
                used_until,
            } => {
                self.found(
                    id,
                    fingerprint,
                    address,
                    handle,
                    frozen,
                    used_until,
                    now,
                    out,
                );
            }
            Fact::SetTarget(target) => self.set_target(target),
            Fact::LeaseExtended(until) => self.singleton_lease = Some(until),
            Fact::TooLarge => self.too_large(now.mono, out),
            Fact::ForwardEnded => self.forwarded = self.forwarded.saturating_sub(1),
            Fact::End(id) => {
                let is_it = |candidate: &scale_down::Candidate<'_>| *candidate.id == id;
                self.drain_where(now.mono, &StopReason::Ordered, out, is_it);
            }
            Fact::Evict(id, by) => self.evict(&id, &by, now, out),
            Fact::NoRoom { left, capacity } => self.no_room(left, capacity, now, out),
            Fact::Drain => {
                self.draining = true;
                self.refuse_all(&Failure::Draining, out);
            }
        }
    }

    fn set_target(&mut self, target: NodeTarget) {
        if target.serving_elsewhere < self.target.serving_elsewhere {
            // The instances that could not be reached may be the ones that are gone now,
            // and the plan replaces those: instances started as a last resort need no
            // protection any more.
            self.instances
                .values_mut()
                .for_each(|instance| instance.is_last_resort = false);
        }
        self.target = target;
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
            self.starts.redefined();
            self.memory.set_used(0);
            self.begin_trial(&fingerprint, out);
            if !self.instances.is_empty() {
                out.push(Effect::Note(
                    None,
                    None,
                    "definition changed: instances will be replaced".to_owned(),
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
        let (before, orders) = (self.component.orders, component.orders);
        self.component = component;
        self.fingerprint = fingerprint;
        if orders.access == Access::Stale {
            // They have waited for the end of a move, and follow the volume.
            while let Some(waiter) = self.queue.pop() {
                self.forwarded = self.forwarded.saturating_add(1);
                out.push(Effect::Forward(waiter.ticket));
            }
        }
        if let Some(failure) = self.forbidden() {
            self.refuse_all(&failure, out);
        }
        if orders.ended > before.ended {
            self.drain_where(now.mono, &StopReason::Ordered, out, |_| true);
        }
    }

    /// Why no event may wait here, if an order is the reason.
    fn forbidden(&self) -> Option<Failure> {
        let Component { name, orders, .. } = &*self.component;
        if orders.is_stopped {
            return Some(Failure::Stopped(name.clone()));
        }
        (orders.access == Access::Stale).then(|| Failure::Nowhere {
            component: name.clone(),
            reason: "its volume has moved, and this node has no valid copy".to_owned(),
        })
    }

    fn wait(&mut self, waiter: Waiter, now: Now, out: &mut Vec<Effect>) {
        let component = &self.component;
        if self.removed {
            return out.push(Effect::Refuse(
                waiter.ticket,
                Failure::NoComponent(component.name.clone()),
            ));
        }
        if let Some(failure) = self.forbidden() {
            return out.push(Effect::Refuse(waiter.ticket, failure));
        }
        if self.draining {
            return out.push(Effect::Refuse(waiter.ticket, Failure::Draining));
        }
        let is_gone = |id: &InstanceId| !self.instances.get(id).is_some_and(Instance::is_known);
        if waiter.instance.as_ref().is_some_and(is_gone) {
            self.forwarded = self.forwarded.saturating_add(1);
            return out.push(Effect::Forward(waiter.ticket));
        }
        if self.target.full_elsewhere
            && !self
                .instances
                .values()
                .any(|instance| !instance.is_leaving())
        {
            self.forwarded = self.forwarded.saturating_add(1);
            return out.push(Effect::Forward(waiter.ticket));
        }
        if let Some(failure) = self.backoff_failure(now.mono) {
            return out.push(Effect::Refuse(waiter.ticket, failure));
        }
        let ticket = waiter.ticket;
        if let Err(full) = self.queue.push(waiter, component.queue_limit) {
            let open = self.instances.values().map(Instance::connections);
            let what = match open.sum::<u32>() {
                0 => full.0,
                open => format!("{}; {open} WebSockets and event streams are open", full.0),
            };
            let failure = Failure::QueueFull {
                component: component.name.clone(),
                what,
                // Nobody knows when a permit becomes free; HTTP clients wait at least a second.
                retry_after: Duration::from_secs(1),
            };
            return out.push(Effect::Refuse(ticket, failure));
        }
        // The data plane must see this before the next attempt to acquire a permit: from now on it
        // reports each permit that is released.
        self.endpoints.set_waiting(self.queue.len());
    }

    fn evict(&mut self, id: &InstanceId, by: &ComponentName, now: Now, out: &mut Vec<Effect>) {
        if self.trial.is_standby(id) {
            return self.trial.release();
        }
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
            instance.state = State::Stopping;
            let why = StopReason::Evicted(unused, by.clone());
            out.push(Effect::Note(
                Some(id.clone()),
                None,
                format!("stopping: {why}"),
            ));
            instance.stop_reason = Some(why);
            out.push(Effect::Stop(id.clone(), Arc::clone(&instance.component)));
            self.starts_unasked = now.mono.after(EVICTED_PAUSE);
        } else if instance.is_only_open() {
            let why = StopReason::Unneeded(by.clone());
            self.drain_where(now.mono, &why, out, |candidate| candidate.id == id);
            self.starts_unasked = now.mono.after(EVICTED_PAUSE);
        }
    }

    /// There is no memory for the next start. If nothing else can free any, an outdated or
    /// unhealthy instance makes room for its successor. If this node has no instance at all,
    /// waiting events are refused, so that another node can take them; those that no other node
    /// could take go on waiting.
    fn no_room(&mut self, left: u64, capacity: u64, now: Now, out: &mut Vec<Effect>) {
        let Some(reserve) = self.missing_memory() else {
            return;
        };
        let is_moving = |i: &Instance| i.is_leaving() || matches!(i.state, State::Starting(_));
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
                    &StopReason::NoRoomForSuccessor,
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
                self.refuse_all(&failure, out);
            }
            while let Some(waiter) = self.queue.pop_impatient() {
                out.push(Effect::Refuse(waiter.ticket, failure.clone()));
            }
            self.memory.set_no_room(Some(failure));
        }
    }

    /// Shows what keeps an instance from being ready.
    fn obstacle(&mut self, id: InstanceId, reason: String, now: Now, out: &mut Vec<Effect>) {
        if let Some(State::Starting(phase)) = self.instances.get(&id).map(|one| one.state) {
            out.push(Effect::Note(Some(id), None, reason.clone()));
            self.starts
                .hindered(Problem::new(phase, reason, Vec::new(), now));
        }
    }

    /// The failure for an event that arrives while starts fail and no instance is alive, or while no
    /// event can reach the instances; `None` if the event may wait.
    fn backoff_failure(&self, now: Mono) -> Option<Failure> {
        let mut alive = self.instances.values().filter(|one| !one.is_leaving());
        let is_hopeless = match alive.next() {
            None => self.starts.next_try().since(now) > BACKOFF_HOLD,
            Some(first) => first.is_unreachable && alive.all(|one| one.is_unreachable),
        };
        is_hopeless.then(|| self.starts.failure(&self.component.name, now))?
    }

    fn refuse_all(&mut self, failure: &Failure, out: &mut Vec<Effect>) {
        while let Some(waiter) = self.queue.pop() {
            out.push(Effect::Refuse(waiter.ticket, failure.clone()));
        }
    }
}

pub mod endpoints;
#[cfg(test)]
mod tests;
