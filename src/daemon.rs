//! Assembles the daemon: first the ports, then the data directory, then the runtime and the instances
//! that it still runs, then everything that serves requests. `Daemon::build` shows the whole
//! process from top to bottom.
//!
//! The modules use each other in one direction: `clock`, `listeners`, `cluster`, `registry`, `node`,
//! `api`, `process`. A module uses only those before it.

mod api;
mod clock;
mod cluster;
mod error;
mod listeners;
mod node;
mod process;
mod registry;

use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admin::server as admin;
use crate::admission::Admission;
use crate::config::{Config, OnShutdown};
use crate::crdt::replica::{self, Replica};
use crate::endpoints::EndpointSets;
use crate::gossip::Peer;
use crate::id::ComponentName;
use crate::model::event_kind::EventKind;
use crate::node::status::NodeInfo;
use crate::node::{Node, Start};
use crate::proxy::{Forwarder, KeptFiles};
use crate::rng::Rng;
use crate::runtime::logs::LogBook;
use crate::runtime::reserve::Reserve;
use crate::runtime::{Owner, Runtime};
use crate::schedule::ledger::Holder;
use crate::source::HttpSource;
use crate::source::cron::Schedules;
use crate::source::delivery::Deliveries;
use crate::source::event_sender::{Components, EventSender};
use crate::source::once::OneShot;
use crate::source::sqs::SqsSource;
use crate::source::sqs::inspect::Queues;
use crate::source::sqs::status::QueueStatuses;
use crate::source::worker::SourceWorker;
use crate::telemetry;
use crate::time::Wall;
use crate::timeline::Subject;
use crate::transport::token::Token;
use crate::transport::trust::Trust;
use crate::transport::{self, Hello, Transport};

pub use cluster::identity::IdentityError;
pub use cluster::join_token::{new_token, token};
pub use error::DaemonError;
pub use node::guard;
pub use process::check::check;
pub use process::serve::{ServeError, serve, start_detached};
pub use process::signals::Signals;
pub use process::successor::Retired;
pub use registry::backup::{Restored, restore};

use clock::Clock;
use cluster::copied;
use cluster::event_log::EventLog;
use cluster::{Cluster, Members};
use listeners::Sockets;
use node::admission::AdmissionHandle;
use node::deliveries::JobSearch;
use node::instance_worker::WorkerContext;
use node::streams::Streams;
use node::task::{InfoChange, MESSAGES, Message, NodeContext, NodeTask, RegistryNews};
use registry::catalog::{Catalog, Definitions};
use registry::homes::HomeFinder;
use registry::removed_along::RemovedAlong;
use registry::saved_state::SavedState;
use registry::writer::RegistryWriter;

/// How many runtime events can be queued. Each becomes one message to the node task.
const RUNTIME_EVENTS: usize = 1024;

/// How many requests of other nodes can wait until a task answers them. That takes microseconds.
const PEER_CALLS: usize = 256;

/// The fraction of the machine's memory that can be allocated to instances unless the operator sets
/// a limit. The rest is for the system, the container engine and the page cache: some 800 MiB of 4
/// GiB, about what Debian with Docker needs.
const MEMORY_SHARE: (u64, u64) = (4, 5);

/// How long a copy that is refused waits until its connections are closed.
const GOODBYE: Duration = Duration::from_millis(100);

/// How long a node that is new to its cluster waits for the registry before it serves without it.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// How often it looks.
const COPY_CHECK: Duration = Duration::from_millis(10);

/// Waits until another node has sent all that it has: without the event sources this node would
/// answer 404.
async fn first_copy(cluster: &Cluster, registry_writer: &RegistryWriter) {
    let copied = async {
        loop {
            let peers = cluster.transport.connections().into_iter();
            let lags = registry_writer.lags(peers.map(|peer| peer.node).collect());
            if lags.await.iter().any(|lag| lag.is_heard) {
                return;
            }
            tokio::time::sleep(COPY_CHECK).await;
        }
    };
    if tokio::time::timeout(COPY_TIMEOUT, copied).await.is_err() {
        tracing::warn!("serving without all definitions: other nodes have not sent them yet");
    }
}

