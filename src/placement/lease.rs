//! Sans-IO majority leases for strict singletons, which must never run two instances.
//!
//! A node holds a lease while a majority of the known nodes votes for it. Each vote covers one
//! component and one node, and expires. The holder's term starts at its request and is shorter than
//! the vote, which starts at the later response. A voter can therefore switch only after the
//! previous holder has stopped, regardless of message loss and without comparing clocks. Votes are
//! not persisted, so a restarted process abstains until its earlier votes have expired.
//!
//! A joining node also abstains until a majority of the existing nodes counts it as known.
//! Otherwise a group that joins and is partitioned immediately could form its own majority. It
//! inherits its peers' votes, so the holder keeps its lease. The same applies to a node that
//! rejoins after leaving, since the quorum shrank when it left. Its earlier process may have voted
//! differently from the inherited votes, so until those earlier votes expire it can only renew
//! leases, not start them.
//!
//! The caller supplies the components this node wants to run, and receives the leases it holds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::Mono;
use serde::{Deserialize, Serialize};

/// How long a lease vote binds the voter. This bounds a singleton's downtime after a node loss, so
/// it is as short as `LEASE_DURATION` and `RENEW_DEADLINE` allow.
pub const VOTE_DURATION: Duration = Duration::from_secs(10);

/// Lease duration, measured from the holder's request. The rest of [`VOTE_DURATION`] is a margin for clock
/// drift: 10 % is a thousand times that of quartz clocks.
pub const LEASE_DURATION: Duration = Duration::from_secs(9);

/// Time without a majority after which the holder begins to stop. Tolerates four lost renewals or a
/// brief slowdown, and leaves four seconds of [`LEASE_DURATION`] for stopping.
pub const RENEW_DEADLINE: Duration = Duration::from_secs(5);

/// Lease renewal interval.
const RENEW_EVERY: Duration = Duration::from_secs(1);

/// Lease acquisition retry interval, which bounds the delay after a release.
const ACQUIRE_EVERY: Duration = Duration::from_millis(250);

/// A request for a peer's votes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The sender's incarnation and request sequence number. Out-of-order requests are ignored.
    pub number: (u64, u64),
    /// All components that the sender runs or wants to run.
    pub claims: Vec<ComponentName>,
    /// Whether the sender is still joining and does not vote yet.
    pub is_newcomer: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeaseResponse {
    /// The components for which the vote is granted to the requester.
    pub granted: Vec<ComponentName>,
    /// The components whose vote is held by another node.
    pub taken: Vec<ComponentName>,
    /// Whether these votes may only renew an existing lease, because votes cast by the voter's
    /// previous process may still be valid.
    pub only_renews: bool,
    /// Cluster size according to the voter.
    pub known: u32,
    /// Whether the voter is still joining and does not vote yet.
    pub is_newcomer: bool,
    /// Whether the requester is among the voter's known nodes.
    pub is_counted: bool,
    /// The voter's current votes, for a joining node to inherit.
    pub votes: Vec<(ComponentName, NodeId)>,
}

/// The votes that this node has collected for one lease.
#[derive(Debug, Default)]
struct LeaseClaim {
    /// Sequence number of the first vote request that included this claim. Responses to earlier
    /// requests are ignored.
    from: u64,
    /// For each voter, the time of the last request that it granted.
    votes: BTreeMap<NodeId, Mono>,
    reported: Option<Mono>,
    /// A vote granted to this node has since gone to another node.
    is_lost: bool,
}

/// A peer's response to this node while it is joining.
#[derive(Debug, Clone, Copy)]
struct JoinAck {
    known: usize,
    is_newcomer: bool,
    is_counted: bool,
}

#[derive(Debug)]
struct Vote {
    to: NodeId,
    until: Mono,
}

