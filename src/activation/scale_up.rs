//! Starts and thaws the instances that are missing.

use std::sync::Arc;
use std::time::Duration;

use super::instance::{Instance, State};
use super::stop_reason::StopReason;
use super::{Activation, Effect, Room};
use crate::activation::endpoints::StartTimings;
use crate::base::id::InstanceId;
use crate::base::rng::Rng;
use crate::base::time::{Mono, Now};
use crate::model::Component;
use crate::model::component::{Affinity, Kind, START_TIMEOUT};
use crate::model::event_kind::EventKind;

/// How long a start counts as one that needs a processor of its own. One that takes longer waits for
/// something else, and must not hold up others.
pub const START_SHARE: Duration = Duration::from_secs(1);

/// The least time that a start gets while nobody is served.
const START_LEAST: Duration = Duration::from_secs(60);

/// What the event log says of the second instance.
const SECOND_ADVICE: &str = "; if clients must always come back to the same instance, set affinity: \
                             cookie";

/// After an instance gave its memory to another component, the next one starts only for an event
/// that waits: earlier demand, which the plan still counts, would take the memory back.
pub(super) const EVICTED_PAUSE: Duration = Duration::from_secs(10);

/// The same pause after an operator has ended an instance. It is longer than the time for which the plan
/// counts earlier demand.
pub(super) const ORDER_PAUSE: Duration = Duration::from_secs(60);

impl Activation {
    /// Thaws and starts the instances that demand, the plan and replacements need.
    pub(super) fn scale_up(&mut self, now: Now, room: Room, rng: &mut Rng, out: &mut Vec<Effect>) {
        if !self.has_lease(now.mono) {
            return;
        }
        if self.is_exclusive() {
            if !self.is_rollout_held() {
                // Outdated and unhealthy instances go first; a successor starts when they are gone.
                self.drain_where(now.mono, &StopReason::Replaced, out, |candidate| {
                    candidate.old || candidate.unhealthy
                });
            }
            if self
                .instances
                .values()
                .any(|instance| !self.is_current(instance) || instance.is_leaving())
            {
                return;
            }
        }
        self.thaw(out);
        self.start(now, room, rng, out);
    }

    /// Thaws the instances that current events need, and those that are always warm.
    fn thaw(&mut self, out: &mut Vec<Effect>) {
        let want = self.needed_awake();
        let mut awake = self.count(|instance| instance.is_awake() && !instance.is_unhealthy());
        let bound = self.queue.bound();
        for (id, instance) in &mut self.instances {
            let is_wanted = awake < want || bound.iter().any(|(_, _, bound)| bound == id);
            if !is_wanted || instance.fingerprint != self.fingerprint {
                continue;
            }
            match instance.state {
                State::Frozen => {
                    instance.state = State::Thawing;
                    out.push(Effect::Thaw(id.clone()));
                    awake += 1;
                }
                State::Freezing { wake: false } => {
                    instance.state = State::Freezing { wake: true };
                    awake += 1;
                }
                State::Starting(_)
                | State::Ready
                | State::Freezing { wake: true }
                | State::Thawing
                | State::Draining { .. }
                | State::Stopping => {}
            }
        }
    }

    /// Starts the instances that are missing from this node's target. An event that waits here
    /// without any instance gets one at once: it was sent here because the plan would place one
    /// here, and the plan follows.
    fn start(&mut self, now: Now, mut room: Room, rng: &mut Rng, out: &mut Vec<Effect>) {
        let want = self.target_count();
        let mut present = self.present();
        let reserve = self.component.memory_reserve;
        let is_asked = !self.queue.is_empty() || self.target.is_awaited;
        let is_unasked = now.mono < self.starts_unasked && !is_asked;
        while present < want && now.mono >= self.starts.next_try() {
            if is_unasked && present >= self.min_awake() {
                return;
            }
            let size = reserve.max(self.memory.used()).max(self.target.used_memory);
            // The first instance of the cluster needs only what it reserves.
            let is_first = present + self.target.serving_elsewhere == 0;
            let needed = if is_first { 0 } else { size };
            if !self.memory.fits(reserve, needed, room) {
                return;
            }
            let is_for_demand = self.component.kind != Kind::Job && present >= self.min_awake();
            let (kept, until) = self.head_start();
            let has_head_start = now.mono < until;
            if is_for_demand && has_head_start && room.starts <= kept {
                self.next_start = Some(until);
                return;
            }
            if room.starts == 0 {
                self.next_start = Some(now.mono.after(START_SHARE));
                return;
            }
            let id = InstanceId::new(&self.component.name, rng.next_u64());
            if self.instances.contains_key(&id) {
                continue;
            }
            let replaces = self
                .instances
                .values()
                .any(|instance| self.needs_replacement(instance));
            let mut why = match self.queue.len() {
                0 if replaces => "starting: replaces an older instance".to_owned(),
                0 => format!("starting: {want} needed on this node"),
                1 => "starting: 1 request waits".to_owned(),
                count => format!("starting: {count} requests wait"),
            };
            let is_second = !replaces && present + self.target.serving_elsewhere == 1;
            let is_service = self.component.kind == Kind::Service;
            if is_second && is_service && self.component.affinity == Affinity::Auto {
                why.push_str(SECOND_ADVICE);
            }
            out.push(Effect::Note(
                Some(id.clone()),
                Some(EventKind::Starting),
                why,
            ));
            let (component, fingerprint) = (self.component_to_start(), self.fingerprint.clone());
            let started = Arc::clone(&component);
            out.push(Effect::Start(id.clone(), started, fingerprint.clone()));
            let mut instance = Instance::starting(id.clone(), component, fingerprint, now);
            let is_served_elsewhere = self.target.count == 0 && self.target.serving_elsewhere > 0;
            instance.expected_memory = size;
            instance.is_last_resort = is_served_elsewhere && self.queue.has_unforwardable();
            self.instances.insert(id, instance);
            self.memory.set_no_room(None);
            room.memory -= reserve;
            room.unused = room.unused.saturating_sub(size);
            room.starts -= 1;
            present += 1;
        }
    }

    /// How many free starts are kept from further instances, and until when. All events wait for the
    /// first instance, and it may serve them before another one is up. So one processor is free for it
    /// until it is ready, and then all are for a tenth of the time that its start took. Where other
    /// nodes serve already, nobody waits for it alone.
    fn head_start(&self) -> (usize, Mono) {
        if self.target.serving_elsewhere > 0 {
            return (0, Mono(0));
        }
        let awake = self.instances.values().filter(|one| one.is_awake());
        let Some(first) = awake.min_by_key(|one| one.timings.asked) else {
            return (0, Mono(0));
        };
        let StartTimings { asked, ready, .. } = first.timings;
        if let State::Starting(_) = first.state {
            (1, asked.after(START_SHARE))
        } else {
            let took = ready.since(asked).min(START_SHARE);
            (usize::MAX, ready.after(took / 10))
        }
    }

    /// The definition for the next instance. While a new one starts that may not run beside the old
    /// one, nobody is served, so it gets less time than by default: twice what the last one needed.
    fn component_to_start(&self) -> Arc<Component> {
        let is_usual = self.component.start_timeout == START_TIMEOUT;
        match self.starts.took_before(&self.fingerprint) {
            Some(took) if is_usual && self.is_exclusive() => {
                let mut component = Component::clone(&self.component);
                component.start_timeout = (took * 2).clamp(START_LEAST, START_TIMEOUT);
                Arc::new(component)
            }
            Some(_) | None => Arc::clone(&self.component),
        }
    }
}
