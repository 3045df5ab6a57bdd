//! State of one simulated daemon process: the node, its registry replica and auxiliary state.
//!
//! Has no access to the network or other nodes; the simulator delivers its outputs.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use maelstrom_activation::endpoints::EndpointSets;
use maelstrom_activation::{Activation, ActivationInput};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId, ProjectName, SourceName};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now};
use maelstrom_crdt::replica::Replica;
use maelstrom_cron::RunHistory;
use maelstrom_deploy::RolloutTracker;
use maelstrom_gossip::Peer;
use maelstrom_gossip::relay_policy::RelayPolicy;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::{Component, Source};
use maelstrom_node::binding::ProjectNode;
use maelstrom_node::sleep::SleepStatus;
use maelstrom_node::status::{ComponentLoad, NodeInfo};
use maelstrom_node::{ComponentDefinitions, KnownNodes, Node, NodeParams};
use maelstrom_placement::Engine;
use maelstrom_placement::assignments::PartitionClaim;
use maelstrom_placement::controller::{DEFAULT_BACKOFF, WorkQueue};
use maelstrom_placement::forwarding::Destination;
use maelstrom_placement::scheduler::DesiredCount;
use maelstrom_registry::rows::Definitions;

use super::queue::Poller;
use super::request::{ForwardedRequest, Permit, Request};
use super::restore::Restore;
use super::schedule::ScheduleWorker;
use super::sleep::SleepOracle;
use super::volume::VolumeTransfer;
use crate::registry::model::Writer;

/// The components of [`Process::definitions`] with their fingerprints, which are slow to compute.
#[derive(Debug)]
pub struct ComponentCatalog {
    components: Mutex<BTreeMap<ComponentName, (Arc<Component>, String)>>,
    pub project_node: Mutex<Option<ProjectNode>>,
    /// The `sleep_tier` of each member of the project.
    tiers: BTreeMap<ComponentName, u8>,
}

impl ComponentCatalog {
    pub fn all(&self) -> MutexGuard<'_, BTreeMap<ComponentName, (Arc<Component>, String)>> {
        self.components.lock().expect("one thread")
    }
}

impl ComponentDefinitions for ComponentCatalog {
    fn component(&self, name: &ComponentName) -> Option<(Arc<Component>, String)> {
        self.all().get(name).cloned()
    }

    fn has_minimum(&self, name: &ComponentName) -> bool {
        let all = self.all();
        all.get(name).is_some_and(|(component, _)| {
            component.min_instances > 0 || component.sleeps_with_project()
        })
    }

    /// Releases are not simulated here; see `simulations/sleep.rs`.
    fn is_releasing(&self, _: &ProjectName) -> bool {
        false
    }

    fn members(&self, project: &ProjectName) -> Vec<Arc<Component>> {
        let all = self.all();
        let components = all.values().map(|(component, _)| component);
        components
            .filter(|it| it.project.as_ref() == Some(project))
            .cloned()
            .collect()
    }

    fn project_node(&self, _: &ProjectName) -> Option<ProjectNode> {
        self.project_node.lock().expect("one thread").clone()
    }

    fn stop_order(&self, running: &[ComponentName]) -> BTreeMap<ComponentName, Vec<ComponentName>> {
        let clients = |server| {
            let is_client = |name: &&ComponentName| self.tiers.get(*name) > self.tiers.get(server);
            running.iter().filter(is_client).cloned().collect()
        };
        running
            .iter()
            .map(|name| (name.clone(), clients(name)))
            .collect()
    }
}

/// A node's self-reported status.
#[derive(Debug, PartialEq)]
pub struct NodeStatus {
    info: Option<NodeInfo>,
    pub loads: BTreeMap<ComponentName, ComponentLoad>,
    pub desired: BTreeMap<ComponentName, DesiredCount>,
    partitions: BTreeMap<SourceName, PartitionClaim>,
    pub sleep: BTreeMap<ProjectName, SleepStatus>,
}