/// The singleton leases of one node, as holder and as voter.
#[derive(Debug)]
pub struct SingletonLeases {
    me: NodeId,
    start: u64,
    last_number: u64,
    /// Send times of recent requests that may still get responses.
    request_times: VecDeque<Mono>,
    next_request: Option<Mono>,
    /// All known nodes, including this one.
    known: BTreeSet<NodeId>,
    /// Cluster size according to each voter.
    known_by_voter: BTreeMap<NodeId, u32>,
    claims: BTreeMap<ComponentName, LeaseClaim>,
    votes: BTreeMap<ComponentName, Vote>,
    last_requests: BTreeMap<NodeId, (u64, u64)>,
    /// Peers' responses while this node is joining; `None` once it is a voter.
    join_acks: Option<BTreeMap<NodeId, JoinAck>>,
    /// Whether this node is rejoining after a leave.
    has_left: bool,
    /// Whether this node knows the members, and none of the others has left.
    is_only_one_away: bool,
    /// This node grants no new votes before this time, by which any votes of its previous process
    /// have expired.
    no_votes_before: Mono,
    changed: BTreeSet<ComponentName>,
}

/// Number of requests for which late responses are accepted. Older ones would grant an expired
/// term.
const REQUESTS_KEPT: usize = 64;

impl SingletonLeases {
    /// Creates the state of a node without peers. `start` must increase with each process start.
    /// `has_voted` says whether an earlier process may have voted.
    #[must_use]
    pub fn new(me: NodeId, start: u64, has_voted: bool, now: Mono) -> Self {
        Self {
            me,
            start,
            last_number: 0,
            request_times: VecDeque::new(),
            next_request: None,
            known: [me].into(),
            known_by_voter: BTreeMap::new(),
            claims: BTreeMap::new(),
            votes: BTreeMap::new(),
            last_requests: BTreeMap::new(),
            join_acks: None,
            has_left: false,
            is_only_one_away: false,
            no_votes_before: if has_voted {
                now.after(VOTE_DURATION)
            } else {
                now
            },
            changed: BTreeSet::new(),
        }
    }

    /// Marks the node as joining a cluster, or rejoining it if `has_left`.
    #[must_use]
    pub fn joining(self, has_left: bool, now: Mono) -> Self {
        Self {
            join_acks: Some(BTreeMap::new()),
            has_left,
            next_request: Some(now),
            ..self
        }
    }

    /// Makes this joining node the first voter of a new cluster, in which no votes can exist yet.
    pub fn bootstrap(&mut self) {
        self.join_acks = None;
    }

    /// Sets whether this joining node knows the members, and none of the others has left.
    pub fn set_only_one_away(&mut self, is_only_one_away: bool) {
        self.is_only_one_away = is_only_one_away;
    }

    /// Whether the existing nodes do not count this one as a voter yet.
    pub fn is_joining(&self) -> bool {
        self.join_acks.is_some()
    }

    /// Whether [`Self::handle_known`] has listed all of these nodes.
    pub fn knows(&self, nodes: &BTreeSet<NodeId>) -> bool {
        nodes.is_subset(&self.known)
    }

    /// Sets all known nodes, alive or not, except those that left or were removed.
    pub fn handle_known(&mut self, mut known: BTreeSet<NodeId>) {
        known.insert(self.me);
        self.known_by_voter.retain(|node, _| known.contains(node));
        self.known = known;
    }

    /// Sets whether this node claims the lease for a component. The instance must have stopped
    /// before the claim is released.
    pub fn handle_claim(&mut self, component: &ComponentName, is_claimed: bool, now: Mono) {
        let is_new = match (is_claimed, self.claims.contains_key(component)) {
            (true, false) => {
                let claim = LeaseClaim {
                    from: self.last_number + 1,
                    ..LeaseClaim::default()
                };
                self.claims.insert(component.clone(), claim);
                true
            }
            // Send a request immediately, which releases the votes for the next holder.
            (false, true) => self.claims.remove(component).is_some(),
            _ => false,
        };
        if is_new {
            self.next_request = Some(now);
        }
    }

    /// The request to send to all other nodes now, if one is due.
    pub fn poll_request(&mut self, now: Mono) -> Option<LeaseRequest> {
        if self.next_request? > now {
            return None;
        }

        self.last_number += 1;
        self.request_times.push_back(now);
        if self.request_times.len() > REQUESTS_KEPT {
            self.request_times.pop_front();
        }
        let request = LeaseRequest {
            number: (self.start, self.last_number),
            claims: self.claims.keys().cloned().collect(),
            is_newcomer: self.is_joining(),
        };

        // This node is a voter like any other.
        let own = self.handle_request(self.me, &request, now);
        self.handle_response(self.me, self.last_number, &own, now);

        let is_missing = |claim: &LeaseClaim| self.term(claim).is_none_or(|end| end <= now);
        let interval = if self.is_joining() || self.claims.values().any(is_missing) {
            ACQUIRE_EVERY
        } else {
            RENEW_EVERY
        };
        let has_more = self.is_joining() || !self.claims.is_empty();
        self.next_request = has_more.then(|| now.after(interval));
        Some(request)
    }

