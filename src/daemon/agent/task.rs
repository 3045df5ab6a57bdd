//! The node task: the event loop that drives the [`Node`] state machine.
//!
//! Feeds it messages, packets and registry changes, and executes its outputs in order. It never
//! blocks on an output: slow work runs in a separate task that reports back by message.

mod components;
mod metadata;
mod peers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use maelstrom_activation::queue::Waiter;
use maelstrom_activation::{
    Activation, ActivationInput, InstanceView, StartFailureDetails, WaiterId,
};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_crdt::PeerChange;
use maelstrom_io::telemetry;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::volume_restore::BootFence;
use maelstrom_node::status::NodeInfo;
use maelstrom_node::{KnownNodes, Node, NodeResponse};
use maelstrom_observe::events::Subject;
use maelstrom_pki::keyring::LockoutDetector;
use maelstrom_proxy::admission::WaitResult;
use maelstrom_registry::rows::nodes::NodeModes;
use maelstrom_transport::{PeerInfo, TransportEvent};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use self::metadata::PeerMetadata;
use super::Agent;
use super::instance_worker::InstanceWorker;
use super::source_workers::SourceWorkers;
use crate::cluster::{Discovery, JoinContext};
use crate::context::Context;

/// Capacity of the node task's inbox. At a few microseconds per message this is tens of
/// milliseconds of work, and four times a component's default queue.
pub(crate) const INBOX_CAPACITY: usize = 16_384;

/// Maximum messages per tick, so peer packets are never delayed by more than a few milliseconds.
const BATCH_MAX: usize = 256;

/// Interval for persisting known peers and passing RTTs to membership.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Debounce window for event source changes. An update is linear in the number of sources, and the
/// delay only affects the changed ones.
const SOURCE_BATCH_TIME: Duration = Duration::from_millis(20);

/// Retry delay when the registry writer's queue is full.
const REGISTRY_RETRY: Duration = Duration::from_millis(10);

/// A message to the node task.
pub(crate) enum Message {
    /// An input for a component's activation.
    Input(ComponentName, ActivationInput),
    /// Queues an event for a permit. The outcome is sent on `reply`.
    Wait {
        component: ComponentName,
        waiter: Waiter,
        reply: oneshot::Sender<WaitResult>,
    },
    /// A peer's response to the request with this id.
    PeerResponse(u64, Option<NodeResponse>),
    /// Confirms that this set of known nodes has been persisted.
    KnownSaved(KnownNodes),
    /// Adopts instances found after a daemon restart or a runtime outage.
    Adopt(Vec<(InstanceId, ActivationInput)>),
    /// Updates this node's published info.
    UpdateInfo(Box<dyn FnOnce(&mut NodeInfo) + Send>),
    /// Begins or ends the automatic drain of a node whose disk is full.
    DiskPressure(bool),
    /// Counts these peers towards the majority that opens the boot fence.
    Synced(BTreeSet<NodeId>),
    /// Opens the boot fence without a majority.
    Unfence(oneshot::Sender<()>),
    /// Reads the node's state.
    Inspect(Box<dyn FnOnce(&mut Node) + Send>),
    /// Leaves instances untouched from now on, for handover to a successor daemon.
    KeepInstances,
    /// Stops starting instances and rejects all events.
    Drain,
    /// Stops instances for shutdown. Replies once all have exited.
    Stop(StopScope, oneshot::Sender<()>),
    /// Leaves the cluster and exits the task, abandoning in-progress instance operations.
    Leave,
}

/// The instances that [`Message::Stop`] stops.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StopScope {
    All,
    StrictSingletons,
    Component(ComponentName),
}

/// The state of one component.
#[derive(Debug, Clone)]
pub(crate) struct ComponentStatus {
    pub(crate) component: ComponentName,
    pub(crate) instances: Vec<InstanceView>,
    pub(crate) waiting: u32,
    pub(crate) problem: Option<StartFailureDetails>,
    /// Whether placement assigns instances to this node, even while it is draining.
    pub(crate) is_kept: bool,
}

impl ComponentStatus {
    pub(super) fn of(activation: &Activation) -> Self {
        Self {
            component: activation.component().name.clone(),
            instances: activation.instances().collect(),
            waiting: activation.waiting(),
            problem: activation.problem().cloned(),
            is_kept: activation.is_kept(),
        }
    }
}

