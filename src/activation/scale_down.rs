//! Stops the instances that are outdated, unhealthy, idle or too many, and freezes idle ones. One that
//! is in use drains first.

use std::sync::Arc;
use std::time::Duration;

use super::instance::{Instance, State};
use super::scale_up::ORDER_PAUSE;
use super::stop_reason::StopReason;
use super::{Activation, Effect};
use crate::base::id::InstanceId;
use crate::base::time::Mono;
use crate::model::component::Kind;
use crate::model::event_kind::EventKind;
use crate::model::node_target::NodeTarget;

/// The least time that a draining instance has to finish its events, however short the component's
/// request timeout: upgraded connections have no request timeout.
const DRAIN_LEAST: Duration = Duration::from_secs(60);

/// The drain timeout of an instance that fails its health checks and uses no processor time, if the next
/// instance can only start after its end: until then nobody is served. Kubernetes has the same default.
const DRAIN_STUCK: Duration = Duration::from_secs(30);

/// The drain timeout of an instance that an operator has ended. Nearly all requests take less, and a
/// request that hangs must not keep the instance running.
const ORDER_GRACE: Duration = Duration::from_secs(60);

/// How long an instance that was started as a last resort is kept although the plan places it on
/// another node: the next event that cannot reach that node comes soon and would start it again. As
/// long as demand is remembered.
const LAST_RESORT: Duration = Duration::from_secs(30);

/// What is known of an instance when choosing which ones to drain.
pub(super) struct Candidate<'a> {
    pub(super) id: &'a InstanceId,
    pub(super) old: bool,
    pub(super) unhealthy: bool,
    frozen: bool,
    starting: bool,
}

impl Activation {
    /// Drains outdated and unhealthy instances, one for each successor that is ready.
    pub(super) fn replace(&mut self, now: Mono, out: &mut Vec<Effect>) {
        if self.is_rollout_held() {
            return;
        }
        // An outdated instance that is frozen or still starting serves nobody, and a new event
        // should get the new definition.
        self.drain_where(now, &StopReason::Replaced, out, |candidate| {
            candidate.old && (candidate.frozen || candidate.starting)
        });
        let outdated = |instance: &&Instance| self.needs_replacement(instance);
        let replaced =
            u32::try_from(self.instances.values().filter(outdated).count()).unwrap_or(u32::MAX);
        if replaced == 0 {
            return;
        }
        let fresh =
            self.count(|instance| instance.state == State::Ready && !instance.is_unhealthy());
        let spare = if self.target.count == 0 && self.target.placed_total > 0 {
            // The plan places the component on other nodes now.
            (fresh + replaced + self.target.serving_elsewhere)
                .saturating_sub(self.target.placed_total)
        } else {
            (fresh + replaced).saturating_sub(self.target_count())
        };
        self.drain_some(spare, now, &StopReason::Replaced, out, |this, instance| {
            this.needs_replacement(instance)
        });
    }

    /// Stops the instances beyond this node's target, as soon as they are not needed any more. Returns
    /// how many stay because clients are connected to them.
    pub(super) fn scale_down(&mut self, now: Mono, out: &mut Vec<Effect>) -> u32 {
        let NodeTarget {
            count,
            placed_total: placed,
            serving_elsewhere,
            draining: leave,
            ..
        } = self.target;
        if leave && self.queue.is_empty() {
            self.drain_where(now, &StopReason::NodeEmptied, out, |candidate| {
                candidate.frozen
            });
        }
        if self.component.kind == Kind::Job {
            // A job runs to its end, wherever the plan would place it now.
            return 0;
        }
        // Instances that the plan no longer wants stay until their idle timeout: they may be needed
        // again.
        if placed == 0 && !leave && !self.is_unwanted_worker() {
            return 0;
        }
        if self.is_strict() && count == 0 && placed > 0 {
            // The other node starts its instance when none is left here.
            self.drain_where(now, &StopReason::Elsewhere, out, |_| true);
            return 0;
        }
        let ready = self.count(|instance| instance.state == State::Ready);
        let serving = self
            .instances
            .values()
            .filter(|instance| instance.state == State::Ready)
            .count();
        let serving = u32::try_from(serving)
            .unwrap_or(u32::MAX)
            .saturating_add(serving_elsewhere);
        let spare = ready
            .saturating_sub(count)
            .min(serving.saturating_sub(placed));
        if spare == 0 || (!self.queue.is_empty() && !leave) {
            return 0;
        }
        let why = match (leave, count) {
            (true, _) => StopReason::NodeEmptied,
            (false, 0) => StopReason::Elsewhere,
            (false, _) => StopReason::LowDemand,
        };
        self.drain_some(spare, now, &why, out, |this, instance| {
            let stays = instance.is_last_resort && now.since(instance.timings.ready) < LAST_RESORT;
            // Pages that are open would lose what the instance keeps for them.
            let is_free = instance.connections() == 0 || why == StopReason::NodeEmptied;
            this.is_current(instance) && is_free && (!stays || why != StopReason::Elsewhere)
        });
        let stopped = ready - self.count(|instance| instance.state == State::Ready);
        spare - stopped
    }

