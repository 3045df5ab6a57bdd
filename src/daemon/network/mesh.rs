//! Service mesh: discovers local instances that use service names, and proxies connections from
//! their sockets to the callees.
//!
//! The socket identifies the calling instance, and the destination address the callee.
//! `mesh/caller.rs` obtains an instance's sockets.
//!
//! Each instance gets a dedicated thread, because an instance holds duplicates of its sockets and
//! can make `accept` or `close` block indefinitely. That must not stall calls from other instances.

mod caller;
mod discovery;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod redirect;
mod socket_holder;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::{Extension, Router};
use maelstrom_admin::server as admin;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_io::clock::Clock;
use maelstrom_io::connections::{Admission, ClientKey, Connections, Limits, Server};
use maelstrom_io::workers;
use maelstrom_model::Component;
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::component::Kind;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_proxy::ingress::{self, MeshRoute};
use maelstrom_proxy::{ConnectionInfo, Scheme, tcp};
use maelstrom_registry::access::Caller;
use maelstrom_runtime::mesh_names::MeshNames;
use maelstrom_sys::tcp_peer;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{self, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::accept;
use crate::agent::Agent;

/// Maximum open mesh connections per node; further ones wait in the listen backlog. Each uses two
/// file descriptors.
const CONNECTIONS_MAX: usize = 30_000;

/// Maximum open mesh connections per instance; further ones are reset.
const INSTANCE_CONNECTIONS_MAX: usize = 8192;

/// Maximum open connections of all instances to the Invoke API.
const INVOKE_CONNECTIONS_MAX: usize = 1024;

/// Retry interval after an instance's thread fails to spawn.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The service mesh server. Outlives the client-facing servers, because draining requests still
/// need their callees.
#[derive(Debug)]
pub(crate) struct MeshServer {
    shared: Arc<MeshState>,
    /// Server for the mesh's HTTP connections. Raw TCP connections are tracked by the proxy
    /// instead.
    requests: Server,
}

#[derive(Debug)]
struct MeshState {
    agent: Arc<Agent>,
    /// The main runtime. Accepted sockets move to it, because a caller's thread ends with its instance.
    runtime: Handle,
    invoke_api: Router,
    options: ingress::Options,
    /// The limits on HTTP between components, and on the Invoke API. Each instance is a client.
    call_admission: Arc<Admission>,
    invoke_admission: Arc<Admission>,
    connection_limit: Arc<Semaphore>,
    requests: Arc<Connections>,
    fixed_addresses: parking_lot::Mutex<discovery::FixedAddresses>,
    /// Canceled to stop accepting connections. New connections then wait in the listen backlog for
    /// the next daemon process.
    stop: CancellationToken,
}

/// The destination of a mesh address.
#[derive(Debug, Clone)]
enum MeshDestination {
    Component {
        callee: ComponentName,
        /// Set for the address of one replica.
        instance: Option<InstanceId>,
        /// Whether the callee is in the instance's `uses`, and not only in `peers`.
        is_dependency: bool,
    },
    InvokeApi,
}

/// What the sockets of one instance share.
#[derive(Debug)]
struct MeshClient {
    id: InstanceId,
    is_on_host: bool,
    routes: ArcSwap<discovery::Routes>,
    connection_limit: Arc<Semaphore>,
}

impl MeshServer {
    pub(crate) fn start(agent: Arc<Agent>, invoke_api: Router, drain: Duration) -> Self {
        let options = ingress::Options::default();
        let stop = CancellationToken::new();
        let limits = Limits {
            name: "mesh server",
            connections: CONNECTIONS_MAX,
            linger: options.linger,
            drain,
        };
        let requests = Connections::data_plane(limits, stop.clone());

        let shared = Arc::new(MeshState {
            agent,
            runtime: Handle::current(),
            fixed_addresses: Default::default(),
            invoke_api,
            call_admission: options.admission(),
            invoke_admission: admin::admission("Invoke API", INVOKE_CONNECTIONS_MAX),
            options,
            connection_limit: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            requests: Arc::clone(&requests),
            stop,
        });

        let running = Arc::clone(&shared);
        let run = async move {
            running
                .stop
                .run_until_cancelled(running.serve_callers())
                .await;
            running.requests.drain(async {}).await;
        };
        let requests = Server::spawn(requests, run);
        Self { shared, requests }
    }

    /// Prepares an upgrade, as [`Server::close_connections`] does.
    pub(crate) async fn close_connections(&self) {
        self.requests.close_connections().await;
    }

    /// Waits for the calls that were in flight at [`Self::close_connections`] to complete.
    pub(crate) async fn old_connections_closed(&self) {
        self.requests.old_connections_closed().await;
    }

    /// Stops accepting connections. New connections wait in the listen backlog for the next daemon
    /// process.
    pub(crate) fn stop_accepting(&self) {
        self.shared.stop.cancel();
    }

    /// Waits for in-flight HTTP requests.
    pub(crate) async fn drained(&mut self) {
        self.requests.drained().await;
    }
}

impl MeshState {
    /// Spawns a thread for each instance that uses service names, including adopted instances.
    async fn serve_callers(self: &Arc<Self>) {
        let Some(files) = self.agent.context.runtime.files() else {
            return;
        };
        let mut known: BTreeMap<u64, JoinHandle<()>> = BTreeMap::new();
        loop {
            known.retain(|_, thread| !thread.is_finished());
            for (id, dir) in files.callers() {
                if let Some(run) = caller::current_run(&dir)
                    && !known.contains_key(&run)
                    && let Some(names) = MeshNames::read(&dir)
                {
                    let serve = caller::serve(Arc::clone(self), id.clone(), dir, run, names);
                    match spawn_thread(serve) {
                        Ok(thread) => drop(known.insert(run, thread)),
                        Err(error) => self.note(
                            &id,
                            format!(
                                "cannot set up the service mesh for this instance (will retry): {error}"
                            ),
                        ),
                    }
                }
            }
            let _ = tokio::time::timeout(RETRY_INTERVAL, files.new_caller()).await;
        }
    }

    /// Serves one socket of an instance. With `is_redirected`, it receives the connections to all
    /// addresses and ports.
    async fn listen(
        self: Arc<Self>,
        socket: TcpListener,
        caller: Arc<MeshClient>,
        is_redirected: bool,
    ) {
        // Every local process can connect to a socket on the host network.
        let checks_user =
            caller.is_on_host && socket.local_addr().is_ok_and(tcp_peer::is_supported);
        // An instance creates its sockets as its own user.
        let owner = rustix::fs::fstat(&socket).map_or(0, |stat| stat.st_uid);
        let trusted = [0, rustix::process::geteuid().as_raw(), owner];

        let serve = |stream: TcpStream, client, permit| {
            // Clear `SO_LINGER`, which the stream inherits from the listener and which could make
            // `close` block.
            tcp::set_reset(&stream, false);
            let _runtime = self.runtime.enter();
            let Ok(stream) = stream.into_std().and_then(TcpStream::from_std) else {
                return;
            };

            let original = || rustix::net::sockopt::ip_original_dst(&stream).ok();
            let original = is_redirected.then(original).flatten();
            let Ok(local) = original.map_or_else(|| stream.local_addr(), |at| Ok(at.into())) else {
                return;
            };
            let target = match local.ip() {
                IpAddr::V4(address) => caller.routes.load().get(&address).cloned(),
                IpAddr::V6(_) => None,
            };
            let Some(target) = target else {
                let reason = "no service or replica on its networks has this address";
                return self.failed(&stream, local, &caller.id, reason);
            };

            let Ok(own) = Arc::clone(&caller.connection_limit).try_acquire_owned() else {
                let reason = format!(
                    "connection limit reached ({INSTANCE_CONNECTIONS_MAX} open connections per instance)"
                );
                return self.failed(&stream, local, &caller.id, &reason);
            };
            let permit = [permit, own];

            let scheme = Scheme::Http;
            let connection_info = ConnectionInfo {
                client,
                local,
                scheme,
            };
            let identity = if checks_user
                && !tcp_peer::user_of(client, local).is_ok_and(|user| trusted.contains(&user))
            {
                Caller::OtherUser
            } else {
                Caller::Instance(caller.id.component())
            };

            self.serve(
                stream,
                connection_info,
                &caller.id,
                identity,
                &target,
                permit,
            );
        };

        accept(&socket, &self.connection_limit, serve).await;
    }

    fn serve(
        self: &Arc<Self>,
        stream: TcpStream,
        connection_info: ConnectionInfo,
        caller: &InstanceId,
        identity: Caller,
        target: &MeshDestination,
        permit: [OwnedSemaphorePermit; 2],
    ) {
        let this = Arc::clone(self);
        let requests = Arc::clone(&self.requests);
        let client = ClientKey::of_instance(caller);
        let MeshDestination::Component {
            callee,
            instance,
            is_dependency,
        } = target
        else {
            return self.requests.serve(async move {
                let router = this.invoke_api.clone().layer(Extension(identity));
                let admission = Arc::clone(&this.invoke_admission);
                admin::serve_public(stream, client, router, admission, requests).await;
                drop(permit);
            });
        };

        let Some(live) = self.agent.context.catalog.live(callee) else {
            let failure = format!("component {callee} does not exist");
            return self.failed(&stream, connection_info.local, caller, &failure);
        };
        // A request would run the job, such as a migration.
        if live.0.kind == Kind::Job && !is_dependency {
            let reason = format!(
                "cannot invoke job {callee}; add the job to the `uses` field of the calling component"
            );
            return self.failed(&stream, connection_info.local, caller, &reason);
        }

        let instance = instance.clone();
        let is_own_call = self.is_own_call(&caller.component(), &live.0);
        let requested_port = Some(connection_info.local.port()).filter(|port| *port != CALL_PORT);
        let port = requested_port.and_then(|port| live.0.port_for_caller(port));
        if port.is_none() && live.0.speaks_http() {
            let call = MeshRoute {
                caller: caller.component(),
                client,
                callee: callee.clone(),
                instance,
                is_own_call,
                components: Arc::clone(&self.agent.context.catalog) as Arc<_>,
            };
            return self.requests.serve(async move {
                let forwarder = Arc::clone(&this.agent.forwarder);
                call.serve(
                    stream,
                    connection_info,
                    forwarder,
                    this.options.clone(),
                    Arc::clone(&this.call_admission),
                    requests,
                )
                .await;
                drop(permit);
            });
        }

        let caller = caller.clone();
        workers::spawn("call", async move {
            let result = super::proxy_connection(
                &this.agent.forwarder,
                stream,
                live,
                port,
                Vec::new(),
                instance,
                is_own_call,
            )
            .await;
            if let Err(failure) = result {
                let at = connection_info.local;
                this.note(
                    &caller,
                    format!("a connection to {at} was reset: {failure}"),
                );
            }
            drop(permit);
        });
    }

    /// Whether a call stays within a project, so that it neither wakes that nor waits for its move.
    fn is_own_call(&self, caller: &ComponentName, callee: &Component) -> bool {
        let definitions = self.agent.context.catalog.read();
        if let Some(project) = callee.sleeps_with() {
            let caller = definitions.component(caller);
            return caller.is_some_and(|it| it.value.sleeps_with() == Some(project));
        }

        let project = definitions.projects.containing(&callee.name);
        project.is_some_and(|(_, it)| it.members.components.contains(caller))
    }

    /// Resets the connection and writes the reason to the caller's log.
    fn failed(&self, stream: &TcpStream, at: SocketAddr, caller: &InstanceId, reason: &str) {
        tcp::set_reset(stream, true);
        self.note(caller, format!("a connection to {at} was reset: {reason}"));
    }

    fn note(&self, caller: &InstanceId, text: String) {
        self.agent.logs.system(Clock::wall(), caller, text);
    }
}

/// Runs a future on a new thread with its own single-threaded runtime.
fn spawn_thread(
    task: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let thread = thread::Builder::new().name("caller".to_owned());
    thread.spawn(
        || match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(task),
            Err(error) => {
                tracing::warn!(%error, "cannot set up the service mesh for an instance; will retry")
            }
        },
    )
}
