//! TCP event sources: every node listens on their ports and proxies connections to their
//! components.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use maelstrom_base::id::SourceName;
use maelstrom_io::{telemetry, workers};
use maelstrom_model::Source;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::source::{ProxyProtocol, Tcp, Trigger};
use maelstrom_observe::events::Subject;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_proxy::tcp;
use maelstrom_runtime::mesh_names;
use parking_lot::Mutex;
use ppp::{v1, v2};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::listeners::SourcePorts;
use super::{accept, proxy_connection};
use crate::agent::Agent;

/// Maximum open connections per source and node, as for HTTP; further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 10_000;

/// Retry interval for ports that failed to bind.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The TCP sources whose port this node cannot bind, each with the reason.
pub(crate) type BindErrors = Mutex<BTreeMap<SourceName, String>>;

/// Reconciles listeners with the configured TCP sources until `stop` is cancelled.
pub(crate) async fn serve(
    agent: Arc<Agent>,
    ports: SourcePorts,
    errors: Arc<BindErrors>,
    stop: CancellationToken,
) {
    let mut changes = agent.context.catalog.changes();
    let mut serving: BTreeMap<u16, (Arc<Source>, DropGuard)> = BTreeMap::new();
    loop {
        let wanted = agent.context.catalog.read().sources.tcp();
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
                    let listen = listen(Arc::clone(&agent), socket, source);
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
            let mut known = errors.lock();
            for (name, text) in problems
                .iter()
                .filter(|(name, _)| !known.contains_key(name))
            {
                let subject = Subject::Source(name.to_string());
                agent
                    .context
                    .event_log
                    .note(EventKind::Failed, subject, None, text);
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

async fn listen(agent: Arc<Agent>, socket: TcpListener, source: Arc<Source>) {
    let Trigger::Tcp(settings) = &source.trigger else {
        return;
    };
    let port = settings.port.map(u16::from);
    let has_logged = Arc::new(AtomicBool::new(false));
    let local_only_logged = Once::new();

    let serve = |stream: TcpStream, client: SocketAddr, permit| {
        let reset = || tcp::set_reset(&stream, true);
        let (client, Ok(local)) = (canonical(client), stream.local_addr().map(canonical)) else {
            return reset();
        };

        let is_allowed = settings.allow.is_empty()
            || settings
                .allow
                .iter()
                .any(|network| network.contains(&client.ip()));
        // A wildcard listener also gets connections that were meant for a service mesh address.
        if !is_allowed || mesh_names::is_mesh_address(&local) {
            return reset();
        }

        let Some(live) = agent.context.catalog.live(&source.component) else {
            return reset();
        };
        let subject = Subject::Source(source.name.to_string());
        if settings.is_local_only(&live.0) && !client.ip().is_loopback() {
            local_only_logged.call_once(|| {
                agent
                    .context
                    .event_log
                    .note(EventKind::Failed, subject, None, Tcp::LOCAL_ONLY);
            });
            return reset();
        }

        let Ok(preamble) = proxy_header(settings.proxy_protocol, (client, local)) else {
            return reset();
        };

        let agent = Arc::clone(&agent);
        let has_logged = Arc::clone(&has_logged);
        workers::spawn("tcp connection", async move {
            let result =
                proxy_connection(&agent.forwarder, stream, live, port, preamble, None, false).await;
            // Log only the first of consecutive failures, so that arbitrary clients cannot flood
            // the event log.
            let should_log = !has_logged.swap(result.is_err(), Ordering::Relaxed);
            if should_log && let Err(failure) = result {
                let text = format!("a connection was reset: {failure}");
                agent
                    .context
                    .event_log
                    .note(EventKind::Failed, subject, None, &text);
            }
            drop(permit);
        });
    };

    accept(&socket, &Arc::new(Semaphore::new(CONNECTIONS_MAX)), serve).await;
}

/// Unwraps the IPv4-mapped addresses of a dual-stack listener.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Encodes the PROXY header for a source and a destination address. Empty without a `version`.
fn proxy_header(
    version: Option<ProxyProtocol>,
    addresses: (SocketAddr, SocketAddr),
) -> io::Result<Vec<u8>> {
    match version {
        None => Ok(Vec::new()),
        Some(ProxyProtocol::V1) => Ok(v1::Addresses::from(addresses).to_string().into_bytes()),
        Some(ProxyProtocol::V2) => {
            let command = v2::Version::Two | v2::Command::Proxy;
            v2::Builder::with_addresses(command, v2::Protocol::Stream, addresses).build()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_v2_header_has_the_ipv4_addresses_of_a_dual_stack_listener() {
        let address = |text: &str| canonical(text.parse().unwrap());
        let addresses = (
            address("[::ffff:1.2.3.4]:9"),
            address("[::ffff:5.6.7.8]:25"),
        );
        let header = proxy_header(Some(ProxyProtocol::V2), addresses).unwrap();
        let fields = [0x21, 0x11, 0, 12, 1, 2, 3, 4, 5, 6, 7, 8, 0, 9, 0, 25];
        assert_eq!(header, [v2::PROTOCOL_PREFIX, &fields[..]].concat());
    }
}