pub struct Process {
    pub id: NodeId,
    pub start: u64,
    pub began: Mono,
    pub node: Node,
    pub writer: Writer,
    /// Number of edits acknowledged by the writer.
    pub acknowledged: usize,
    /// Relay state for peers that are not directly reachable.
    pub relay_policies: BTreeMap<NodeId, RelayPolicy>,
    /// Connected peers and their start ids.
    pub connected_peers: BTreeMap<NodeId, u64>,
    /// Epoch of the status rows that this process has received from each node.
    pub epochs: BTreeMap<NodeId, u64>,
    /// The latest failure of each peer that failed recently.
    pub losses: BTreeMap<NodeId, Mono>,
    /// Additional live members needed for the failures in `losses` not to count as a mass failure.
    pub shortfall: usize,
    pub components: Arc<ComponentCatalog>,
    pub definitions: Definitions,
    pub sleep: SleepOracle,
    pub relocations: WorkQueue<ComponentName>,
    pub sending: BTreeMap<ComponentName, VolumeTransfer>,
    pub restoring: BTreeMap<ComponentName, Restore>,
    /// The size of the cluster as this process knew it when it started.
    pub initial_members: usize,
    pub rollout_tracker: RolloutTracker,
    pub rollouts: WorkQueue<ComponentName>,
    pub sources: BTreeMap<SourceName, Source>,
    run_histories: BTreeMap<SourceName, OnceCell<Option<RunHistory>>>,
    pub endpoint_sets: Arc<EndpointSets>,
    pub schedule_workers: BTreeMap<SourceName, ScheduleWorker>,
    pub pollers: BTreeMap<SourceName, Poller>,
    /// Requests that arrived at this node and were forwarded to another one.
    pub forwarded: BTreeMap<u64, ForwardedRequest>,
    pub calls: BTreeMap<u64, super::wire::PendingCall>,
    /// Whether the node accepts requests, i.e. its first placement plan exists.
    pub is_serving: bool,
    pub stops: bool,
    pub is_draining: bool,
    /// The earliest wake-up that was requested.
    pub wakes_at: Option<Mono>,
    pub rng: Rng,
}

/// The initial state of a process.
pub struct InitialState {
    pub me: Peer,
    /// Human-readable node name.
    pub name: String,
    pub replica: Replica,
    pub known: KnownNodes,
    pub memory: u64,
    pub is_newcomer: bool,
    pub tiers: BTreeMap<ComponentName, u8>,
    pub rng: Rng,
}

impl Process {
    pub fn new(state: InitialState, now: Now) -> Self {
        let InitialState {
            me,
            replica,
            known,
            memory,
            is_newcomer,
            tiers,
            mut rng,
            name,
        } = state;

        let components = Arc::new(ComponentCatalog {
            components: Mutex::default(),
            project_node: Mutex::default(),
            tiers,
        });
        let endpoint_sets = Arc::default();
        let initial_members = known.members(me.node).len();

        let start = NodeParams {
            me,
            info: NodeInfo {
                name,
                runtime: Engine::Docker.to_string(),
                memory,
                ..NodeInfo::default()
            },
            starts_max: 2,
            known,
            has_peers: true,
            is_newcomer,
            definitions: Arc::clone(&components) as Arc<dyn ComponentDefinitions>,
            endpoint_sets: Arc::clone(&endpoint_sets),
            rng: rng.child("node"),
        };

        Self {
            id: me.node,
            start: me.start,
            began: now.mono,
            node: Node::new(start, now),
            writer: Writer::new(replica, true, now.mono),
            acknowledged: 0,
            relay_policies: BTreeMap::new(),
            connected_peers: BTreeMap::new(),
            epochs: BTreeMap::new(),
            losses: BTreeMap::new(),
            shortfall: 0,
            components,
            definitions: Definitions::default(),
            sleep: SleepOracle::default(),
            relocations: WorkQueue::new(DEFAULT_BACKOFF),
            sending: BTreeMap::new(),
            restoring: BTreeMap::new(),
            initial_members,
            rollout_tracker: RolloutTracker::default(),
            rollouts: WorkQueue::new(DEFAULT_BACKOFF),
            sources: BTreeMap::new(),
            run_histories: BTreeMap::new(),
            endpoint_sets,
            schedule_workers: BTreeMap::new(),
            pollers: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            calls: BTreeMap::new(),
            is_serving: false,
            stops: false,
            is_draining: false,
            wakes_at: None,
            rng,
        }
    }

    /// Records that a peer was declared down, to check mass failure detection. If more than a third
    /// of the nodes are lost at once, a network fault is the likelier cause.
    pub fn lose(&mut self, node: NodeId, now: Mono) {
        self.losses.insert(node, now);
        self.losses
            .retain(|_, at| now.since(*at) <= Duration::from_secs(5));

        let membership = self.node.membership();
        let lost = self.losses.len();
        let left = membership.alive_count() + 1;
        // Allow for one more live member, because the remaining members (`left`) are counted only
        // at the end of the tick.
        self.shortfall = if lost >= 2 && !membership.is_frozen() {
            (lost * 3).saturating_sub(lost + left + 1)
        } else {
            0
        };
    }

    // ---- definitions ----

    /// Whether an operator has stopped a component, as far as this node knows.
    pub fn is_stopped(&self, name: &ComponentName) -> bool {
        let components = self.components.all();
        let found = components.get(name);
        found.is_some_and(|(component, _)| component.overrides.is_stopped)
    }

    /// Sets the event sources whose components exist and are not stopped.
    pub fn update_sources(&mut self) {
        let components = self.components.all();
        let wanted = self.sources.values();
        let wanted = wanted.filter(|source| {
            let found = components.get(&source.component);
            found.is_some_and(|(component, _)| !component.overrides.is_stopped)
        });
        let wanted: BTreeSet<_> = wanted.map(|source| source.name.clone()).collect();
        drop(components);
        self.node.handle_sources(wanted);
    }

