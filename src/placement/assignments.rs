//! Sans-IO assignment of event source partitions to nodes.
//!
//! Partitions are assigned by rendezvous hashing. Each node announces the partitions it holds or is
//! releasing, and starts an assigned partition once no other node claims it. A node that loses a
//! partition drains it, then withdraws its claim. Claims last until their node is declared gone, so
//! failover takes only the failure detection time.
//!
//! Two nodes own the same partition only while their cluster views differ. During a network split
//! each side runs all partitions; after it heals, the node that is not elected stops. A source's
//! worker decides whether its side acts: see `cron::sides` and `cron::claim`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use maelstrom_base::id::{NodeId, SourceName};
use maelstrom_base::time::Mono;
use serde::{Deserialize, Serialize};

use super::elect;
use super::view::{Node, NodeMode};

#[cfg(test)]
mod tests;

/// Time a node only observes peers' claims, after startup or a stall, before taking partitions.
/// Claims arrive with the first status delta, milliseconds after connecting, but a lost first
/// packet delays joining by a second.
pub const OBSERVATION_PERIOD: Duration = Duration::from_secs(2);

/// Delay before a starting node announces that it is eligible, 250 ms before it takes partitions.
/// Until peers receive this they may claim its partitions, and those claims must arrive first.
/// Propagation takes tens of milliseconds.
const ANNOUNCED_AFTER: Duration = Duration::from_millis(1750);

/// Delay before claiming partitions after an uncordon or disk recovery, so that nodes that become
/// eligible together see each other first.
const REJOIN_OBSERVATION_PERIOD: Duration = Duration::from_millis(250);

/// Timeout for draining a partition, enforced by the caller. The claim is then withdrawn
/// regardless, and the next node starts concurrently. Longer than most handlers take, yet an
/// acceptable gap in queue processing.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay before restarting a partition whose worker exited unexpectedly. Limits the error log to
/// one message per second.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of partitions of one source. One poller of a queue receives some 2,000
/// messages a second; 64 pollers exceed what SQS delivers.
pub(crate) const PARTITIONS_MAX: u32 = 64;

/// A node's announced claims on one source's partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionClaim {
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held: BTreeSet<u32>,
    /// Partitions that the node is draining.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub leaving: BTreeSet<u32>,
    /// The source's desired partition count; set only by the holder of partition 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u32>,
}

impl PartitionClaim {
    fn is_empty(&self) -> bool {
        self.held.is_empty() && self.leaving.is_empty()
    }
}

/// An action for the caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Announce that this node is eligible for partitions. It counts as cordoned until
    /// [`Assignments::handle_nodes`] reports it as active.
    Ready,
    /// Start this partition's worker.
    Start(SourceName, u32),
    /// Stop this partition's worker, then call [`Assignments::stopped`].
    Stop(SourceName, u32),
    /// Announce this claim to the other nodes, or withdraw it if `None`.
    Announce(SourceName, Option<PartitionClaim>),
    /// The number of partitions of the source has changed.
    PartitionCount(SourceName, u32),
}

/// The state of one partition on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LocalPartitionState {
    Held,
    Leaving,
    /// The worker exited unexpectedly and is not restarted before this time.
    Paused(Mono),
}

#[derive(Debug, Default)]
struct SourceState {
    /// Whether the source exists and should run.
    is_wanted: bool,
    /// The claims of other nodes.
    claims: BTreeMap<NodeId, PartitionClaim>,
    local: BTreeMap<u32, LocalPartitionState>,
    /// The partition count that this node measured while it held partition 0.
    measured: Option<u32>,
    announced: Option<PartitionClaim>,
    partition_count: u32,
}

impl SourceState {
    /// Whether another node claims a partition.
    fn is_taken(&self, partition: u32) -> bool {
        self.claims
            .values()
            .any(|claim| claim.held.contains(&partition) || claim.leaving.contains(&partition))
    }

    /// Starts releasing the partitions that other nodes also claim, and returns them.
    fn release_contested(&mut self) -> Vec<u32> {
        let held = self
            .local
            .iter()
            .filter(|(_, local)| **local == LocalPartitionState::Held);
        let taken: Vec<u32> = held
            .map(|(partition, _)| *partition)
            .filter(|partition| self.is_taken(*partition))
            .collect();
        for partition in &taken {
            self.local.insert(*partition, LocalPartitionState::Leaving);
        }
        taken
    }
}

