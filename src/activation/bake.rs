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
use crate::model::bake::{
    BAKE_RESPONSES, BAKE_TIME_MAX, BakeReport, BakeStage, ErrorBaseline, ResponseCounts,
    is_error_rate_elevated, is_error_rate_significant,
};
use crate::model::component::{Kind, Singleton};
use crate::model::event_kind::EventKind;
use crate::model::units::format_duration;
use crate::model::volume_move::VolumeAccess;
use crate::observe::metrics::Meter;

/// Warm-up period from a revision's first response until its bake enters [`BakeStage::Counting`].
/// After `LONG_BAKE_THRESHOLD`, the bake enters [`BakeStage::Long`].
const WARM_UP: Duration = Duration::from_secs(20);
const LONG_BAKE_THRESHOLD: Duration = Duration::from_secs(300);

/// Successful responses required to pass the bake when the error rate is normal.
const MIN_SUCCESSES: u64 = 5;

/// Maximum standby lifetime, as a multiple of `rollout.bake_time`, while it serves requests that the
/// new revision fails.
const STANDBY_FACTOR: u32 = 5;

/// Standby lifetime of a single-instance service whose new revision has no failures. Kept short,
/// because the application may not expect a second copy of its background threads.
const SINGLE_INSTANCE_STANDBY: Duration = Duration::from_secs(30);

/// A revision that has not served any request is considered hung after this time plus
/// `HANG_LATENCY_FACTOR` times the mean latency of the baseline revision.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
const HANG_LATENCY_FACTOR: u64 = 3;

#[derive(Debug)]
pub(super) struct BakeState {
    /// Request metrics of the current revision.
    meter: Arc<Meter>,
    /// Fingerprint and error rate of the baseline revision.
    before: (String, ErrorBaseline),
    /// See [`HANG_TIMEOUT`]. `None` without a baseline, since slow responses may be normal.
    hang_timeout: Option<Duration>,
    first_response_at: Option<Mono>,
    stage: BakeStage,
    /// The standby instance and the time it was chosen.
    standby: Option<(InstanceId, Mono)>,
    /// Whether a standby may still be chosen. Each bake has at most one.
    may_keep_standby: bool,
}

impl BakeState {
    pub(super) fn new(meter: Arc<Meter>) -> Self {
        meter.reset_tally();
        Self {
            meter,
            before: Default::default(),
            hang_timeout: None,
            first_response_at: None,
            stage: BakeStage::WarmUp,
            standby: None,
            may_keep_standby: true,
        }
    }