/// A running daemon.
#[derive(Debug)]
pub struct Daemon {
    config: Config,
    /// Stops event sources and rollbacks on this node.
    stop_serving: CancellationToken,
    stop_http: CancellationToken,
    stop_api: CancellationToken,
    leave: CancellationToken,
    /// Cancelled when the results of jobs can no longer be recorded here.
    let_go: CancellationToken,
    http_source: HttpSource,
    invoke_api: admin::Server,
    admin_api: admin::Server,
    node_task: JoinHandle<()>,
    registry_writer: RegistryWriter,
    registry_writer_task: JoinHandle<()>,
    messages: mpsc::Sender<Message>,
    cluster: Cluster,
    endpoint_sets: Arc<EndpointSets>,
    runtime: Arc<dyn Runtime>,
    fatal: watch::Receiver<Option<String>>,
    peer_requests: TaskTracker,
    source_workers: node::source_workers::Leaving,
}

impl Daemon {
    /// Builds and starts everything. When it returns, requests are answered.
    ///
    /// # Errors
    /// Says what cannot be used, and the flag that changes it. Nothing is left running.
    pub(crate) async fn build(config: Config, sockets: &mut Sockets) -> Result<Self, DaemonError> {
        let config = match config.alone {
            true => registry::alone::prepare(config)?,
            false => config,
        };
        let io = |doing: &str| {
            let doing = doing.to_owned();
            move |source| DaemonError::Io { doing, source }
        };

        // Ports first: this finds the most common mistake before anything is changed.
        let http_listener = sockets.tcp(listeners::http(&config)).await?;
        let http = http_listener.local_addr().unwrap_or(config.http);
        let invoke_listener = sockets.tcp_if_set(listeners::invoke_api(&config)).await?;
        let peer_socket = sockets.udp(listeners::peers(&config)).await?;
        let seed = clock::seed().map_err(io("read randomness from the system"))?;
        let mut rng = Rng::from_seed(seed);
        let mut disk = SavedState::open(&config, &mut rng).await?;
        // Before anything else is touched: the instances on this machine may be those of the original.
        let peer_error = |error: &dyn std::fmt::Display| DaemonError::Peer {
            address: config.peer,
            because: error.to_string(),
        };
        let trust = Trust::new(disk.cluster, &disk.secret, disk.node, Clock::wall())
            .map_err(|error| peer_error(&error))?;
        let (transport, incoming, me) = start_transport(&config, &disk, trust, http, peer_socket)?;
        refuse_copy(&config, &mut disk, &transport, me.address).await?;

        // After the data directory, whose lock also protects the socket of the admin API.
        let admin_listener = sockets.tcp_if_set(listeners::admin_api(&config)).await?;
        let admin_socket = listeners::admin_socket(&config);
        let admin_socket = sockets.unix(admin_socket, config.socket_group).await?;

        // The definitions, and what runs from before.
        let clock = Clock::new();
        let endpoint_sets = Arc::new(EndpointSets::default());
        let key = registry::secrets::ClusterKey::new(disk.cluster, &disk.secret);
        let catalog = Arc::new(Catalog::new(
            Definitions::of(&disk.registry),
            Arc::clone(&endpoint_sets),
            key.map_err(|error| peer_error(&error))?,
        ));
        let logs = LogBook::open(&config.data_dir);
        let logs = Arc::new(logs.map_err(io("open the logs in the data directory"))?);
        let owner = Owner {
            node: disk.node,
            cluster: disk.cluster,
        };
        let (events, runtime_events) = mpsc::channel(RUNTIME_EVENTS);
        let runtime = node::runtime_events::open_runtime(&config, owner, &logs, events).await?;
        if config.alone {
            registry::alone::check_machine(&*runtime).await?;
        }
        let adopted = runtime.adopt().await;
        let adopted = adopted.map_err(|source| DaemonError::Runtime {
            name: runtime.name(),
            source,
        })?;
        let earlier_volumes = node::runtime_events::earlier_volumes(&adopted);

        // The other nodes. A host name is kept as it is, because the address behind it can change.
        let own_seed = config.advertise.clone();
        let own_seed = own_seed.unwrap_or_else(|| me.address.to_string());
        let token = Token {
            cluster: disk.cluster,
            secret: disk.secret.clone(),
            seeds: vec![own_seed.clone()],
        };
        if let Err(error) = cluster::join_token::write_token(&config.data_dir, &token) {
            tracing::warn!(%error, "cannot write the file that `maelstromd token` reads");
        }
        let members = Members {
            known: disk.known.clone(),
            names: disk.names.clone(),
            ..Members::default()
        };
        let cluster = Cluster::new(transport, members);

        // The node.
        let (removed, removed_seen) =
            watch::channel(registry::node_mode::removed_nodes(&disk.registry));
        let (modes, modes_seen) = watch::channel(registry::node_mode::node_modes(&disk.registry));
        let memory = config
            .memory
            .unwrap_or_else(|| api::total_memory() / MEMORY_SHARE.1 * MEMORY_SHARE.0);
        // The first node of a cluster may be given its own address as the only seed.
        let is_first = !disk.seeds.is_empty() && disk.seeds.iter().all(|seed| *seed == own_seed);
        let is_newcomer = disk.is_newcomer && !is_first;
        let start = Start {
            me,
            info: NodeInfo {
                name: config.name.to_string(),
                runtime: runtime.name().to_owned(),
                draining: false,
                is_runtime_lost: false,
                serves_sources: false,
                lacks_disk: false,
                keeps_bound: false,
                mode: Default::default(),
                memory,
                labels: config.labels.iter().cloned().collect(),
                images: Default::default(),
                volumes: Default::default(),
                formerly: Default::default(),
            },
            starts_max: std::thread::available_parallelism().map_or(1, NonZeroUsize::get),
            known: disk.known.clone(),
            has_peers: !disk.seeds.is_empty() || !disk.last_peers.is_empty(),
            is_newcomer,
            definitions: Arc::clone(&catalog) as Arc<_>,
            endpoint_sets: Arc::clone(&endpoint_sets),
            rng: rng.child("node"),
        };
        let mut node = Node::new(start, clock.now());
        let view = Arc::clone(node.view());
        let kept: Vec<ComponentName> = catalog.read().kept().cloned().collect();
        node.handle_changed(kept, clock.now());
        // A predecessor may send requests to the instances until its drain timeout ends.
        let in_use = match sockets.has_predecessor() {
            true => config.drain_timeout,
            false => Duration::ZERO,
        };
        let in_use = clock.mono().after(in_use);
        node.adopt(node::runtime_events::adopted(adopted, in_use), clock.now());
        let event_log = Arc::new(EventLog::new(disk.node, disk.epoch, config.name.as_str()));
        let text = format!(
            "maelstromd {} started with runtime {}",
            env!("CARGO_PKG_VERSION"),
            runtime.name()
        );
        let subject = Subject::Node(config.name.to_string());
        event_log.note(EventKind::Up, subject, None, &text);

        // The registry.
        let mut replica = Replica::new(
            disk.registry,
            disk.node,
            disk.synced,
            replica::Options::default(),
            rng.child("replica"),
            clock.now(),
        );
        // Nodes that were known before the start count as members at once.
        replica.set_members(Default::default(), disk.known.others, clock.now());
        let (disk_works, mut disk_seen) = watch::channel(disk.disk_works);
        // The node takes a disk for good until it hears of a change.
        disk_seen.mark_changed();
        let (registry_writer, registry_writer_task) =
            RegistryWriter::start(registry::writer::WriterState {
                replica,
                store: disk.store,
                catalog: Arc::clone(&catalog),
                clock,
                cluster: cluster.clone(),
                removed,
                modes,
                disk: disk_works,
                stuck: None,
                trial: (!disk.disk_works).then(|| clock.mono()),
                removed_along: RemovedAlong::default(),
            });

        // The way of an event.
        let (messages, inbox) = mpsc::channel(MESSAGES);
        let missed = Arc::new(AtomicBool::new(false));
        let admission: Arc<dyn Admission> = Arc::new(AdmissionHandle::new(
            messages.clone(),
            Arc::clone(&missed),
            clock,
            rng.next_u64(),
            Arc::clone(&view),
            Arc::clone(&catalog),
        ));
        let streams = Arc::new(Streams(cluster.clone()));
        let files = KeptFiles::open(config.data_dir.join("files"), Clock::wall);
        let forwarder = Forwarder::new(Arc::clone(&admission), streams, Default::default())
            .with_files(Arc::clone(&files));
        let forwarder = Arc::new(forwarder);
        let jobs = Arc::new(JobSearch {
            node: disk.node,
            clock,
            catalog: Arc::clone(&catalog),
            cluster: cluster.clone(),
        });
        let let_go = CancellationToken::new();
        let event_sender = EventSender::new(
            Arc::clone(&forwarder),
            Arc::clone(&catalog) as Arc<dyn Components>,
            Arc::clone(&jobs) as Arc<dyn Deliveries>,
            let_go.clone(),
        );

        // The event sources. Every kind that is divided into partitions has an entry here.
        let (stop_serving, stop_http) = (CancellationToken::new(), CancellationToken::new());
        let cron_store = Arc::new(node::cron_store::CronStore {
            clock,
            catalog: Arc::clone(&catalog),
            registry_writer: registry_writer.clone(),
            cluster: cluster.clone(),
            event_sender: event_sender.clone(),
            stop: stop_serving.clone(),
        });
        let queue_statuses = Arc::<QueueStatuses>::default();
        let workers: Vec<Arc<dyn SourceWorker>> = vec![
            Arc::new(OneShot::new(event_sender.clone(), Clock::wall)),
            Arc::new(Schedules::new(
                Holder {
                    node: disk.node,
                    incarnation: disk.epoch,
                },
                event_sender.clone(),
                Arc::clone(&cron_store) as Arc<_>,
            )),
            Arc::new(SqsSource::new(
                event_sender.clone(),
                Clock::wall,
                Arc::clone(&queue_statuses),
                stop_serving.clone(),
                config.drain_timeout,
            )),
        ];
        let (source_workers, leaving) = node::source_workers::SourceWorkers::new(
            Arc::clone(&catalog),
            registry_writer.clone(),
            Arc::clone(&event_log),
            workers,
        );

        // The tasks.
        let guards = guard::Guards::new(
            guard::GuardConfig {
                data_dir: config.data_dir.clone(),
                runtime: runtime.name().to_owned(),
                docker_host: config.docker_host.clone().unwrap_or_default(),
                node: disk.node,
                cluster: disk.cluster,
            },
            clock,
        );
        let worker_context = Arc::new(WorkerContext {
            guards: Arc::clone(&guards),
            runtime: Arc::clone(&runtime),
            catalog: Arc::clone(&catalog),
            view: Arc::clone(&view),
            logs: Arc::clone(&logs),
            forwarder: Arc::clone(&forwarder),
            messages: messages.clone(),
            registry_writer: registry_writer.clone(),
            event_log: Arc::clone(&event_log),
        });
        telemetry::spawn(
            "earlier volumes",
            node::runtime_events::declare_volumes(earlier_volumes, Arc::clone(&worker_context)),
        );
        telemetry::spawn(
            "runtime events",
            node::runtime_events::follow_runtime(runtime_events, Arc::clone(&worker_context)),
        );
        let (peer_calls, peer_calls_seen) = mpsc::channel(PEER_CALLS);
        let (fatal, failed) = watch::channel(None);
        let (planned, is_planned) = oneshot::channel();
        let context = NodeContext {
            clock,
            data_dir: config.data_dir.clone(),
            registry_news: RegistryNews {
                definitions: catalog.changes(),
                removed: removed_seen.clone(),
                modes: modes_seen.clone(),
                disk: disk_seen,
            },
            catalog: Arc::clone(&catalog),
            registry_writer: registry_writer.clone(),
            event_log: Arc::clone(&event_log),
            cluster: cluster.clone(),
            incoming,
            peer_calls,
            discovery: cluster::Discovery::new(
                disk.seeds,
                disk.last_peers,
                me.address,
                rng.child("discovery"),
                fatal.clone(),
            ),
            names: disk.names,
            worker_context,
            guards,
            source_workers,
            messages: inbox,
            missed,
            stop_serving: stop_serving.clone(),
            fatal,
            is_alone: config.alone,
        };
        let node_task = telemetry::spawn("node", NodeTask::new(node, context, planned).run());
        let leave = CancellationToken::new();
        telemetry::spawn(
            "log clean-up",
            node::runtime_events::sweep_logs(
                Reserve::new(&config.data_dir),
                Arc::clone(&logs),
                Arc::clone(&catalog),
                leave.clone(),
            ),
        );
        telemetry::spawn(
            "images",
            node::images::watch(
                Arc::clone(&runtime),
                Arc::clone(&catalog),
                messages.clone(),
                clock,
                leave.clone(),
            ),
        );
        telemetry::spawn(
            "orphans",
            node::orphans::clear(Arc::clone(&runtime), removed_seen.clone(), leave.clone()),
        );
        let homes = HomeFinder {
            view: Arc::clone(&view),
            cluster: cluster.clone(),
            removed: removed_seen,
        };
        telemetry::spawn(
            "volumes",
            node::volumes::watch(
                Arc::clone(&runtime),
                Arc::clone(&catalog),
                homes.clone(),
                messages.clone(),
                leave.clone(),
            ),
        );
        telemetry::spawn(
            "rollouts",
            registry::rollback::run(
                Arc::clone(&event_log),
                Arc::clone(&catalog),
                registry_writer.clone(),
                homes.clone(),
                clock,
                stop_serving.clone(),
            ),
        );
        let peer_requests = cluster.transport.peer_streams();
        let server = Arc::new(node::streams::Server {
            catalog: Arc::clone(&catalog),
            forwarder: Arc::clone(&forwarder),
            logs: Arc::clone(&logs),
            name: config.name.clone(),
        });
        telemetry::spawn(
            "peer requests",
            node::streams::serve(cluster.clone(), server, peer_requests.clone()),
        );
        let table = Arc::clone(&catalog.table);
        let context = Arc::new(api::ApiContext {
            node: disk.node,
            name: config.name.clone(),
            address: http.to_string(),
            started: Clock::wall(),
            clock,
            runtime: Arc::clone(&runtime),
            cron_store,
            event_sender,
            jobs,
            turns: Default::default(),
            files,
            queue_statuses,
            catalog,
            registry_writer: registry_writer.clone(),
            cluster: cluster.clone(),
            peer: me.address,
            messages: messages.clone(),
            logs,
            admission: Arc::clone(&admission),
            view,
            event_log,
            backup_file: tokio::sync::Mutex::new(config.data_dir.join("backup.tmp")),
            modes: modes_seen,
            homes,
            queues: Queues::default(),
        });
        telemetry::spawn(
            "peer calls",
            api::answer_peers(Arc::clone(&context), peer_calls_seen),
        );
        let stop_api = leave.child_token();
        let invoke_router = api::invoke_router(Arc::clone(&context));
        let api = admin_listener
            .as_ref()
            .and_then(|tcp| tcp.local_addr().ok());
        let admin_api = admin::Server::serve(
            admin_listener,
            Some(admin_socket),
            api::router(context),
            admin::Options::LOCAL,
            stop_api.clone(),
        );

        // Serving earlier would start what runs elsewhere. A node that was removed must never get there:
        // it is stopped at once. The senders are only dropped at the end.
        let mut must_end = failed.clone();
        tokio::select! {
            _ = is_planned => {}
            _ = must_end.wait_for(Option::is_some) => {}
        }
        if is_newcomer {
            first_copy(&cluster, &registry_writer).await;
        }
        let invoke_api = admin::Server::serve(
            invoke_listener,
            None,
            invoke_router,
            admin::Options::public("Invoke API", config.drain_timeout),
            stop_http.clone(),
        );
        telemetry::spawn("pool", Arc::clone(&forwarder).maintain(stop_http.clone()));
        let http_source = HttpSource::serve(
            http_listener,
            table,
            forwarder,
            crate::source::Options {
                drain: config.drain_timeout,
                trusted_proxies: config.trusted_proxies.clone(),
                proxy_protocol: config.proxy_protocol,
                ..Default::default()
            },
            stop_http.clone(),
        );
        let api = api.map_or_else(|| "none".to_owned(), |address| address.to_string());
        tracing::info!(
            node = %disk.node, name = %config.name, cluster = %disk.cluster, %http, %api, peer = %me.address,
            runtime = runtime.name(), data_dir = %config.data_dir.display(), epoch = disk.epoch, "serving"
        );
        Ok(Self {
            config,
            stop_serving,
            stop_http,
            stop_api,
            leave,
            let_go,
            http_source,
            invoke_api,
            admin_api,
            node_task,
            registry_writer,
            registry_writer_task,
            messages,
            cluster,
            endpoint_sets,
            runtime,
            fatal: failed,
            peer_requests,
            source_workers: leaving,
        })
    }

