//! Bake time of the current revision on this node: its stage and the standby.
//!
//! The standby is one old instance whose stop is deferred. It gets no regular traffic, but the
//! proxy retries on it the GET requests that the new revision fails. The client still gets a
//! response, and the outcome shows whether a rollback would help.

use std::sync::Arc;
use std::time::Duration;

use super::instance::{Instance, State};
use super::stop_reason::StopReason;
use super::{Activation, Effect};
use crate::activation::endpoints::Endpoint;
use crate::base::id::InstanceId;
use crate::base::time::Mono;
use crate::model::component::{Kind, Singleton};
use crate::model::event_kind::EventKind;
use crate::model::trial::{
    Stage, TRIAL_ANSWERS, TRIAL_MAX, TrialReport, Usual, is_too_many, is_unusual,
};
use crate::model::units::format_duration;
use crate::model::volume_move::Access;
use crate::observe::metrics::Meter;

/// Time from the first response until [`Stage::Counting`]. `LONG` is the equivalent for
/// [`Stage::Long`].
const WARM_UP: Duration = Duration::from_secs(20);
const LONG: Duration = Duration::from_secs(300);

/// Successful responses required to pass the bake when the error rate is normal.
const GOOD_ANSWERS: u64 = 5;

/// Maximum standby lifetime, as a multiple of `rollout.trial`, while it serves requests that the
/// new revision fails.
const STANDBY_FACTOR: u32 = 5;

#[derive(Debug)]
pub(super) struct Trial {
    /// The meter of the current revision.
    meter: Arc<Meter>,
    /// Fingerprint and error rate of the baseline revision.
    before: (String, Usual),
    first_answer: Option<Mono>,
    stage: Stage,
    /// The standby instance and the time it was chosen.
    standby: Option<(InstanceId, Mono)>,
    /// Whether a standby may still be chosen. Each bake has at most one.
    may_keep: bool,
}

impl Trial {
    pub(super) fn new(meter: Arc<Meter>) -> Self {
        meter.reset_tally();
        Self {
            meter,
            before: Default::default(),
            first_answer: None,
            stage: Stage::WarmUp,
            standby: None,
            may_keep: true,
        }
    }

    pub(super) fn is_standby(&self, id: &InstanceId) -> bool {
        self.standby
            .as_ref()
            .is_some_and(|(standby, _)| standby == id)
    }

    /// Releases the standby so that it can be stopped.
    pub(super) fn release(&mut self) {
        self.standby = None;
    }
}

impl Activation {
    /// The bake report for the component's owner node. `None` before the first response.
    pub fn trial_report(&self) -> Option<TrialReport> {
        let Trial { meter, stage, .. } = &self.trial;
        let tally = meter.tally();
        let is_on = !self.component.rollout.trial.is_zero() && !self.removed;
        (is_on && tally.answers() > 0).then(|| TrialReport {
            version: self.fingerprint.clone(),
            stage: *stage,
            tally,
            before: self.trial.before.0.clone(),
            usual: self.trial.before.1,
        })
    }

    /// The time since the current revision's first response. `None` without a ready instance, because no
    /// timer would then refresh what the caller derives from it.
    pub fn bake_age(&self, now: Mono) -> Option<Duration> {
        let first = self
            .trial
            .first_answer
            .filter(|_| self.trial.stage != Stage::Over)?;
        (self.count(|one| one.state == State::Ready) > 0).then(|| now.since(first))
    }

    /// Starts the bake time of another revision. On a rollback to the standby's revision, the
    /// standby returns to service.
    pub(super) fn begin_trial(&mut self, fingerprint: &str, out: &mut Vec<Effect>) {
        let next = Trial::new(self.endpoints.meter(fingerprint));
        let last = std::mem::replace(&mut self.trial, next);
        let (tally, (before, usual)) = (last.meter.tally(), last.before);
        let is_in_doubt =
            last.stage != Stage::Over && is_unusual(tally.failed, tally.answers(), usual.share());
        if is_in_doubt && !before.is_empty() {
            // A failing revision is unfit as baseline or standby, so inherit the ones it had.
            (self.trial.before, self.trial.may_keep) = ((before, usual), false);
            self.trial.standby.clone_from(&last.standby);
        } else {
            self.trial.before = (last.meter.fingerprint.clone(), last.meter.usual());
        }
        let standby = last.standby.and_then(|(id, _)| self.instances.get_mut(&id));
        if let Some(standby) =
            standby.filter(|one| one.fingerprint == fingerprint && is_replaced(one))
            && let Some(endpoint) = &standby.endpoint
        {
            endpoint.open();
            (standby.state, standby.stop_reason) = (State::Ready, None);
            let text = "serves again: its revision is back".to_owned();
            out.push(Effect::Note(
                Some(standby.id.clone()),
                Some(EventKind::Ready),
                text,
            ));
        }
    }

