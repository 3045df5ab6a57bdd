//! The sans-IO node state machine, which composes all the others.
//!
//! It owns membership, node status, placement, event source assignment, singleton leases and
//! instances. The daemon drives it with a real network and runtime, the chaos simulation with
//! simulated ones. Only the registry replica is driven separately, so that disk writes delay
//! nothing else: the node reads it through [`ComponentDefinitions`] and reports peer changes
//! through [`Output::Registry`].
//!
//! Call any number of `handle_*` methods, then [`Node::settle`], then execute the outputs of
//! [`Node::poll_output`]. Call [`Node::settle`] again when [`Node::poll_timeout`] is due.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

mod balancing;
pub mod binding;
mod boot_fence;
mod bootstrap;
pub mod instances;
mod known;
mod load;
mod project_leases;
mod project_moves;
mod rollout;
pub mod sleep;
pub mod start_order;
pub mod status;
mod status_sync;
mod tick;
mod timers;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use maelstrom_activation::endpoints::EndpointSets;
use maelstrom_activation::{ActivationInput, Effect};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId, ProjectName, SourceName};
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now};
use maelstrom_crdt::status::{DeltaAck, StatusDelta};
use maelstrom_crdt::{Key, Kind, PeerChange, Row};
use maelstrom_cron::claim::CLOCK_TOLERANCE;
use maelstrom_gossip::{DisconnectReason, Event, Membership, PacketError, Peer, State};
use maelstrom_model::Component;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failover::LeaseFence;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::volume_restore::BootFence;
use maelstrom_placement::assignments::{Assignments, Output as Assignment};
use maelstrom_placement::lease::{LeaseRequest, LeaseResponse, SingletonLeases};
use maelstrom_placement::scheduler::SchedulingSpec;
use maelstrom_placement::{Explanation, Node as PlacementNode, Scheduler};
use serde::{Deserialize, Serialize};

use bootstrap::BootstrapTracker;
use instances::InstanceManager;
use sleep::SleepingProjects;
use status::NodeInfo;
use status_sync::StatusSync;

pub use bootstrap::JoinState;
pub use known::KnownNodes;
pub use view::ClusterView;

/// The node's read interface to component definitions in the registry.
pub trait ComponentDefinitions: Debug + Send + Sync {
    /// A component and the fingerprint of its instances. `None` if it does not exist.
    fn component(&self, name: &ComponentName) -> Option<(Arc<Component>, String)>;

    /// Whether a component has a non-zero minimum instance count, or sleeps with its project. The
    /// node loads all others on their first event.
    fn has_minimum(&self, name: &ComponentName) -> bool;

    /// Whether a release is in progress that needs the project to be awake. A change must be reported
    /// as one of the project's components.
    fn is_releasing(&self, project: &ProjectName) -> bool;

    /// Whether that release is a scheduled update, for which nobody waits.
    fn is_updating(&self, _: &ProjectName) -> bool {
        false
    }

    /// Whether a release in progress has yet to change a component, or one that it depends on.
    fn is_outgoing(&self, _: &ComponentName) -> bool {
        false
    }

    /// Whether a component waits for a job that runs again after a restore.
    fn awaits_job(&self, _: &ComponentName) -> bool {
        false
    }

    /// The other services on the node of a service's project that do not depend on it, each with
    /// whether the service declares that it depends on them. Those come first.
    fn possible_dependencies(&self, _: &ComponentName) -> Vec<(ComponentName, bool)> {
        Vec::new()
    }

    /// The components of a project, wherever they run.
    fn members(&self, _: &ProjectName) -> Vec<Arc<Component>> {
        Vec::new()
    }

    /// The node of a project's direct services. A change must be reported for each of them.
    fn project_node(&self, _: &ProjectName) -> Option<binding::ProjectNode> {
        None
    }

    /// For each of the `running` components, those among them that must exit before it stops.
    fn stop_order(&self, running: &[ComponentName]) -> BTreeMap<ComponentName, Vec<ComponentName>>;
}

/// Parameters for constructing a node.
#[derive(Debug)]
pub struct NodeParams {
    pub me: Peer,
    pub info: NodeInfo,
    /// Maximum concurrent instance starts.
    pub starts_max: usize,
    /// The known nodes persisted by the previous run.
    pub known: KnownNodes,
    /// Whether peers are expected. If so, the first placement plan waits for their status.
    pub has_peers: bool,
    /// Whether this node is configured to join a cluster but has not reached it yet. Until then it
    /// runs no event sources, which would duplicate the cluster's work.
    pub is_newcomer: bool,
    pub definitions: Arc<dyn ComponentDefinitions>,
    pub endpoint_sets: Arc<EndpointSets>,
    pub rng: Rng,
}

