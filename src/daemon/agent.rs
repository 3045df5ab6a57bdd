//! The node agent: the node task and the workers that execute its decisions.

mod admission;
pub(crate) mod deliveries;
mod exits;
pub mod fencing;
pub(crate) mod gc;
pub(crate) mod host_checks;
mod host_ports;
mod instance_worker;
pub(crate) mod labels;
pub(crate) mod memory;
pub(crate) mod parking;
mod request_log;
pub(crate) mod route_probe;
pub(crate) mod rpc;
mod runtime_events;
pub(crate) mod seeds;
pub(crate) mod sessions;
pub(crate) mod source_logs;
pub(crate) mod source_workers;
pub(crate) mod task;
pub(crate) mod volume_guard;
pub(crate) mod warm_up;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::ComponentName;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_catalog::Catalog;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::event_kind::EventKind;
use maelstrom_node::status::NodeInfo;
use maelstrom_node::{Node, NodeParams};
use maelstrom_proxy::Forwarder;
use maelstrom_proxy::admission::Admission;
use maelstrom_runtime::blobs::BlobStore;
use maelstrom_runtime::docker::VolumeCopier;
use maelstrom_runtime::logs::LogStore;
use maelstrom_source::event_sender::EventSender;
use tokio::sync::{Mutex, mpsc, oneshot};

use self::admission::AdmissionHandle;
use self::deliveries::JobSearch;
use self::fencing::leases::LeaseDemand;
use self::fencing::{WatchdogConfig, Watchdogs};
use self::host_ports::HostPorts;
use self::parking::RecentlyUsed;
use self::runtime_events::OpenRuntime;
use self::source_logs::SourceLogs;
use self::task::{ComponentStatus, INBOX_CAPACITY, Inbox, Message};
use self::volume_guard::VolumeGuard;
use crate::blobs::ClusterBlobs;
use crate::cluster::{Cluster, JoinContext};
use crate::config::Config;
use crate::context::Context;
use crate::error::DaemonError;
use crate::shutdown::Shutdown;

pub(crate) use runtime_events::open_runtime;

/// The fraction of the machine's memory that can be allocated to instances unless the operator sets
/// a limit. The rest is for the system, the container engine and the page cache: some 800 MiB of 4
/// GiB, about what Debian with Docker needs.
const ALLOCATABLE_MEMORY_FRACTION: (u64, u64) = (4, 5);

/// What it takes to run instances on this node and to send events to them.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) context: Arc<Context>,
    pub(crate) blobs: Arc<ClusterBlobs>,
    /// Messages to the node task.
    pub(crate) messages: mpsc::Sender<Message>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) admission: Arc<dyn Admission>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) event_sender: EventSender,
    pub(crate) jobs: Arc<JobSearch>,
    pub(crate) volume_guard: Arc<VolumeGuard>,
    /// The foreign containers that write to a volume beside an instance, by volume and name, with
    /// the time at which they were first seen.
    pub(crate) second_writers: parking_lot::Mutex<BTreeMap<(String, String), Wall>>,
    /// Copies Docker volumes. `None` with the process runtime.
    pub(crate) copier: Option<VolumeCopier>,
    /// Lock that limits this node to one move at a time.
    pub(crate) move_lock: Arc<Mutex<()>>,
    pub(crate) host_ports: HostPorts,
    pub(crate) lease_demand: LeaseDemand,
    data_dir: PathBuf,
    watchdogs: Watchdogs,
    recently_used: RecentlyUsed,
    /// The ports that were open in one run of a component, but stayed closed at its next start.
    on_demand_ports: parking_lot::Mutex<BTreeMap<ComponentName, BTreeSet<u16>>>,
}

