//! Calls between components: finds the instances on this node that have names, and passes the
//! connections that arrive at their sockets on to the callees.
//!
//! A socket belongs to one name of one instance, so it shows who calls whom. `calls/caller.rs` gets the
//! sockets of one instance.
//!
//! Each such instance has a thread of its own here. The instance keeps copies of its sockets, and can make
//! `accept` or `close` on them block for as long as it likes: then only its own calls wait.

mod caller;
mod redirect;
mod socket_holder;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use axum::Router;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{self, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::accept;
use crate::admin::server as admin;
use crate::base::clock::Clock;
use crate::base::connections::{Connections, Limits, Server};
use crate::base::id::{ComponentName, InstanceId};
use crate::base::telemetry;
use crate::daemon::agent::Services;
use crate::model::failure::Failure;
use crate::proxy::components::Components as _;
use crate::proxy::ingress::{self, Call};
use crate::proxy::{Ends, Scheme, tcp};
use crate::runtime::names::{CALL_PORT, Names};

/// The most open connections of all callers on a node; more wait in the backlog of their socket. Each
/// takes two file descriptors.
const CONNECTIONS_MAX: usize = 30_000;

/// How soon an instance is served whose thread could not be started.
const RETRY: Duration = Duration::from_secs(10);

/// The server of calls. It goes on after the servers for clients have stopped, because the last requests
/// need their callees.
#[derive(Debug)]
pub(crate) struct Calls {
    shared: Arc<Shared>,
    /// The connections that carry requests. The proxy knows those that carry bytes.
    requests: Server,
}

#[derive(Debug)]
struct Shared {
    services: Arc<Services>,
    /// The daemon's own threads, which serve the accepted connections.
    workers: Handle,
    invoke_api: Router,
    options: ingress::Options,
    room: Arc<Semaphore>,
    requests: Arc<Connections>,
    /// Cancelled when this process accepts no more calls. They wait for the next one.
    stop: CancellationToken,
}

/// What a socket leads to.
#[derive(Debug, Clone)]
enum Target {
    Component(ComponentName),
    InvokeApi,
}

impl Calls {
    pub(crate) fn start(services: Arc<Services>, invoke_api: Router, drain: Duration) -> Self {
        let (options, stop) = (ingress::Options::default(), CancellationToken::new());
        let limits = Limits {
            name: "server of calls",
            connections: CONNECTIONS_MAX,
            linger: options.linger,
            drain,
        };
        let requests = Connections::new(limits, stop.clone());
        let shared = Arc::new(Shared {
            services,
            workers: Handle::current(),
            invoke_api,
            options,
            room: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            requests: Arc::clone(&requests),
            stop,
        });
        let running = Arc::clone(&shared);
        let run = async move {
            running.stop.run_until_cancelled(running.find()).await;
            running.requests.drain(async {}).await;
        };
        let requests = Server::spawn(requests, run);
        Self { shared, requests }
    }

    /// Prepares an upgrade, as [`Server::close_connections`] does.
    pub(crate) async fn close_connections(&self) {
        self.requests.close_connections().await;
    }

    /// Waits for the answers to the calls that were under way at [`Self::close_connections`].
    pub(crate) async fn early_ended(&self) {
        let connections = self.shared.services.forwarder.tcp();
        tokio::join!(self.requests.early_ended(), connections.answered());
    }

    /// New calls wait for the next process from now on.
    pub(crate) fn stop_accepting(&self) {
        self.shared.stop.cancel();
    }

    /// Ends the calls that need other nodes.
    pub(crate) async fn end_remote(&mut self) {
        self.stop_accepting();
        let connections = self.shared.services.forwarder.tcp();
        tokio::join!(self.requests.drained(), connections.close_remote());
    }

