//! Scale-up: thaws and starts instances to reach the node's target.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::component::{Affinity, Kind};
use maelstrom_model::event_kind::EventKind;

use super::instance::{Instance, State};
use super::stop_reason::StopReason;
use super::{Activation, Effect, Headroom};
use crate::endpoints::StartTimings;

/// Maximum time for which a start occupies a start slot, so that a slow one does not block all others.
pub const START_SLOT_DURATION: Duration = Duration::from_secs(1);

/// Hint added to the event log when a second instance starts.
const AFFINITY_HINT: &str = "; if this service needs sticky sessions, set `affinity: cookie`";

/// Cooldown after an instance is evicted or terminated by an operator, during which only queued events
/// trigger starts. Longer than the autoscaler's demand window, so that past demand does not restart
/// the instance and evict others for it.
pub(super) const START_COOLDOWN: Duration = Duration::from_secs(60);

impl Activation {
    /// Thaws and starts instances to satisfy demand, placement and pending replacements.
    pub(super) fn scale_up(
        &mut self,
        now: Now,
        headroom: Headroom,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        if !self.has_lease(now.mono) {
            return;
        }

        if self.is_exclusive() {
            if !self.is_rollout_held() {
                // Stop-first: replacements start only after outdated and unhealthy instances have
                // exited.
                self.drain_where(now.mono, &StopReason::Replaced, out, |candidate| {
                    candidate.old || candidate.unhealthy
                });
            }
            if self
                .instances
                .values()
                .any(|instance| !self.is_current(instance) || instance.is_terminating())
            {
                return;
            }
        }

        self.thaw(out);
        self.start(now, headroom, rng, out);
    }

    /// Thaws enough instances for the current load and the warm minimum.
    pub(super) fn thaw(&mut self, out: &mut Vec<Effect>) {
        let want = self.needed_awake();
        // A thaw is faster than a start, so no event should wait for one that is under way.
        let mut awake = self.count(|it| {
            it.is_awake() && !it.is_unhealthy() && !matches!(it.state, State::Starting(_))
        });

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

    /// Starts instances up to this node's target. If an event is queued and there is no instance,
    /// starts one without waiting for the placement plan, since the event was routed to the node
    /// that the plan would choose.
    fn start(&mut self, now: Now, mut headroom: Headroom, rng: &mut Rng, out: &mut Vec<Effect>) {
        let want = self.target_count();
        let mut present = self.present();
        let reserve = self.component.memory_reserve;
        let has_demand = !self.queue.is_empty() || self.target.is_awaited;
        let is_cooling_down = now.mono < self.start_cooldown_until && !has_demand;
        let limit = self.surge_limit(want);

        while present < limit && now.mono >= self.starts.next_try() {
            if is_cooling_down && present >= self.min_awake() {
                return;
            }

            let size = reserve.max(self.memory.used).max(self.target.used_memory);
            // The first instance in the cluster only needs its reservation to fit.
            let is_first = present + self.target.serving_elsewhere == 0;
            let needed = if is_first { 0 } else { size };
            if !self.memory.fits(reserve, needed, headroom) {
                return;
            }

            let is_for_demand = self.component.kind != Kind::Job && present >= self.min_awake();
            let (kept, until) = self.head_start();
            let has_head_start = now.mono < until;
            if is_for_demand && has_head_start && headroom.starts <= kept {
                self.next_start = Some(until);
                return;
            }
            if headroom.starts == 0 {
                self.next_start = Some(now.mono.after(START_SLOT_DURATION));
                return;
            }

            let Some(id) = self.next_id(rng) else {
                return;
            };
            if self.instances.contains_key(&id) {
                continue;
            }

            let replaces = self
                .instances
                .values()
                .any(|instance| self.needs_replacement(instance));
            let mut reason = match self.queue.len() {
                0 if replaces => "starting: replacing an older instance".to_owned(),
                0 => format!("starting: scaling up (desired instances on this node: {want})"),
                1 => "starting: 1 request queued".to_owned(),
                count => format!("starting: {count} requests queued"),
            };
            let is_second = !replaces && present + self.target.serving_elsewhere == 1;
            let is_service = self.component.kind == Kind::Service;
            if is_second && is_service && self.component.affinity == Affinity::Auto {
                reason.push_str(AFFINITY_HINT);
            }
            out.push(Effect::Log(
                Some(id.clone()),
                Some(EventKind::Starting),
                reason.into(),
            ));

            let component = Arc::clone(&self.component);
            let fingerprint = self.fingerprint.clone();
            let started = Arc::clone(&component);
            out.push(Effect::Start(id.clone(), started, fingerprint.clone()));
            let mut instance = Instance::starting(id.clone(), component, fingerprint, now);
            let is_served_elsewhere = self.target.count == 0 && self.target.serving_elsewhere > 0;
            instance.expected_memory = size;
            instance.is_last_resort = is_served_elsewhere && self.queue.has_unforwardable();
            self.instances.insert(id, instance);

            self.memory.failure = None;
            headroom.memory -= reserve;
            headroom.unused = headroom.unused.saturating_sub(size);
            headroom.starts -= 1;
            present += 1;
        }
    }

    /// Caps the number of current instances during a rollout, so that replicas that share a volume
    /// are replaced one at a time (`maxSurge: 1` in Kubernetes). They all run on this node, which
    /// may not have the capacity for twice as many.
    fn surge_limit(&self, want: u32) -> u32 {
        if !self.component.has_shared_writes()
            || self.component.kind == Kind::Job
            || self.is_rollout_held()
        {
            return want;
        }

        let instances = self.instances.values();
        let outdated = instances
            .filter(|instance| instance.state == State::Ready && !self.is_current(instance));
        let outdated = u32::try_from(outdated.count()).unwrap_or(u32::MAX);
        want.saturating_sub(outdated).saturating_add(1).min(want)
    }

    /// Returns the number of concurrent-start slots reserved for the first instance, and the time
    /// the reservation ends.
    ///
    /// On a cold start all events wait for the first instance, which may serve them before a second
    /// is ready. One CPU is therefore reserved until the first instance is ready, then all CPUs for
    /// a tenth of its startup duration. Nothing is reserved if other nodes are already serving.
    fn head_start(&self) -> (usize, Mono) {
        if self.target.serving_elsewhere > 0 {
            return (0, Mono(0));
        }

        let awake = self
            .instances
            .values()
            .filter(|instance| instance.is_awake());
        let Some(first) = awake.min_by_key(|instance| instance.timings.asked) else {
            return (0, Mono(0));
        };

        let StartTimings { asked, ready, .. } = first.timings;
        if let State::Starting(_) = first.state {
            (1, asked.after(START_SLOT_DURATION))
        } else {
            let took = ready.since(asked).min(START_SLOT_DURATION);
            (usize::MAX, ready.after(took / 10))
        }
    }
}
