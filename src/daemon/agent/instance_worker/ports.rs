//! Which ports an instance declares, which of them it must open, and which it had open in its last run.
//!
//! Compose files often declare ports that are idle, such as that of a debugger or a setup wizard.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, Workload};
use maelstrom_model::source::{Http, Tcp, Trigger};
use maelstrom_registry::rows::observations;
use maelstrom_registry::rows::releases::Trial;
use tokio::net::TcpStream;

use super::PORT_POLL_INTERVAL;
use super::health::HealthError;
use crate::agent::Agent;
use crate::agent::rpc::open_ports;
use crate::context::Context;

/// Stands for the undeclared ports in a record, because they may differ from run to run.
pub(super) const ANY_PORT: u16 = 0;

/// The ports in `port` and `expose`.
pub(super) fn declared(component: &Component) -> BTreeSet<u16> {
    let exposed = component.expose.iter().copied();
    let ports = exposed.chain(component.named_port());
    ports.map(u16::from).collect()
}

/// Whether an instance is broken unless it listens. An entry of `ports` or `expose` alone does not say
/// so.
pub(super) fn must_listen(component: &Component, gets_requests: bool) -> bool {
    let has_only_entries = !component.port_variable
        && !component.expose.is_empty()
        && component.port.is_none()
        && component.health.path.is_none()
        && !gets_requests;
    let starts_for_calls = component.min_instances == 0;
    match component.kind {
        Kind::Service => !has_only_entries || starts_for_calls || component.has_database_image(),
        Kind::Job | Kind::Function => true,
        Kind::Worker => false,
    }
}

/// Where events reach a service.
struct Traffic {
    main: u16,
    gets_requests: bool,
    /// The ports that its sources name now.
    routed: BTreeSet<u16>,
    /// Those that they name once its release is done.
    planned: BTreeSet<u16>,
}

impl Traffic {
    /// The ports that a new version must open, if the previous one did. One that has left the file counts
    /// only if a route to it stays.
    fn ports(mut self, component: &Component) -> BTreeSet<u16> {
        // The service mesh sends its calls to each instance that is ready.
        if must_listen(component, self.gets_requests) || !component.locality().is_direct() {
            self.routed.insert(self.main);
            self.routed.extend(component.named_port().map(u16::from));
        }
        &(&self.routed & &declared(component)) | &self.planned
    }
}

/// The ports of one instance.
pub(super) struct InstancePorts<'a> {
    context: &'a Context,
    id: &'a InstanceId,
    component: &'a Component,
}

impl Agent {
    pub(super) fn ports<'a>(
        &'a self,
        id: &'a InstanceId,
        component: &'a Component,
    ) -> InstancePorts<'a> {
        InstancePorts {
            context: &self.context,
            id,
            component,
        }
    }
}

