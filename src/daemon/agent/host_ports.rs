//! Instances in the network of the node that listen on every address. Other machines could reach them
//! past the node. So a port that the node has chosen is restricted to loopback, and the cluster is told of any other.
//!
//! Such a program also cannot start while the node listens on the same port for its callers, at the
//! addresses of their names. So the node gives up that port for as long as the program runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::instance_worker::WorkerContext;
use super::task::{InfoChange, Message};
use crate::base::id::{ComponentName, InstanceId};
use crate::model::Component;
use crate::model::component::Kind;
use crate::model::event_kind::EventKind;
use crate::runtime::listening;

/// The most components that a node names, which keeps its status small.
const NAMED_MAX: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct HostPorts {
    /// The components that need their port on every address.
    greedy: Mutex<BTreeSet<ComponentName>>,
    /// The last address of each component that other machines could reach.
    exposed: Mutex<BTreeMap<ComponentName, SocketAddr>>,
    /// The instances to which the node leaves the port of their component.
    pub(crate) yielded: watch::Sender<BTreeSet<InstanceId>>,
}

impl HostPorts {
    pub(crate) fn starts(&self, id: &InstanceId) {
        if self.greedy.lock().contains(&id.component()) {
            (self.yielded).send_modify(|all| _ = all.insert(id.clone()));
        }
    }

    /// An instance has ended with these last lines.
    pub(crate) fn exited(&self, component: &Component, log: &[String]) {
        let says_so = |line: &String| {
            let line = line.to_ascii_lowercase();
            line.contains("already in use") || line.contains("eaddrinuse")
        };
        if component.host_port().is_some() && log.iter().any(says_so) {
            self.greedy.lock().insert(component.name.clone());
        }
    }

    pub(crate) fn forget(&self, id: &InstanceId) {
        self.yielded.send_if_modified(|all| all.remove(id));
    }
}

/// Looks where an instance listens that has become ready, and tells the cluster what has changed.
pub(crate) async fn inspect(
    context: &WorkerContext,
    id: &InstanceId,
    component: &Component,
    address: SocketAddr,
) {
    if !component.uses_host_network() || !matches!(component.kind, Kind::Service | Kind::Worker) {
        return;
    }
    if component.named_port().is_none() {
        context.runtime.restrict_port(id).await;
    }
    // Of a container in the network of the node, only its main port is known.
    let main = || match component.kind {
        Kind::Service => listening::on_port(address.port()),
        Kind::Job | Kind::Function | Kind::Worker => Vec::new(),
    };
    let listening = context.runtime.listening(id).await.unwrap_or_else(main);
    if listening.is_empty() && component.kind == Kind::Service {
        // It has ended meanwhile.
        return;
    }
    let open = listening.iter().filter(|at| at.ip().is_unspecified());
    let open = open.copied().min_by_key(|at| at.port() != address.port());
    let (ports, name) = (&context.host_ports, &component.name);
    if open.is_some() && open.map(|at| at.port()) == component.host_port().map(u16::from) {
        ports.greedy.lock().insert(name.clone());
    } else {
        ports.greedy.lock().remove(name);
        ports.forget(id);
    }
    let exposed = {
        let mut all = ports.exposed.lock();
        let was_open = all.remove(name).is_some();
        all.retain(|name, _| context.catalog.read().component(name).is_some());
        let open = open.filter(|_| all.len() < NAMED_MAX);
        all.extend(open.map(|at| (name.clone(), at)));
        if was_open == open.is_some() {
            return;
        }
        all.keys().cloned().collect()
    };
    if let Some(open) = open {
        let text = format!("it listens on {open}, {ADVICE}");
        context
            .event_log
            .note_instance(EventKind::Exposed, id, &text);
    }
    let change = InfoChange(Box::new(|info| info.exposed = exposed));
    // The channel is only closed when the daemon stops.
    let _ = context.messages.send(Message::UpdateInfo(change)).await;
}

/// What it means that a program listens on every address.
const ADVICE: &str = "so other machines reach it without the node; let it listen on 127.0.0.1";
