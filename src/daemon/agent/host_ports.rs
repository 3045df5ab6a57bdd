//! Handles host-network instances that bind the wildcard address, letting other machines bypass the
//! proxy. Node-assigned ports are restricted to loopback; other ports are reported to the cluster
//! as exposed.
//!
//! A wildcard bind also conflicts with service mesh listeners on the same port, so the node
//! releases that port while the instance runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::event_kind::EventKind;
use maelstrom_runtime::listening;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Agent;

/// Maximum number of exposed components reported, to keep the node status small.
const MAX_REPORTED: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct HostPorts {
    /// Components that bind their port on the wildcard address.
    wildcard_binders: Mutex<BTreeSet<ComponentName>>,
    /// The last externally reachable address of each component.
    exposed: Mutex<BTreeMap<ComponentName, SocketAddr>>,
    /// Instances for which the node has closed its service mesh listeners on the component's port,
    /// so that the instance can bind it.
    pub(crate) yielded: watch::Sender<BTreeSet<InstanceId>>,
}

impl HostPorts {
    pub(crate) fn starts(&self, id: &InstanceId) {
        if self.wildcard_binders.lock().contains(&id.component()) {
            self.yielded.send_modify(|all| _ = all.insert(id.clone()));
        }
    }

    /// Checks an exited instance's log tail for a port conflict.
    pub(crate) fn exited(&self, component: &Component, log: &[String]) {
        let is_port_conflict = |line: &String| {
            let line = line.to_ascii_lowercase();
            line.contains("already in use") || line.contains("eaddrinuse")
        };
        if component.host_port().is_some() && log.iter().any(is_port_conflict) {
            self.wildcard_binders.lock().insert(component.name.clone());
        }
    }

    pub(crate) fn forget(&self, id: &InstanceId) {
        self.yielded.send_if_modified(|all| all.remove(id));
    }
}

/// Inspects the listening sockets of a newly ready instance and publishes any change in exposure.
pub(crate) async fn inspect(
    agent: &Agent,
    id: &InstanceId,
    component: &Component,
    address: SocketAddr,
) {
    if !component.uses_host_network() || !matches!(component.kind, Kind::Service | Kind::Worker) {
        return;
    }

    let context = &agent.context;
    if component.named_port().is_none() {
        context.runtime.restrict_port(id).await;
    }

    // Fall back to inspecting only the main port if the runtime cannot list the sockets, as for a
    // host-network container.
    let main = || match component.kind {
        Kind::Service => listening::on_port(address.port()),
        Kind::Job | Kind::Function | Kind::Worker => Vec::new(),
    };
    let listening = context.runtime.listening(id).await.unwrap_or_else(main);
    if listening.is_empty() && component.kind == Kind::Service {
        // A service without listening sockets has already exited, so there is nothing to inspect.
        return;
    }

    let open = listening
        .iter()
        .filter(|at| at.ip().is_unspecified())
        .copied()
        .min_by_key(|at| at.port() != address.port());

    let ports = &agent.host_ports;
    let name = &component.name;
    if open.is_some() && open.map(|at| at.port()) == component.host_port().map(u16::from) {
        ports.wildcard_binders.lock().insert(name.clone());
    } else {
        ports.wildcard_binders.lock().remove(name);
        ports.forget(id);
    }

    let exposed = {
        let mut all = ports.exposed.lock();
        let was_open = all.remove(name).is_some();
        all.retain(|name, _| context.catalog.read().component(name).is_some());
        let open = if all.len() < MAX_REPORTED { open } else { None };
        all.extend(open.map(|at| (name.clone(), at)));
        if was_open == open.is_some() {
            return;
        }
        all.keys().cloned().collect()
    };

    if let Some(open) = open {
        let text = format!("listening on {open}, {WILDCARD_BIND_HINT}");
        context
            .event_log
            .record_instance_event(EventKind::Exposed, id, &text);
    }
    agent.update_info(move |info| info.exposed = exposed).await;
}

/// Warning suffix for a process that binds the wildcard address.
const WILDCARD_BIND_HINT: &str = "so other hosts can bypass the ingress; bind to 127.0.0.1 instead";
