//! Projects that sleep and wake as a whole.
//!
//! All components of such a project run on the project's node, so that node decides alone. It has
//! one [`Gate`] per project. This module observes the components for it, finds the memory for a
//! wake, and turns its state into an order for each activation.
//!
//! Invariants: an event from outside is served only while the gate is open, except by a job during a
//! release or after a restore. The gate closes only while there is none. A gate that is asleep is not
//! visited until something changes.

mod gate;
mod pressure;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_activation::endpoints::UsageSample;
use maelstrom_activation::{Activation, ActivationInput, GateOrder, GateState, StartState};
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_crdt::Kind;
use maelstrom_model::Component;
use maelstrom_model::component::Kind::Job;
use maelstrom_model::component::WAKE_TIMEOUT;
use maelstrom_model::failure::Failure;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::units::round_bytes;
use serde::{Deserialize, Serialize};

use super::status::{self, StatusView};
use super::{Node, Output};
pub(super) use gate::is_awaited;
use gate::{Gate, Observation};
use pressure::Pressure;

/// Minimum time between two checks of memory use, each of which visits all components.
const PRESSURE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SleepPhase {
    /// No instance has run `since` then.
    Asleep {
        since: Wall,
    },
    Waking,
    Awake,
    Stopping,
}

/// The state of a project's gate, as its node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepStatus {
    pub phase: SleepPhase,
    /// Why the last wake failed.
    pub failure: Option<String>,
}

/// What keeps a project awake, or did so last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastUse {
    /// Such as `GET /feed from 192.0.2.7`, with the time. `None` if this daemon has seen no use.
    pub by: Option<(String, Wall)>,
    /// When the project sleeps without further use. `None` unless it is awake and idle.
    pub sleeps_at: Option<Wall>,
}

impl StatusView {
    /// The state of a component's project. `None` if it does not sleep, or its node is down.
    pub fn sleep_status(&self, component: &Component) -> Option<&SleepStatus> {
        let nodes = self.sleep.get(component.sleeps_with()?)?;
        nodes.get(&component.home.as_ref()?.node)
    }

    /// Whether a component's project is asleep or on its way there, so that no instance is expected.
    /// A stopped component is not asleep, because no use wakes it.
    pub fn is_asleep(&self, component: &Component) -> bool {
        let phase = self.sleep_status(component).map(|status| status.phase);
        matches!(
            phase,
            Some(SleepPhase::Asleep { .. } | SleepPhase::Stopping)
        ) && !component.overrides.is_stopped
    }
}

/// The projects that sleep, including those of other nodes.
#[derive(Debug, Default)]
pub(super) struct SleepingProjects {
    all: BTreeMap<ProjectName, SleepingProject>,
    /// Those that the next pass visits: all that have changed, and all that are not asleep here.
    active: BTreeSet<ProjectName>,
    next_pressure_check: Mono,
}

#[derive(Debug, Default)]
struct SleepingProject {
    /// The components that have an activation here. Each pass drops those that have left.
    members: BTreeSet<ComponentName>,
    /// `None` until the first pass, and while no member belongs on this node.
    gate: Option<Gate>,
}

impl SleepingProjects {
    /// Schedules a visit to the project of a component that has changed, or has got an event.
    pub(super) fn touch(&mut self, component: &Component) {
        if let Some(name) = component.sleeps_with() {
            let project = self.all.entry(name.clone()).or_default();
            project.members.insert(component.name.clone());
            self.active.insert(name.clone());
        }
    }

    pub(super) fn touch_all(&mut self) {
        self.active.extend(self.all.keys().cloned());
    }

    fn gate(&mut self, name: &ProjectName) -> Option<&mut Gate> {
        self.all.get_mut(name)?.gate.as_mut()
    }

