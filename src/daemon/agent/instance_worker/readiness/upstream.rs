//! Waits for the application behind a server that is only its proxy, as nginx is for PHP.

use std::net::SocketAddr;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_deploy::release::Stage;
use maelstrom_model::Component;
use maelstrom_registry::rows::releases::ReleaseSide;
use maelstrom_runtime::probe;

use crate::agent::Agent;
use crate::agent::instance_worker::InstanceTask;
use crate::agent::route_probe::{PROBE_INTERVAL, RouteProbe};

/// Time for which 502 and 503 responses keep a routed service without a health check from being
/// ready.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(15);

impl Agent {
    /// The probe of a service that a release is changing, with the good answer that it had before.
    fn expected_answer(&self, component: &Component) -> Option<(RouteProbe, u16)> {
        let definitions = self.context.catalog.read();
        let (project, row) = definitions.projects.containing(&component.name)?;
        let release = &row.release;
        if release.stage != Stage::Rolling || !release.put.contains(&component.name) {
            return None;
        }

        let target = definitions
            .releases
            .get(project, release.id, ReleaseSide::Target)?;
        RouteProbe::of(component, target).zip(release.good_answer(&component.name))
    }

    /// The probe that a service has passed in the release that is in place.
    fn passed_probe(&self, component: &Component) -> Option<RouteProbe> {
        let definitions = self.context.catalog.read();
        let (project, row) = definitions.projects.containing(&component.name)?;
        row.in_place()?.good_answer(&component.name)?;
        RouteProbe::of(component, definitions.current_content(project)?)
    }
}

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
        if let Some((probe, before)) = agent.expected_answer(component) {
            // It must not replace a version that works, even after the release has failed.
            while (agent.expected_answer(component).is_some()
                || agent.has_ready_instance(&component.name))
                && let Some(status @ (502 | 503)) = probe.send_to(address).await
            {
                let mut pause = PROBE_INTERVAL;
                if left().is_zero() {
                    let problem = probe.regression(status, before);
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
                    && let Some(probe) = agent.passed_probe(component)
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