/// An RPC between node state machines.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Delivers changes of the sender's status.
    StatusDelta(StatusDelta),
    /// Requests a delta, even an empty one, because the sender had declared the receiver down.
    RefreshStatus,
    /// Requests lease votes for strict singletons.
    LeaseVotes(LeaseRequest),
}

/// The response to a [`Request`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum NodeResponse {
    Delta(DeltaAck),
    /// Response to a status refresh request: whether a status delta will follow.
    Refresh(bool),
    /// Lease votes. Piggybacks the voter's join state, since a joining node requests votes from all
    /// peers anyway.
    Votes(LeaseResponse, JoinState),
}

/// An action for the driver to execute.
#[derive(Debug)]
pub enum Output {
    /// Send a packet of the membership protocol.
    Packet { to: Peer, bytes: Bytes },
    /// Send a request and pass the response to [`Node::handle_response`], or `None` after `timeout`.
    Call {
        to: Peer,
        number: u64,
        request: Request,
        timeout: Duration,
    },
    /// The state of a member has changed.
    Member(Event),
    /// Notify the registry replica of a peer change.
    Registry(PeerChange),
    /// Persist the known nodes, then call [`Node::handle_known_saved`].
    SaveKnown(KnownNodes),
    /// Another node has published these blocks of the event log.
    EventRows(NodeId, Vec<Row>),
    /// A node departed, with its instance count per component.
    Gone {
        node: NodeId,
        name: String,
        instances: BTreeMap<ComponentName, u32>,
    },
    /// Execute an effect for a component.
    Component(ComponentName, Effect),
    /// Record an event about the sleep of a project.
    Project(ProjectName, EventKind, String),
    /// A project with a lease has fallen asleep, or begun to wake.
    SleepChanged,
    /// New lease deadline of a strict singleton. Its instance must begin stopping then, and is
    /// killed shortly after.
    LeaseExtended(ComponentName, Mono),
    /// Start or stop a source worker, or update the worker count.
    Source(Assignment),
    /// The first placement plan has been computed, so the node can serve requests.
    Planned,
    /// The boot fence has changed.
    BootFence(BootFence),
    /// This node stalled for the given time, and resynchronizes with peers before resuming event
    /// sources.
    Stalled(Duration),
    /// The state machines failed to reach a fixed point, which is a bug.
    Livelock,
}

/// The kind of an outstanding RPC.
#[derive(Debug)]
enum PendingRpc {
    Delta,
    Refresh,
    /// A vote request, with its sequence number.
    Votes(u64),
}

/// Dirty flags: inputs that changed since the state machines last ran.
#[derive(Debug, Default)]
struct DirtyFlags {
    components: BTreeSet<ComponentName>,
    is_plan_due: bool,
    nodes: bool,
    /// The node set relevant to event source assignment changed.
    source_nodes: bool,
    sources: bool,
    claims: bool,
}