    /// The projects that may be put to sleep, with their last use, the longest-idle first.
    fn idle(&self) -> Vec<(Mono, ProjectName)> {
        let mut idle: Vec<_> = self
            .gates()
            .filter_map(|(name, gate)| Some((gate.idle_since()?, name.clone())))
            .collect();
        idle.sort();
        idle
    }

    fn gates(&self) -> impl Iterator<Item = (&ProjectName, &Gate)> {
        let active = self.active.iter();
        active.filter_map(|name| Some((name, self.all.get(name)?.gate.as_ref()?)))
    }
}

impl Node {
    /// Advances the active gates. Returns whether an activation got an order.
    pub(super) fn run_gates(&mut self, now: Now) -> bool {
        if !self.has_planned {
            return false;
        }

        let names: Vec<_> = self.projects.active.iter().cloned().collect();
        for name in &names {
            self.advance_gate(name, now);
        }
        let mut made_progress = self.share_memory(now);
        for name in &names {
            made_progress |= self.give_orders(name, now);
        }
        made_progress
    }

    /// `None` unless the project sleeps on this node.
    pub fn last_use(&self, name: &ProjectName, now: Now) -> Option<LastUse> {
        let gate = self.projects.all.get(name)?.gate.as_ref()?;
        let idle = self
            .members(name)
            .filter_map(|it| it.component().sleep_after)
            .max()?;
        let left = gate
            .idle_since()
            .map(|since| since.after(idle).since(now.mono));

        Some(LastUse {
            by: gate.used_by.as_ref().map(|(by, at)| (by.to_string(), *at)),
            sleeps_at: left.map(|left| now.wall.after(left)),
        })
    }

    fn members(&self, name: &ProjectName) -> impl Iterator<Item = &Activation> {
        let project = self.projects.all.get(name).into_iter();
        let members = project.flat_map(|project| &project.members);
        members.filter_map(|member| self.instances.get(member))
    }

    /// Whether a member belongs on this node. A drain that empties the node leaves none.
    fn hosts(&self, member: &Activation) -> bool {
        let home = member.component().home.as_ref();
        let is_emptied = self.mode == (NodeMode::Draining, false) && !self.must_empty;
        home.is_some_and(|home| home.node == self.me) && !is_emptied
    }

    /// Returns `None` if no member belongs on this node.
    fn observe(&self, name: &ProjectName, now: Mono) -> Option<Observation> {
        let mut seen = None;
        for member in self.members(name).filter(|member| self.hosts(member)) {
            let seen: &mut Observation = seen.get_or_insert_default();
            let component = member.component();
            seen.idle = seen.idle.max(component.sleep_after.unwrap_or_default());

            let usage = member.endpoints().usage.sample();
            if usage > seen.usage {
                seen.usage = usage;
                seen.used_by = member.endpoints().usage.latest();
            }
            seen.cause = seen.cause.take().or_else(|| member.wake_cause().cloned());
            // A successor adopts the instances, and would restart those that had stopped.
            seen.is_busy |= member.postpones_sleep() || self.keeps_instances;
            seen.has_instances |= member.instance_count() > 0;

            let state = member.start_state(now);
            if member.awake_count() > 0 && !matches!(state, StartState::Ready(_)) {
                seen.unready.insert(component.name.clone(), state);
            }
        }

        let mut seen = seen?;
        if seen.cause.is_none() && self.definitions.is_releasing(name) {
            seen.cause = Some("a release".into());
            seen.is_update = self.definitions.is_updating(name);
        }
        Some(seen)
    }

    fn advance_gate(&mut self, name: &ProjectName, now: Now) {
        if let Some(project) = self.projects.all.get_mut(name) {
            project.members.retain(|member| {
                let activation = self.instances.get(member);
                activation.is_some_and(|it| it.component().sleeps_with() == Some(name))
            });
        }

        let seen = self.observe(name, now.mono);
        let Some(project) = self.projects.all.get_mut(name) else {
            return;
        };
        let Some(seen) = seen else {
            project.gate = None;
            return;
        };

        let gate = project
            .gate
            .get_or_insert_with(|| Gate::new(seen.has_instances, now));
        let report = gate.handle(&seen, now);
        if let Some(reason) = gate.expiry(&seen, now.mono) {
            self.put_to_sleep(name, reason, now);
        }
        if let Some((kind, text)) = report {
            self.outputs
                .push_back(Output::Project(name.clone(), kind, text));
        }
    }