    /// Ends the calls within this node.
    pub(crate) async fn end_local(&mut self) {
        let connections = self.shared.services.forwarder.tcp();
        tokio::join!(self.requests.drained(), connections.close_local());
    }
}

impl Shared {
    /// Starts a thread for each instance that has names, also for those that an earlier process started.
    async fn find(self: &Arc<Self>) {
        let Some(files) = self.services.runtime.files() else {
            return;
        };
        let mut known: BTreeMap<InstanceId, JoinHandle<()>> = BTreeMap::new();
        loop {
            known.retain(|_, thread| !thread.is_finished());
            for (id, folder) in files.callers() {
                if !known.contains_key(&id)
                    && let Some(names) = Names::read(&folder)
                {
                    let serve = caller::serve(Arc::clone(self), id.clone(), folder, names);
                    match spawn_thread(serve) {
                        Ok(thread) => drop(known.insert(id, thread)),
                        Err(error) => {
                            self.note(&id, format!("its calls cannot be served yet: {error}"))
                        }
                    }
                }
            }
            let _ = tokio::time::timeout(RETRY, files.new_caller()).await;
        }
    }

    /// Serves one socket of an instance. `is_redirected`: it gets the connections to all ports.
    async fn listen(
        self: Arc<Self>,
        socket: TcpListener,
        caller: InstanceId,
        target: Target,
        is_redirected: bool,
    ) {
        let serve = |stream: TcpStream, client, place| {
            // It has the options of the socket, and one of them could make `close` wait.
            tcp::set_reset(&stream, false);
            let _workers = self.workers.enter();
            let Ok(stream) = stream.into_std().and_then(TcpStream::from_std) else {
                return;
            };
            let original = || rustix::net::sockopt::ip_original_dst(&stream).ok();
            let original = is_redirected.then(original).flatten();
            let Ok(local) = original.map_or_else(|| stream.local_addr(), |at| Ok(at.into())) else {
                return;
            };
            let scheme = Scheme::Http;
            let ends = Ends {
                client,
                local,
                scheme,
            };
            self.serve(stream, ends, &caller, &target, place);
        };
        accept(&socket, &self.room, serve).await;
    }

    fn serve(
        self: &Arc<Self>,
        stream: TcpStream,
        ends: Ends,
        caller: &InstanceId,
        target: &Target,
        place: OwnedSemaphorePermit,
    ) {
        let (this, requests) = (Arc::clone(self), Arc::clone(&self.requests));
        let Target::Component(callee) = target else {
            return self.requests.serve(async move {
                admin::serve_public(stream, this.invoke_api.clone(), requests).await;
                drop(place);
            });
        };
        let Some(live) = self.services.catalog.live(callee) else {
            let failure = format!("component {callee} does not exist");
            return self.failed(&stream, ends.local, caller, &failure);
        };
        let asked = Some(ends.local.port()).filter(|port| *port != CALL_PORT);
        let port = asked.and_then(|port| live.0.port_for_caller(port));
        if port.is_none() && live.0.speaks_http() {
            let call = Call {
                caller: caller.component(),
                callee: callee.clone(),
                components: Arc::clone(&self.services.catalog) as Arc<_>,
            };
            return self.requests.serve(async move {
                let forwarder = Arc::clone(&this.services.forwarder);
                (call.serve(stream, ends, forwarder, this.options.clone(), requests)).await;
                drop(place);
            });
        }
        let (caller, mut stream) = (caller.clone(), stream);
        telemetry::spawn("call", async move {
            let passed = super::pass_on(&this.services.forwarder, &mut stream, live, port).await;
            if let Err(failure) = passed {
                this.failed(&stream, ends.local, &caller, &Failure::to_string(&failure));
            }
            drop(place);
        });
    }

    /// A caller only sees a reset, so its log gets the reason.
    fn failed(&self, stream: &TcpStream, at: SocketAddr, caller: &InstanceId, why: &str) {
        tcp::set_reset(stream, true);
        self.note(caller, format!("a connection to {at} was reset: {why}"));
    }

    fn note(&self, caller: &InstanceId, text: String) {
        self.services.logs.system(Clock::wall(), caller, text);
    }
}

/// Runs a task, and those that it starts, on a new thread.
fn spawn_thread(
    task: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let thread = thread::Builder::new().name("caller".to_owned());
    thread.spawn(
        || match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(task),
            Err(error) => tracing::warn!(%error, "cannot serve the calls of an instance yet"),
        },
    )
}
