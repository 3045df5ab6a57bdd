//! Simulates partition assignment in 20 ms steps: each node's state machine, stale peer views,
//! slow-stopping source workers and seeded faults.
//!
//! Membership is modeled by its guarantees: an unreachable node is declared down within
//! [`DETECTION_DELAY`], and status reaches all reachable nodes within [`PROPAGATION_DELAY`].

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use maelstrom_base::hash::Hash64;
use maelstrom_base::id::{NodeId, SourceName};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_placement::assignments::{
    Assignments, HANDOVER_TIMEOUT, OBSERVATION_PERIOD, Output, PartitionClaim,
};
use maelstrom_placement::{Engine, Node, NodeLiveness, NodeMode};

/// Maximum failure detection delay. The p99 for an unresponsive host among 50 nodes is 1.8 s.
pub const DETECTION_DELAY: Duration = Duration::from_millis(2_000);
/// Maximum propagation delay of a status change.
pub const PROPAGATION_DELAY: Duration = Duration::from_millis(100);
/// Bound on dual ownership between connected nodes, and on ownership gaps excluding worker shutdown
/// time. The sum of view staleness ([`DETECTION_DELAY`]), the handover start and end announcements
/// ([`PROPAGATION_DELAY`] each) and two steps.
pub const HANDOVER_BOUND: Duration = Duration::from_millis(2_200 + 2 * STEP_MS);

const STEP_MS: u64 = 20;
const STEP: Duration = Duration::from_millis(STEP_MS);

/// The kinds of faults, which are equally likely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A node dies, loses all its state, and restarts after some seconds.
    Crash,
    /// A node announces that it leaves, finishes its work, and restarts.
    Leave,
    /// The nodes are split into two parts that cannot communicate.
    Partition,
    /// An operator drains a node and later makes it active again.
    Drain,
    /// A new node joins.
    Join,
}

pub const FAULTS: [Fault; 5] = [
    Fault::Crash,
    Fault::Leave,
    Fault::Partition,
    Fault::Drain,
    Fault::Join,
];

/// Durations of ownership overlaps and gaps in milliseconds, with fault and handover counts.
#[derive(Debug, Default, Clone)]
pub struct HandoverStats {
    pub overlaps: Vec<u64>,
    pub gaps: Vec<u64>,
    pub faults: BTreeMap<Fault, u64>,
    pub handed_over: u64,
}

#[derive(Debug)]
struct SimNode {
    assignments: Assignments,
    /// The node's side of the network partition.
    side: u64,
    mode: NodeMode,
    stopping: bool,
    /// Partitions whose worker is stopping, and when it will have stopped.
    finishing: BTreeMap<(SourceName, u32), Duration>,
    held: BTreeSet<(SourceName, u32)>,
    claims: BTreeMap<SourceName, PartitionClaim>,
    /// This node's view of peer liveness.
    peer_views: BTreeMap<u64, LivenessView>,
    /// Node list last passed to the state machine.
    membership_view: Vec<(u64, NodeLiveness, NodeMode)>,
    is_leave_announced: bool,
    is_ready: bool,
}

#[derive(Debug, Clone, Copy)]
struct LivenessView {
    alive: bool,
    /// Time at which a stale view is corrected.
    converges_at: Option<Duration>,
}

#[derive(Debug)]
pub struct Simulation {
    rng: Rng,
    now: Duration,
    up: BTreeMap<u64, SimNode>,
    /// Restart time of each node that is down.
    down_until: BTreeMap<u64, Duration>,
    partitioned_until: Option<Duration>,
    drained_until: BTreeMap<u64, Duration>,
    /// Claims in transit: arrival time, sender, receiver, source and claim.
    in_transit: Vec<(Duration, u64, u64, SourceName, Option<PartitionClaim>)>,
    /// The claims that each node has received from the others.
    received_claims: BTreeMap<u64, BTreeMap<SourceName, BTreeMap<NodeId, PartitionClaim>>>,
    /// Nodes that announced that they were leaving before they went down.
    left: BTreeSet<u64>,
    /// Nodes that have received new claims.
    has_new_claims: BTreeSet<u64>,
    sources: BTreeSet<SourceName>,
    slowest: Duration,
    overlap_since: BTreeMap<(u64, u64, SourceName, u32), Duration>,
    empty_since: BTreeMap<(SourceName, u32), Duration>,
    /// End of the grace period in which partitions may be unowned, during worker shutdown or
    /// election.
    grace_until: Duration,
    trace: Hash64,
    stats: HandoverStats,
}