    /// Closes an idle project's gate, unless an event has slipped in since it was observed.
    fn put_to_sleep(&mut self, name: &ProjectName, reason: String, now: Now) {
        for member in self.members(name) {
            member.endpoints().usage.set_open(false);
        }

        let seen = self.observe(name, now.mono);
        if let Some((seen, gate)) = seen.zip(self.projects.gate(name)) {
            gate.handle(&seen, now);
            if seen.usage == UsageSample::Unused {
                gate.sleep(reason, &seen);
            }
        }
    }

    /// Finds memory for wakes and for starts that lack it. Returns whether a wake began or failed.
    fn share_memory(&mut self, now: Now) -> bool {
        let gates = self.projects.gates();
        let waiting: Vec<_> = gates
            .filter(|(_, gate)| gate.needs_memory())
            .map(|(name, _)| name.clone())
            .collect();
        let mut made_progress = false;
        for name in waiting {
            let bytes = self.members(&name).map(minimum_memory).sum();
            let found = self.make_room(bytes, name.as_str(), Some(&name), now);
            made_progress |= found.is_ok();
            let gate = self.projects.gate(&name);
            if gate.is_some_and(|gate| gate.handle_memory(found, now)) {
                made_progress = true;
                // The orders carry the reason with which the events are rejected.
                self.give_orders(&name, now);
                let members = self.members(&name).map(|it| it.component().name.clone());
                for member in members.collect::<Vec<_>>() {
                    self.instances
                        .handle(member, ActivationInput::RejectHeld(None), now);
                }
            }
        }

        if made_progress || self.projects.next_pressure_check <= now.mono {
            self.projects.next_pressure_check = now.mono.after(PRESSURE_INTERVAL);
            self.relieve_pressure(now);
        }

        let has_idle = self
            .projects
            .gates()
            .any(|(_, gate)| gate.idle_since().is_some());
        if has_idle {
            let short = self.instances.short_of_memory().filter_map(|it| {
                let wanted = it.kept_memory(now.mono) + it.missing_memory()?;
                let bytes = wanted.saturating_sub(self.committed_memory(it, now.mono));
                Some((it.component().clone(), bytes))
            });
            for (component, bytes) in short.collect::<Vec<_>>() {
                let own = component.sleeps_with();
                // The activation reports a shortage that remains.
                _ = self.make_room(bytes, component.name.as_str(), own, now);
            }
        }

        let gates = self.projects.gates();
        let leaving = gates.filter(|(_, gate)| !gate.runs() || gate.idle_since().is_some());
        let members = leaving.flat_map(|(name, _)| self.members(name));
        let bytes = members.map(|it| it.kept_memory(now.mono)).sum();
        self.instances.set_reclaimable(bytes);
        made_progress
    }

    /// Puts idle projects to sleep ahead of need. The last one that is awake stays so, because its
    /// next use would only take the same memory again.
    fn relieve_pressure(&mut self, now: Now) {
        let awake = self
            .projects
            .gates()
            .filter(|(_, gate)| gate.runs())
            .count();

        let mut idle = self.projects.idle();
        idle.truncate(awake.saturating_sub(1));
        for (since, name) in idle {
            if !self.pressure(now.mono).evicts(now.mono.since(since)) {
                return;
            }
            self.put_to_sleep(&name, "its node is short of memory".to_owned(), now);
        }
    }

