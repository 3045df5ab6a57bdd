//! Starts the node agent: the request path, the event source workers and the node task.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::sync::{RwLock, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admission::AdmissionHandle;
use super::deliveries::JobSearch;
use super::fencing::{FencingWatchdogs, WatchdogConfig};
use super::host_ports::HostPorts;
use super::instance_worker::WorkerContext;
use super::memory;
use super::recently_used::RecentlyUsed;
use super::runtime_events::{self, OpenRuntime};
use super::sessions::ExecSessions;
use super::source_logs::SourceLogs;
use super::source_workers::{SourceDrainHandle, SourceWorkers};
use super::task::{INBOX_CAPACITY, Message, NodeContext, NodeTask, RegistryWatch};
use super::volume_guard::VolumeGuard;
use crate::admin::api::ControllerErrorView;
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, SourceName};
use crate::base::rng::Rng;
use crate::base::telemetry;
use crate::daemon::blobs::ClusterBlobs;
use crate::daemon::cluster::binding_resolver::BindingResolver;
use crate::daemon::cluster::replica::RegistryHandle;
use crate::daemon::cluster::{Cluster, JoinContext};
use crate::daemon::config::Config;
use crate::daemon::context::audit::AuditedWriter;
use crate::daemon::context::event_log::EventLog;
use crate::daemon::lifecycle::streams::{self, PeerConnector};
use crate::daemon::shutdown::Shutdown;
use crate::daemon::sources::cron_store::CronStore;
use crate::daemon::sources::event_queue::EventQueue;
use crate::daemon::volumes::moves::VolumeMover;
use crate::daemon::volumes::snapshots::Snapshots;
use crate::gossip::Peer;
use crate::model::event_kind::EventKind;
use crate::node::status::NodeInfo;
use crate::node::{ClusterView, Node, NodeParams};
use crate::observe::events::Subject;
use crate::proxy::admission::Admission;
use crate::proxy::{self, Forwarder};
use crate::registry::catalog::Catalog;
use crate::registry::writer::RegistryWriter;
use crate::runtime::blobs::BlobStore;
use crate::runtime::logs::LogStore;
use crate::runtime::{InstanceOwner, Runtime};
use crate::source::cron::driver::CronDriver;
use crate::source::cron::history::NodeIncarnation;
use crate::source::event_sender::EventSender;
use crate::source::sqs::status::QueueStatuses;
use crate::source::sqs::worker::SqsSourceWorker;
use crate::source::worker::SourceWorker;

/// The fraction of the machine's memory that can be allocated to instances unless the operator sets
/// a limit. The rest is for the system, the container engine and the page cache: some 800 MiB of 4
/// GiB, about what Debian with Docker needs.
const ALLOCATABLE_MEMORY_FRACTION: (u64, u64) = (4, 5);

/// Shared handles used by the node's tasks, the admin API and the servers.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) me: Peer,
    pub(crate) clock: Clock,
    pub(crate) cluster: Cluster,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) registry_writer: RegistryWriter,
    pub(crate) event_log: Arc<EventLog>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) messages: mpsc::Sender<Message>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) node_bindings: BindingResolver,
    pub(crate) moves: Arc<VolumeMover>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) volume_guard: Arc<VolumeGuard>,
    pub(crate) blobs: Arc<ClusterBlobs>,
    pub(crate) admission: Arc<dyn Admission>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) jobs: Arc<JobSearch>,
    pub(crate) sessions: Arc<ExecSessions>,
    pub(crate) event_sender: EventSender,
    pub(crate) event_queue: Arc<EventQueue>,
    pub(crate) cron_store: Arc<CronStore>,
    pub(crate) queue_statuses: Arc<QueueStatuses>,
    pub(crate) host_ports: Arc<HostPorts>,
    pub(crate) recently_used: Arc<RecentlyUsed>,
    /// Bind errors of `tcp` event sources on this node.
    pub(crate) tcp_problems: Mutex<BTreeMap<SourceName, String>>,
    /// The last error of each controller.
    pub(crate) controller_errors: Arc<Mutex<BTreeMap<String, ControllerErrorView>>>,
    /// Lock held in shared mode by deploys that run a job, and exclusively by a daemon upgrade.
    pub(crate) deploys: Arc<RwLock<()>>,
    /// Cancelled when shutdown or an upgrade begins.
    pub(crate) stopping: CancellationToken,
}