fn node(id: u64, presence: NodeLiveness, mode: NodeMode) -> Node {
    Node {
        name: format!("n{id}").parse().expect("a name"),
        presence,
        mode,
        capacity: 1 << 30,
        weight: NonZeroU32::new(1024).expect("not zero"),
        labels: BTreeMap::new(),
        keeps_bound: false,
        lacks_disk: false,
        engines: [Engine::Process].into(),
    }
}

impl Simulation {
    fn new(seed: u64, slowest: Option<Duration>) -> Self {
        let mut rng = Rng::from_seed(seed);
        let sources = (0..1 + rng.below(4))
            .map(|n| format!("source-{n}").parse().expect("a name"))
            .collect();
        let drawn = Duration::from_millis([0, 50, 3_000, 40_000][rng.below(4) as usize]);
        let slowest = slowest.unwrap_or(drawn);

        let mut sim = Self {
            rng,
            now: Duration::ZERO,
            up: BTreeMap::new(),
            down_until: BTreeMap::new(),
            partitioned_until: None,
            drained_until: BTreeMap::new(),
            in_transit: Vec::new(),
            received_claims: BTreeMap::new(),
            left: BTreeSet::new(),
            has_new_claims: BTreeSet::new(),
            sources,
            slowest,
            overlap_since: BTreeMap::new(),
            empty_since: BTreeMap::new(),
            grace_until: Duration::ZERO,
            trace: Hash64::default(),
            stats: HandoverStats::default(),
        };

        let count = 2 + sim.rng.below(6);
        (0..count).for_each(|id| sim.start(id));
        sim
    }

    /// Runs two minutes of random `faults`, then a fault-free phase that must converge. Source
    /// workers take up to `slowest` to stop; `None` derives that bound from the seed.
    ///
    /// # Errors
    /// Returns the violated property and the time of the violation.
    pub fn run(
        seed: u64,
        faults: &[Fault],
        every: Duration,
        slowest: Option<Duration>,
    ) -> Result<(u64, HandoverStats), String> {
        let mut sim = Self::new(seed, slowest);
        let warm_up = OBSERVATION_PERIOD + HANDOVER_BOUND;
        let mut next = warm_up + every;
        let end = Duration::from_secs(120);

        while sim.now < end {
            if sim.now >= next && !faults.is_empty() {
                let fault = faults[sim.rng.below(faults.len() as u64) as usize];
                sim.inject_fault(fault);
                next = sim.now + sim.between(every / 2, every * 3 / 2);
            }
            sim.step()?;
        }

        sim.heal();
        // Allow for two handovers: a leaving node may finish its work, return and be re-elected,
        // and the interim owner must then finish too.
        let rest = sim.now
            + HANDOVER_TIMEOUT * 2
            + Duration::from_secs(10)
            + OBSERVATION_PERIOD
            + HANDOVER_BOUND * 4;
        while sim.now < rest {
            sim.step()?;
        }

        sim.check_converged()?;
        Ok((sim.trace.finish(), sim.stats))
    }

    fn between(&mut self, low: Duration, high: Duration) -> Duration {
        let span = u64::try_from((high - low).as_millis())
            .unwrap_or(u64::MAX)
            .max(1);
        low + Duration::from_millis(self.rng.below(span))
    }

    fn mono(&self) -> Mono {
        Mono(0).after(self.now)
    }

    fn start(&mut self, id: u64) {
        let mut assignments = Assignments::new(NodeId(id), self.mono());
        assignments.handle_sources(&self.sources);
        let machine = SimNode {
            assignments,
            side: 0,
            mode: NodeMode::Active,
            stopping: false,
            finishing: BTreeMap::new(),
            held: BTreeSet::new(),
            claims: BTreeMap::new(),
            peer_views: BTreeMap::new(),
            membership_view: Vec::new(),
            is_leave_announced: false,
            is_ready: false,
        };

        // Peers detect the restart and drop the claims of the node's previous process.
        for (other, known) in &mut self.up {
            known.peer_views.remove(&id);
            self.received_claims
                .entry(*other)
                .or_default()
                .values_mut()
                .for_each(|of| drop(of.remove(&NodeId(id))));
            self.has_new_claims.insert(*other);
        }

        self.left.remove(&id);
        self.up.insert(id, machine);
        self.received_claims.insert(id, BTreeMap::new());

        // Partitions may be unowned while eligible nodes are in their startup listen period.
        self.extend_grace(OBSERVATION_PERIOD);
    }