    /// Drains up to `limit` of the ready instances that match, first the unhealthy ones, then those
    /// with the fewest events.
    fn drain_some(
        &mut self,
        limit: u32,
        now: Mono,
        why: &StopReason,
        out: &mut Vec<Effect>,
        is_match: impl Fn(&Self, &Instance) -> bool,
    ) {
        if limit == 0 {
            return;
        }
        let ready = self
            .instances
            .values()
            .filter(|instance| instance.state == State::Ready && is_match(self, instance));
        let mut order: Vec<_> = ready
            .map(|i| {
                (
                    !i.is_unhealthy(),
                    i.connections(),
                    i.in_flight(),
                    i.id.clone(),
                )
            })
            .collect();
        order.sort();
        order.truncate(limit as usize);
        self.drain_where(now, why, out, |candidate| {
            order.iter().any(|(.., id)| id == candidate.id)
        });
    }

    /// Freezes and stops idle instances.
    pub(super) fn reap_idle(&mut self, now: Mono, out: &mut Vec<Effect>) {
        if !self.queue.is_empty() {
            return;
        }
        let (component, needed) = (Arc::clone(&self.component), self.needed_awake());
        let mut ready =
            self.count(|instance| instance.state == State::Ready && !instance.is_unhealthy());
        let mut present = self.count(|instance| !instance.is_leaving());
        for instance in self.instances.values_mut() {
            let Some(endpoint) = &instance.endpoint else {
                continue;
            };
            // `ready` and `present` do not include instances of earlier definitions.
            let counts = u32::from(instance.fingerprint == self.fingerprint);
            let serves = counts * u32::from(!instance.is_unhealthy());
            let unused = now.since(instance.last_used());
            let is_ready = instance.state == State::Ready;
            if !is_ready && instance.state != State::Frozen {
                continue;
            }
            if unused >= component.idle_timeout && present > self.target.count {
                if is_ready && !endpoint.close_if_idle() {
                    continue;
                }
                ready -= u32::from(is_ready) * serves;
                present -= counts;
                instance.state = State::Stopping;
                let why = StopReason::Unused(unused);
                out.push(Effect::Note(
                    Some(instance.id.clone()),
                    None,
                    format!("stopping: {why}"),
                ));
                instance.stop_reason = Some(why);
                out.push(Effect::Stop(
                    instance.id.clone(),
                    Arc::clone(&instance.component),
                ));
            } else if is_ready
                && !instance.unfreezable
                && component
                    .freezes_after()
                    .is_some_and(|after| now.since(instance.awake_since()) >= after)
                && ready > needed
                && endpoint.close_if_idle()
            {
                ready -= serves;
                instance.state = State::Freezing { wake: false };
                out.push(Effect::Freeze(instance.id.clone()));
            }
        }
    }

    pub(super) fn finish_drains(&mut self, now: Mono, out: &mut Vec<Effect>) {
        for instance in self.instances.values_mut() {
            let State::Draining { until, .. } = instance.state else {
                continue;
            };
            if self.trial.is_standby(&instance.id) {
                continue;
            }
            let held = instance.in_flight().saturating_add(instance.connections());
            let endpoint = instance.endpoint.as_ref();
            let is_free = endpoint.is_none_or(|one| {
                (held == 0 && one.is_closed()) || (!one.is_closed() && one.close_if_idle())
            });
            if is_free || now >= instance.drain_end(until) {
                if let Some(endpoint) = endpoint {
                    endpoint.close();
                }
                if held > 0 && !(instance.is_ordered() && self.component.kind == Kind::Job) {
                    let text =
                        format!("stopping with {held} open requests: the drain timeout is over");
                    out.push(Effect::Note(Some(instance.id.clone()), None, text));
                }
                instance.state = State::Stopping;
                out.push(Effect::Stop(
                    instance.id.clone(),
                    Arc::clone(&instance.component),
                ));
            }
        }
    }