    /// Response counts, in which unanswered requests are failures until the revision has served one.
    /// Most clients disconnect before the request timeout, so a hung revision has no other failures.
    fn tally(&self, now: Mono) -> ResponseCounts {
        let mut tally = self.meter.tally();
        if let Some(timeout) = self.hang_timeout.filter(|_| tally.good == 0) {
            let slow = self.meter.slow_requests().count;
            let is_hung = self
                .first_response_at
                .is_some_and(|at| now.since(at) >= timeout);
            // A single failure makes the deploy wait, but cannot trigger a rollback.
            let unanswered = if is_hung { slow } else { u64::from(slow > 1) };
            tally.failed = tally.failed.max(unanswered);
        }
        tally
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
    pub fn bake_report(&self) -> Option<BakeReport> {
        let tally = self.bake.tally(self.last_reconciled);
        let is_enabled = !self.component.rollout.bake_time.is_zero() && !self.removed;
        (is_enabled && tally.responses() > 0).then(|| BakeReport {
            version: self.fingerprint.clone(),
            stage: self.bake.stage,
            tally,
            before: self.bake.before.0.clone(),
            usual: self.bake.before.1,
        })
    }

    /// Time since the current revision's first response. `None` once the bake time is over. Also
    /// `None` if no instance is ready, because no timer then runs to refresh values derived from
    /// this duration.
    pub fn bake_age(&self, now: Mono) -> Option<Duration> {
        let first = self
            .bake
            .first_response_at
            .filter(|_| self.bake.stage != BakeStage::Over)?;
        (self.count(|one| one.state == State::Ready) > 0).then(|| now.since(first))
    }

    /// Starts the bake time of another revision. On a rollback to the standby's revision, the
    /// standby returns to service.
    pub(super) fn begin_bake(&mut self, fingerprint: &str, out: &mut Vec<Effect>) {
        let next = BakeState::new(self.endpoints.meter(fingerprint));
        let last = std::mem::replace(&mut self.bake, next);
        let (tally, (before, baseline)) = (last.tally(self.last_reconciled), last.before);
        // A restored revision is its own baseline, so its errors indicate an outage.
        let is_suspect = last.stage != BakeStage::Over
            && last.meter.fingerprint != before
            && !last.meter.has_recovered()
            && is_error_rate_elevated(tally.failed, tally.responses(), baseline.share());
        if is_suspect && !before.is_empty() {
            // The outgoing revision is failing, so it cannot serve as the error baseline or the
            // standby. Carry over the baseline and standby that it was compared against.
            (self.bake.before, self.bake.may_keep_standby) = ((before, baseline), false);
            self.bake.standby.clone_from(&last.standby);
            self.bake.hang_timeout = last.hang_timeout;
        } else {
            self.bake.before = (last.meter.fingerprint.clone(), last.meter.baseline());
            let mean_seconds = last.meter.slow_requests().seconds.checked_div(tally.good);
            self.bake.hang_timeout = mean_seconds
                .map(|mean| HANG_TIMEOUT + Duration::from_secs(mean * HANG_LATENCY_FACTOR));
        }
        let standby = last.standby.and_then(|(id, _)| self.instances.get_mut(&id));
        if let Some(standby) =
            standby.filter(|one| one.fingerprint == fingerprint && is_replaced(one))
            && let Some(endpoint) = &standby.endpoint
        {
            endpoint.open();
            (standby.state, standby.stop_reason) = (State::Ready, None);
            let text = "back in service after a rollback to this instance's revision".to_owned();
            out.push(Effect::Log(
                Some(standby.id.clone()),
                Some(EventKind::Ready),
                text,
            ));
        }
    }

    /// Advances the bake stage and keeps or releases the standby.
    pub(super) fn advance_bake(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let (bake_time, baseline) = (self.component.rollout.bake_time, self.bake.before.1);
        let tally = self.bake.tally(now);
        let BakeState {
            meter,
            stage,
            first_response_at,
            standby,
            ..
        } = &mut self.bake;
        if *stage != BakeStage::Over && tally.responses() > 0 {
            let age = now.since(*first_response_at.get_or_insert(now));
            let (failed, all, baseline_rate) = (tally.failed, tally.responses(), baseline.share());
            // Pass as early as the evidence allows: a longer bake is more likely to mistake an
            // unrelated outage for a bad release.
            let has_passed = (tally.good >= MIN_SUCCESSES
                && !is_error_rate_elevated(failed, all, baseline_rate))
                || (all >= BAKE_RESPONSES
                    && !is_error_rate_significant(failed, all, baseline_rate));
            if *stage == BakeStage::WarmUp && age >= WARM_UP.min(bake_time / 2) {
                *stage = BakeStage::Counting;
                if tally.good > 0 {
                    meter.forget_failures();
                }
            } else if age >= BAKE_TIME_MAX || (age >= bake_time && standby.is_none() && has_passed)
            {
                *stage = BakeStage::Over;
            } else if age >= LONG_BAKE_THRESHOLD {
                *stage = BakeStage::Long;
            }
        }
        let is_useful = tally.asked > tally.failed_too;
        let standby_lifetime = if is_useful {
            bake_time.saturating_mul(STANDBY_FACTOR)
        } else if tally.failed > 0 {
            bake_time
        } else {
            self.unused_standby_lifetime()
        };
        let may_keep_standby = self.may_have_standby();
        self.bake.standby.take_if(|(id, since)| {
            let is_over = now.since(*since) >= standby_lifetime;
            !may_keep_standby || is_over || !self.instances.get(id).is_some_and(is_replaced)
        });
        if may_keep_standby && self.bake.may_keep_standby {
            self.choose_standby(now, out);
        }
        let standby = self
            .bake
            .standby
            .as_ref()
            .and_then(|(id, _)| self.instances.get(id));
        self.endpoints
            .set_standby(standby.and_then(|one| one.endpoint.as_ref()));
    }

    fn unused_standby_lifetime(&self) -> Duration {
        let component = &self.component;
        if component.max_instances.min(component.max_per_node).get() == 1 {
            component.rollout.bake_time.min(SINGLE_INSTANCE_STANDBY)
        } else {
            component.rollout.bake_time
        }
    }

    /// Whether a standby is possible and useful: an old instance may run alongside the new
    /// revision, and the new revision could fail a request.
    fn may_have_standby(&self) -> bool {
        let component = &self.component;
        // `max: 1`, the Compose default, does not rule out a standby: a start-first update already
        // runs both revisions side by side.
        let is_singleton = component.is_global || component.singleton != Singleton::No;
        let is_ending = self.removed || self.draining || self.target.draining;
        let is_open =
            !component.overrides.is_stopped && component.overrides.access == VolumeAccess::Open;
        component.kind == Kind::Service
            && !component.rollout.bake_time.is_zero()
            && is_open
            // A standby would keep its file locks.
            && !component.has_shared_writes()
            && component.persistent_image_volumes().next().is_none()
&& !(is_singleton || is_ending || self.is_exclusive() || self.memory.is_short())
            && self.instances.values().any(|one| one.state == State::Ready)
    }

    /// Picks as standby an instance that was just replaced and whose revision served successfully.
    fn choose_standby(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let is_good = |endpoint: &Arc<Endpoint>| {
            let baseline = endpoint.meter.baseline();
            endpoint.meter.has_client_traffic() && baseline.failed <= baseline.answers / 2
        };
        let is_eligible = |one: &&Instance| {
            matches!(one.state, State::Draining { since, may_be_frozen: false, .. } if since == now)
                && is_replaced(one)
                && !(self.is_current(one) || one.is_unhealthy() || one.connections() > 0)
                && one.endpoint.as_ref().is_some_and(is_good)
        };
        if let Some(standby) = self.instances.values().find(is_eligible) {
            let (id, lifetime) = (
                standby.id.clone(),
                format_duration(self.unused_standby_lifetime()),
            );
            let text = format!(
                "kept as a standby for {lifetime} to retry GET and HEAD requests that fail on the new revision"
            );
            out.push(Effect::Log(Some(id.clone()), Some(EventKind::Kept), text));
            (self.bake.standby, self.bake.may_keep_standby) = (Some((id, now)), false);
        }
    }
}

fn is_replaced(instance: &Instance) -> bool {
    matches!(instance.state, State::Draining { .. })
        && instance.stop_reason == Some(StopReason::Replaced)
}
