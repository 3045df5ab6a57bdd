//! Waits for the application behind a server that is only its proxy, as nginx is for PHP.

use std::net::SocketAddr;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_model::Component;
use maelstrom_runtime::probe;

use crate::agent::instance_worker::InstanceTask;
use crate::agent::route_probe::{PROBE_INTERVAL, RouteProbe};

/// Time for which 502 and 503 responses keep a routed service without a health check from being
/// ready.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(15);

impl InstanceTask {
    /// Waits while a routed service answers 502 or 503. If its previous version did not, the wait has
    /// no end, but fails the release at the start timeout.
    pub(super) async fn until_upstream_answers(
        &self,
        component: &Component,
        address: SocketAddr,
        left: &impl Fn() -> Duration,
    ) {
        let agent = &self.agent;
        let ports = agent.ports(&self.id, component);
        let trial = ports.trial();
        let probe = trial.file.and_then(|file| RouteProbe::of(component, &file));
        let passed = probe.zip(trial.answer);

        if let Some((probe, before)) = passed.as_ref().filter(|_| trial.is_successor) {
            // It must not replace a version that works, even after the release has failed.
            while (ports.trial().is_successor || self.is_served_by_another())
                && let Some(status @ (502 | 503)) = probe.send_to(address).await
            {
                let mut pause = PROBE_INTERVAL;
                if left().is_zero() {
                    let problem = probe.regression(status, *before);
                    self.report(ActivationInput::Unhealthy(self.id.clone(), problem.into()))
                        .await;
                    pause = component.health.interval;
                }
                tokio::time::sleep(pause).await;
            }
        } else if agent
            .context
            .catalog
            .read()
            .sources
            .is_routed(&component.name)
        {
            let target = agent.probe_target(component, address);
            let answers = async {
                let is_up = probe::wait_for_upstream(&target, left().min(UPSTREAM_TIMEOUT)).await;
                // A lasting 503 may be a maintenance page, but a 502 is not.
                if !is_up
                    && !self.is_adopted
                    && let Some((probe, _)) = &passed
                {
                    while !left().is_zero() && probe.send_to(address).await == Some(502) {
                        tokio::time::sleep(PROBE_INTERVAL).await;
                    }
                }
            };

            tokio::select! {
                () = answers => {}
                () = agent.until_dependency_is_down(&component.name) => {}
            }
        }
    }
}