    /// Waits until this node must not go on, and returns the reason. The caller then stops it.
    pub async fn failed(&self) -> String {
        let mut fatal = self.fatal.clone();
        match fatal.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Stops accepting connections, lets requests finish within the drain timeout, refuses the
    /// rest, stops the instances or leaves them running, and closes the store.
    pub async fn stop(mut self) {
        tracing::info!(
            timeout = ?self.config.drain_timeout,
            "stopping: refusing new connections, waiting for running requests"
        );
        self.update_info(|info| info.draining = true).await;
        self.stop_serving.cancel();
        // `make_room` may have begun to prepare a successor.
        self.http_source.keep_connections();
        self.stop_http.cancel();
        // The servers apply the drain timeout themselves.
        tokio::join!(
            self.http_source.drained(),
            self.invoke_api.drained(),
            self.source_workers.wait(self.config.drain_timeout)
        );
        self.finish_peer_requests().await;
        self.end(self.config.on_shutdown).await;
        tracing::info!("stopped");
    }

    /// Waits for requests that other nodes sent before they learned that this one leaves.
    async fn finish_peer_requests(&self) {
        self.peer_requests.close();
        if tokio::time::timeout(self.config.drain_timeout, self.peer_requests.wait())
            .await
            .is_err()
        {
            tracing::info!(
                open = self.peer_requests.len(),
                "requests of other nodes did not finish in time; stopping without them"
            );
        }
    }

    /// Ends everything except requests from outside: stops the instances or leaves them running,
    /// leaves the cluster, closes the store.
    async fn end(&mut self, instances: OnShutdown) {
        let _ = self.messages.send(Message::Drain).await;
        // A strict singleton must not run without a daemon that renews its lease.
        let (done, stopped) = oneshot::channel();
        let only_strict = instances != OnShutdown::Stop;
        let _ = self
            .messages
            .send(Message::StopAll { done, only_strict })
            .await;
        let _ = stopped.await;
        // Instances that keep running belong to the next daemon from now on.
        self.runtime.detach();
        self.leave.cancel();
        self.end_api().await;
        // Peers are told before the process ends, so that they need not detect it.
        let _ = self.messages.send(Message::Leave).await;
        let _ = (&mut self.node_task).await;
        self.let_go.cancel();
        // Abandoned runs of schedules may still hold a handle, so it is closed explicitly.
        self.registry_writer.close().await;
        let _ = (&mut self.registry_writer_task).await;
    }

    /// Changes what this node reports about itself.
    async fn update_info(&self, change: impl FnOnce(&mut NodeInfo) + Send + 'static) {
        let message = Message::UpdateInfo(InfoChange(Box::new(change)));
        let _ = self.messages.send(message).await;
    }

    async fn end_api(&mut self) {
        self.stop_api.cancel();
        self.admin_api.drained().await;
    }
}

/// Refuses to go on if another process has the ID of this node, and notes that for the next start.
async fn refuse_copy(
    config: &Config,
    disk: &mut SavedState,
    transport: &Transport,
    address: SocketAddr,
) -> Result<(), DaemonError> {
    let last_own = disk.last_own.filter(|last| *last != address);
    if let Some(by) = copied::refused_by(transport, last_own, &disk.last_peers).await {
        transport.goodbye(GOODBYE).await;
        // The next attempt, as a new node, reads from the port.
        let _ = transport.release_port();
        // With it, and through the node that refused this one, it can join as a new node.
        let token = Token {
            cluster: disk.cluster,
            secret: disk.secret.clone(),
            seeds: vec![by.to_string()],
        };
        let written = cluster::join_token::write_token(&config.data_dir, &token);
        written.map_err(|source| DaemonError::Io {
            doing: format!("write to {}", config.data_dir.display()),
            source,
        })?;
        return Err(copied::note(&config.data_dir, by, &disk.last_peers));
    }
    if disk.last_own != Some(address) && disk.disk_works {
        // Without it, a copy of a node that is alone is not recognised.
        let bytes = crate::wire::encode(&Some(address)).unwrap_or_default();
        disk.store.set_note(cluster::ADDRESS, Some(&bytes))?;
    }
    Ok(())
}

/// Starts to talk to other nodes. Returns also what identifies this node to them.
fn start_transport(
    config: &Config,
    disk: &SavedState,
    trust: Trust,
    http: SocketAddr,
    socket: UdpSocket,
) -> Result<(Transport, mpsc::Receiver<transport::Incoming>, Peer), DaemonError> {
    // Peers can use the HTTP listener only if it listens on the address at which they reach this
    // node.
    let is_reachable = http.ip().is_unspecified() || http.ip() == config.peer.ip();
    // The address must be known before a peer can connect: a peer that sees two addresses for one
    // node id takes them for two processes.
    let last_peers = disk.last_peers.iter().map(ToString::to_string);
    let targets: Vec<String> = disk.seeds.iter().cloned().chain(last_peers).collect();
    let mut address =
        cluster::identity::address(config.peer, config.advertise.as_deref(), &targets)?;
    let hello = Hello {
        node: disk.node,
        name: config.name.clone(),
        address,
        start: disk.epoch,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        http: if is_reachable { http.port() } else { 0 },
        wall: Wall(0),
    };
    let watch_path = crate::source::HEALTH;
    let (transport, incoming) = Transport::start(socket, trust, hello, watch_path, Clock::wall)
        .map_err(|error| DaemonError::Peer {
            address: config.peer,
            because: error.to_string(),
        })?;
    if address.port() == 0 {
        address.set_port(transport.local_addr().port());
    }
    transport.set_hello_address(address);
    let me = Peer {
        node: disk.node,
        address,
        start: disk.epoch,
        incarnation: 0,
    };
    Ok((transport, incoming, me))
}
