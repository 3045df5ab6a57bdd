//! Manages one calling instance's mesh sockets: obtains them from its socket holder and listens on
//! its callees' current ports. Keeps its routes and DNS table up to date.
//!
//! The parent module proxies the connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use maelstrom_base::id::InstanceId;
use maelstrom_base::text::Join;
use maelstrom_io::telemetry;
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::component::{PORT, Workload};
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_runtime::mesh_names::{Callee, MeshNames, REDIRECT_TARGET, write_dns_table};
use maelstrom_supervisor::dns::DnsTable;
use rustix::net::{self, Shutdown, sockopt};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::DropGuard;

use super::super::listeners::BACKLOG;
use super::discovery::{Callees, Directory};
use super::redirect::{self, Namespace};
use super::socket_holder::{self, SocketHolderClient};
use super::{INSTANCE_CONNECTIONS_MAX, MeshClient, MeshState};

/// Interval for polling instance exit and replicas, and for retrying failures.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A release changes the names many times, and every instance then rewrites all of its own. So the more it
/// has, the more changes it takes in one refresh, which keeps its cost per second constant.
const REFRESH_PAUSE_PER_NAME: Duration = Duration::from_millis(10);
const REFRESH_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Marker file in the instance directory: the [`redirect`] rules are installed in its network
/// namespace.
const REDIRECTED: &str = "redirected";

/// Time allowed, on a busy host, between the socket holder's exit and the removal of the instance
/// directory.
const HOLDER_EXIT_GRACE: Duration = Duration::from_secs(10);

const HOLDER_KILLED_MESSAGE: &str = "the instance's service mesh helper (maelstrom-keeper) was killed. Only the \
                         component names listed in `uses` still resolve, and calls to other components will \
                         fail after the next restart or upgrade of maelstromd. To recover, restart the \
                         component with `maelctl restart`";

struct CallerSockets {
    shared: Arc<MeshState>,
    client: Arc<MeshClient>,
    dir: PathBuf,
    run: u64,
    names: MeshNames,
    holder: Option<SocketHolderClient>,
    is_redirected: bool,
    /// The network namespace, while its DNS queries are redirected to the holder.
    network: Option<Namespace>,
    /// The source of the current routes and DNS table.
    directory: Option<Directory>,
    /// The callees, and the number of changes to the definitions at which they were read.
    callees: Option<(u64, Arc<Callees>)>,
    /// Bound sockets, each with the drop guard of its accept task while listening.
    bound: BTreeMap<SocketAddrV4, (OwnedFd, Option<DropGuard>)>,
    unbound: Vec<OwnedFd>,
    /// Whether a retry is needed: a port failed to open, or an image's ports are not known yet.
    is_incomplete: bool,
    /// Messages already written to the instance log.
    logged: BTreeSet<String>,
}

/// Identifies the run of an instance by the inode of its directory, which each start creates anew.
/// tmpfs does not reuse these numbers.
pub(super) fn current_run(dir: &Path) -> Option<u64> {
    Some(dir.metadata().ok()?.ino())
}