    fn pressure(&self, now: Mono) -> Pressure {
        let mut pressure = Pressure {
            capacity: self.instances.capacity(),
            ..Pressure::default()
        };
        for other in self.instances.iter() {
            // Idle instances that a start may evict do not count.
            if !other.component().sleeps_with_project() && other.kept_memory(now) > 0 {
                pressure.used += other.size();
            }
        }

        for (name, project) in &self.projects.all {
            let reserved = |it| self.committed_memory(it, now).max(minimum_memory(it));
            let size = u64::max(
                self.members(name).map(reserved).sum(),
                self.members(name).map(measured_memory).sum(),
            );
            match &project.gate {
                Some(gate) if gate.runs() => pressure.used += size,
                Some(_) => pressure.asleep.push(size),
                None => {}
            }
        }
        pressure
    }

    /// Bytes that a component keeps, or is about to reserve because its project is awake.
    fn committed_memory(&self, activation: &Activation, now: Mono) -> u64 {
        let Some(name) = activation.component().sleeps_with() else {
            return activation.kept_memory(now);
        };
        let gate = self.projects.all.get(name).and_then(|it| it.gate.as_ref());
        if gate.is_some_and(Gate::runs) {
            activation.kept_memory(now).max(minimum_memory(activation))
        } else {
            0
        }
    }

    /// Puts the longest-idle projects other than `own` to sleep, until `bytes` will be free for
    /// `user`. If they do not suffice, leaves all awake and returns the reason.
    fn make_room(
        &mut self,
        bytes: u64,
        user: &str,
        own: Option<&ProjectName>,
        now: Now,
    ) -> Result<(), String> {
        let committed = |activation| self.committed_memory(activation, now.mono);
        let capacity = self.instances.capacity();
        let mut taken: u64 = self.instances.iter().map(committed).sum();

        let mut idle = self.projects.idle();
        idle.retain(|(_, name)| Some(name) != own);
        let size = |name| self.members(name).map(committed).sum::<u64>();
        taken -= idle.iter().map(|(_, name)| size(name)).sum::<u64>();

        if taken + bytes <= capacity {
            // Spare each project that still fits, beginning with the one that was used last.
            let mut victims = Vec::new();
            for (_, name) in idle.iter().rev() {
                if taken + size(name) + bytes <= capacity {
                    taken += size(name);
                } else {
                    victims.push(name.clone());
                }
            }

            for name in &victims {
                self.put_to_sleep(name, format!("its memory was needed for {user}"), now);
            }
            let mut gates = self.projects.gates();
            if !gates.any(|(name, gate)| gate.runs() && victims.contains(name)) {
                return Ok(());
            }
        }

        let [bytes, taken, capacity] = [bytes, taken, capacity].map(round_bytes);
        Err(format!(
            "it needs {bytes} of memory, but what is in use reserves {taken} of the node's {capacity}"
        ))
    }

    /// The members that a wake leaves to the release in progress, which would replace them at once.
    /// A visitor does not wait for that.
    fn outgoing(&self, name: &ProjectName) -> BTreeSet<ComponentName> {
        let services = || self.members(name).filter(|it| it.component().kind != Job);
        if services().any(|it| it.wake_cause().is_some() || it.waiting() > 0) {
            return BTreeSet::new();
        }

        // The definitions show a change before the node is told of it.
        let is_stale = |member: &Activation| {
            let current = self.definitions.component(&member.component().name);
            current.is_some_and(|(_, fingerprint)| fingerprint != member.fingerprint())
        };
        services()
            .filter(|it| matches!(it.gate().order, GateOrder::Keep | GateOrder::Stop))
            .filter(|it| self.definitions.is_outgoing(&it.component().name) || is_stale(it))
            .map(|it| it.component().name.clone())
            .collect()
    }