    /// Advances the bake stage and keeps or releases the standby.
    pub(super) fn continue_trial(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let (length, usual) = (self.component.rollout.trial, self.trial.before.1);
        let Trial {
            meter,
            stage,
            first_answer,
            standby,
            ..
        } = &mut self.trial;
        let tally = meter.tally();
        if *stage != Stage::Over && tally.answers() > 0 {
            let age = now.since(*first_answer.get_or_insert(now));
            let (failed, all, share) = (tally.failed, tally.answers(), usual.share());
            // The longer the bake, the more likely an unrelated outage is mistaken for a bad
            // release.
            let has_passed = (tally.good >= GOOD_ANSWERS && !is_unusual(failed, all, share))
                || (all >= TRIAL_ANSWERS && !is_too_many(failed, all, share));
            if *stage == Stage::WarmUp && age >= WARM_UP.min(length / 2) {
                *stage = Stage::Counting;
                if tally.good > 0 {
                    meter.forget_failures();
                }
            } else if age >= TRIAL_MAX || (age >= length && standby.is_none() && has_passed) {
                *stage = Stage::Over;
            } else if age >= LONG {
                *stage = Stage::Long;
            }
        }
        let is_of_use = tally.asked > tally.failed_too;
        let stays = length.saturating_mul(if is_of_use { STANDBY_FACTOR } else { 1 });
        let may_keep = self.may_have_standby();
        self.trial.standby.take_if(|(id, since)| {
            let is_over = now.since(*since) >= stays;
            !may_keep || is_over || !self.instances.get(id).is_some_and(is_replaced)
        });
        if may_keep && self.trial.may_keep {
            self.choose_standby(now, out);
        }
        let standby = self
            .trial
            .standby
            .as_ref()
            .and_then(|(id, _)| self.instances.get(id));
        self.endpoints
            .set_standby(standby.and_then(|one| one.endpoint.as_ref()));
    }

    /// Whether an old instance may run beside the new ones, and one of those could fail a request.
    fn may_have_standby(&self) -> bool {
        let component = &self.component;
        let is_alone = component.max_instances.min(component.max_per_node).get() == 1
            || component.is_global
            || component.singleton != Singleton::No;
        let is_ending = self.removed || self.draining || self.target.draining;
        let is_open = !component.orders.is_stopped && component.orders.access == Access::Open;
        component.kind == Kind::Service
            && !component.rollout.trial.is_zero()
            && is_open
            && !(is_alone || is_ending || self.is_exclusive() || self.memory.is_short())
            && self.instances.values().any(|one| one.state == State::Ready)
    }

    /// Picks as standby an instance that was just replaced and whose revision served successfully.
    fn choose_standby(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let is_good = |endpoint: &Arc<Endpoint>| {
            let tally = endpoint.meter.tally();
            endpoint.meter.has_visitors() && tally.good >= tally.failed
        };
        let is_fit = |one: &&Instance| {
            matches!(one.state, State::Draining { since, may_be_frozen: false, .. } if since == now)
                && is_replaced(one)
                && !(self.is_current(one) || one.is_unhealthy() || one.connections() > 0)
                && one.endpoint.as_ref().is_some_and(is_good)
        };
        if let Some(standby) = self.instances.values().find(is_fit) {
            let (id, length) = (
                standby.id.clone(),
                format_duration(self.component.rollout.trial),
            );
            let text = format!(
                "stays for {length} as a standby, for GET requests that the new revision fails"
            );
            out.push(Effect::Note(Some(id.clone()), Some(EventKind::Kept), text));
            (self.trial.standby, self.trial.may_keep) = (Some((id, now)), false);
        }
    }
}

fn is_replaced(instance: &Instance) -> bool {
    matches!(instance.state, State::Draining { .. })
        && instance.stop_reason == Some(StopReason::Replaced)
}
