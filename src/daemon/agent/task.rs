//! The node task: the event loop that drives the [`Node`] state machine.
//!
//! Feeds it messages, packets and registry changes, and executes its outputs in order. It never
//! blocks on an output: slow work runs in a separate task that reports back by message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::fencing::FencingWatchdogs;
use super::instance_worker::{InstanceWorker, WorkerContext};
use super::source_workers::SourceWorkers;
use crate::activation::queue::Waiter;
use crate::activation::{Activation, ActivationInput, InstanceView, StartFailureDetails, WaiterId};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::base::time::Mono;
use crate::crdt::PeerChange;
use crate::daemon::cluster::{Cluster, Discovery};
use crate::daemon::context::event_log::EventLog;
use crate::model::event_kind::EventKind;
use crate::model::node_mode::NodeMode;
use crate::model::volume_restore::BootGate;
use crate::node::instances::ResourceTotals;
use crate::node::status::NodeInfo;
use crate::node::{KnownNodes, Node, NodeResponse};
use crate::observe::events::Subject;
use crate::pki::keyring::LockoutDetector;
use crate::placement::Explanation;
use crate::proxy::admission::WaitResult;
use crate::registry::catalog::Catalog;
use crate::registry::rows::nodes::NodeModes;
use crate::registry::writer::RegistryWriter;
use crate::transport::{PeerInfo, TransportEvent};

mod components;
mod metadata;
mod peers;

use metadata::PeerMetadata;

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
#[derive(Debug)]
pub(crate) enum Message {
    /// An input for a component's activation.
    Input(ComponentName, ActivationInput),
    /// Queues an event for a permit. The outcome is sent on `reply`.
    Wait {
        component: ComponentName,
        waiter: Waiter,
        reply: AdmissionReplySender,
    },
    /// A peer's response to the request with this id.
    PeerResponse(u64, Option<NodeResponse>),
    /// Confirms that this set of known nodes has been persisted.
    KnownSaved(KnownNodes),
    /// Adopts instances found after a daemon restart or a runtime outage.
    Adopt(Vec<(InstanceId, ActivationInput)>),
    /// Updates this node's published info.
    UpdateInfo(NodeInfoUpdate),
    /// Begins or ends the automatic drain of a node whose disk is full.
    DiskPressure(bool),
    /// Counts these peers towards the majority that opens the boot gate.
    Synced(BTreeSet<NodeId>),
    /// Opens the boot gate without a majority.
    Unfence { done: oneshot::Sender<()> },
    /// Queries the status of one or all components.
    GetStatus {
        component: Option<ComponentName>,
        reply: oneshot::Sender<Vec<ComponentStatus>>,
    },
    /// Queries the node's resource totals.
    Total {
        reply: oneshot::Sender<ResourceTotals>,
    },
    /// Queries a component's placement explanation.
    Explain {
        component: ComponentName,
        reply: oneshot::Sender<Option<PlacementPlan>>,
    },
    /// Leaves instances untouched from now on, for handover to a successor daemon.
    KeepInstances,
    /// Stops starting instances and rejects all events.
    Drain,
    /// Stops instances for shutdown. Signals `done` once all have exited.
    Stop {
        done: oneshot::Sender<()>,
        scope: StopScope,
    },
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

pub(crate) type AdmissionReplySender = oneshot::Sender<WaitResult>;

/// An update to this node's published info.
pub(crate) struct NodeInfoUpdate(pub(crate) Box<dyn FnOnce(&mut NodeInfo) + Send>);

impl fmt::Debug for NodeInfoUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InfoChange")
    }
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
    /// Queries the node task for one component, or for all. `None` once the task has exited.
    pub(crate) async fn query(
        messages: &mpsc::Sender<Message>,
        component: Option<ComponentName>,
    ) -> Option<Vec<Self>> {
        let (reply, response) = oneshot::channel();
        let query = Message::GetStatus { component, reply };
        messages.send(query).await.ok()?;
        response.await.ok()
    }

    fn of(activation: &Activation) -> Self {
        Self {
            component: activation.component().name.clone(),
            instances: activation.instances().collect(),
            waiting: activation.waiting(),
            problem: activation.problem().cloned(),
            is_kept: activation.is_kept(),
        }
    }
}