    /// Returns the next deadline for [`Self::poll_request`]; `None` if nothing is claimed.
    pub fn poll_timeout(&self) -> Option<Mono> {
        self.next_request
    }

    /// Handles a vote request.
    pub fn handle_request(
        &mut self,
        from: NodeId,
        request: &LeaseRequest,
        now: Mono,
    ) -> LeaseResponse {
        if mutants::is(Mutant::VotesForgotten) {
            self.no_votes_before = now;
        }

        let mut response = LeaseResponse {
            known: u32::try_from(self.known.len()).unwrap_or(u32::MAX),
            is_newcomer: self.is_joining(),
            is_counted: self.known.contains(&from),
            only_renews: now < self.no_votes_before,
            ..LeaseResponse::default()
        };

        let last = self.last_requests.entry(from).or_insert(request.number);
        if request.number < *last {
            return response;
        }
        *last = request.number;

        // A request lists all claims of its sender, so it releases the votes for any that it omits.
        self.votes.retain(|component, vote| {
            vote.until > now && (vote.to != from || request.claims.contains(component))
        });

        if request.is_newcomer {
            let votes = self.votes.iter();
            response.votes = votes.map(|(name, vote)| (name.clone(), vote.to)).collect();
        }
        if self.is_joining() {
            return response;
        }

        for component in &request.claims {
            let is_free = match self.votes.get(component) {
                Some(vote) if vote.to != from => {
                    response.taken.push(component.clone());
                    continue;
                }
                Some(_) => true,
                None => now >= self.no_votes_before,
            };
            if is_free {
                self.votes.insert(
                    component.clone(),
                    Vote {
                        to: from,
                        until: now.after(VOTE_DURATION),
                    },
                );
                response.granted.push(component.clone());
            }
        }
        response
    }

    /// Handles a node's response to request `number`.
    pub fn handle_response(
        &mut self,
        from: NodeId,
        number: u64,
        response: &LeaseResponse,
        now: Mono,
    ) {
        self.handle_join_ack(from, response, now);

        let back = usize::try_from(self.last_number.saturating_sub(number)).unwrap_or(usize::MAX);
        let requested_at = self
            .request_times
            .len()
            .checked_sub(back + 1)
            .and_then(|index| self.request_times.get(index))
            .copied();
        let Some(requested_at) = requested_at else {
            return;
        };
        if number > self.last_number || !self.known.contains(&from) {
            return;
        }

        self.known_by_voter.insert(from, response.known);
        for (component, claim) in self
            .claims
            .iter_mut()
            .filter(|(_, claim)| claim.from <= number)
        {
            let is_older = claim
                .votes
                .get(&from)
                .is_none_or(|before| *before < requested_at);
            let is_valid = !response.only_renews || claim.reported.is_some_and(|end| end > now);
            if is_older && is_valid && response.granted.contains(component) {
                claim.votes.insert(from, requested_at);
            } else if is_older && response.taken.contains(component) {
                // Revoke the vote: the voter reassigned it before it expired locally, so one of the
                // two clocks must have stalled.
                claim.is_lost |= claim.votes.remove(&from).is_some();
            }
            self.changed.insert(component.clone());
        }
    }