/// The partitions of all sources, as one node sees them.
#[derive(Debug)]
pub struct Assignments {
    me: NodeId,
    /// Time at which to announce eligibility; `None` once announced.
    announces_at: Option<Mono>,
    /// End of the [`OBSERVATION_PERIOD`] period; `None` once it has passed.
    listens_until: Option<Mono>,
    /// Whether this node has just become eligible again.
    became_eligible: bool,
    nodes: BTreeMap<NodeId, Node>,
    sources: BTreeMap<SourceName, SourceState>,
    /// Sources to reconcile in the next [`Self::settle`].
    dirty: BTreeSet<SourceName>,
    timers: BTreeSet<(Mono, SourceName)>,
    outputs: VecDeque<Output>,
}

impl Assignments {
    /// Creates the assignment state for a node that has just started.
    pub fn new(me: NodeId, now: Mono) -> Self {
        Self {
            me,
            announces_at: Some(now.after(ANNOUNCED_AFTER)),
            listens_until: Some(now.after(OBSERVATION_PERIOD)),
            became_eligible: false,
            nodes: BTreeMap::new(),
            sources: BTreeMap::new(),
            dirty: BTreeSet::new(),
            timers: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Sets all nodes, including this one. Pass a node that has not announced yet that it is ready
    /// as cordoned.
    pub fn handle_nodes(&mut self, nodes: BTreeMap<NodeId, Node>) {
        let mode = |nodes: &BTreeMap<NodeId, Node>| nodes.get(&self.me).map(|node| node.mode);
        let was_out = mode(&self.nodes).is_some_and(|mode| mode != NodeMode::Active);
        self.became_eligible |= was_out && mode(&nodes) == Some(NodeMode::Active);
        self.nodes = nodes;
        self.dirty.extend(self.sources.keys().cloned());
    }

    /// Sets the sources that should run.
    pub fn handle_sources(&mut self, wanted: &BTreeSet<SourceName>) {
        for (name, source) in &mut self.sources {
            if source.is_wanted != wanted.contains(name) {
                source.is_wanted = !source.is_wanted;
                self.dirty.insert(name.clone());
            }
        }

        for name in wanted {
            if !self.sources.contains_key(name) {
                self.sources.insert(
                    name.clone(),
                    SourceState {
                        is_wanted: true,
                        ..SourceState::default()
                    },
                );
                self.dirty.insert(name.clone());
            }
        }
    }

    /// Sets the claims of all nodes that are not known to be gone.
    pub fn handle_claims(
        &mut self,
        claims: &BTreeMap<SourceName, BTreeMap<NodeId, PartitionClaim>>,
    ) {
        for (name, source) in &mut self.sources {
            let new: BTreeMap<_, _> = claims
                .get(name)
                .into_iter()
                .flatten()
                .filter(|(node, _)| **node != self.me)
                .map(|(node, claim)| (*node, claim.clone()))
                .collect();
            if source.claims != new {
                source.claims = new;
                self.dirty.insert(name.clone());
            }
        }

        for (name, by_node) in claims {
            if !self.sources.contains_key(name) && by_node.keys().any(|node| *node != self.me) {
                let claims = by_node
                    .iter()
                    .filter(|(node, _)| **node != self.me)
                    .map(|(node, claim)| (*node, claim.clone()))
                    .collect();
                self.sources.insert(
                    name.clone(),
                    SourceState {
                        claims,
                        ..SourceState::default()
                    },
                );
            }
        }
    }

    /// Sets how many partitions the source should have. Ignored unless this node holds partition 0.
    pub fn set_partition_count(&mut self, name: &SourceName, partition_count: u32) {
        if let Some(source) = self.sources.get_mut(name) {
            source.measured = Some(partition_count.clamp(1, PARTITIONS_MAX));
            self.dirty.insert(name.clone());
        }
    }

    /// Handles the exit of a partition's worker.
    pub fn stopped(&mut self, name: &SourceName, partition: u32, now: Mono) {
        let Some(source) = self.sources.get_mut(name) else {
            return;
        };

        match source.local.get(&partition) {
            Some(LocalPartitionState::Held) => drop(source.local.insert(
                partition,
                LocalPartitionState::Paused(now.after(RESTART_DELAY)),
            )),
            Some(LocalPartitionState::Leaving) => drop(source.local.remove(&partition)),
            Some(LocalPartitionState::Paused(_)) | None => {}
        }
        self.dirty.insert(name.clone());
    }

    /// Restarts the observation period after a stall, since peers may have taken over partitions.
    /// Those claimed by a peer when it ends are released.
    pub fn listen(&mut self, now: Mono) {
        self.listens_until = Some(now.after(OBSERVATION_PERIOD));
        if let Some(at) = &mut self.announces_at {
            *at = now.after(ANNOUNCED_AFTER);
        }
    }

    /// Whether this node is still collecting peers' claims.
    pub fn is_listening(&self) -> bool {
        self.listens_until.is_some()
    }

    /// Whether this node owns no partition.
    pub fn is_idle(&self) -> bool {
        !self
            .sources
            .values()
            .flat_map(|source| source.local.values())
            .any(|local| !matches!(local, LocalPartitionState::Paused(_)))
    }

    /// Returns the next deadline for [`Assignments::settle`].
    pub fn poll_timeout(&self) -> Option<Mono> {
        self.timers
            .first()
            .map(|(due, _)| *due)
            .into_iter()
            .chain(self.announces_at)
            .chain(self.listens_until)
            .min()
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Computes the outputs. Call it after any `handle_*`, [`Self::set_partition_count`] or
    /// [`Self::stopped`], and when [`Assignments::poll_timeout`] is due.
    pub fn settle(&mut self, now: Mono) {
        if self.announces_at.take_if(|at| *at <= now).is_some() {
            self.outputs.push_back(Output::Ready);
        }
        if std::mem::take(&mut self.became_eligible) && self.listens_until.is_none() {
            self.listens_until = Some(now.after(REJOIN_OBSERVATION_PERIOD));
        }

        if self.listens_until.take_if(|until| *until <= now).is_some() {
            for (name, source) in &mut self.sources {
                let left = source.release_contested().into_iter();
                self.outputs
                    .extend(left.map(|partition| Output::Stop(name.clone(), partition)));
            }
            self.dirty.extend(self.sources.keys().cloned());
        }

        while let Some((due, name)) = self.timers.first().cloned().filter(|(due, _)| *due <= now) {
            self.timers.remove(&(due, name.clone()));
            self.dirty.insert(name);
        }

        for name in std::mem::take(&mut self.dirty) {
            let Some(mut source) = self.sources.remove(&name) else {
                continue;
            };
            self.settle_source(&name, &mut source, now);
            let is_over = !source.is_wanted && source.local.is_empty() && source.claims.is_empty();
            if !is_over {
                self.sources.insert(name, source);
            }
        }
    }

    fn settle_source(&mut self, name: &SourceName, source: &mut SourceState, now: Mono) {
        let holds_first = source.local.get(&0) == Some(&LocalPartitionState::Held);
        if !holds_first {
            source.measured = None;
        }

        // The holder of partition 0 decides the partition count, and the other nodes follow its claim.
        let claimed_count = source
            .claims
            .values()
            .filter(|claim| claim.held.contains(&0))
            .filter_map(|claim| claim.partitions)
            .max();
        let partition_count = if source.is_wanted {
            source
                .measured
                .or(claimed_count)
                .unwrap_or(1)
                .clamp(1, PARTITIONS_MAX)
        } else {
            0
        };

        if partition_count != source.partition_count {
            source.partition_count = partition_count;
            self.outputs
                .push_back(Output::PartitionCount(name.clone(), partition_count));
        }

        let known: BTreeSet<u32> = source
            .local
            .keys()
            .copied()
            .chain(0..partition_count)
            .collect();
        for partition in known {
            let is_assigned = partition < partition_count
                && elect::poller(name, partition, &self.nodes) == Some(self.me);
            self.settle_partition(name, source, partition, is_assigned, now);
        }

        let of = |wanted: LocalPartitionState| {
            source
                .local
                .iter()
                .filter(move |(_, local)| **local == wanted)
                .map(|(partition, _)| *partition)
        };
        let held: BTreeSet<u32> = of(LocalPartitionState::Held).collect();
        let leaving = of(LocalPartitionState::Leaving).collect();
        let partitions = if held.contains(&0) {
            source.measured
        } else {
            None
        };
        let claim = Some(PartitionClaim {
            held,
            leaving,
            partitions,
        })
        .filter(|claim| !claim.is_empty());

        if claim != source.announced {
            source.announced.clone_from(&claim);
            self.outputs
                .push_back(Output::Announce(name.clone(), claim));
        }
    }

    fn settle_partition(
        &mut self,
        name: &SourceName,
        source: &mut SourceState,
        partition: u32,
        is_assigned: bool,
        now: Mono,
    ) {
        match source.local.get(&partition) {
            Some(LocalPartitionState::Held) if is_assigned => return,
            Some(LocalPartitionState::Held) => {
                source.local.insert(partition, LocalPartitionState::Leaving);
                self.outputs
                    .push_back(Output::Stop(name.clone(), partition));
                return;
            }
            Some(LocalPartitionState::Leaving) => return,
            Some(LocalPartitionState::Paused(until)) if is_assigned && *until > now => {
                self.timers.insert((*until, name.clone()));
                return;
            }
            Some(LocalPartitionState::Paused(_)) | None => drop(source.local.remove(&partition)),
        }

        if !is_assigned || self.is_listening() || source.is_taken(partition) {
            return;
        }
        source.local.insert(partition, LocalPartitionState::Held);
        self.outputs
            .push_back(Output::Start(name.clone(), partition));
    }
}