    /// Allows unowned partitions for another `time`.
    fn extend_grace(&mut self, time: Duration) {
        self.grace_until = self.grace_until.max(self.now + time);
    }

    fn die(&mut self, id: u64, back: Duration) {
        self.up.remove(&id);
        self.received_claims.remove(&id);
        self.in_transit
            .retain(|(_, by, to, ..)| *by != id && *to != id);
        self.down_until.insert(id, self.now + back);
    }

    fn inject_fault(&mut self, fault: Fault) {
        let ids: Vec<u64> = self.up.keys().copied().collect();
        let target = ids[self.rng.below(ids.len() as u64) as usize];
        match fault {
            Fault::Crash if ids.len() > 1 => {
                let back = self.between(Duration::from_millis(100), Duration::from_secs(20));
                self.die(target, back);
            }
            Fault::Leave
                if ids.len() > 1
                    && self.up.values().filter(|machine| !machine.stopping).count() > 1 =>
            {
                self.up.get_mut(&target).expect("a node").stopping = true;
            }
            Fault::Partition if ids.len() > 1 && self.partitioned_until.is_none() => {
                let parts: Vec<u64> = ids.iter().map(|_| self.rng.below(2)).collect();
                for (id, side) in ids.iter().zip(parts) {
                    self.up.get_mut(id).expect("a node").side = side;
                }
                self.partitioned_until = Some(
                    self.now + self.between(Duration::from_millis(200), Duration::from_secs(15)),
                );
            }
            Fault::Drain if ids.len() > 1 => {
                self.up.get_mut(&target).expect("a node").mode = NodeMode::Draining;
                let until =
                    self.now + self.between(Duration::from_secs(1), Duration::from_secs(15));
                self.drained_until.insert(target, until);
            }
            Fault::Join if ids.len() + self.down_until.len() < 9 => {
                // A joining node always gets a fresh id.
                let id = 100 + self.rng.next_u64() / 2;
                self.start(id);
            }
            Fault::Crash | Fault::Leave | Fault::Partition | Fault::Drain | Fault::Join => return,
        }

        *self.stats.faults.entry(fault).or_default() += 1;
        // Restart the allowed ownership gap at each fault, because the next elected owner may also
        // be down without having been detected yet.
        self.extend_grace(Duration::ZERO);
    }

    fn heal(&mut self) {
        self.partitioned_until = Some(self.now);
        self.drained_until
            .values_mut()
            .for_each(|until| *until = Duration::ZERO);
        self.down_until
            .values_mut()
            .for_each(|back| *back = Duration::ZERO);
    }

