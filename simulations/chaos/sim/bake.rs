//! Simulates the bake time of a revision that returns errors. Counts responses like
//! `src/proxy/forward/attempt.rs`, and checks the guarantees in `docs/guides/deploy-and-roll-back.md`.

use std::time::Duration;

use maelstrom_deploy::{Outcome, Revision, RolloutDecision};
use maelstrom_observe::outliers;

use super::faults::component;
use super::rollout::revisions;
use super::script::ScriptAction;
use super::simulation::Simulation;
use crate::net::Host;

/// The simulated bake time (`rollout.bake_time`).
pub const BAKE_TIME: Duration = Duration::from_secs(4);

impl Simulation {
    /// Records a response. Returns whether the client gets an error due to the bad revision.
    pub fn record_response(&mut self, host: Host, flight: u64) -> bool {
        let Some(flight) = self.machines[host].flights.get(&flight) else {
            return false;
        };
        let request = &flight.request;
        let meter = &flight.permit.endpoint.meter;
        if self.watched().map(component).as_ref() != Some(&request.component) {
            return false;
        }

        let is_erring = self.erring.as_ref() == Some(&meter.fingerprint);
        meter.record_outcome(outliers::Outcome::of(if is_erring { 500 } else { 200 }));
        is_erring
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
            _ if current.is_healthy() => "a rollout that is done stays done",
            Outcome::Errors { .. } | Outcome::Failed { .. } | Outcome::Healthy => return,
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
        let (_, current) = revisions(self.machines[0].process.as_ref()?, &component(index))?;
        (self.erring.as_ref() == Some(&current.fingerprint))
            .then_some((index, current.is_pending()))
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