    /// While joining, records whether a peer counts this node, and inherits its votes.
    fn handle_join_ack(&mut self, from: NodeId, response: &LeaseResponse, now: Mono) {
        let Some(join_acks) = &mut self.join_acks else {
            return;
        };
        let join_ack = JoinAck {
            known: response.known as usize,
            is_newcomer: response.is_newcomer,
            is_counted: response.is_counted,
        };
        join_acks.insert(from, join_ack);

        // Inheriting its own votes would extend them forever.
        if from != self.me {
            for (component, holder) in &response.votes {
                let vote = Vote {
                    to: *holder,
                    until: now.after(VOTE_DURATION),
                };
                self.votes.insert(component.clone(), vote);
            }
        }

        // Nodes that have not responded must be assumed to be established voters.
        let others = self
            .known
            .iter()
            .filter(|node| **node != self.me)
            .map(|node| join_acks.get(node));
        let largest = others.clone().flatten().map(|ack| ack.known).max();
        let established: Vec<_> = others
            .filter(|response| !response.is_some_and(|ack| ack.is_newcomer))
            .collect();
        // So must nodes that only a peer knows: after a restart, it does not gossip those that are
        // down.
        let unknown = if self.has_left {
            0
        } else {
            largest.unwrap_or(0)
        };
        let voters = established.len() + unknown.saturating_sub(self.known.len());
        let counted = established.iter().flatten().filter(|ack| ack.is_counted);

        if mutants::is(Mutant::NewcomersWait) {
            self.is_only_one_away &= self.has_left;
        }
        let needed = if (self.has_left || self.is_only_one_away) && voters == 0 {
            // No acknowledgment is needed if all voters had left or were removed, because none can
            // have continued with a smaller quorum.
            0
        } else if self.has_left && self.is_only_one_away {
            // Half of the voters suffice to readmit this node: the rest cannot form a majority, and
            // no other departed node could rejoin to give them one.
            voters.div_ceil(2)
        } else {
            voters / 2 + 1
        };

        if counted.count() >= needed {
            self.join_acks = None;
        }
    }

    /// Returns the next component whose lease changed, and the deadline at which its instance must
    /// begin stopping. The deadline is zero if the majority was lost.
    pub fn poll_lease(&mut self) -> Option<(ComponentName, Mono)> {
        while let Some(name) = self.changed.pop_first() {
            let Some(claim) = self.claims.get(&name) else {
                continue;
            };
            let until = self.term(claim);
            let Some(claim) = self.claims.get_mut(&name) else {
                continue;
            };

            // A new node may enlarge the quorum, but a term already granted stays valid.
            let until = if std::mem::take(&mut claim.is_lost) {
                until
            } else {
                until.max(claim.reported)
            };
            if claim.reported != until {
                claim.reported = until;
                return Some((name, until.unwrap_or_default()));
            }
        }
        None
    }

