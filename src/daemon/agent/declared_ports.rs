//! Readiness of a Compose service that listens on only some of its ports.
//!
//! Compose files often publish ports that are idle, such as that of a debugger or a setup wizard.
//! Another port is then probed instead, but never receives the idle port's traffic.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::instance_worker::{PORT_POLL_INTERVAL, WorkerContext};
use crate::base::id::InstanceId;
use crate::deploy::ChangeReason;
use crate::model::Component;
use crate::model::component::Kind;
use crate::registry::rows::{observations, revisions};

/// How long after its first port a service may open the others, before they count as idle.
const IDLE_AFTER: Duration = Duration::from_secs(8);

/// The ports in `port` and `expose` of one instance.
pub(super) struct DeclaredPorts<'a> {
    pub(super) context: &'a WorkerContext,
    pub(super) id: &'a InstanceId,
    pub(super) component: &'a Component,
}

impl DeclaredPorts<'_> {
    /// Returns the address to probe if the main port is idle and another one is open.
    pub(super) async fn substitute(&self, main: SocketAddr) -> Option<SocketAddr> {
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
        if let Some(open) = self.open().await {
            self.record(&open | &(&self.recorded() & &self.declared()))
                .await;
            tokio::time::sleep(IDLE_AFTER).await;
            self.record(self.open().await.unwrap_or_default()).await;
        }
    }

    /// Updates the record for a running instance. Only the main port can be added, because a new
    /// revision cannot be expected to listen on ports that are opened on demand.
    pub(super) async fn refresh(&self, main: SocketAddr) {
        if !self.component.expose.is_empty()
            && let Some(mut open) = self.open().await
        {
            let recorded = self.recorded();
            open.retain(|port| *port == main.port() || recorded.contains(port));
            self.record(open).await;
        }
    }

    async fn record(&self, ports: BTreeSet<u16>) {
        if ports.is_empty() || ports == self.recorded() {
            return;
        }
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

    /// The declared ports that are reachable. `None` if unknown, or not a Compose service.
    async fn open(&self) -> Option<BTreeSet<u16>> {
        if self.component.kind != Kind::Service || !self.component.is_compose_service() {
            return None;
        }
        let sockets = self.context.runtime.listening(self.id).await?;
        let reachable = sockets
            .iter()
            .filter(|one| !one.ip().to_canonical().is_loopback());
        Some(&BTreeSet::from_iter(reachable.map(SocketAddr::port)) & &self.declared())
    }

    fn recorded(&self) -> BTreeSet<u16> {
        self.context
            .catalog
            .read()
            .observations
            .listening(&self.component.name)
    }

    /// Whether the revision has yet to become healthy. A rollback does not count, because nothing
    /// would replace it if it failed.
    pub(super) fn is_new_revision(&self) -> bool {
        revisions::current_revision(&self.context.catalog.read(), &self.component.name)
            .is_some_and(|one| one.why == ChangeReason::Put && !one.is_healthy())
    }
}
