//! Health checks and usage samples of a running instance.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::{ActivationInput, EffectError};
use maelstrom_base::id::InstanceId;
use maelstrom_catalog::SettingError;
use maelstrom_deploy::ChangeReason;
use maelstrom_deploy::release::Stage;
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_registry::rows::{observations, revisions};
use maelstrom_runtime::probe::ProbeTarget;
use maelstrom_runtime::{CheckError, InstanceSpec, probe};

use super::{PORT_POLL_INTERVAL, WAKE_POLL_INTERVAL};
use crate::agent::Agent;
use crate::context::Context;

/// Retries of a health check that overlapped with a snapshot's freeze. The limit keeps frequent
/// snapshots from hiding a hung instance.
const FROZEN_CHECK_RETRIES: u32 = 4;

/// How long after its first port a service may open the others, before they count as idle.
const IDLE_AFTER: Duration = Duration::from_secs(8);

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
        "nothing is listening on port {0}, which the previous release served; if this is intended, remove the port from `ports` and `expose`"
    )]
    PortClosed(u16),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    Setting(#[from] SettingError),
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
            let probed = ports.substitute(address).await.unwrap_or(address);
            let target = agent.subject(&component, probed);
            let _no_idle_connections = agent.forwarder.pool().pause(&id);
            let result = agent
                .check_health(&id, &component, &target)
                .await
                .map_err(|error| EffectError(error.to_string()));
            agent
                .report(&id, ActivationInput::Checked(id.clone(), result))
                .await;
            // Sample usage last, so a hung container engine cannot delay the health result.
            agent.sample_usage(id.clone());
            ports.refresh(address).await;
        });
    }

    pub(super) fn ports<'a>(
        &'a self,
        id: &'a InstanceId,
        component: &'a Component,
    ) -> DeclaredPorts<'a> {
        DeclaredPorts {
            context: &self.context,
            id,
            component,
        }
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
                if component.kind != Kind::Worker {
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
        let cfg = self.context.catalog.decrypted_settings(component)?;
        let version = self.context.catalog.read().fingerprint(component);
        let spec = InstanceSpec::new(id.clone(), Arc::clone(component), version, cfg);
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
    pub(super) fn subject(&self, component: &Component, address: SocketAddr) -> ProbeTarget {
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

/// The ports in `port` and `expose` of one instance.
///
/// Compose files often publish ports that are idle, such as that of a debugger or a setup wizard.
/// Another port is then probed instead, but never receives the idle port's traffic.
pub(super) struct DeclaredPorts<'a> {
    context: &'a Context,
    id: &'a InstanceId,
    component: &'a Component,
}

impl DeclaredPorts<'_> {
    /// Returns the address to probe if the main port is idle and another one is open.
    async fn substitute(&self, main: SocketAddr) -> Option<SocketAddr> {
        if self.component.expose.is_empty() || self.component.health.path.is_some() {
            return None;
        }
        let open = self.open().await?;
        let is_idle = self.declared().contains(&main.port()) && !open.contains(&main.port());
        is_idle.then_some(SocketAddr::new(main.ip(), *open.first()?))
    }

    /// Resolves to the substitute once a starting instance has had time to open its main port.
    pub(super) async fn until_idle(&self, main: SocketAddr) -> SocketAddr {
        let mut waited = Duration::ZERO;
        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            let Some(other) = self.substitute(main).await else {
                continue;
            };
            waited += PORT_POLL_INTERVAL;
            let patience = match (
                self.recorded().contains(&main.port()),
                self.is_new_revision(),
            ) {
                // `missing` explains why the instance is still not ready.
                (_, true) => IDLE_AFTER,
                (true, false) => self.component.start_timeout / 2,
                (false, false) => Duration::ZERO,
            };
            if waited >= patience {
                return other;
            }
        }
    }

    /// Returns a port that the previous revision listened on, and this new one does not.
    pub(super) async fn missing(&self) -> Option<u16> {
        let open = self.open().await?;
        let required = &self.recorded() & &self.declared();
        let missing = *required.difference(&open).next()?;
        self.is_new_revision().then_some(missing)
    }

    /// Records the ports that an instance opens at startup.
    pub(super) async fn record_startup(&self) {
        self.record_worker().await;
        if let Some(open) = self.open().await {
            self.record(&open | &(&self.recorded() & &self.declared()))
                .await;
            tokio::time::sleep(IDLE_AFTER).await;
            self.record(self.open().await.unwrap_or_default()).await;
        }
    }

    /// Updates the record for a running instance. Only the main port can be added, because a new
    /// revision cannot be expected to listen on ports that are opened on demand.
    async fn refresh(&self, main: SocketAddr) {
        self.record_worker().await;
        if !self.component.expose.is_empty()
            && let Some(mut open) = self.open().await
        {
            let recorded = self.recorded();
            open.retain(|port| *port == main.port() || recorded.contains(port));
            self.record(open).await;
        }
    }

    /// Records whether a project's worker listens at all. It declares no ports.
    async fn record_worker(&self) {
        if self.component.kind == Kind::Worker
            && self.component.locality().is_colocated()
            && let Some(open) = self.reachable().await
            && open.is_empty() != self.recorded().is_empty()
        {
            self.write(open).await;
        }
    }

    /// Records a worker that has begun to listen since its last health check, before it sleeps.
    pub(super) async fn record_late_worker(&self) {
        if self.component.sleeps_with_project() && self.recorded().is_empty() {
            // A hung disk must not delay the stop.
            _ = tokio::time::timeout(PORT_POLL_INTERVAL, self.record_worker()).await;
        }
    }

    /// Resolves once a worker listens again, if it did before.
    pub(super) async fn until_worker_listens(&self) {
        while !self.recorded().is_empty() && self.reachable().await.is_some_and(|it| it.is_empty())
        {
            tokio::time::sleep(WAKE_POLL_INTERVAL).await;
        }
    }

    async fn record(&self, ports: BTreeSet<u16>) {
        if !ports.is_empty() && ports != self.recorded() {
            self.write(ports).await;
        }
    }

    async fn write(&self, ports: BTreeSet<u16>) {
        let edit = observations::set_listening(self.component.name.clone(), ports);
        if let Err(error) = self.context.registry_writer.edit(edit).await {
            tracing::debug!(instance = %self.id, %error, "cannot save the instance's listening ports to the cluster state");
        }
    }

    fn declared(&self) -> BTreeSet<u16> {
        let ports = self
            .component
            .expose
            .iter()
            .copied()
            .chain(self.component.named_port());
        ports.map(u16::from).collect()
    }

    /// The declared ports that are reachable. `None` if unknown, or if the service is told its port.
    async fn open(&self) -> Option<BTreeSet<u16>> {
        if self.component.kind != Kind::Service || self.component.port_variable {
            return None;
        }
        Some(&self.reachable().await? & &self.declared())
    }

    pub(super) async fn reachable(&self) -> Option<BTreeSet<u16>> {
        let sockets = self.context.runtime.listening(self.id).await?;
        let reachable = sockets
            .iter()
            .filter(|socket| !socket.ip().to_canonical().is_loopback());
        Some(reachable.map(SocketAddr::port).collect())
    }

    fn recorded(&self) -> BTreeSet<u16> {
        self.context
            .catalog
            .read()
            .observations
            .listening(&self.component.name)
    }

    /// Whether the revision has yet to become healthy. A rollback or a halted release does not
    /// count, because nothing would replace it if it failed.
    pub(super) fn is_new_revision(&self) -> bool {
        let definitions = self.context.catalog.read();
        let name = &self.component.name;
        let project = definitions.projects.containing(name);
        !project.is_some_and(|(_, project)| matches!(project.release.stage, Stage::Halted(_)))
            && revisions::current_revision(&definitions, name)
                .is_some_and(|revision| revision.why == ChangeReason::Put && !revision.is_healthy())
    }
}