/// Serves one run of an instance until it exits or the mesh stops accepting.
pub(super) async fn serve(
    shared: Arc<MeshState>,
    id: InstanceId,
    dir: PathBuf,
    run: u64,
    names: MeshNames,
) {
    let stop = shared.stop.clone();
    let mut caller = CallerSockets {
        is_redirected: dir.join(REDIRECTED).exists(),
        shared,
        client: Arc::new(MeshClient {
            is_on_host: names.is_on_host,
            routes: ArcSwap::default(),
            connection_limit: Arc::new(Semaphore::new(INSTANCE_CONNECTIONS_MAX)),
            id,
        }),
        dir,
        run,
        names,
        holder: None,
        network: None,
        directory: None,
        callees: None,
        bound: BTreeMap::new(),
        unbound: Vec::new(),
        is_incomplete: false,
        logged: BTreeSet::new(),
    };

    stop.run_until_cancelled(async {
        while caller.is_running() {
            if let Err(error) = caller.run().await {
                caller.log_once(format!(
                    "cannot set up the service mesh for this instance (will retry): {error}"
                ));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    })
    .await;
}

impl CallerSockets {
    fn is_running(&self) -> bool {
        current_run(&self.dir) == Some(self.run)
    }

    async fn run(&mut self) -> io::Result<()> {
        self.holder = None;
        let listener = socket_holder::listen(&self.dir)?;
        let agent = &self.shared.agent;
        let mut changes = agent.context.catalog.changes();
        let mut yielded = agent.host_ports.yielded.subscribe();

        while self.is_running() {
            let pause = self.update_names();
            let next_change = async {
                tokio::time::sleep(pause).await;
                // This cannot fail: the watch senders live as long as the daemon.
                _ = changes.changed().await;
            };
            let next_holder = async {
                match &mut self.holder {
                    Some(holder) => holder.ended().await,
                    None => return listener.accept().await.map(|(stream, _)| Some(stream)),
                }
                Ok(None)
            };
            tokio::select! {
                stream = next_holder => {
                    // Sockets already received stay usable without the holder.
                    self.holder = None;
                    if let Some(stream) = stream? {
                        self.attach_holder(SocketHolderClient(stream)).await?;
                    } else {
                        // The socket holder usually disconnects because its instance is exiting, so
                        // wait before logging an error.
                        self.until_gone(HOLDER_EXIT_GRACE).await;
                        self.log_once(HOLDER_KILLED_MESSAGE.to_owned());
                        // The DNS responder died with the holder. Keep external names working.
                        if let Some(network) = self.network.take()
                            && self.is_running()
                        {
                            network.remove_dns_rules().await?;
                        }
                    }
                    continue;
                }
                () = next_change => {}
                _ = yielded.changed(), if self.names.is_on_host => {}
                () = tokio::time::sleep(POLL_INTERVAL.max(pause)) => if !self.is_incomplete {
                    continue;
                },
            }

            if self.holder.is_some() || !self.bound.is_empty() {
                self.open_ports().await?;
            }
        }
        Ok(())
    }

    /// Updates the routes, and then the DNS table, so that every answer has a route. Returns the pause
    /// before the next update.
    fn update_names(&mut self) -> Duration {
        let caller = self.client.id.component();
        let context = &self.shared.agent.context;
        let changes = *context.catalog.changes().borrow();
        self.callees.take_if(|(read_at, _)| *read_at != changes);
        let (_, callees) = self.callees.get_or_insert_with(|| {
            let callees = Callees::read(&self.shared, changes, &caller, &self.names);
            (changes, Arc::new(callees))
        });

        let directory = Directory::read(context, Arc::clone(callees), &self.names);
        let pause = (REFRESH_PAUSE_PER_NAME * directory.name_count()).min(REFRESH_PAUSE_MAX);
        if self.directory.as_ref() == Some(&directory) {
            return pause.min(POLL_INTERVAL);
        }

        let stored = DnsTable::read(&self.dir);
        let mut table = stored.clone().unwrap_or_default();
        let routes = directory.assign(&caller, &self.names, &mut table);
        self.client.routes.store(Arc::new(routes));

        let written = match stored {
            _ if self.names.is_on_host || !self.names.has_names() => Ok(()),
            Some(_) => write_dns_table(&self.dir, &table),
            None => Err(io::Error::other("cannot read the service mesh DNS table")),
        };
        self.directory = written.is_ok().then_some(directory);
        if let Err(error) = written {
            tracing::debug!(instance = %self.client.id, %error, "cannot update the service mesh DNS table; will retry");
        }
        pause
    }

    async fn until_gone(&self, limit: Duration) {
        let gone = async {
            while self.is_running() {
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
        };
        let _ = tokio::time::timeout(limit, gone).await;
    }

    /// Receives the sockets of a newly connected holder, then lets the application start.
    async fn attach_holder(&mut self, mut holder: SocketHolderClient) -> io::Result<()> {
        let held = holder.held().await?;
        (self.bound, self.unbound) = Default::default();
        for socket in held {
            let address = net::getsockname(&socket).ok();
            match address.and_then(|address| SocketAddrV4::try_from(address).ok()) {
                Some(address) if address.port() == 0 => self.unbound.push(socket),
                Some(address) => drop(self.bound.insert(address, (socket, None))),
                None => {}
            }
        }

        let pid = holder.pid().unwrap_or(0);
        if self.names.has_names() && !self.names.is_on_host && !self.is_redirected {
            if let Some(name) = self.names.hostname.clone()
                && let Err(error) = redirect::set_hostname(pid, name).await
            {
                self.log_once(format!("maelstromd cannot set the instance's hostname, so `hostname` returns the short name (use `hostname -f` for the FQDN): {error}"));
            }
            let added = async { Namespace::open(pid, "net")?.add_rules().await };
            match added.await {
                Ok(()) => {
                    self.is_redirected = true;
                    std::fs::write(self.dir.join(REDIRECTED), "")?;
                }
                Err(error) => self.log_once(format!(
                    "maelstromd cannot add NAT rules (requires root), so this instance can reach \
                     only the components that were listed in `uses` when it started, on their declared ports: \
                     {error}"
                )),
            }
        }

        self.network = if self.is_redirected {
            Namespace::open(pid, "net").ok()
        } else {
            None
        };
        self.update_names();
        self.holder = Some(holder);

        self.open_ports().await?;
        match &mut self.holder {
            Some(holder) => holder.go().await,
            None => Ok(()),
        }
    }

    /// Reconciles the listeners with the addresses that the instance may currently call.
    async fn open_ports(&mut self) -> io::Result<()> {
        self.is_incomplete = false;
        let mut wanted = BTreeMap::new();
        let at = |address: Ipv4Addr, port| SocketAddrV4::new(address, port);
        let invoke_api = self.names.invoke_api.map(|address| at(address, CALL_PORT));
        wanted.extend(invoke_api.map(|address| (address, "lambda".to_owned())));
        if self.is_redirected {
            wanted.insert(REDIRECT_TARGET, REDIRECT_TARGET.ip().to_string());
        } else {
            for callee in self.names.callees.clone() {
                let ports = self.ports_of(&callee).await;
                let name = &callee.name;
                let all = ports.iter().join(", ");
                self.log_once(format!(
                    "{name} is reachable on port(s) {all}; to use other ports, add them to the `expose` field of {name}"
                ));
                for port in ports {
                    wanted.insert(at(callee.address, port), name.clone());
                }
            }
        }

        for (address, (socket, task)) in &mut self.bound {
            // Stop listening on unused addresses: with host networking, another process may need
            // the port.
            if self.names.is_on_host && !wanted.contains_key(address) {
                *task = None;
                let _ = net::shutdown(&*socket, Shutdown::Read);
            }
        }

        for (address, name) in wanted {
            if let Err(error) = self.open(address).await? {
                self.is_incomplete = true;
                let port = address.port();
                self.log_once(format!(
                    "the service mesh cannot listen on {name}:{port}: {error}. Connections will \
                     go to whichever process has bound this port on all interfaces; use \
                     {name}:{CALL_PORT} to reach the component reliably"
                ));
            }
        }
        Ok(())
    }

    /// Returns the ports on which the instance may call a callee.
    async fn ports_of(&mut self, callee: &Callee) -> BTreeSet<u16> {
        let mut ports = BTreeSet::from([CALL_PORT]);
        ports.extend(&callee.ports);
        let agent = Arc::clone(&self.shared.agent);
        if let Some((component, _)) = agent.context.catalog.live(&callee.component) {
            ports.extend(component.declared_ports());
            if let Workload::Image(image) = &component.workload {
                let runtime = Arc::clone(&agent.context.runtime);
                let image = image.clone();
                let exposed = {
                    // Run the query on the main runtime, so that the Docker client does not pool a
                    // connection tied to this thread's runtime.
                    let _runtime = self.shared.runtime.enter();
                    telemetry::spawn("ports", async move { runtime.exposed_ports(&image).await })
                };
                ports.extend(exposed.await.unwrap_or_default());
                if ports.len() == 1 && !self.names.is_on_host {
                    // Retry later, when the image may be present on this node.
                    self.is_incomplete = true;
                    ports.insert(PORT);
                }
            }

            let is_callee = |id: &InstanceId| id.component() == callee.component;
            let is_yielded = agent.host_ports.yielded.borrow().iter().any(is_callee);
            if let Some(port) = component.host_port()
                && is_yielded
                && self.names.is_on_host
            {
                ports.remove(&port.get());
            }
        }

        // Do not listen on ports that the instance uses itself, which would prevent it from binding
        // them on the wildcard address.
        for port in self.names.own_ports.clone() {
            if port != CALL_PORT && ports.remove(&port) {
                let name = &callee.name;
                self.log_once(format!(
                    "cannot route to {name}:{port} because this instance uses the same port; \
                     connect to {name}:{CALL_PORT}, or change one of the ports"
                ));
            }
        }
        ports
    }

    /// Listens on one address. The outer error is a socket holder failure; the inner error means
    /// that this address could not be opened.
    async fn open(&mut self, address: SocketAddrV4) -> io::Result<io::Result<()>> {
        if !self.bound.contains_key(&address) {
            if let (true, Some(holder)) = (self.unbound.is_empty(), &mut self.holder) {
                self.unbound.extend(holder.new_socket().await?);
            }
            let Some(socket) = self.unbound.pop() else {
                return Ok(Err(io::Error::other(
                    "cannot create another socket in the instance's network namespace",
                )));
            };

            let reused = sockopt::set_socket_reuseaddr(&socket, true);
            if let Err(error) = reused.and_then(|()| net::bind(&socket, &address)) {
                self.unbound.push(socket);
                return Ok(Err(error.into()));
            }
            self.bound.insert(address, (socket, None));
        }

        let Some((socket, task @ None)) = self.bound.get_mut(&address) else {
            return Ok(Ok(()));
        };
        Ok(listen(socket).map(|listener| {
            let shared = Arc::clone(&self.shared);
            let cancel = self.shared.stop.child_token();
            *task = Some(cancel.clone().drop_guard());
            let serve = shared.listen(listener, Arc::clone(&self.client), self.is_redirected);
            telemetry::spawn_supervised("calls", cancel.run_until_cancelled_owned(serve));
        }))
    }

    /// Writes a message to the instance log, suppressing duplicates.
    fn log_once(&mut self, text: String) {
        if self.is_running() && self.logged.insert(text.clone()) {
            self.shared.note(&self.client.id, text);
        }
    }
}

fn listen(socket: &OwnedFd) -> io::Result<TcpListener> {
    net::listen(socket, BACKLOG)?;
    let listener = std::net::TcpListener::from(socket.try_clone()?);
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}