/// Handle to the running node agent, used to await its startup and shut it down.
#[derive(Debug)]
pub(crate) struct AgentHandle {
    pub(crate) services: Arc<Services>,
    pub(crate) task: JoinHandle<()>,
    /// Resolves once the first placement plan is computed.
    pub(crate) is_planned: oneshot::Receiver<()>,
    /// Set to the reason when a fatal error requires shutdown.
    pub(crate) fatal: watch::Receiver<Option<String>>,
    /// Tracks the in-flight requests that other nodes have forwarded to this one.
    pub(crate) peer_requests: TaskTracker,
    pub(crate) source_workers: SourceDrainHandle,
}

pub(crate) fn start(
    config: &Config,
    (cluster, joining): (Cluster, JoinContext),
    registry: &RegistryHandle,
    runtime: OpenRuntime,
    shutdown: &Shutdown,
    clock: Clock,
    mut rng: Rng,
) -> AgentHandle {
    let catalog = &registry.catalog;
    let mut node = new_node(
        config,
        &cluster,
        &joining,
        catalog,
        &*runtime.runtime,
        clock,
        &mut rng,
    );
    let shared_until = clock.mono().after(runtime.shared_for);
    let adopted = runtime_events::adopted(runtime.found, shared_until);
    node.adopt(adopted, clock.now());

    // Set up the request path.
    let (me, view) = (joining.me, Arc::clone(node.view()));
    let (messages, inbox) = mpsc::channel(INBOX_CAPACITY);
    let missed = Arc::new(AtomicBool::new(false));
    let admission: Arc<dyn Admission> = Arc::new(AdmissionHandle::new(
        messages.clone(),
        Arc::clone(&missed),
        clock,
        Arc::clone(&view),
        Arc::clone(catalog),
        cluster.clone(),
        Arc::clone(&runtime.runtime),
    ));
    let options = proxy::Options {
        trusted_proxies: config.trusted_proxies.clone(),
        ..proxy::Options::default()
    };
    let peers = Arc::new(PeerConnector(cluster.clone()));
    let forwarder = Arc::new(Forwarder::new(Arc::clone(&admission), peers, options));
    let jobs = Arc::new(JobSearch {
        clock,
        catalog: Arc::clone(catalog),
        cluster: cluster.clone(),
        runtime: Arc::clone(&runtime.runtime),
    });
    let event_log = Arc::new(EventLog::new(me, config.name.as_str(), &runtime.logs));
    let event_sender = EventSender::new(
        Arc::clone(&forwarder),
        Arc::clone(catalog) as Arc<_>,
        Arc::clone(&jobs) as Arc<_>,
        SourceLogs::sink(&runtime.logs, &event_log, &config.name, clock),
        shutdown.jobs.clone(),
    );
    let guard = VolumeGuard::new(&view, config.name.as_str(), &runtime.runtime, catalog);
    let moves = VolumeMover::new(catalog, &view, &*runtime.runtime, shutdown);
    let blobs = ClusterBlobs::new(BlobStore::new(&config.data_dir), &cluster, catalog, &view);
    let event_queue = EventQueue::start(catalog, &registry.writer, &cluster, clock, rng.next_u64());
    let services = Services {
        sessions: ExecSessions::new(
            &runtime.runtime,
            catalog,
            &admission,
            &messages,
            &event_log,
            &guard,
            (&moves, &blobs),
        ),
        volume_guard: guard,
        event_queue: Arc::clone(&event_queue),
        cron_store: Arc::new(CronStore {
            clock,
            catalog: Arc::clone(catalog),
            registry_writer: registry.writer.clone(),
            cluster: cluster.clone(),
            event_sender: event_sender.clone(),
            event_queue,
            stop: shutdown.sources.clone(),
        }),
        node_bindings: BindingResolver {
            view: Arc::clone(&view),
            cluster: cluster.clone(),
            removed: catalog.removed.subscribe(),
        },
        moves,
        snapshots: Snapshots::new(config, me.node, catalog, shutdown),
        blobs,
        catalog: Arc::clone(catalog),
        registry_writer: registry.writer.clone(),
        event_log,
        runtime: runtime.runtime,
        logs: runtime.logs,
        queue_statuses: Arc::default(),
        controller_errors: Arc::default(),
        deploys: Arc::default(),
        stopping: shutdown.sources.clone(),
        host_ports: Arc::default(),
        recently_used: Arc::new(RecentlyUsed::new(clock)),
        tcp_problems: Mutex::default(),
        me,
        clock,
        cluster,
        messages,
        view,
        admission,
        forwarder,
        jobs,
        event_sender,
    };
    services.log_startup(config);

    let workers = services.worker_context(config, runtime.owner);
    let follow = runtime_events::follow_runtime(runtime.events, Arc::clone(&workers));
    telemetry::spawn_critical("runtime events", follow);
    services
        .runtime
        .set_blobs(Arc::<ClusterBlobs>::downgrade(&services.blobs));
    let inbox = Inbox {
        messages: inbox,
        missed,
        disk: registry.disk.clone(),
    };
    Arc::new(services).run(config, node, joining, inbox, workers, shutdown)
}