    /// The node to which the volume of a component is bound.
    pub fn volume_owner(&self, name: &ComponentName) -> Option<NodeId> {
        let (_, binding) = self
            .definitions
            .node_bindings
            .having(name.as_str())
            .next()?;
        Some(binding.node)
    }

    pub fn invalidate_run_history(&mut self, name: SourceName) {
        self.run_histories.insert(name, OnceCell::new());
    }

    /// Returns a schedule's run history. Parsed lazily, as in the daemon, because most nodes never
    /// need it.
    pub fn run_history(&self, name: &SourceName) -> Option<&RunHistory> {
        let history = self.run_histories.get(name)?;
        history
            .get_or_init(|| self.definitions.run_history(name))
            .as_ref()
    }

    // ---- for checks ----

    /// Returns the local view of a node's status.
    pub fn status_of(&self, node: NodeId) -> NodeStatus {
        let status = self.node.view().status();
        NodeStatus {
            info: status.nodes.get(&node).cloned(),
            loads: rows_of(&status.loads, node),
            desired: rows_of(&status.desired, node),
            partitions: rows_of(&status.partitions, node),
            sleep: rows_of(&status.sleep, node),
        }
    }

    /// Returns the state of a local instance.
    pub fn state_of(&self, id: &InstanceId) -> Option<InstanceState> {
        let mut instances = self.node.instances().get(&id.component())?.instances();
        instances
            .find(|instance| instance.id == *id)
            .map(|instance| instance.state)
    }

    /// Describes the state of a component, for debugging.
    pub fn explain(&self, name: &ComponentName) -> String {
        let activation = self.node.instances().get(name);
        let target = activation.map(Activation::target);
        let shown = activation.into_iter().flat_map(Activation::instances);
        let shown: Vec<_> = shown
            .map(|instance| (instance.id.to_string(), instance.state, instance.in_flight))
            .collect();

        let status = self.node.view().status();
        let owner = self.node.owner(name);
        let wanted = status.desired.get(name);
        let loads = status.loads.get(name);
        format!(
            "{}: {target:?} owner {owner:?} wanted {wanted:?} loads {loads:?} instances {shown:?}",
            self.id
        )
    }

    /// Removes and returns all requests that were forwarded to other nodes.
    pub fn take_forwarded(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.forwarded)
            .into_values()
            .map(|forwarded| forwarded.request)
            .collect()
    }

    // ---- requests ----

    pub fn handle_input(&mut self, name: &ComponentName, input: ActivationInput, now: Now) {
        self.sleep.record(&input);
        self.node.handle_input(name, input, now);
    }

    /// Tries to acquire a permit or connection slot for a request without waiting, as the proxy
    /// does.
    pub fn claim(&mut self, request: &Request) -> Option<Permit> {
        let endpoints = self.endpoint_sets.get(&request.component);
        if !request.purpose.is_admitted(&endpoints) {
            return None;
        }

        let limit = request
            .opens_websocket()
            .then(|| self.connection_limit(&request.component));
        let (endpoint, is_connection) = match request.dispatch.instance() {
            Some(instance) => endpoints.try_return(instance, limit)?,
            None => match limit.and_then(|limit| endpoints.try_connect(&[], limit)) {
                Some(endpoint) => (endpoint, true),
                None => (endpoints.try_acquire(self.rng.next_u64())?, false),
            },
        };

        Some(Permit {
            endpoint,
            is_connection,
        })
    }

    /// Maximum WebSockets per instance of a component.
    pub fn connection_limit(&self, name: &ComponentName) -> u32 {
        let component = self.components.component(name);
        component.map_or(0, |(component, _)| component.connections.get())
    }

    /// Returns a peer that is better than the local instances, as the proxy does.
    pub fn balance(&mut self, name: &ComponentName, now: Mono) -> Option<NodeId> {
        let local = self.endpoint_sets.get(name).balancing_candidate()?;
        let (component, _) = self.components.component(name)?;
        let view = self.node.view();
        view.balance(&component, &local, now, self.rng.next_u64())
    }

    /// Routes a request that found no free local permit, as the proxy does.
    pub fn destination(
        &mut self,
        name: &ComponentName,
        avoid: &[NodeId],
        now: Mono,
    ) -> Destination {
        let random = self.rng.next_u64();
        match self.components.component(name) {
            Some((component, _)) => {
                let view = self.node.view();
                view.destination(&component, avoid, now, random)
            }
            None => Destination::Local,
        }
    }

    pub fn can_wait(&self, name: &ComponentName) -> bool {
        let component = self.components.component(name);
        component.is_none_or(|(component, _)| self.node.view().can_wait(&component))
    }
}

fn rows_of<K: Ord + Clone, T: Clone>(
    all: &BTreeMap<K, BTreeMap<NodeId, T>>,
    node: NodeId,
) -> BTreeMap<K, T> {
    all.iter()
        .filter_map(|(name, by_node)| Some((name.clone(), by_node.get(&node)?.clone())))
        .collect()
}