/// The composed state machines of one node.
#[derive(Debug)]
pub struct Node {
    me: NodeId,
    started: Mono,
    last_tick: Option<Now>,
    has_peers: bool,
    membership: Membership,
    known: KnownNodes,
    /// Next time at which a departed node stops being a voter.
    next_voter_check: Option<Mono>,
    /// This node, and the peers whose cluster state it has fetched since it started.
    synced: BTreeSet<NodeId>,
    status_sync: StatusSync,
    view: Arc<ClusterView>,
    calls: BTreeMap<u64, (NodeId, PendingRpc)>,
    last_call: u64,
    definitions: Arc<dyn ComponentDefinitions>,
    /// Cached definition summaries for placement, because computing fingerprints dominates its
    /// cost.
    summaries: BTreeMap<ComponentName, SchedulingSpec>,
    /// The placement scheduler's view of every node.
    nodes: BTreeMap<NodeId, PlacementNode>,
    scheduler: Scheduler,
    has_planned: bool,
    instances: InstanceManager,
    projects: SleepingProjects,
    /// The projects whose events are held, because their volumes move or are restored.
    moves: BTreeMap<ProjectName, project_moves::ProjectMove>,
    /// The projects whose lease does not let them run, and the fence of their components.
    closed_leases: (BTreeSet<ProjectName>, LeaseFence),
    /// The services whose next start waits for that of another, each with that other one.
    deferred: BTreeMap<ComponentName, ComponentName>,
    /// Whether new targets are ignored because a successor process will adopt the instances.
    keeps_instances: bool,
    /// The operator-set mode, and whether a drain keeps node-bound instances.
    mode: (NodeMode, bool),
    /// Full drain: once all other instances are gone, also stop those that no other node can run.
    must_empty: bool,
    /// The last published load of each component.
    reported: BTreeMap<ComponentName, load::ReportedLoad>,
    next_load_check: Option<Mono>,
    next_outlier_check: Mono,
    leases: SingletonLeases,
    bootstrap: BootstrapTracker,
    /// Assignment of event source partitions to nodes. `None` until this node has reached its
    /// cluster.
    assignments: Option<Assignments>,
    sources: BTreeSet<SourceName>,
    /// Whether this node has synchronized with its peers and may own event source partitions.
    has_synced_sources: bool,
    /// Whether the disk is healthy. A node that cannot record a run must not start one.
    is_disk_healthy: bool,
    changes: DirtyFlags,
    outputs: VecDeque<Output>,
}

impl Node {
    pub fn new(start: NodeParams, now: Now) -> Self {
        let NodeParams {
            me,
            info,
            starts_max,
            mut known,
            has_peers,
            is_newcomer,
            definitions,
            endpoint_sets,
            mut rng,
        } = start;

        // If no other voter is known, this node cannot have granted a lease vote to a peer before
        // it restarted.
        let has_voted = known.voters.iter().any(|node| *node != me.node);
        let mut leases = SingletonLeases::new(me.node, me.start, has_voted, now.mono);
        let is_joining = is_newcomer || (known.is_joining && has_peers);
        let has_left = known.is_newcomer && !known.is_joining && !known.others.is_empty();
        known.is_joining = is_joining;
        known.is_newcomer |= is_newcomer;
        if known.is_newcomer {
            leases = leases.joining(has_left, now.mono);
        }
        leases.handle_known(known.voters.clone());

        let membership = Membership::new(me, rng.child("membership"), now.mono);
        let instances = InstanceManager::new(rng.child("instances"), endpoint_sets)
            .with_capacity(info.memory)
            .with_starts(starts_max);

        let mut node = Self {
            me: me.node,
            started: now.mono,
            last_tick: None,
            has_peers,
            membership,
            known,
            next_voter_check: None,
            synced: [me.node].into(),
            status_sync: StatusSync::new(me.start, rng.child("status")),
            view: Arc::new(ClusterView::new(me.node)),
            calls: BTreeMap::new(),
            last_call: 0,
            definitions,
            summaries: BTreeMap::new(),
            nodes: BTreeMap::new(),
            scheduler: Scheduler::new(me.node),
            has_planned: false,
            instances,
            projects: SleepingProjects::default(),
            moves: BTreeMap::new(),
            closed_leases: Default::default(),
            deferred: BTreeMap::new(),
            keeps_instances: false,
            mode: Default::default(),
            must_empty: false,
            reported: BTreeMap::new(),
            next_load_check: None,
            next_outlier_check: Mono(0),
            leases,
            bootstrap: BootstrapTracker::default(),
            assignments: (!is_joining).then(|| Assignments::new(me.node, now.mono)),
            sources: BTreeSet::new(),
            has_synced_sources: false,
            is_disk_healthy: true,
            changes: DirtyFlags::default(),
            outputs: VecDeque::new(),
        };

        node.set_info(NodeInfo {
            abstains: node.known.is_newcomer,
            ..info
        });
        node.view.set_started(now.wall);
        node.close_boot_fence();
        node
    }

