//! Simulates bake time for a revision that returns errors. Counts responses and falls back to the
//! standby like `src/proxy/forward/sender.rs`, feeding `rollout::Evidence`. Checks the guarantees
//! in `docs/guides/deploy-and-roll-back.md`.

use std::time::Duration;

use maelstrom::deploy::{ChangeReason, Outcome, Revision, RolloutDecision};
use maelstrom::observe::metrics::RequestOrigin;

use super::faults::component;
use super::request::RequestKind;
use super::rollout::revisions;
use super::script::ScriptAction;
use super::simulation::Simulation;
use crate::net::Host;

/// The simulated bake time (`rollout.bake_time`).
pub const BAKE_TIME: Duration = Duration::from_secs(4);

impl Simulation {
    /// Records a response. Returns whether the client gets an error due to the bad revision.
    pub fn record_response(&mut self, host: Host, flight: u64) -> bool {
        let machine = &self.machines[host];
        let (Some(flight), Some(process)) = (machine.flights.get(&flight), &machine.process) else {
            return false;
        };
        let (request, meter) = (&flight.request, &flight.permit.endpoint.meter);
        if self.watched().map(component).as_ref() != Some(&request.component) {
            return false;
        }
        meter.record_client_traffic();
        if self.erring.as_ref() != Some(&meter.fingerprint) {
            meter.tally_success();
            return false;
        }
        meter.tally_failure(RequestOrigin::Client(request.id));
        let is_get = matches!(request.kind, RequestKind::Client { once: false });
        let endpoints = process.endpoint_sets.get(&request.component);
        let Some(standby) = is_get.then(|| endpoints.try_standby()).flatten() else {
            return true;
        };
        let has_responded = machine
            .instances
            .get(&standby.instance)
            .is_some_and(|one| !one.is_frozen);
        meter.retry_on_standby().end(has_responded);
        standby.release(self.net.now());
        self.coverage
            .count("the standby answered", u64::from(has_responded));
        !has_responded
    }

    /// Checks the rollout controller's bake time decision against whether the simulated revision
    /// really returns errors.
    pub fn check_bake_decision(
        &mut self,
        host: Host,
        current: &Revision,
        decision: &RolloutDecision,
    ) {
        let is_erring = self.erring.as_ref() == Some(&current.fingerprint);
        let property = match decision.outcome {
            Outcome::Errors { .. } if !is_erring => "a revision that answers well passes its bake",
            Outcome::Proven if is_erring => {
                "a revision that fails every request does not pass its bake"
            }
            Outcome::Errors { .. }
            | Outcome::Proven
            | Outcome::Failed { .. }
            | Outcome::Healthy => return,
        };
        self.fail(
            property,
            format!(
                "host {host} decides {decision:?} of {}",
                current.fingerprint
            ),
        );
    }

    /// If the current revision returns errors, returns its component and whether automatic rollback
    /// applies.
    fn erring_revision(&self) -> Option<(usize, bool)> {
        let index = self.watched()?;
        let (all, current) = revisions(self.machines[0].process.as_ref()?, &component(index))?;
        let is_baking =
            all.is_baking(current.number, Duration::ZERO) && current.why == ChangeReason::Put;
        (self.erring.as_ref() == Some(&current.fingerprint)).then_some((index, is_baking))
    }

    /// Sends traffic to an erroring revision, or replaces it manually if automatic rollback does
    /// not apply.
    pub fn visit_erring_revision(&mut self) {
        match self.erring_revision() {
            Some((component, true)) if !self.is_memory_scarce() => self.act(&ScriptAction::Ask {
                host: 0,
                component,
                count: 4,
                takes_ms: 5,
                once: false,
            }),
            Some((index, _)) => self.put(0, index, None),
            None => {}
        }
    }

    pub fn check_bake(&self) -> Result<(), String> {
        match self.erring_revision() {
            Some(_) => Err("a revision that fails every request is not given up".to_owned()),
            None => Ok(()),
        }
    }
}