/// A component's placement plan.
#[derive(Debug)]
pub(crate) struct PlacementPlan {
    pub(crate) explanation: Explanation,
    /// The node that computes the desired count.
    pub(crate) owner: Option<NodeId>,
}

/// Change notifications from the registry writer.
#[derive(Debug)]
pub(crate) struct RegistryWatch {
    /// Bumped on every definition change.
    pub(crate) definitions: watch::Receiver<u64>,
    /// The nodes that were removed for good.
    pub(crate) removed: watch::Receiver<BTreeSet<NodeId>>,
    pub(crate) modes: watch::Receiver<NodeModes>,
    /// The peers whose rows this node has fetched since it started.
    pub(crate) synced: watch::Receiver<BTreeSet<NodeId>>,
    /// Whether the last write to disk succeeded.
    pub(crate) disk: watch::Receiver<bool>,
}

/// The node task's dependencies.
pub(crate) struct NodeContext {
    pub(crate) clock: Clock,
    pub(crate) data_dir: PathBuf,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) registry_writer: RegistryWriter,
    pub(crate) registry_watch: RegistryWatch,
    pub(crate) event_log: Arc<EventLog>,
    pub(crate) cluster: Cluster,
    pub(crate) incoming: mpsc::Receiver<TransportEvent>,
    pub(crate) discovery: Discovery,
    /// The names of the nodes that belong to the cluster.
    pub(crate) names: BTreeMap<NodeId, String>,
    pub(crate) worker_context: Arc<WorkerContext>,
    pub(crate) watchdogs: Arc<FencingWatchdogs>,
    pub(crate) source_workers: SourceWorkers,
    pub(crate) messages: mpsc::Receiver<Message>,
    /// Set when a message, possibly a permit release, was dropped because the inbox was full.
    pub(crate) missed: Arc<AtomicBool>,
    /// Cancelled when this node stops.
    pub(crate) stop_serving: CancellationToken,
    /// Signals a fatal error that requires shutdown.
    pub(crate) fatal: watch::Sender<Option<String>>,
    /// Whether the node is in standalone mode for inspecting data, in which it runs no event
    /// sources.
    pub(crate) is_isolated: bool,
}

/// The event loop that feeds inputs to the `Node` state machine and executes its outputs.
pub(crate) struct NodeTask {
    node: Node,
    context: NodeContext,
    workers: BTreeMap<InstanceId, InstanceWorker>,
    replies: BTreeMap<WaiterId, AdmissionReplySender>,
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

impl NodeTask {
    /// Creates the node task. `planned` is signalled once requests can be served.
    pub(crate) fn new(node: Node, context: NodeContext, planned: oneshot::Sender<()>) -> Self {
        let peer_metadata = PeerMetadata {
            known: node.known().clone(),
            names: context.names.clone(),
            ..PeerMetadata::default()
        };
        let messages = context.worker_context.messages.clone();
        Self {
            node,
            peer_metadata: peer_metadata.start(
                context.registry_writer.clone(),
                messages,
                context.data_dir.clone(),
            ),
            workers: BTreeMap::new(),
            replies: BTreeMap::new(),
            peers: BTreeMap::new(),
            registry_changes: VecDeque::new(),
            timers: peers::MaintenanceTimers::new(&context),
            lockout: LockoutDetector::default(),
            has_disk_pressure: false,
            sources_due: Some(context.clock.mono()),
            planned: Some(planned),
            context,
        }
    }