    /// Returns the cluster view shared with other tasks.
    pub fn view(&self) -> &Arc<ClusterView> {
        &self.view
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The nodes that belong to the cluster.
    pub fn known(&self) -> &KnownNodes {
        &self.known
    }

    /// Records which nodes were alive at the same time as this one. Call periodically with the
    /// nodes that have connected.
    pub fn record_coexistence(&mut self, connected: impl IntoIterator<Item = NodeId>, now: Mono) {
        let before = self.known.met.clone();
        self.known
            .record_coexistence(&self.membership, connected, now);
        if self.known.met != before {
            let known = self.known.clone();
            self.outputs.push_back(Output::SaveKnown(known));
        }
    }

    /// Returns the placement scheduler's view of every node.
    pub fn nodes(&self) -> &BTreeMap<NodeId, PlacementNode> {
        &self.nodes
    }

    pub fn instances(&self) -> &InstanceManager {
        &self.instances
    }

    // ---- Peers ----

    /// Handles a membership packet.
    ///
    /// # Errors
    /// The packet was rejected, which is expected for earlier incarnations.
    pub fn handle_packet(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        now: Now,
    ) -> Result<(), PacketError> {
        self.membership.handle_datagram(from, bytes, now.mono)
    }

    /// Handles a newly established peer connection.
    pub fn handle_connected(&mut self, peer: Peer, now: Now) {
        let is_known = self.membership.members().any(|member| {
            member.peer.node == peer.node
                && member.state == State::Alive
                && member.peer.start >= peer.start
        });
        if is_known {
            self.notify_registry(PeerChange::Connected(peer.node));
        } else {
            self.membership.join(peer, now.mono);
        }
    }

    /// Handles a closed peer connection. `evidence` gives the reason.
    pub fn handle_closed(&mut self, node: NodeId, evidence: DisconnectReason, now: Now) {
        self.membership.handle_evidence(node, evidence, now.mono);
        self.notify_registry(PeerChange::Unreachable(node));
    }

    pub fn set_rtt(&mut self, node: NodeId, rtt: Duration) {
        self.membership.set_rtt(node, rtt);
    }

    /// Bans the nodes that were removed from the cluster.
    pub fn handle_removed(&mut self, removed: &BTreeSet<NodeId>, now: Now) {
        for node in removed.iter().filter(|node| **node != self.me) {
            if !self.membership.is_banned(*node) {
                self.membership.ban(*node, now.mono);
            }
        }
        // Update explicitly: banning a node that is already down emits no membership event, but the
        // node must still be removed from the quorum.
        self.update_members(now.mono);
    }

    /// Confirms that [`Output::SaveKnown`] has completed.
    pub fn handle_known_saved(&mut self, known: KnownNodes) {
        self.leases.handle_known(known.voters);
    }

    /// Records that this node gives up its vote by leaving. This must be persisted
    /// ([`Output::SaveKnown`]) before the leave is announced, or the node would vote on its return
    /// although the quorum has shrunk. Returns whether anything needs persisting.
    pub fn prepare_to_leave(&mut self) -> bool {
        let is_new = !self.known.is_newcomer && self.membership.alive_count() > 0;
        if mutants::is(Mutant::ReturnsAsVoter) {
            return is_new;
        }

        if is_new {
            self.known.is_newcomer = true;
            self.outputs
                .push_back(Output::SaveKnown(self.known.clone()));
        }
        is_new
    }

    /// Announces a graceful leave.
    pub fn leave(&mut self, now: Now) {
        self.prepare_to_leave();
        self.membership.leave(now.mono);
    }

    /// Handles a peer's request. Returns `None` if it is invalid, or is a status delta from a node
    /// that is not a live member.
    pub fn handle_request(
        &mut self,
        from: NodeId,
        request: Request,
        now: Now,
    ) -> Option<NodeResponse> {
        let peer = {
            let mut live = self.membership.live_members();
            let member = live.find(|member| member.peer.node == from);
            member.map(|member| member.peer)
        };

        Some(match (request, peer) {
            (Request::StatusDelta(_), None) => return None,
            // Ignore a delayed delta from an earlier process of the sender, and request a full sync
            // instead.
            (Request::StatusDelta(delta), Some(peer)) if delta.epoch < peer.start => {
                NodeResponse::Delta(DeltaAck::NeedFullSync)
            }
            (Request::StatusDelta(delta), Some(_)) => {
                let (ack, changed) = self.status_sync.apply(from, delta).ok()?;
                self.apply_status(from, &changed);
                NodeResponse::Delta(ack)
            }
            (Request::RefreshStatus, peer) => {
                if let Some(peer) = peer {
                    self.status_sync.resume(peer, now.mono);
                }
                NodeResponse::Refresh(peer.is_some())
            }
            (Request::LeaseVotes(request), _) => {
                let state = if self.known.is_joining {
                    self.bootstrap.state(self.me)
                } else {
                    JoinState::Member
                };
                NodeResponse::Votes(self.leases.handle_request(from, &request, now.mono), state)
            }
        })
    }

    /// Handles the response to [`Output::Call`], or `None` if the call failed.
    pub fn handle_response(&mut self, number: u64, response: Option<NodeResponse>, now: Now) {
        let Some((from, pending)) = self.calls.remove(&number) else {
            return;
        };
        match pending {
            PendingRpc::Delta => {
                let ack = match response {
                    Some(NodeResponse::Delta(ack)) => Some(ack),
                    _ => None,
                };
                self.status_sync.handle_ack(from, number, ack, now.mono);
            }
            PendingRpc::Refresh => {
                let is_granted = matches!(response, Some(NodeResponse::Refresh(true)));
                self.status_sync
                    .handle_refresh(from, number, is_granted, now.mono);
            }
            PendingRpc::Votes(number) => {
                if let Some(NodeResponse::Votes(votes, state)) = response {
                    self.handle_join_state(from, state, now);
                    self.step_leases(now, |leases| {
                        leases.handle_response(from, number, &votes, now.mono)
                    });
                }
            }
        }
    }

    /// Sets the node IDs found at this node's seed addresses. `seeds` is `None` unless all seeds
    /// respond.
    pub fn handle_seeds(&mut self, seeds: Option<BTreeSet<NodeId>>, now: Now) {
        let state = seeds.map_or(JoinState::Searching, JoinState::SeedsReached);
        self.handle_join_state(self.me, state, now);
    }

    fn handle_join_state(&mut self, from: NodeId, state: JoinState, now: Now) {
        if !self.known.is_joining {
            return;
        }

        if state == JoinState::Member {
            self.known.is_joining = false;
            self.outputs
                .push_back(Output::SaveKnown(self.known.clone()));
            return;
        }

        self.bootstrap.handle_state(from, state);
        let known = self.known.others.iter().copied().chain([self.me]).collect();
        if self.bootstrap.founder(&known) == Some(self.me) {
            self.known.is_joining = false;
            self.leases.bootstrap();
            self.become_voter(now);
        }
    }

    /// Runs a step of the leases, with which this node may become a voter.
    fn step_leases<T>(&mut self, now: Now, step: impl FnOnce(&mut SingletonLeases) -> T) -> T {
        let was_joining = self.leases.is_joining();
        if was_joining {
            let membership = &self.membership;
            let known = &self.known;
            let is_any_away = membership.members().any(|member| {
                member.state == State::Left && !membership.is_banned(member.peer.node)
            });
            // The leases learn of a node only once it is saved, and would take it for removed.
            let is_informed = !known.is_joining
                && self.leases.knows(&known.voters)
                && (membership.has_synced() || known.members(self.me).len() == 1);
            self.leases.set_only_one_away(is_informed && !is_any_away);
        }

        let result = step(&mut self.leases);
        if was_joining && !self.leases.is_joining() {
            self.become_voter(now);
        }
        result
    }

    fn become_voter(&mut self, now: Now) {
        self.known.is_newcomer = false;
        self.update_info(|info| info.abstains = false);
        self.known.grants_after = now.wall.after(CLOCK_TOLERANCE);
        let known = self.known.clone();
        self.outputs.push_back(Output::SaveKnown(known));
    }

    fn call(&mut self, to: Peer, request: Request, timeout: Duration) {
        let pending = match &request {
            Request::StatusDelta(_) => PendingRpc::Delta,
            Request::RefreshStatus => PendingRpc::Refresh,
            Request::LeaseVotes(votes) => PendingRpc::Votes(votes.number.1),
        };

        self.last_call += 1;
        let number = self.last_call;
        self.calls.insert(number, (to.node, pending));
        self.outputs.push_back(Output::Call {
            to,
            number,
            request,
            timeout,
        });
    }

    // ---- Components ----

    /// Handles changes to these components' definitions or settings.
    pub fn handle_changed(
        &mut self,
        components: impl IntoIterator<Item = ComponentName>,
        now: Now,
    ) {
        for name in components {
            self.summaries.remove(&name);
            if self.instances.get(&name).is_some() || self.definitions.has_minimum(&name) {
                self.define(&name, now);
            }
            self.changes.components.insert(name);
        }
    }

    /// Returns the effective definition, including operator overrides.
    fn component(&self, name: &ComponentName) -> Option<(Arc<Component>, String)> {
        let (component, fingerprint) = self.definitions.component(name)?;
        Some((self.with_overrides(component), fingerprint))
    }

    /// Adds what keeps a component on this node, or from running on it.
    fn with_overrides(&self, mut component: Arc<Component>) -> Arc<Component> {
        if let Some(binding) = self.kept_binding(&component) {
            Arc::make_mut(&mut component).home = Some(binding);
        }

        let access = self.access(&component);
        if access != component.overrides.access {
            Arc::make_mut(&mut component).overrides.access = access;
        }

        let lease_fence = self.lease_fence(&component);
        if lease_fence != LeaseFence::Open {
            Arc::make_mut(&mut component).overrides.lease_fence = lease_fence;
        }

        let fence = self.view.boot_fence();
        if fence != BootFence::Open && component.has_pinned_volume() {
            Arc::make_mut(&mut component).overrides.boot_fence = fence;
        } else if component.home.is_none() && component.named_node().is_some() {
            // The binding may still be on its way, and name another node that had this name.
            Arc::make_mut(&mut component).overrides.boot_fence = BootFence::Syncing;
        }
        component
    }

    fn define(&mut self, name: &ComponentName, now: Now) {
        let input = match self.definitions.component(name) {
            Some((component, fingerprint)) => {
                self.watch_move(&component, now.mono);
                ActivationInput::Define(self.with_overrides(component), fingerprint)
            }
            None => ActivationInput::Remove,
        };

        // The component may be leaving one project, or joining one.
        self.touch_project(name);
        self.instances.handle(name.clone(), input, now);
        self.touch_project(name);
    }

    fn touch_project(&mut self, member: &ComponentName) {
        if let Some(activation) = self.instances.get(member) {
            self.projects.touch(activation.component());
        }
    }

    /// Handles an input event for a local component, loading its definition on first use.
    pub fn handle_input(&mut self, name: &ComponentName, input: ActivationInput, now: Now) {
        if self.instances.get(name).is_none() {
            self.define(name, now);
        }

        let is_new_event = matches!(input, ActivationInput::Wait(_));
        if is_new_event {
            self.touch_project(name);
        }
        let may_free_peer = matches!(
            input,
            ActivationInput::PermitReleased
                | ActivationInput::ForwardEnded
                | ActivationInput::SetTarget(_)
        );

        self.explain_failure(&input, now);
        self.instances.handle(name.clone(), input, now);
        if may_free_peer {
            self.offer_peer_capacity(name, now);
        }

        // Notify the component's owner immediately when the first event is queued, and whenever the
        // queue length doubles.
        let waiting = self
            .instances
            .get(name)
            .map_or(0, |activation| activation.waiting());
        if is_new_event && waiting.is_power_of_two() {
            self.publish_load(name, now.mono);
        }
    }

    /// Adopts instances started by a previous daemon process. Each comes with the input event to
    /// pass to its component's activation.
    pub fn adopt(&mut self, found: Vec<(InstanceId, ActivationInput)>, now: Now) {
        let running = found
            .iter()
            .filter(|(_, input)| matches!(input, ActivationInput::Found { .. }));
        self.note_survivors(running.map(|(id, _)| id.component()).collect(), now);

        for (id, input) in found {
            if self.instances.get(&id.component()).is_none() {
                self.define(&id.component(), now);
            }
            self.instances.adopt(id, input, now);
        }
        self.instances.settle_all(now);
    }

    /// Retries admission for all queued events, in case permit release notifications were lost.
    pub fn recheck_waiting(&mut self, now: Now) {
        let waiting = self
            .instances
            .iter()
            .filter(|activation| activation.waiting() > 0);
        let names: Vec<_> = waiting
            .map(|activation| activation.component().name.clone())
            .collect();
        for name in names {
            self.instances
                .handle(name, ActivationInput::PermitReleased, now);
        }
    }

    /// Applies the operator-set mode, and returns whether it changed. With `keeps_bound`, a drain
    /// keeps instances that no other node can run. Otherwise they stop last, because other
    /// instances may depend on them.
    pub fn set_mode(&mut self, mode: NodeMode, keeps_bound: bool) -> bool {
        if std::mem::replace(&mut self.mode, (mode, keeps_bound)) == (mode, keeps_bound) {
            return false;
        }

        let is_drained = mode == NodeMode::Draining;
        self.must_empty = is_drained && !keeps_bound;
        self.projects.touch_all();
        let has_instances = self.instances.totals().instances > 0;
        self.update_info(|info| {
            info.mode = mode;
            info.draining = is_drained;
            info.keeps_bound = is_drained && (keeps_bound || has_instances);
        });
        true
    }

    /// Stops applying new targets, because a successor will adopt the instances.
    pub fn keep_instances(&mut self) {
        self.keeps_instances = true;
    }

    /// Stops starting instances and rejects all events.
    pub fn drain(&mut self, now: Now) {
        self.instances.drain(now);
    }

    /// Explains a component's placement. Returns `None` if it does not exist.
    pub fn explain(&mut self, name: &ComponentName) -> Option<Explanation> {
        let definition = self.summary(name)?;
        self.scheduler.explain(name, &definition)
    }

    /// The node that computes the desired count of a component.
    pub fn owner(&self, name: &ComponentName) -> Option<NodeId> {
        self.scheduler.owner(name)
    }

    // ---- Event sources ----

    /// Sets the event sources to run.
    pub fn handle_sources(&mut self, sources: BTreeSet<SourceName>) {
        self.changes.sources |= sources != self.sources;
        self.sources = sources;
    }

    /// Handles the exit of a partition's worker.
    pub fn handle_worker_stopped(&mut self, source: &SourceName, partition: u32, now: Now) {
        if let Some(assignments) = &mut self.assignments {
            assignments.stopped(source, partition, now.mono);
        }
    }

    /// Sets a source's partition count, as determined by the worker of partition 0.
    pub fn set_partition_count(&mut self, source: &SourceName, count: u32) {
        if let Some(assignments) = &mut self.assignments {
            assignments.set_partition_count(source, count);
        }
    }

    /// Whether this node owns no partition.
    pub fn is_without_sources(&self) -> bool {
        self.assignments.as_ref().is_none_or(Assignments::is_idle)
    }

    /// Whether this node is configured to join a cluster but has not reached any member.
    pub fn is_joining(&self) -> bool {
        self.assignments.is_none()
    }

    /// Updates disk health. While the disk is failing, peers take over the event sources if they
    /// can.
    pub fn handle_disk(&mut self, is_healthy: bool) {
        self.is_disk_healthy = is_healthy;
        self.publish_readiness();
    }

    fn publish_readiness(&mut self) {
        let serves_sources = self.has_synced_sources && self.is_disk_healthy;
        let lacks_disk = self.has_synced_sources && !self.is_disk_healthy;
        self.update_info(|info| {
            info.serves_sources = serves_sources;
            info.lacks_disk = lacks_disk;
        });
    }

    // ---- Node status ----

    /// Changes what this node reports about itself.
    pub fn update_info(&mut self, change: impl FnOnce(&mut NodeInfo)) {
        let Some(old) = self.view.status().nodes.get(&self.me).cloned() else {
            return;
        };
        let mut info = old.clone();
        change(&mut info);
        if info != old {
            self.set_info(info);
        }
    }

    fn set_info(&mut self, info: NodeInfo) {
        self.publish(Kind::NODE_INFO, "self", status::row(&info));
        self.view.status_mut().nodes.insert(self.me, info);
        self.changes.nodes = true;
    }

    /// Publishes a row of this node's status, such as a block of the event log.
    pub fn publish_row(&mut self, key: Key, row: Row) {
        self.status_sync.set(key, Some(row));
    }

    fn publish(&mut self, kind: Kind, name: &str, row: Option<Row>) {
        // `Key::new` cannot fail, because component and source names are valid keys.
        if let Ok(key) = Key::new(kind, name) {
            self.status_sync.set(key, row);
        }
    }

    /// Applies rows that another node has changed, or that were dropped.
    fn apply_status(&mut self, owner: NodeId, keys: &[Key]) {
        let mut events = Vec::new();
        // Apply all rows under one lock, so that readers never see a load report without its
        // counters.
        let mut view = self.view.status_mut();
        for key in keys {
            let row = self.status_sync.get(owner, key);
            if view.apply(owner, key, row).is_err() {
                continue;
            }
            match key.kind() {
                Kind::NODE_INFO => self.changes.nodes = true,
                Kind::PARTITIONS => self.changes.claims = true,
                Kind::LOAD | Kind::DEMAND | Kind::DESIRED_COUNT => {
                    self.changes.components.extend(status::component_of(key))
                }
                Kind::EVENTS => events.extend(row.cloned()),
                _ => {}
            }
        }

        if !events.is_empty() {
            self.outputs.push_back(Output::EventRows(owner, events));
        }
    }
}