/// Change notifications from the registry writer.
struct RegistryWatch {
    /// Bumped on every definition change.
    definitions: watch::Receiver<u64>,
    /// The nodes that were removed for good.
    removed: watch::Receiver<BTreeSet<NodeId>>,
    modes: watch::Receiver<NodeModes>,
    /// The peers whose rows this node has fetched since it started.
    synced: watch::Receiver<BTreeSet<NodeId>>,
    /// Whether the last write to disk succeeded.
    disk: watch::Receiver<bool>,
}

/// The node task's message queue and settings, which [`Agent::start`] passes to [`Agent::run`].
pub(crate) struct Inbox {
    pub(super) messages: mpsc::Receiver<Message>,
    /// Set when a message, possibly a permit release, was dropped because the inbox was full.
    pub(super) missed: Arc<AtomicBool>,
    pub(super) data_dir: PathBuf,
    /// Cancelled when this node stops.
    pub(super) stop_serving: CancellationToken,
    /// Whether the node is in standalone mode for inspecting data, in which it runs no event
    /// sources.
    pub(super) is_isolated: bool,
}

/// Handle to the running node task, used to await its startup and its exit.
#[derive(Debug)]
pub(crate) struct NodeHandle {
    pub(crate) task: JoinHandle<()>,
    /// Resolves once the first placement plan is computed.
    pub(crate) is_planned: oneshot::Receiver<()>,
    /// Set to the reason when a fatal error requires shutdown.
    pub(crate) fatal: watch::Receiver<Option<String>>,
}

/// The event loop that feeds inputs to the `Node` state machine and executes its outputs.
struct NodeTask {
    node: Node,
    context: Arc<Context>,
    agent: Arc<Agent>,
    inbox: Inbox,
    registry_watch: RegistryWatch,
    incoming: mpsc::Receiver<TransportEvent>,
    discovery: Discovery,
    /// The names of the nodes that belong to the cluster.
    names: BTreeMap<NodeId, String>,
    source_workers: SourceWorkers,
    /// Signals a fatal error that requires shutdown.
    fatal: watch::Sender<Option<String>>,
    workers: BTreeMap<InstanceId, InstanceWorker>,
    /// The tasks of forgotten instances, until they have finished their commands.
    finishing: BTreeMap<InstanceId, JoinHandle<()>>,
    replies: BTreeMap<WaiterId, oneshot::Sender<WaitResult>>,
    /// Handshake info of each peer.
    peers: BTreeMap<NodeId, PeerInfo>,
    /// Peer changes not yet delivered to the registry writer.
    registry_changes: VecDeque<PeerChange>,
    peer_metadata: watch::Sender<PeerMetadata>,
    timers: peers::MaintenanceTimers,
    lockout: LockoutDetector,
    has_disk_pressure: bool,
    /// Debounce deadline for reloading event sources.
    sources_due: Option<Mono>,
    /// Signalled once the first placement plan is computed.
    planned: Option<oneshot::Sender<()>>,
}

impl Agent {
    /// Starts the node task.
    pub(crate) fn run(
        self: &Arc<Self>,
        node: Node,
        joining: JoinContext,
        inbox: Inbox,
        disk: watch::Receiver<bool>,
        source_workers: SourceWorkers,
    ) -> NodeHandle {
        let context = &self.context;
        let (planned, is_planned) = oneshot::channel();
        let fatal = joining.fatal.subscribe();
        let names = context.cluster.members.load().names.clone();
        let peer_metadata = PeerMetadata {
            known: node.known().clone(),
            names: names.clone(),
            ..PeerMetadata::default()
        };

        let task = NodeTask {
            node,
            context: Arc::clone(context),
            agent: Arc::clone(self),
            registry_watch: RegistryWatch {
                definitions: context.catalog.changes(),
                removed: context.catalog.removed.subscribe(),
                modes: context.catalog.modes.subscribe(),
                synced: context.catalog.synced.subscribe(),
                disk,
            },
            incoming: joining.incoming,
            discovery: joining.discovery,
            names,
            source_workers,
            fatal: joining.fatal,
            peer_metadata: peer_metadata.start(Arc::clone(self), inbox.data_dir.clone()),
            inbox,
            workers: BTreeMap::new(),
            finishing: BTreeMap::new(),
            replies: BTreeMap::new(),
            peers: BTreeMap::new(),
            registry_changes: VecDeque::new(),
            timers: peers::MaintenanceTimers::new(context.clock.mono()),
            lockout: LockoutDetector::default(),
            has_disk_pressure: false,
            sources_due: Some(context.clock.mono()),
            planned: Some(planned),
        };

        NodeHandle {
            task: telemetry::spawn_critical("node", task.run()),
            is_planned,
            fatal,
        }
    }
}

