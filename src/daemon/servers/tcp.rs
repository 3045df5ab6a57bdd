//! TCP event sources: every node listens on their ports and proxies connections to their
//! components.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{accept, proxy_connection};
use crate::base::telemetry;
use crate::daemon::agent::Services;
use crate::daemon::lifecycle::listeners::SourcePorts;
use crate::model::Source;
use crate::model::event_kind::EventKind;
use crate::model::failure::Failure;
use crate::model::source::Trigger;
use crate::observe::events::Subject;
use crate::proxy::AllowedRevisions;
use crate::proxy::components::ComponentLookup as _;
use crate::proxy::tcp;
use crate::registry::access::may_deliver;
use crate::runtime::mesh_names;

/// Maximum open connections per source and node, as for HTTP; further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 10_000;

/// Retry interval for ports that failed to bind.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reconciles listeners with the configured TCP sources until `stop` is cancelled.
pub(super) async fn serve(services: Arc<Services>, ports: SourcePorts, stop: CancellationToken) {
    let mut changes = services.catalog.changes();
    let mut serving: BTreeMap<u16, (Arc<Source>, DropGuard)> = BTreeMap::new();
    loop {
        let mut wanted = services.catalog.read().sources.tcp();
        wanted.retain(|_, source| may_deliver(&services.catalog.read(), source));
        serving.retain(|port, (source, _)| wanted.get(port) == Some(source));
        ports.retain(|port| wanted.contains_key(&port));
        let mut problems = BTreeMap::new();
        for (port, source) in wanted {
            if serving.contains_key(&port) {
                continue;
            }
            match ports.open(port) {
                Ok(socket) => {
                    let cancel = stop.child_token();
                    serving.insert(port, (Arc::clone(&source), cancel.clone().drop_guard()));
                    let listen = listen(Arc::clone(&services), socket, source);
                    telemetry::spawn_supervised(
                        "tcp source",
                        cancel.run_until_cancelled_owned(listen),
                    );
                }
                Err(error) => {
                    let text = format!("this node cannot listen on port {port}: {error}");
                    problems.insert(source.name.clone(), text);
                }
            }
        }
        let has_problems = !problems.is_empty();
        {
            let known = services.tcp_problems.lock();
            let mut known = known;
            for (name, text) in problems
                .iter()
                .filter(|(name, _)| !known.contains_key(name))
            {
                let subject = Subject::Source(name.to_string());
                (services.event_log).note(EventKind::Failed, subject, None, text);
            }
            *known = problems;
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            // `changed` cannot fail: the watch sender lives as long as the catalog.
            _ = changes.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if has_problems => {}
        }
    }
}

async fn listen(services: Arc<Services>, socket: TcpListener, source: Arc<Source>) {
    let Trigger::Tcp(settings) = &source.trigger else {
        return;
    };
    let port = settings.port.map(u16::from);
    let has_logged = Arc::new(AtomicBool::new(false));
    let serve = |mut stream: TcpStream, _, permit| {
        // Reset connections that were meant for a service mesh address but reached this source's
        // wildcard listener.
        if stream
            .local_addr()
            .is_ok_and(|local| mesh_names::is_mesh_address(&local))
        {
            return tcp::set_reset(&stream, true);
        }
        let (services, component) = (Arc::clone(&services), source.component.clone());
        let (name, has_logged) = (source.name.clone(), Arc::clone(&has_logged));
        telemetry::spawn("tcp connection", async move {
            let result = match services.catalog.live(&component) {
                Some(live) => {
                    proxy_connection(
                        &services.forwarder,
                        &mut stream,
                        live,
                        port,
                        AllowedRevisions::Any,
                        None,
                    )
                    .await
                }
                None => Err(Failure::NoComponent(component)),
            };
            // Log only the first of consecutive failures, so that arbitrary clients cannot flood
            // the event log.
            let should_log = !has_logged.swap(result.is_err(), Ordering::Relaxed);
            if let Err(failure) = result {
                tcp::set_reset(&stream, true);
                if should_log {
                    let text = format!("a connection was reset: {failure}");
                    let subject = Subject::Source(name.to_string());
                    (services.event_log).note(EventKind::Failed, subject, None, &text);
                }
            }
            drop(permit);
        });
    };
    accept(&socket, &Arc::new(Semaphore::new(CONNECTIONS_MAX)), serve).await;
}