impl InstancePorts<'_> {
    pub(super) fn must_listen(&self) -> bool {
        must_listen(self.component, self.gets_requests())
    }

    /// Whether the component has an event source, other than one that only keeps a TCP port open.
    pub(super) fn gets_requests(&self) -> bool {
        let definitions = self.context.catalog.read();
        let mut triggers = definitions.sources.triggers(&self.component.name);
        triggers.any(|trigger| !matches!(trigger, Trigger::Tcp(_)))
    }

    /// Whether the instance listens on a declared port, or on any if it declares none.
    pub(super) async fn listens(&self, main: SocketAddr) -> bool {
        let declared = self.declared();
        match self.reachable().await {
            Some(open) if declared.is_empty() => !open.is_empty(),
            Some(open) => !open.is_disjoint(&declared),
            None => !declared.is_empty() && TcpStream::connect(main).await.is_ok(),
        }
    }

    /// Those of `ports` that are known to be closed.
    pub(super) async fn closed(&self, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
        if ports.is_empty() {
            return BTreeSet::new();
        }
        let Some(mut open) = self.reachable().await else {
            return BTreeSet::new();
        };

        if !open.is_empty() {
            open.insert(ANY_PORT);
        }
        ports - &open
    }

    /// Returns the address to probe if the main port is idle, and another that is declared or routed is
    /// open. That never receives the idle port's traffic.
    pub(super) async fn substitute(&self, main: SocketAddr) -> Option<SocketAddr> {
        let component = self.component;
        let routed = self.named_by_sources();
        let has_others = !component.expose.is_empty() || !routed.is_empty();
        if component.port_variable || !has_others || component.health.path.is_some() {
            return None;
        }

        let open = &self.reachable().await? & &(&self.declared() | &routed);
        let is_idle = self.declared().contains(&main.port()) && !open.contains(&main.port());
        is_idle.then_some(SocketAddr::new(main.ip(), *open.first()?))
    }

    /// Resolves to the substitute once there has been one for `patience`.
    pub(super) async fn until_idle(&self, main: SocketAddr, patience: Duration) -> SocketAddr {
        let mut idle_since = None;
        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            if let Some(other) = self.substitute(main).await {
                let now = self.context.clock.mono();
                if now.since(*idle_since.get_or_insert(now)) >= patience {
                    return other;
                }
            }
        }
    }

    /// The ports to which routes have moved, and which this version must open before it replaces another.
    /// `None` is the main port.
    pub(super) fn moved(&self, trial: &Trial) -> Vec<Option<NonZeroU16>> {
        let is_served = self.context.view.status().is_serving(&self.component.name);
        if !(trial.is_strict || (trial.is_unproven && is_served)) {
            return Vec::new();
        }

        let definitions = self.context.catalog.read();
        let own = definitions.sources.of(&self.component.name);
        let sources = own.filter_map(|name| Some(&definitions.sources.get(name)?.value));
        let moved = sources.filter(|source| !source.former_ports.is_empty());
        moved.map(|source| source.port()).collect()
    }

    /// Returns a closed port that gets traffic, and that the previous version has served.
    pub(super) async fn missing(&self, main: SocketAddr) -> Option<HealthError> {
        let trial = self.trial();
        if trial.is_strict {
            let file = trial.file.iter().filter(|_| trial.is_successor);
            let routes = file.flat_map(|it| it.parsed_sources());
            let own = routes.filter(|it| it.component == self.component.name);
            let traffic = Traffic {
                main: main.port(),
                gets_requests: self.gets_requests(),
                routed: self.named_by_sources(),
                planned: own.filter_map(|it| it.port().map(u16::from)).collect(),
            };

            let required = &traffic.ports(self.component) & &self.recorded();
            if let Some(port) = self.closed(&required).await.pop_first() {
                return Some(HealthError::PortClosed(port));
            }
        }

        let moved = self.moved(&trial).into_iter().flatten().map(u16::from);
        let port = self.closed(&moved.collect()).await.pop_first()?;
        Some(HealthError::MovedPortClosed(port))
    }

    /// The ports that the component's routes and TCP sources name.
    fn named_by_sources(&self) -> BTreeSet<u16> {
        let definitions = self.context.catalog.read();
        let mut ports = BTreeSet::new();
        for trigger in definitions.sources.triggers(&self.component.name) {
            if let Trigger::Http(Http { port, .. }) | Trigger::Tcp(Tcp { port, .. }) = trigger {
                ports.extend(port.map(u16::from));
            }
        }
        ports
    }

    /// The ports that were open in the last run: the declared ones, or else [`ANY_PORT`].
    pub(super) fn recorded(&self) -> BTreeSet<u16> {
        if !self.is_recorded() {
            return BTreeSet::new();
        }
        let definitions = self.context.catalog.read();
        definitions.observations.listening(&self.component.name)
    }

    fn is_recorded(&self) -> bool {
        match self.component.kind {
            Kind::Service => !self.component.port_variable,
            Kind::Worker => self.component.locality().is_colocated(),
            Kind::Job | Kind::Function => false,
        }
    }

    /// Records the ports that are open now, for the next start.
    pub(super) async fn record(&self) {
        let component = self.component;
        if !self.is_recorded() {
            return;
        }
        let Some(open) = self.reachable().await else {
            return;
        };

        let recorded = self.recorded();
        let mut declared = &self.declared() | &recorded;
        declared.extend(self.named_by_sources());
        if let Workload::Image(image) = &component.workload
            && !open.is_subset(&declared)
        {
            declared.extend(self.context.runtime.exposed_ports(image).await);
        }
        let mut ports = &open & &declared;
        if ports.is_empty() && !open.is_empty() {
            ports.insert(ANY_PORT);
        }

        // A server that has closed all its ports is broken, and no model for its successor.
        if ports == recorded || (ports.is_empty() && self.must_listen()) {
            return;
        }
        let edit = observations::set_listening(component.name.clone(), ports);
        if let Err(error) = self.context.registry_writer.edit(edit).await {
            tracing::debug!(instance = %self.id, %error, "cannot save the instance's listening ports to the cluster state");
        }
    }

    /// Records what has changed since the last health check. A new revision may be stopped because
    /// it lacks a port.
    pub(super) async fn record_before_sleep(&self) {
        if self.component.sleeps_with_project() && !self.trial().is_strict {
            // A hung disk must not delay the stop.
            _ = tokio::time::timeout(PORT_POLL_INTERVAL, self.record()).await;
        }
    }

    pub(super) fn declared(&self) -> BTreeSet<u16> {
        declared(self.component)
    }

    /// The ports on which others can reach the instance. `None` if its sockets cannot be listed.
    pub(super) async fn reachable(&self) -> Option<BTreeSet<u16>> {
        open_ports(self.context, self.id).await
    }

    pub(super) fn trial(&self) -> Trial {
        self.context.catalog.read().trial(&self.component.name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_version_must_keep_the_ports_that_get_traffic() {
        let doc = json!({
            "image": "app", "expose": [80, 9000, 9229], "port_variable": false,
            "project": "p", "direct": true, "min": 1, "max": 1,
        });
        let web = Component::parse(&"p-web".parse().expect("a name"), &doc).expect("valid");

        for (routed, planned, expected) in [
            (&[][..], &[][..], &[][..]),
            (&[9000], &[9000], &[80, 9000]),
            // The port has left the file, with its route or without.
            (&[7000], &[], &[80]),
            (&[7000], &[7000], &[80, 7000]),
        ] {
            let traffic = Traffic {
                main: 80,
                gets_requests: !routed.is_empty(),
                routed: routed.iter().copied().collect(),
                planned: planned.iter().copied().collect(),
            };
            assert_eq!(
                Vec::from_iter(traffic.ports(&web)),
                expected,
                "{routed:?} {planned:?}"
            );
        }
    }
}