    pub(super) fn drain_where(
        &mut self,
        now: Mono,
        why: &StopReason,
        out: &mut Vec<Effect>,
        chosen: impl Fn(&Candidate<'_>) -> bool,
    ) {
        let request_timeout = self.component.request_timeout;
        let until = match (why.is_order(), self.component.kind) {
            // The event of a job may never end, and a worker has none.
            (true, Kind::Job | Kind::Worker) => now,
            (true, Kind::Service | Kind::Function) => now.after(request_timeout.min(ORDER_GRACE)),
            (false, _) => now.after(request_timeout.max(DRAIN_LEAST)),
        };
        if why.is_order() {
            self.starts_unasked = now.after(ORDER_PAUSE);
        }
        // A program of which there is only one usually connects its clients with each other, so all
        // of them move at once.
        let is_only = self.component.max_instances.get() == 1 && why.is_patient();
        let disconnects_now = is_only
            || matches!(why, StopReason::Unneeded(_))
            || why.is_order()
            || matches!(why, StopReason::Replaced | StopReason::NoRoomForSuccessor)
                && self.is_exclusive();
        let is_exclusive = self.is_exclusive();
        for instance in self.instances.values_mut() {
            let candidate = Candidate {
                id: &instance.id,
                old: instance.fingerprint != self.fingerprint,
                unhealthy: instance.state == State::Ready && instance.is_unhealthy(),
                frozen: matches!(instance.state, State::Frozen),
                starting: matches!(instance.state, State::Starting(_)),
            };
            let drains_until = if let State::Draining { until, .. } = instance.state {
                Some(until)
            } else {
                None
            };
            // An order also shortens the time of an instance that drains for another reason.
            let is_overruled = why.is_order() && !instance.is_ordered() && drains_until.is_some();
            if (instance.is_leaving() && !is_overruled) || !chosen(&candidate) {
                continue;
            }
            if let Some(endpoint) = &instance.endpoint
                && why.is_order()
            {
                endpoint.end();
            }
            match &instance.endpoint {
                Some(endpoint) if candidate.unhealthy => endpoint.give_up(),
                Some(endpoint) if disconnects_now => endpoint.close_and_disconnect(),
                Some(endpoint) if why.is_patient() && endpoint.connections() > 0 => {
                    endpoint.drain();
                }
                Some(endpoint) => endpoint.close(),
                None => {}
            }
            let is_unhealthy =
                *why == StopReason::Replaced && candidate.unhealthy && !candidate.old;
            let why = if is_unhealthy {
                StopReason::Unhealthy
            } else {
                why.clone()
            };
            let what = match () {
                () if why.is_move() => Some(EventKind::Moved),
                // It stops at once, and that is an event of its own.
                () if !instance.is_in_use() => None,
                () => Some(EventKind::Draining),
            };
            out.push(Effect::Note(
                Some(instance.id.clone()),
                what,
                format!("draining: {why}"),
            ));
            instance.stop_reason = Some(why);
            if let State::Starting(_) = instance.state {
                out.push(Effect::Abandon(instance.id.clone()));
            }
            let is_stuck = candidate.unhealthy && is_exclusive && !instance.was_busy(now);
            let until = if is_stuck {
                until.min(now.after(DRAIN_STUCK))
            } else {
                until
            };
            let until = drains_until.map_or(until, |before| until.min(before));
            let may_be_frozen = match instance.state {
                State::Freezing { .. } | State::Frozen | State::Thawing => true,
                State::Draining { may_be_frozen, .. } => may_be_frozen,
                State::Starting(_) | State::Ready | State::Stopping => false,
            };
            instance.state = State::Draining {
                since: now,
                until,
                may_be_frozen,
            };
        }
    }
}