    /// Runs until [`Message::Leave`].
    pub(crate) async fn run(mut self) {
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
        let context = &mut self.context;
        let due = self.node.poll_timeout().into_iter().chain(self.sources_due);
        let timer = context.clock.sleep_until(due.min());
        let registry_watch = &mut context.registry_watch;
        tokio::select! {
            message = context.messages.recv() => return self.handle_batch(message),
            incoming = context.incoming.recv() => match incoming {
                Some(incoming) => self.receive_batch(incoming),
                None => return false,
            },
            () = context.catalog.has_changed() => {}
            report = context.source_workers.next_report() => self.handle_report(report),
            () = context.event_log.has_rows() => {}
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
            let Ok(next) = self.context.incoming.try_recv() else {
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
            let Ok(next) = self.context.messages.try_recv() else {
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
            let sources = self.context.source_workers.update_sources();
            if !self.context.is_isolated {
                self.node.handle_sources(sources);
            }
        }
        for (key, row) in self.context.event_log.take_rows() {
            self.node.publish_row(key, row);
        }
        if self.context.missed.swap(false, Ordering::AcqRel) {
            self.node.recheck_waiting(now);
        }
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
        self.context.source_workers.set_idle(is_idle);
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
            Message::UpdateInfo(NodeInfoUpdate(change)) => self.node.update_info(change),
            // Ignore send errors on query replies: they only mean that the caller is no longer
            // waiting.
            Message::GetStatus { component, reply } => {
                let instances = self.node.instances();
                let _ = reply.send(match &component {
                    Some(name) => instances
                        .get(name)
                        .into_iter()
                        .map(ComponentStatus::of)
                        .collect(),
                    None => instances.iter().map(ComponentStatus::of).collect(),
                });
            }
            Message::Total { reply } => {
                let _ = reply.send(self.node.instances().totals());
            }
            Message::Explain { component, reply } => {
                let explanation = self.node.explain(&component);
                let owner = self.node.owner(&component);
                let _ =
                    reply.send(explanation.map(|explanation| PlacementPlan { explanation, owner }));
            }
            Message::Synced(peers) => self.node.handle_synced(peers),
            Message::Unfence { done } => {
                self.node.unfence(now);
                let _ = done.send(());
            }
            Message::KeepInstances => self.node.keep_instances(),
            Message::DiskPressure(has_pressure) => {
                self.has_disk_pressure = has_pressure;
                self.set_mode();
            }
            Message::Drain => self.node.drain(now),
            Message::Stop { done, scope } => self.stop_instances(done, &scope),
            Message::Leave => return false,
        }
        true
    }

    /// Applies the operator-set node mode, or a drain under disk pressure. Ignored during shutdown,
    /// when the node has already announced that it is draining.
    fn set_mode(&mut self) {
        let modes = self.context.registry_watch.modes.borrow_and_update();
        let me = self.node.view().me();
        let mut set = modes.get(&me).copied().unwrap_or_default();
        drop(modes);
        if self.has_disk_pressure && set.mode != NodeMode::Draining {
            (set.mode, set.keeps_bound) = (NodeMode::Draining, true);
        }
        if self.context.stop_serving.is_cancelled() {
            return;
        }
        if self.node.set_mode(set.mode, set.keeps_bound) {
            tracing::info!(mode = %set.mode, "node scheduling mode changed");
        }
    }

    fn handle_synced(&mut self) {
        let synced = &mut self.context.registry_watch.synced;
        self.node.handle_synced(synced.borrow_and_update().clone());
        if self.node.view().boot_gate() == BootGate::Open {
            // Unsubscribe, which saves the registry writer a pass over all peers per batch.
            *synced = watch::channel(BTreeSet::new()).1;
        }
    }

    fn handle_disk(&mut self) {
        let works = *self.context.registry_watch.disk.borrow_and_update();
        self.node.handle_disk(works);
        if !works {
            tracing::error!(
                "cannot write to the data directory; event sources will fail over to other nodes if possible"
            );
        }
    }

    /// Reports that a joining node cannot find its cluster.
    fn report_join_failure(&self) {
        let unreachable = self.context.discovery.probe.unreachable().join(", ");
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