/// The node task's input channels, other than those for peers and the catalog.
struct Inbox {
    messages: mpsc::Receiver<Message>,
    missed: Arc<AtomicBool>,
    disk: watch::Receiver<bool>,
}

fn new_node(
    config: &Config,
    cluster: &Cluster,
    joining: &JoinContext,
    catalog: &Arc<Catalog>,
    runtime: &dyn Runtime,
    clock: Clock,
    rng: &mut Rng,
) -> Node {
    let total = || memory::memory(0).map_or(u64::MAX, |memory| memory.total);
    let share = || total() / ALLOCATABLE_MEMORY_FRACTION.1 * ALLOCATABLE_MEMORY_FRACTION.0;
    let start = NodeParams {
        me: joining.me,
        info: NodeInfo {
            name: config.name.to_string(),
            runtime: runtime.name().to_owned(),
            memory: config.memory.unwrap_or_else(share),
            labels: runtime
                .labels()
                .into_iter()
                .chain(config.labels.iter().cloned())
                .collect(),
            acme_ca: config.acme().map(|acme| acme.id),
            ports: config.ports().collect(),
            ..NodeInfo::default()
        },
        starts_max: std::thread::available_parallelism().map_or(1, NonZeroUsize::get),
        known: cluster.members.load().known.clone(),
        has_peers: joining.has_peers,
        is_newcomer: joining.is_newcomer,
        definitions: Arc::clone(catalog) as Arc<_>,
        endpoint_sets: Arc::clone(&catalog.endpoint_sets),
        rng: rng.child("node"),
    };
    let mut node = Node::new(start, clock.now());
    let kept: Vec<ComponentName> = catalog.read().kept().cloned().collect();
    node.handle_changed(kept, clock.now());
    node
}