impl Agent {
    /// Sets up the request path and follows the runtime's events. Messages to the node task wait in
    /// the inbox until [`Self::run`].
    pub(crate) fn start(
        config: &Config,
        context: &Arc<Context>,
        opened: OpenRuntime,
        shutdown: &Shutdown,
    ) -> (Arc<Self>, Inbox) {
        let (messages, receiver) = mpsc::channel(INBOX_CAPACITY);
        let inbox = Inbox {
            messages: receiver,
            missed: Arc::default(),
            data_dir: config.data_dir.clone(),
            stop_serving: shutdown.sources.clone(),
            is_isolated: config.isolated,
        };

        let admission = AdmissionHandle::new(
            context,
            messages.clone(),
            Arc::clone(&inbox.missed),
            &opened.logs,
        );
        let admission: Arc<dyn Admission> = Arc::new(admission);
        let options = maelstrom_proxy::Options {
            trusted_proxies: config.trusted_proxies.clone(),
            ..maelstrom_proxy::Options::default()
        };
        let peers = Arc::new(context.cluster.clone());
        let forwarder = Arc::new(Forwarder::new(Arc::clone(&admission), peers, options));

        let jobs = Arc::new(JobSearch(Arc::clone(context)));
        let event_sender = EventSender::new(
            Arc::clone(&forwarder),
            Arc::clone(&context.catalog) as Arc<_>,
            Arc::clone(&jobs) as Arc<_>,
            SourceLogs::sink(context, &opened.logs),
            shutdown.jobs.clone(),
        );

        let runtime = &context.runtime;
        let watchdogs = WatchdogConfig {
            docker_host: config.docker_host.clone().unwrap_or_default(),
            node: opened.owner.node,
            cluster: opened.owner.cluster,
        };

        let agent = Arc::new(Self {
            context: Arc::clone(context),
            blobs: ClusterBlobs::new(context, BlobStore::new(&config.data_dir)),
            messages,
            logs: opened.logs,
            admission,
            forwarder,
            event_sender,
            jobs,
            volume_guard: Arc::new(VolumeGuard(Arc::clone(context))),
            second_writers: parking_lot::Mutex::default(),
            copier: runtime.copier(),
            move_lock: Arc::default(),
            host_ports: HostPorts::default(),
            lease_demand: LeaseDemand::default(),
            data_dir: config.data_dir.clone(),
            watchdogs: Watchdogs::new(watchdogs, context.clock),
            on_demand_ports: parking_lot::Mutex::default(),
            recently_used: RecentlyUsed::new(context.clock),
        });

        let version = env!("CARGO_PKG_VERSION");
        let name = runtime.name();
        let text = format!("maelstromd {version} started with runtime {name}");
        context.note_node_event(EventKind::Up, &text);

        let follow = runtime_events::follow_runtime(opened.events, Arc::clone(&agent));
        telemetry::spawn_critical("runtime events", follow);
        runtime.set_blobs(Arc::<ClusterBlobs>::downgrade(&agent.blobs));
        (agent, inbox)
    }

    /// Sends a message to the node task. Waits if the queue is full.
    pub(crate) async fn send(&self, message: Message) {
        // Ignore a send error: the node task's channel closes only on daemon shutdown.
        let _ = self.messages.send(message).await;
    }

    /// Updates this node's published info.
    pub(crate) async fn update_info(&self, change: impl FnOnce(&mut NodeInfo) + Send + 'static) {
        self.send(Message::UpdateInfo(Box::new(change))).await;
    }

    /// Sends a message to the node task and waits for the reply. `None` once the task has exited.
    pub(crate) async fn ask<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<T>) -> Message,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.messages.send(query(reply)).await.ok()?;
        response.await.ok()
    }

    /// Reads the node's state on the node task. `None` once that has exited.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Node) -> T + Send + 'static,
    ) -> Option<T> {
        self.ask(|reply| Message::Inspect(Box::new(|node| _ = reply.send(read(node)))))
            .await
    }

    /// The status of one component, or of all. `None` once the node task has exited.
    pub(crate) async fn statuses(&self, of: Option<ComponentName>) -> Option<Vec<ComponentStatus>> {
        self.inspect(move |node| {
            let instances = node.instances();
            match &of {
                Some(name) => Vec::from_iter(instances.get(name).map(ComponentStatus::of)),
                None => instances.iter().map(ComponentStatus::of).collect(),
            }
        })
        .await
    }
}

/// Creates the node state machine, which adopts the instances of the previous daemon.
pub(crate) fn new_node(
    config: &Config,
    cluster: &Cluster,
    joining: &JoinContext,
    catalog: &Arc<Catalog>,
    opened: &mut OpenRuntime,
    clock: Clock,
    rng: &mut Rng,
) -> Result<Node, DaemonError> {
    let leases = fencing::leases::load(&config.data_dir, &opened.owner, clock.mono())?;

    let runtime = &opened.runtime;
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
            decrypts_values: true,
            receives_ahead: true,
            overlaps_direct_jobs: true,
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

    // The leases come before the instances that run under them.
    for (project, lease) in leases {
        node.set_project_lease(project, Some(lease), clock.now());
    }
    let kept: Vec<ComponentName> = catalog.read().kept().cloned().collect();
    node.handle_changed(kept, clock.now());

    let shared_until = clock.mono().after(opened.shared_for);
    let mut adopted = runtime_events::adopted(std::mem::take(&mut opened.found), shared_until);
    adopted.extend(runtime.retained().into_iter().map(|it| {
        (
            it.id.clone(),
            ActivationInput::Retained(it.id, it.version, it.handle),
        )
    }));
    node.adopt(adopted, clock.now());
    Ok(node)
}