    fn reach(&self, a: u64, b: u64) -> bool {
        match (self.up.get(&a), self.up.get(&b)) {
            (Some(a), Some(b)) => a.side == b.side,
            _ => false,
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += STEP;
        let now = self.now;

        if self.partitioned_until.is_some_and(|until| until <= now) {
            self.partitioned_until = None;
            self.up.values_mut().for_each(|machine| machine.side = 0);
        }

        let expired: Vec<u64> = self
            .drained_until
            .iter()
            .filter(|(_, until)| **until <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            self.drained_until.remove(&id);
            self.up
                .get_mut(&id)
                .into_iter()
                .for_each(|machine| machine.mode = NodeMode::Active);
        }

        let back: Vec<u64> = self
            .down_until
            .iter()
            .filter(|(_, back)| **back <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in back {
            self.down_until.remove(&id);
            self.start(id);
        }

        self.deliver_claims();
        let ids: Vec<u64> = self.up.keys().copied().collect();
        for id in ids {
            self.step_node(id);
        }
        self.check()
    }

    /// Delivers the claims that have arrived.
    fn deliver_claims(&mut self) {
        let now = self.now;
        if self.in_transit.iter().all(|(at, ..)| *at > now) {
            return;
        }

        // Status deltas are acknowledged and delivered in order. An undeliverable delta is held
        // until the two nodes reconnect, and blocks later deltas on the same link.
        let mut blocked_links = BTreeSet::new();
        for (at, by, to, source, claim) in std::mem::take(&mut self.in_transit) {
            if at > now || blocked_links.contains(&(by, to)) || !self.reach(by, to) {
                blocked_links.insert((by, to));
                self.in_transit.push((at, by, to, source, claim));
                continue;
            }

            self.has_new_claims.insert(to);
            let received_claims = self
                .received_claims
                .entry(to)
                .or_default()
                .entry(source)
                .or_default();
            match claim {
                Some(claim) => drop(received_claims.insert(NodeId(by), claim)),
                None => drop(received_claims.remove(&NodeId(by))),
            }
        }
    }

    fn send_claim(&mut self, by: u64, to: u64, source: &SourceName, claim: Option<PartitionClaim>) {
        let at = self.now + self.between(Duration::from_millis(1), PROPAGATION_DELAY);
        // Never deliver a claim before earlier claims on the same link, because each status delta
        // includes the preceding deltas.
        let last = self
            .in_transit
            .iter()
            .filter(|(_, from, other, ..)| *from == by && *other == to)
            .map(|sent| sent.0);
        let at = last.max().map_or(at, |last| last.max(at));
        self.in_transit.push((at, by, to, source.clone(), claim));
    }

    /// Runs one tick of a node.
    fn step_node(&mut self, id: u64) {
        self.update_peer_views(id);

        let has_changed = !self
            .membership_view(id)
            .eq(self.up[&id].membership_view.iter().copied());
        let membership_view: Option<Vec<_>> =
            has_changed.then(|| self.membership_view(id).collect());
        let mono = self.mono();
        let now = self.now;
        let received_claims = self
            .has_new_claims
            .remove(&id)
            .then(|| self.received_claims[&id].clone());

        let machine = self.up.get_mut(&id).expect("a node");
        let done: Vec<_> = machine
            .finishing
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(partition, _)| partition.clone())
            .collect();
        for (source, partition) in done {
            machine.finishing.remove(&(source.clone(), partition));
            machine.assignments.stopped(&source, partition, mono);
        }

        if let Some(membership_view) = membership_view {
            machine.assignments.handle_nodes(
                membership_view
                    .iter()
                    .map(|(id, is, mode)| (NodeId(*id), node(*id, *is, *mode)))
                    .collect(),
            );
            machine.membership_view = membership_view;
        }
        if let Some(received_claims) = received_claims {
            machine.assignments.handle_claims(&received_claims);
        }

        machine.assignments.settle(mono);
        while let Some(output) = self
            .up
            .get_mut(&id)
            .expect("a node")
            .assignments
            .poll_output()
        {
            self.apply_output(id, output);
        }

        let machine = &self.up[&id];
        if machine.stopping && machine.is_leave_announced && machine.assignments.is_idle() {
            let back = self.between(Duration::from_millis(100), Duration::from_secs(10));
            self.left.insert(id);
            self.die(id, back);
        } else if machine.stopping {
            self.up.get_mut(&id).expect("a node").is_leave_announced = true;
        }
    }

    /// Advances a node's failure detection, and exchanges claims with the peers that are back.
    fn update_peer_views(&mut self, id: u64) {
        let mut reconnected = Vec::new();
        for other in self.stale_views(id) {
            let is_reachable = self.reach(id, other);
            let view = self.up[&id]
                .peer_views
                .get(&other)
                .copied()
                .unwrap_or(LivenessView {
                    alive: false,
                    converges_at: None,
                });

            let converges_at = match (view.alive == is_reachable, view.converges_at) {
                (true, _) => None,
                (false, Some(converges_at)) => Some(converges_at),
                (false, None) if is_reachable => {
                    Some(self.now + self.between(Duration::from_millis(1), PROPAGATION_DELAY))
                }
                (false, None) => {
                    Some(self.now + self.between(Duration::from_millis(100), DETECTION_DELAY))
                }
            };

            let mut view = LivenessView {
                converges_at,
                ..view
            };
            if converges_at.is_some_and(|converges_at| converges_at <= self.now) {
                view = LivenessView {
                    alive: is_reachable,
                    converges_at: None,
                };
                if is_reachable {
                    reconnected.push(other);
                } else {
                    self.in_transit
                        .retain(|(_, by, to, ..)| (*by, *to) != (other, id));
                    self.has_new_claims.insert(id);
                    self.received_claims
                        .entry(id)
                        .or_default()
                        .values_mut()
                        .for_each(|of| drop(of.remove(&NodeId(other))));
                }
            }

            self.up
                .get_mut(&id)
                .expect("a node")
                .peer_views
                .insert(other, view);
        }

        // A node that was declared down exchanges all claims with each peer that becomes reachable
        // again.
        for other in reconnected {
            for (by, to) in [(id, other), (other, id)] {
                for source in self.sources.clone() {
                    let claim = self.up[&by].claims.get(&source).cloned();
                    self.send_claim(by, to, &source, claim);
                }
            }
        }
    }

    /// Returns the peers whose liveness is outdated in the view of node `id`. This is a hot path,
    /// and the result is almost always empty.
    fn stale_views(&self, id: u64) -> Vec<u64> {
        let me = &self.up[&id];
        let is_right = |other: u64, view: &LivenessView| {
            view.converges_at.is_none() && view.alive == self.reach(id, other)
        };

        let known = me
            .peer_views
            .iter()
            .filter(|(other, view)| !is_right(**other, view))
            .map(|(other, _)| *other);
        let new = self
            .up
            .keys()
            .copied()
            .filter(|other| *other != id && !me.peer_views.contains_key(other));

        let mut stale_peers: Vec<u64> = known.chain(new).collect();
        stale_peers.sort_unstable();
        stale_peers
    }

    /// Liveness and mode of all nodes in the view of node `id`. In production, modes propagate with
    /// node status. Here the mode of a live peer is visible immediately, which is the worst case
    /// for the claim protocol.
    fn membership_view(&self, id: u64) -> impl Iterator<Item = (u64, NodeLiveness, NodeMode)> {
        let mode = move |id: u64| match self.up.get(&id) {
            Some(machine) if machine.stopping => NodeMode::Draining,
            Some(machine) if !machine.is_ready => NodeMode::Cordoned,
            Some(machine) => machine.mode,
            None if self.left.contains(&id) => NodeMode::Draining,
            None => NodeMode::Active,
        };

        let peer_views = self.up[&id].peer_views.iter();
        let others = peer_views.map(move |(other, view)| {
            (
                *other,
                if view.alive {
                    NodeLiveness::Alive
                } else {
                    NodeLiveness::Down
                },
                mode(*other),
            )
        });
        others.chain([(id, NodeLiveness::Alive, mode(id))])
    }

    fn apply_output(&mut self, id: u64, output: Output) {
        self.trace
            .word(u64::try_from(self.now.as_millis()).unwrap_or(0));
        self.trace.word(id);

        match output {
            Output::Ready => self.up.get_mut(&id).expect("a node").is_ready = true,
            Output::Start(source, partition) => {
                self.trace.word(1 + u64::from(partition));
                self.stats.handed_over += 1;
                self.up
                    .get_mut(&id)
                    .expect("a node")
                    .held
                    .insert((source.clone(), partition));

                if partition == 0 && self.rng.below(3) == 0 {
                    let partition_count =
                        u32::try_from(1 + self.rng.below(5)).expect("a count that fits u32");
                    self.up
                        .get_mut(&id)
                        .expect("a node")
                        .assignments
                        .set_partition_count(&source, partition_count);
                }
            }
            Output::Stop(source, partition) => {
                self.trace.word(1_000 + u64::from(partition));
                let stop_time = self
                    .between(Duration::ZERO, self.slowest + STEP)
                    .min(HANDOVER_TIMEOUT);
                self.extend_grace(stop_time);

                let machine = self.up.get_mut(&id).expect("a node");
                machine.held.remove(&(source.clone(), partition));
                machine
                    .finishing
                    .insert((source, partition), self.now + stop_time);
            }
            Output::Announce(source, claim) => {
                let machine = self.up.get_mut(&id).expect("a node");
                match &claim {
                    Some(claim) => drop(machine.claims.insert(source.clone(), claim.clone())),
                    None => drop(machine.claims.remove(&source)),
                }

                let others: Vec<u64> = self
                    .up
                    .keys()
                    .copied()
                    .filter(|other| {
                        self.up[&id]
                            .peer_views
                            .get(other)
                            .is_some_and(|view| view.alive)
                    })
                    .collect();
                for other in others {
                    self.send_claim(id, other, &source, claim.clone());
                }
            }
            Output::PartitionCount(..) => {}
        }
    }

    /// Whether a node is eligible to own a partition.
    fn can_work(machine: &SimNode) -> bool {
        machine.mode == NodeMode::Active && !machine.stopping && machine.is_ready
    }

    fn check(&mut self) -> Result<(), String> {
        let holders: Vec<_> = self
            .up
            .iter()
            .filter(|(_, machine)| !machine.held.is_empty())
            .collect();
        let mut overlapping = BTreeSet::new();
        for (index, (a, holder)) in holders.iter().enumerate() {
            for (b, other) in holders[index + 1..]
                .iter()
                .filter(|(_, other)| other.side == holder.side)
            {
                let both = holder.held.intersection(&other.held);
                overlapping
                    .extend(both.map(|(source, partition)| (**a, **b, source.clone(), *partition)));
            }
        }

        let expired: Vec<_> = self
            .overlap_since
            .keys()
            .filter(|key| !overlapping.contains(*key))
            .cloned()
            .collect();
        for key in expired {
            let since = self.overlap_since.remove(&key).expect("just listed");
            self.stats.overlaps.push(millis(self.now - since));
        }

        for key in overlapping {
            let since = *self.overlap_since.entry(key.clone()).or_insert(self.now);
            if self.now - since > HANDOVER_BOUND {
                return Err(format!(
                    "at {:?}: held twice for {:?}: {key:?}",
                    self.now,
                    self.now - since
                ));
            }
        }

        // Check partition 0 of each source cluster-wide, provided an eligible node exists.
        let has_eligible_node = self.up.values().any(Self::can_work);
        if !has_eligible_node {
            self.extend_grace(HANDOVER_BOUND);
        }

        for source in &self.sources {
            let holds = |machine: &SimNode| {
                machine
                    .held
                    .iter()
                    .any(|(of, partition)| *partition == 0 && of == source)
            };
            let is_held = self.up.values().any(holds);
            if is_held && self.empty_since.is_empty() {
                continue;
            }

            let key = (source.clone(), 0);
            if is_held {
                // Ignore the time before the first assignment.
                if let Some(since) = self
                    .empty_since
                    .remove(&key)
                    .filter(|since| *since > OBSERVATION_PERIOD)
                {
                    self.stats.gaps.push(millis(self.now - since));
                }
                continue;
            }

            let since = *self.empty_since.entry(key.clone()).or_insert(self.now);
            if self.now > since.max(self.grace_until) + HANDOVER_BOUND {
                return Err(format!(
                    "at {:?}: nobody holds {key:?} since {since:?}",
                    self.now
                ));
            }
        }
        Ok(())
    }

    /// Checks that each partition has exactly one worker, and that all nodes agree on it.
    fn check_converged(&self) -> Result<(), String> {
        for source in &self.sources {
            let partition_count = self
                .up
                .values()
                .filter(|machine| machine.held.contains(&(source.clone(), 0)))
                .filter_map(|machine| {
                    machine
                        .claims
                        .get(source)
                        .and_then(|claim| claim.partitions)
                })
                .max();

            for partition in 0..partition_count.unwrap_or(1) {
                let key = (source.clone(), partition);
                let holders: Vec<u64> = self
                    .up
                    .iter()
                    .filter(|(_, machine)| machine.held.contains(&key))
                    .map(|(id, _)| *id)
                    .collect();
                if holders.len() != 1 {
                    return Err(format!("at rest {key:?} is held by {holders:?}"));
                }
            }
        }

        let beyond = self
            .up
            .values()
            .flat_map(|machine| machine.finishing.keys())
            .count();
        if beyond > 0 {
            Err(format!(
                "at rest {beyond} partitions are still being released"
            ))
        } else {
            Ok(())
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl HandoverStats {
    /// Merges the statistics of another scenario.
    pub fn add(&mut self, other: &Self) {
        self.overlaps.extend(&other.overlaps);
        self.gaps.extend(&other.gaps);
        self.handed_over += other.handed_over;
        for (fault, count) in &other.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
    }
}
