//! Health checks and usage samples of a running instance.

use std::net::SocketAddr;
use std::sync::Arc;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::InstanceId;
use maelstrom_catalog::SettingError;
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::reason::Reason;
use maelstrom_runtime::probe::ProbeTarget;
use maelstrom_runtime::{CheckError, probe};

use crate::agent::Agent;

/// Retries of a health check that overlapped with a snapshot's freeze. The limit keeps frequent
/// snapshots from hiding a hung instance.
const FROZEN_CHECK_RETRIES: u32 = 4;

/// A readiness or health check failure.
#[derive(Debug, thiserror::Error)]
pub(super) enum HealthError {
    #[error(transparent)]
    Probe(#[from] probe::ProbeError),
    /// The probe failed. Carries a user-facing hint about the instance's port.
    #[error("{0}; {1}")]
    WrongPort(probe::ProbeError, String),
    /// A function's readiness probe failed. Carries only a user-facing hint, because the raw probe
    /// error would describe the supervisor process instead of the user's code.
    #[error("{0}")]
    FunctionPort(String),
    #[error("the process is listening on {0} but not accepting connections")]
    NotAccepting(SocketAddr),
    #[error(
        "nothing is listening on port {0}, which the previous release served; if this is intended, remove the port from `ports`, `expose` and the routes"
    )]
    PortClosed(u16),
    #[error("nothing is listening on port {0}, to which a route has moved")]
    MovedPortClosed(u16),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    Setting(#[from] SettingError),
}

impl From<HealthError> for Reason {
    fn from(error: HealthError) -> Self {
        if let HealthError::Check(check) = &error {
            return Self::new(check.to_string(), check.output());
        }
        error.to_string().into()
    }
}

impl Agent {
    /// Runs one health check in its own task, so that a slow one does not delay a thaw.
    pub(crate) fn check(
        self: &Arc<Self>,
        id: InstanceId,
        component: Arc<Component>,
        address: SocketAddr,
    ) {
        let agent = Arc::clone(self);
        telemetry::spawn("health check", async move {
            let ports = agent.ports(&id, &component);
            // Listing sockets is costly, and the record is renewed after each check.
            let mut probed = address;
            if !ports.recorded().contains(&address.port()) {
                probed = ports.substitute(address).await.unwrap_or(address);
            }
            let target = agent.probe_target(&component, probed);
            let _no_idle_connections = agent.forwarder.pool().pause(&id);

            let result = agent
                .check_health(&id, &component, &target)
                .await
                .map_err(Reason::from);
            agent
                .report(&id, ActivationInput::Checked(id.clone(), result))
                .await;

            // Sample usage last, so a hung container engine cannot delay the health result.
            agent.sample_usage(id.clone());
            ports.record().await;
        });
    }

    /// Runs a health check, and repeats it if it failed while a snapshot froze the instance.
    async fn check_health(
        &self,
        id: &InstanceId,
        component: &Arc<Component>,
        target: &ProbeTarget,
    ) -> Result<(), HealthError> {
        let mut retries = 0..FROZEN_CHECK_RETRIES;
        loop {
            let sequence = self.context.runtime.wait_for_snapshot(id).await;
            let check = async {
                if self.ports(id, component).must_listen() {
                    probe::check(target.clone()).await?;
                }
                self.run_check(id, component, target).await
            };
            let result = check.await;

            if result.is_ok()
                || retries.next().is_none()
                || self.context.runtime.wait_for_snapshot(id).await == sequence
            {
                return result;
            }
        }
    }

    /// Reports an instance's resource usage in the background.
    pub(crate) fn sample_usage(self: &Arc<Self>, id: InstanceId) {
        let agent = Arc::clone(self);
        telemetry::spawn("usage sample", async move {
            if let Some(usage) = agent.context.runtime.usage(&id).await {
                let input = ActivationInput::UsageSampled(id.clone(), usage);
                agent.report(&id, input).await;
            }
        });
    }

    /// Runs the component's health check command, if it has one.
    pub(super) async fn run_check(
        &self,
        id: &InstanceId,
        component: &Arc<Component>,
        target: &ProbeTarget,
    ) -> Result<(), HealthError> {
        let health = &target.health;
        if !health.has_command() {
            return Ok(());
        }

        let catalog = &self.context.catalog;
        let version = catalog.read().fingerprint(component);
        let spec = catalog.instance_spec(id.clone(), Arc::clone(component), version)?;

        let command = &spec.component.health.command;
        let check =
            self.context
                .runtime
                .run_in_instance(&spec, target.address, command, health.timeout);
        let mut result = check.await;

        if let Err(
            CheckError::ExecFailed { command, .. } | CheckError::ExecTimedOut { command, .. },
        ) = &mut result
        {
            // The expanded command may contain secrets.
            *command = component.health.command.join(" ");
        }
        Ok(result?)
    }

    /// Builds the health probe target from current state, since health settings and routes may have
    /// changed after the instance started.
    pub(super) fn probe_target(&self, component: &Component, address: SocketAddr) -> ProbeTarget {
        let definitions = self.context.catalog.read();
        let current = definitions
            .component(&component.name)
            .map(|entry| &*entry.value)
            .filter(|current| {
                std::ptr::eq(*current, component)
                    || current.fingerprint(None) == component.fingerprint(None)
            });
        ProbeTarget {
            address,
            health: current.unwrap_or(component).health.clone(),
            host: definitions.sources.host(&component.name).map(str::to_owned),
        }
    }
}