impl Services {
    /// Starts the node task, and serves the requests that other nodes forward.
    fn run(
        self: Arc<Self>,
        config: &Config,
        node: Node,
        joining: JoinContext,
        inbox: Inbox,
        worker_context: Arc<WorkerContext>,
        shutdown: &Shutdown,
    ) -> AgentHandle {
        let (source_workers, leaving) = self.source_workers(config, shutdown);
        let (planned, is_planned) = oneshot::channel();
        let fatal = joining.fatal.subscribe();
        let context = NodeContext {
            clock: self.clock,
            data_dir: config.data_dir.clone(),
            registry_watch: RegistryWatch {
                definitions: self.catalog.changes(),
                removed: self.catalog.removed.subscribe(),
                modes: self.catalog.modes.subscribe(),
                synced: self.catalog.synced.subscribe(),
                disk: inbox.disk,
            },
            catalog: Arc::clone(&self.catalog),
            registry_writer: self.registry_writer.clone(),
            event_log: Arc::clone(&self.event_log),
            cluster: self.cluster.clone(),
            incoming: joining.incoming,
            discovery: joining.discovery,
            names: self.cluster.members.load().names.clone(),
            watchdogs: Arc::clone(&worker_context.watchdogs),
            worker_context,
            source_workers,
            messages: inbox.messages,
            missed: inbox.missed,
            stop_serving: shutdown.sources.clone(),
            fatal: joining.fatal,
            is_isolated: config.isolated,
        };
        let task = telemetry::spawn_critical("node", NodeTask::new(node, context, planned).run());
        let peer_requests = self.cluster.transport.peer_streams();
        let server = Arc::new(streams::PeerStreamServer {
            blobs: Arc::clone(&self.blobs),
            catalog: Arc::clone(&self.catalog),
            forwarder: Arc::clone(&self.forwarder),
            logs: Arc::clone(&self.logs),
            name: config.name.clone(),
            repositories: Arc::clone(&self.snapshots.store),
            services: Arc::downgrade(&self),
            sessions: Arc::clone(&self.sessions),
        });
        let serve = streams::serve(self.cluster.clone(), server, peer_requests.clone());
        telemetry::spawn_critical("peer requests", serve);
        AgentHandle {
            services: self,
            task,
            is_planned,
            fatal,
            peer_requests,
            source_workers: leaving,
        }
    }

    /// Creates the source workers. Every partitioned kind of event source is registered here.
    fn source_workers(
        &self,
        config: &Config,
        shutdown: &Shutdown,
    ) -> (SourceWorkers, SourceDrainHandle) {
        let sender = || self.event_sender.clone();
        let holder = NodeIncarnation {
            node: self.me.node,
            incarnation: self.me.start,
        };
        let workers: Vec<Arc<dyn SourceWorker>> = vec![
            Arc::new(CronDriver::new(
                holder,
                sender(),
                Arc::clone(&self.cron_store) as Arc<_>,
            )),
            Arc::new(SqsSourceWorker::new(
                sender(),
                Clock::wall,
                Arc::clone(&self.queue_statuses),
                shutdown.sources.clone(),
                config.drain_timeout,
            )),
        ];
        let (catalog, event_log) = (Arc::clone(&self.catalog), Arc::clone(&self.event_log));
        SourceWorkers::new(catalog, event_log, workers, self.event_queue.tasks.clone())
    }

    fn log_startup(&self, config: &Config) {
        let (version, name) = (env!("CARGO_PKG_VERSION"), self.runtime.name());
        let text = format!("maelstromd {version} started with runtime {name}");
        let subject = Subject::Node(config.name.to_string());
        self.event_log.note(EventKind::Up, subject, None, &text);
    }

    fn worker_context(&self, config: &Config, owner: InstanceOwner) -> Arc<WorkerContext> {
        let watchdogs = WatchdogConfig {
            data_dir: config.data_dir.clone(),
            runtime: self.runtime.name().to_owned(),
            docker_host: config.docker_host.clone().unwrap_or_default(),
            node: owner.node,
            cluster: owner.cluster,
        };
        Arc::new(WorkerContext {
            watchdogs: FencingWatchdogs::new(watchdogs, self.clock),
            runtime: Arc::clone(&self.runtime),
            catalog: Arc::clone(&self.catalog),
            view: Arc::clone(&self.view),
            cron_store: Arc::clone(&self.cron_store),
            logs: Arc::clone(&self.logs),
            forwarder: Arc::clone(&self.forwarder),
            messages: self.messages.clone(),
            registry_writer: self.registry_writer.clone(),
            event_log: Arc::clone(&self.event_log),
            audited_writer: self.audited_writer(),
            host_ports: Arc::clone(&self.host_ports),
            recently_used: Arc::clone(&self.recently_used),
            blobs: Arc::clone(&self.blobs),
            moves: Arc::clone(&self.moves),
            volume_guard: Arc::clone(&self.volume_guard),
        })
    }

    pub(crate) fn audited_writer(&self) -> AuditedWriter {
        AuditedWriter {
            writer: self.registry_writer.clone(),
            catalog: Arc::clone(&self.catalog),
            event_log: Arc::clone(&self.event_log),
        }
    }
}