impl NodeTask {
    /// Runs until [`Message::Leave`].
    async fn run(mut self) {
        let mut maintenance = tokio::time::interval(MAINTENANCE_INTERVAL);
        maintenance.set_missed_tick_behavior(MissedTickBehavior::Delay);

        self.ban_removed();
        self.set_mode();
        self.publish_members();

        while self.tick(&mut maintenance).await {}
        self.leave().await;
    }

    /// Runs one event loop iteration. Returns false on shutdown.
    async fn tick(&mut self, maintenance: &mut Interval) -> bool {
        self.settle();
        let due = self.node.poll_timeout().into_iter().chain(self.sources_due);
        let timer = self.context.clock.sleep_until(due.min());
        let registry_watch = &mut self.registry_watch;

        tokio::select! {
            message = self.inbox.messages.recv() => return self.handle_batch(message),
            incoming = self.incoming.recv() => match incoming {
                Some(incoming) => self.receive_batch(incoming),
                None => return false,
            },
            () = self.context.catalog.has_changed() => {}
            Some(report) = self.source_workers.next_report() => self.handle_report(report),
            () = self.context.event_log.has_rows() => {}
            Ok(()) = registry_watch.definitions.changed() => {
                let due = self.context.clock.mono().after(SOURCE_BATCH_TIME);
                self.sources_due.get_or_insert(due);
            }
            Ok(()) = registry_watch.removed.changed() => self.ban_removed(),
            Ok(()) = registry_watch.modes.changed() => self.set_mode(),
            Ok(()) = registry_watch.synced.changed() => self.handle_synced(),
            Ok(()) = registry_watch.disk.changed() => self.handle_disk(),
            () = tokio::time::sleep(REGISTRY_RETRY), if !self.registry_changes.is_empty() => {}
            _ = maintenance.tick() => self.maintain(),
            () = timer => {}
        }
        true
    }

    /// Handles consecutive datagrams in one tick. This is cheaper, and ensures queued acks are
    /// processed before their probes time out.
    fn receive_batch(&mut self, first: TransportEvent) {
        let is_datagram =
            |incoming: &TransportEvent| matches!(incoming, TransportEvent::Datagram { .. });
        let mut incoming = first;
        for _ in 1..BATCH_MAX {
            if !is_datagram(&incoming) {
                break;
            }
            let Ok(next) = self.incoming.try_recv() else {
                break;
            };
            self.receive(std::mem::replace(&mut incoming, next));
            if !is_datagram(&incoming) {
                // Apply membership changes from the preceding datagrams first, since this message
                // may depend on them.
                self.settle();
            }
        }
        self.receive(incoming);
    }

    /// Handles a batch of queued messages. Returns false on shutdown.
    fn handle_batch(&mut self, first: Option<Message>) -> bool {
        let mut keep_running = first.is_some_and(|first| self.handle(first));
        for _ in 1..BATCH_MAX {
            let Ok(next) = self.inbox.messages.try_recv() else {
                break;
            };
            keep_running &= self.handle(next);
        }
        keep_running
    }

    /// Advances the state machine and executes its outputs until it is quiescent.
    fn settle(&mut self) {
        let now = self.context.clock.now();

        // Apply definition changes before any message, for read-your-writes consistency.
        let changed = self.context.catalog.take_changed();
        if !changed.is_empty() {
            self.node.handle_changed(changed, now);
        }

        if self.sources_due.take_if(|due| *due <= now.mono).is_some() {
            let sources = self.source_workers.update_sources();
            if !self.inbox.is_isolated {
                self.node.handle_sources(sources);
            }
        }

        for (key, row) in self.context.event_log.drain_pending_rows() {
            self.node.publish_row(key, row);
        }

        if self.inbox.missed.swap(false, Ordering::AcqRel) {
            self.node.recheck_waiting(now);
        }

        // Executing an output can give the state machine another input.
        let mut must_publish = false;
        loop {
            self.node.settle(self.context.clock.now());
            let mut is_quiet = true;
            while let Some(output) = self.node.poll_output() {
                is_quiet = false;
                must_publish |= self.execute(output);
            }
            if is_quiet {
                break;
            }
        }

        if must_publish {
            self.publish_members();
        }
        self.stop_if_locked_out(self.context.clock.now());
        self.flush_peer_changes();
        let is_idle = self.node.is_without_sources();
        self.source_workers.set_idle(is_idle);
    }