    /// Publishes a gate's state, and passes it to the activations. Returns whether one got an order.
    fn give_orders(&mut self, name: &ProjectName, now: Now) -> bool {
        let gate = self.projects.all.get(name).and_then(|it| it.gate.as_ref());
        let runs = |member: &Activation| gate.is_some_and(Gate::runs) && self.hosts(member);
        let leaving: Vec<_> = self
            .members(name)
            .filter(|it| !runs(it) && it.instance_count() > 0)
            .map(|it| it.component().name.clone())
            .collect();
        let clients = self.definitions.stop_order(&leaving);

        let waking = gate.and_then(|gate| gate.waking_for(now.mono));
        let outgoing = waking.map(|_| self.outgoing(name)).unwrap_or_default();
        // These start only after a job, which therefore waits for just the others.
        let follows_job = |member: &Activation| {
            let name = &member.component().name;
            outgoing.contains(name) || self.definitions.awaits_job(name)
        };
        let admits_jobs = waking.is_some()
            && self.members(name).any(follows_job)
            && (waking >= Some(WAKE_TIMEOUT)
                || self.members(name).all(|it| {
                    follows_job(it) || !is_awaited(it.start_state(now.mono), Duration::ZERO)
                }));

        let mut inputs = Vec::new();
        for member in self.members(name) {
            let component = member.component().name.clone();
            let is_needed = clients.get(&component).is_some_and(|all| !all.is_empty());
            let order = match runs(member) {
                true if gate.is_some_and(Gate::is_open) => GateOrder::Open,
                true if admits_jobs && member.component().kind == Job => GateOrder::Open,
                true if outgoing.contains(&component) => GateOrder::Keep,
                true => GateOrder::Run,
                false if is_needed && !mutants::is(Mutant::SleepsOutOfOrder) => GateOrder::Keep,
                false => GateOrder::Stop,
            };

            member.endpoints().usage.set_open(order == GateOrder::Open);
            let failure = gate.and_then(Gate::failure).cloned();
            let state = GateState { order, failure };
            if *member.gate() != state {
                inputs.push((component.clone(), ActivationInput::SetGate(state)));
            }
            if member.wake_cause().is_some() && !self.hosts(member) {
                let failure = Failure::Nowhere {
                    component: component.clone(),
                    reason: "its project does not run on this node".to_owned(),
                };
                inputs.push((component, ActivationInput::RejectHeld(Some(failure))));
            }
        }

        let is_quiet = leaving.is_empty() && inputs.is_empty() && gate.is_none_or(Gate::is_asleep);
        self.publish_sleep(name, gate.map(Gate::status));
        if self.members(name).next().is_none() {
            self.projects.all.remove(name);
        }
        if is_quiet {
            self.projects.active.remove(name);
        }

        let has_orders = !inputs.is_empty();
        for (member, input) in inputs {
            self.instances.handle(member.clone(), input, now);
            // An open gate moves the held events to the queue. The plan must learn of that demand,
            // because a strict singleton starts only where it is planned.
            self.publish_load(&member, now.mono);
        }
        has_orders
    }

    fn publish_sleep(&mut self, name: &ProjectName, status: Option<SleepStatus>) {
        let view = self.view.status();
        let known = view.sleep.get(name).and_then(|nodes| nodes.get(&self.me));
        let is_new = known != status.as_ref();
        drop(view);

        if is_new {
            let row = status.as_ref().and_then(status::row);
            self.publish(Kind::SLEEP, name.as_str(), row);
            self.view.status_mut().set_sleep(name, self.me, status);
            if self.view.leases().contains_key(name) {
                self.outputs.push_back(Output::SleepChanged);
            }
        }
    }
}

/// Bytes that a member reserves while its project is awake.
fn minimum_memory(member: &Activation) -> u64 {
    let reserve = member.component().memory_reserve;
    reserve.saturating_mul(member.awake_count().into())
}

/// Bytes that a member uses while its project is awake, by its last measurement.
fn measured_memory(member: &Activation) -> u64 {
    let count = u64::max(member.awake_count().into(), member.instance_count() as u64);
    member.used_memory().saturating_mul(count)
}