    /// Returns the time at which the instance must begin stopping, given the votes collected, or
    /// `None` without a majority. The quorum is based on the largest cluster size known to this
    /// node or its voters.
    fn term(&self, claim: &LeaseClaim) -> Option<Mono> {
        let mut votes: Vec<(Mono, NodeId)> = claim
            .votes
            .iter()
            .filter(|(node, _)| self.known.contains(node))
            .map(|(node, requested_at)| (*requested_at, *node))
            .collect();
        votes.sort_unstable_by(|a, b| b.cmp(a));

        if mutants::is(Mutant::MajorityOfVoters) {
            return Some(votes.get(votes.len() / 2)?.0.after(RENEW_DEADLINE));
        }
        if mutants::is(Mutant::TermTooLong) {
            return Some(votes.get(self.known.len() / 2)?.0.after(VOTE_DURATION));
        }

        let mut known = self.known.len();
        loop {
            let majority = votes.get(..=known / 2)?;
            let known_by_voter = majority
                .iter()
                .filter_map(|(_, node)| self.known_by_voter.get(node));
            match known_by_voter
                .max()
                .map(|largest| *largest as usize)
                .filter(|largest| *largest > known)
            {
                Some(largest) => known = largest,
                None => {
                    return majority
                        .last()
                        .map(|(requested_at, _)| requested_at.after(RENEW_DEADLINE));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::rng::Rng;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn name() -> ComponentName {
        "leader".parse().expect("a name")
    }

    struct Cluster {
        nodes: BTreeMap<NodeId, SingletonLeases>,
        /// Clock rates of drifting nodes, in thousandths.
        speeds: BTreeMap<NodeId, u64>,
        terms: BTreeMap<NodeId, Mono>,
        now: Mono,
    }

    impl Cluster {
        fn new(size: u64) -> Self {
            let ids: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
            let node = |id: &NodeId| {
                let mut node = SingletonLeases::new(*id, 1, false, Mono(1));
                node.handle_known(ids.clone());
                (*id, node)
            };
            Self {
                nodes: ids.iter().map(node).collect(),
                speeds: BTreeMap::new(),
                terms: BTreeMap::new(),
                now: Mono(1),
            }
        }

        /// The time on the clock of a node.
        fn clock(&self, node: NodeId) -> Mono {
            Mono(self.now.0 / 1000 * self.speeds.get(&node).unwrap_or(&1000))
        }

        fn claim(&mut self, node: u64, is_claimed: bool) {
            let now = self.clock(NodeId(node));
            self.nodes
                .get_mut(&NodeId(node))
                .expect("the node exists")
                .handle_claim(&name(), is_claimed, now);
        }

        /// Advances time with only the nodes in `together` connected.
        fn pass(&mut self, time: Duration, together: &[u64]) {
            let end = self.now.after(time);
            while self.now < end {
                self.now = self.now.after(MS * 50);
                let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
                for id in ids {
                    let now = self.clock(id);
                    let node = self.nodes.get_mut(&id);
                    let Some(request) = node.and_then(|node| node.poll_request(now)) else {
                        continue;
                    };
                    if together.contains(&id.0) {
                        let others = together.iter().map(|node| NodeId(*node));
                        for other in others.filter(|other| *other != id) {
                            let now = self.clock(other);
                            let Some(voter) = self.nodes.get_mut(&other) else {
                                continue;
                            };
                            let response = voter.handle_request(id, &request, now);
                            let number = request.number.1;
                            let now = self.clock(id);
                            let requester = self.nodes.get_mut(&id).expect("the node exists");
                            requester.handle_response(other, number, &response, now);
                        }
                    }
                }
                for (id, node) in &mut self.nodes {
                    while let Some((_, until)) = node.poll_lease() {
                        self.terms.insert(*id, until);
                    }
                }
                let may = |(id, until): &(&NodeId, &Mono)| {
                    **until > Mono(0)
                        && until.after(LEASE_DURATION - RENEW_DEADLINE) > self.clock(**id)
                };
                assert!(
                    self.terms.iter().filter(may).count() <= 1,
                    "{:?} at {:?}",
                    self.terms,
                    self.now
                );
            }
        }

        fn holders(&self) -> Vec<u64> {
            self.terms
                .iter()
                .filter(|(id, until)| **until > self.clock(**id))
                .map(|(id, _)| id.0)
                .collect()
        }
    }

    #[test]
    fn first_claimant_acquires_immediately_and_second_after_release() {
        let mut cluster = Cluster::new(3);
        cluster.claim(1, true);
        cluster.pass(MS * 50, &[1, 2, 3]);
        assert_eq!(cluster.holders(), [1]);
        cluster.claim(2, true);
        cluster.pass(VOTE_DURATION * 3, &[1, 2, 3]);
        assert_eq!(
            cluster.holders(),
            [1],
            "who asks does not push the holder out"
        );
        cluster.claim(1, false);
        cluster.terms.clear();
        cluster.pass(ACQUIRE_EVERY * 2, &[1, 2, 3]);
        assert_eq!(cluster.holders(), [2]);
    }

    #[test]
    fn partitioned_holder_stops_before_another_acquires() {
        let mut cluster = Cluster::new(3);
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        cluster.claim(2, true);
        cluster.pass(RENEW_DEADLINE + RENEW_EVERY, &[2, 3]);
        assert_eq!(
            cluster.holders(),
            Vec::<u64>::new(),
            "it has to stop, and nobody else may run it yet"
        );
        cluster.pass(VOTE_DURATION, &[2, 3]);
        assert_eq!(cluster.holders(), [2]);
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        assert_eq!(
            cluster.holders(),
            [2],
            "who was cut off does not get it back by coming back"
        );
    }

    #[test]
    fn half_of_the_largest_known_cluster_is_not_a_majority() {
        let mut cluster = Cluster::new(4);
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION * 2, &[1, 2]);
        assert_eq!(cluster.holders(), Vec::<u64>::new());
        // Node 1 has forgotten half of the nodes, but its voter has not.
        cluster
            .nodes
            .get_mut(&NodeId(1))
            .expect("the node exists")
            .handle_known([NodeId(1), NodeId(2)].into());
        cluster.pass(VOTE_DURATION * 2, &[1, 2]);
        assert_eq!(cluster.holders(), Vec::<u64>::new());
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        assert_eq!(
            cluster.holders(),
            Vec::<u64>::new(),
            "it does not ask whom it does not know"
        );
        cluster
            .nodes
            .get_mut(&NodeId(1))
            .expect("the node exists")
            .handle_known((1..=4).map(NodeId).collect());
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        assert_eq!(cluster.holders(), [1]);
    }

    #[test]
    fn restarted_voter_abstains_until_its_votes_expire() {
        let mut cluster = Cluster::new(3);
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION * 2, &[1, 3]);
        assert_eq!(cluster.holders(), [1]);
        // The lease holder is partitioned, and its voter restarts and loses its vote.
        let mut again = SingletonLeases::new(NodeId(3), 2, true, cluster.now);
        again.handle_known((1..=3).map(NodeId).collect());
        cluster.nodes.insert(NodeId(3), again);
        cluster.claim(2, true);
        cluster.pass(VOTE_DURATION * 2, &[2, 3]);
        assert_eq!(cluster.holders(), [2]);
    }

    #[test]
    fn late_or_reordered_messages_grant_no_vote() {
        let mut voter = SingletonLeases::new(NodeId(3), 1, false, Mono(1));
        let request = |number, claims: &[ComponentName]| LeaseRequest {
            number: (1, number),
            claims: claims.to_vec(),
            is_newcomer: false,
        };
        assert_eq!(
            voter
                .handle_request(NodeId(1), &request(2, &[name()]), Mono(1))
                .granted,
            [name()]
        );
        // An earlier request of node 1, which claims nothing, arrives late.
        voter.handle_request(NodeId(1), &request(1, &[]), Mono(2));
        assert!(
            voter
                .handle_request(NodeId(2), &request(1, &[name()]), Mono(3))
                .granted
                .is_empty(),
            "it is given away"
        );
        let mut holder = SingletonLeases::new(NodeId(1), 1, false, Mono(1));
        holder.handle_known((1..=3).map(NodeId).collect());
        holder.handle_claim(&name(), true, Mono(1));
        let first = holder.poll_request(Mono(1)).expect("a question");
        holder.handle_claim(&name(), false, Mono(2));
        holder.handle_claim(&name(), true, Mono(3));
        let yes = LeaseResponse {
            granted: vec![name()],
            known: 3,
            ..LeaseResponse::default()
        };
        holder.handle_response(NodeId(2), first.number.1, &yes, Mono(4));
        holder.handle_response(NodeId(3), first.number.1, &yes, Mono(4));
        assert_eq!(
            holder.poll_lease(),
            None,
            "an answer from before it was given up counts no more"
        );
    }

    /// Adds `count` joining nodes that know the whole cluster. `counted` selects the existing nodes
    /// that know them.
    fn join(cluster: &mut Cluster, count: u64, mut counted: impl FnMut(NodeId) -> bool) {
        let old: BTreeSet<NodeId> = cluster.nodes.keys().copied().collect();
        let last = old.last().expect("one").0;
        let new: BTreeSet<NodeId> = (last + 1..=last + count).map(NodeId).collect();
        let all: BTreeSet<NodeId> = old.union(&new).copied().collect();
        for id in new {
            let mut node =
                SingletonLeases::new(id, 1, false, cluster.now).joining(false, cluster.now);
            node.handle_known(all.clone());
            cluster.nodes.insert(id, node);
        }
        for id in old.into_iter().filter(|id| counted(*id)) {
            let node = cluster.nodes.get_mut(&id).expect("the node exists");
            node.handle_known(all.clone());
        }
    }

    #[test]
    fn joining_a_single_node_keeps_its_lease_and_soon_votes() {
        let mut cluster = Cluster::new(1);
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION, &[1]);
        join(&mut cluster, 1, |_| true);
        for _ in 0..100 {
            cluster.pass(MS * 100, &[1, 2]);
            assert_eq!(cluster.holders(), [1]);
        }
        cluster.claim(1, false);
        cluster.terms.clear();
        cluster.claim(2, true);
        cluster.pass(MS * 500, &[1, 2]);
        assert_eq!(cluster.holders(), [2]);
    }

    #[test]
    fn three_joiners_partitioned_immediately_are_not_a_majority() {
        for is_counted in [false, true] {
            let mut cluster = Cluster::new(1);
            cluster.claim(1, true);
            cluster.pass(VOTE_DURATION, &[1]);
            join(&mut cluster, 3, |_| is_counted);
            cluster.claim(2, true);
            cluster.pass(VOTE_DURATION * 3, &[2, 3, 4]);
            let holders: &[u64] = if is_counted { &[] } else { &[1] };
            assert_eq!(cluster.holders(), holders);
        }
    }

    /// Restarts a node that had left the cluster.
    fn return_to(cluster: &mut Cluster, node: u64, is_only_one_away: bool) {
        let all: BTreeSet<NodeId> = cluster.nodes.keys().copied().collect();
        let mut back = SingletonLeases::new(NodeId(node), 2, true, cluster.now);
        back = back.joining(true, cluster.now);
        back.set_only_one_away(is_only_one_away);
        back.handle_known(all);
        cluster.nodes.insert(NodeId(node), back);
    }

    #[test]
    fn a_node_that_returns_begins_no_lease_while_its_vote_for_the_holder_is_valid() {
        let mut cluster = Cluster::new(5);
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        cluster.claim(4, true);
        cluster.pass(MS * 500, &[4, 5]);
        return_to(&mut cluster, 3, true);
        cluster.pass(VOTE_DURATION / 2, &[3, 4, 5]);
        assert_eq!(cluster.holders(), [0; 0]);
        cluster.pass(VOTE_DURATION, &[3, 4, 5]);
        assert_eq!(cluster.holders(), [4]);
    }

    #[test]
    fn a_node_that_returns_renews_the_lease_of_the_holder_at_once() {
        let mut cluster = Cluster::new(3);
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        return_to(&mut cluster, 3, true);
        for _ in 0..100 {
            cluster.pass(MS * 100, &[1, 3]);
            assert_eq!(cluster.holders(), [1]);
        }
    }

    #[test]
    fn two_nodes_rejoining_the_minority_do_not_make_it_a_majority() {
        let mut cluster = Cluster::new(7);
        return_to(&mut cluster, 6, false);
        return_to(&mut cluster, 7, false);
        // The first three nodes are a majority of their five known nodes. The other four are a
        // majority of their seven.
        cluster.claim(4, true);
        cluster.pass(VOTE_DURATION * 3, &[4, 5, 6, 7]);
        assert_eq!(cluster.holders(), [0; 0]);
        cluster.pass(VOTE_DURATION, &[3, 4, 5, 6, 7]);
        assert_eq!(cluster.holders(), [4]);
    }

    #[test]
    fn a_node_that_returns_votes_when_half_of_the_others_are_there_and_nobody_else_was_away() {
        for is_only_one_away in [true, false] {
            let mut cluster = Cluster::new(3);
            return_to(&mut cluster, 3, is_only_one_away);
            cluster.claim(1, true);
            cluster.pass(VOTE_DURATION * 2, &[1, 3]);
            let holders: &[u64] = if is_only_one_away { &[1] } else { &[] };
            assert_eq!(cluster.holders(), holders);
        }
    }

    #[test]
    fn nodes_that_all_had_left_vote_again_when_all_are_back() {
        let mut cluster = Cluster::new(3);
        (1..=3).for_each(|node| return_to(&mut cluster, node, false));
        cluster.claim(1, true);
        cluster.pass(VOTE_DURATION * 2, &[1, 2]);
        assert_eq!(
            cluster.holders(),
            [0; 0],
            "the third may have gone on alone"
        );
        cluster.pass(VOTE_DURATION, &[1, 2, 3]);
        assert_eq!(cluster.holders(), [1]);
    }

    #[test]
    fn mutual_exclusion_holds_under_joins_and_partitions() {
        let mut held = BTreeSet::new();
        for seed in 0..60 {
            let mut rng = Rng::from_seed(seed);
            let mut cluster = Cluster::new(1 + rng.below(3));
            for _ in 0..20 {
                if rng.below(3) == 0 && cluster.nodes.len() < 9 {
                    let count = 1 + rng.below(3);
                    // Nodes unaware of the joiners were partitioned from them from the start.
                    let knows = rng.below(4);
                    join(&mut cluster, count, |_| rng.below(4) < knows);
                }
                let ids: Vec<u64> = cluster.nodes.keys().map(|id| id.0).collect();
                let together: Vec<u64> = ids.iter().copied().filter(|_| rng.below(4) > 0).collect();
                let node = ids[rng.below(ids.len() as u64) as usize];
                cluster.claim(node, true);
                cluster.pass(MS * (100 + rng.below(12_000) as u32), &together);
                // Connected nodes learn the full membership.
                let known: BTreeSet<NodeId> = ids.iter().map(|id| NodeId(*id)).collect();
                for id in &together {
                    let node = cluster
                        .nodes
                        .get_mut(&NodeId(*id))
                        .expect("the node exists");
                    node.handle_known(known.clone());
                }
                held.extend(cluster.holders());
            }
        }
        assert!(held.len() > 3, "{held:?}");
    }

    #[test]
    fn a_node_alone_has_its_own_vote_at_once() {
        let mut alone = SingletonLeases::new(NodeId(1), 2, false, Mono(1));
        alone.handle_claim(&name(), true, Mono(1));
        assert!(alone.poll_request(Mono(1)).is_some());
        assert_eq!(
            alone.poll_lease(),
            Some((name(), Mono(1).after(RENEW_DEADLINE)))
        );
    }

    #[test]
    fn mutual_exclusion_holds_under_clock_drift_and_network_churn() {
        let mut held = BTreeSet::new();
        for seed in 0..50 {
            let mut rng = Rng::from_seed(seed);
            let mut cluster = Cluster::new(3 + rng.below(3));
            let ids: Vec<NodeId> = cluster.nodes.keys().copied().collect();
            cluster.speeds = ids.iter().map(|id| (*id, 980 + rng.below(41))).collect();
            for _ in 0..40 {
                let together: Vec<u64> = ids
                    .iter()
                    .map(|id| id.0)
                    .filter(|_| rng.below(4) > 0)
                    .collect();
                let node = ids[rng.below(ids.len() as u64) as usize];
                // A claim may be released only after its instance has stopped.
                if rng.below(3) == 0 {
                    cluster.terms.remove(&node);
                    cluster.claim(node.0, false);
                } else {
                    cluster.claim(node.0, true);
                }
                cluster.pass(MS * (100 + rng.below(12_000) as u32), &together);
                held.extend(cluster.holders());
            }
        }
        assert!(held.len() > 3, "{held:?}");
    }

    #[test]
    fn a_newcomer_votes_once_all_established_nodes_are_removed() {
        let mut leases = SingletonLeases::new(NodeId(1), 1, false, Mono(0)).joining(false, Mono(0));
        let mut now = Mono(0);
        let mut is_joining = |known: &[u64], is_informed| {
            now = now.after(RENEW_EVERY);
            leases.handle_known(known.iter().map(|id| NodeId(*id)).collect());
            leases.set_only_one_away(is_informed);
            leases.poll_request(now);
            leases.is_joining()
        };
        assert!(is_joining(&[], false), "it has not found the cluster yet");
        assert!(is_joining(&[2], true), "a silent node may be a voter");
        assert!(!is_joining(&[], true));
    }

    #[test]
    fn a_newcomer_waits_for_voters_that_only_its_peer_knows() {
        for is_newcomer in [false, true] {
            let mut leases =
                SingletonLeases::new(NodeId(1), 1, false, Mono(0)).joining(false, Mono(0));
            leases.handle_known([NodeId(2)].into());
            leases.set_only_one_away(true);
            for (known, is_joining) in [(3, true), (2, false)] {
                let response = LeaseResponse {
                    known,
                    is_newcomer,
                    is_counted: true,
                    ..LeaseResponse::default()
                };
                leases.handle_response(NodeId(2), 1, &response, Mono(0));
                assert_eq!(leases.is_joining(), is_joining);
            }
        }
    }
}