    /// Handles one message. Returns false if the node task must exit.
    fn handle(&mut self, message: Message) -> bool {
        let now = self.context.clock.now();
        match message {
            Message::Input(component, input) => {
                if let ActivationInput::Cancel(ticket) = &input {
                    self.replies.remove(ticket);
                }
                self.node.handle_input(&component, input, now);
            }
            Message::Wait {
                component,
                waiter,
                reply,
            } => {
                self.replies.insert(waiter.ticket, reply);
                self.node
                    .handle_input(&component, ActivationInput::Wait(waiter), now);
            }
            Message::PeerResponse(number, response) => {
                self.node.handle_response(number, response, now)
            }
            Message::KnownSaved(known) => self.node.handle_known_saved(known),
            Message::Adopt(found) => self.node.adopt(found, now),
            Message::UpdateInfo(change) => self.node.update_info(change),
            Message::Inspect(read) => read(&mut self.node),
            Message::Synced(peers) => self.node.handle_synced(peers),
            Message::Unfence(done) => {
                self.node.unfence(now);
                let _ = done.send(());
            }
            Message::KeepInstances => self.node.keep_instances(),
            Message::DiskPressure(has_pressure) => {
                self.has_disk_pressure = has_pressure;
                self.set_mode();
            }
            Message::Drain => self.node.drain(now),
            Message::Stop(scope, done) => self.stop_instances(done, &scope),
            Message::Leave => return false,
        }
        true
    }

    /// Applies the operator-set node mode, or a drain under disk pressure. Ignored during shutdown,
    /// when the node has already announced that it is draining.
    fn set_mode(&mut self) {
        let modes = self.registry_watch.modes.borrow_and_update();
        let me = self.node.view().me();
        let mut set = modes.get(&me).copied().unwrap_or_default();
        drop(modes);

        if self.has_disk_pressure && set.mode != NodeMode::Draining {
            set.mode = NodeMode::Draining;
            set.keeps_bound = true;
        }

        if self.inbox.stop_serving.is_cancelled() {
            return;
        }
        if self.node.set_mode(set.mode, set.keeps_bound) {
            tracing::info!(mode = %set.mode, "node scheduling mode changed");
        }
    }

    fn handle_synced(&mut self) {
        let synced = &mut self.registry_watch.synced;
        self.node.handle_synced(synced.borrow_and_update().clone());
        if self.node.view().boot_fence() == BootFence::Open {
            // Unsubscribe, which saves the registry writer a pass over all peers per batch.
            *synced = watch::channel(BTreeSet::new()).1;
        }
    }

    fn handle_disk(&mut self) {
        let works = *self.registry_watch.disk.borrow_and_update();
        self.node.handle_disk(works);
        if !works {
            tracing::error!(
                "cannot write to the data directory; event sources will fail over to other nodes if possible"
            );
        }
    }

    /// Reports that a joining node cannot find its cluster.
    fn report_join_failure(&self) {
        let unreachable = self.discovery.probe.unreachable().join(", ");
        let remedy = if unreachable.is_empty() {
            "Set the same seed nodes on every node with --join HOST:PORT. Start or remove the \
             nodes that `maelctl node ls` shows as down"
                .to_owned()
        } else {
            format!(
                "Start maelstromd on {unreachable} with this node's join token and open the cluster UDP port (8374 by default), or correct the --join address"
            )
        };

        let problem = format!(
            "no cluster member found, so this node is not processing schedules or queues yet. A \
             new cluster is bootstrapped only when all seed nodes respond and have no cluster \
             state. {remedy}"
        );

        tracing::error!("{problem}");
        let name = self.node.view().status().node_name(self.node.view().me());
        let subject = Subject::Node(name);
        self.context
            .event_log
            .note(EventKind::Failed, subject, None, &problem);
    }
}
