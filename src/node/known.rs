//! The known cluster nodes: every node ever seen and not removed, including down ones. Persisted so
//! that a node starting during a partition does not assume it is the whole cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::{Mono, Wall};
use maelstrom_cron::claim::CLOCK_TOLERANCE;
use maelstrom_gossip::{Member, Membership, State};
use maelstrom_placement::lease::VOTE_DURATION;
use serde::{Deserialize, Serialize};

/// Time a node must be listed as alive to prove coexistence without a direct connection. A dead
/// node stays listed for a few seconds, during which its machine may rejoin under a new ID.
const COEXISTENCE_MIN: Duration = Duration::from_secs(10);

/// Cap on remembered nodes, including removed ones. Covers years of churn.
const COEXISTING_NODES_MAX: usize = 4096;

/// The nodes that belong to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownNodes {
    /// Known peers that have not left the cluster.
    pub others: BTreeSet<NodeId>,
    /// Peers that have left gracefully and were not removed, so they may return with their volumes.
    pub stopped: BTreeSet<NodeId>,
    /// Voters for singleton leases: this node, its peers, and departed nodes until their votes
    /// expire.
    pub voters: BTreeSet<NodeId>,
    /// Whether peers do not count this node as a voter yet, because it is new or has just rejoined.
    pub is_newcomer: bool,
    /// Whether this node has neither bootstrapped the cluster nor contacted a member. Nodes that
    /// are themselves still joining do not count as members.
    pub is_joining: bool,
    /// Nodes that were alive at the same time as this node, including nodes removed since. They
    /// cannot be former IDs of this machine, even if their volume names match.
    pub met: BTreeSet<NodeId>,
    /// This node votes only for runs scheduled after this time, since peers may have granted
    /// earlier runs without it.
    pub grants_after: Wall,
}

impl KnownNodes {
    /// The nodes that count for the quorum of restores and of the boot fence, including `me`. Unlike
    /// the voters, they do not shrink when a node is shut down.
    pub fn members(&self, me: NodeId) -> BTreeSet<NodeId> {
        self.others
            .union(&self.stopped)
            .copied()
            .chain([me])
            .collect()
    }

    /// Whether this node may grant the at-most-once run scheduled at `planned`.
    pub fn may_grant(&self, planned: Wall, now: Wall) -> bool {
        // Ignore `grants_after` if it is implausibly far in the future, which means that it was
        // written while the clock was wrong.
        let was_wrong = self.grants_after > now.after(CLOCK_TOLERANCE * 2);
        !self.is_newcomer && (planned > self.grants_after || was_wrong)
    }

    /// Updates from membership. Returns the next time at which a departed node stops being a voter.
    pub(super) fn update(&mut self, membership: &Membership, now: Mono) -> Option<Mono> {
        let mut next = None;
        self.voters.insert(membership.me().node);
        for member in membership.members() {
            let node = member.peer.node;
            let expires = member.since.after(VOTE_DURATION);
            if member.state != State::Left {
                self.others.insert(node);
                self.stopped.remove(&node);
                self.voters.insert(node);
                continue;
            }

            self.others.remove(&node);
            self.stopped.insert(node);
            if expires < now {
                self.voters.remove(&node);
            } else if self.voters.contains(&node) {
                next = Some(next.unwrap_or(expires).min(expires));
            }
        }

        self.others.retain(|node| !membership.is_banned(*node));
        self.stopped.retain(|node| !membership.is_banned(*node));
        self.voters.retain(|node| !membership.is_banned(*node));
        next.map(|due| Mono(due.0 + 1))
    }

    /// Records the nodes that are alive at the same time as this one. A connection proves it;
    /// membership is the fallback, since large clusters are not fully connected.
    pub(super) fn record_coexistence(
        &mut self,
        membership: &Membership,
        connected: impl IntoIterator<Item = NodeId>,
        now: Mono,
    ) {
        let met = &mut self.met;
        met.extend(connected);
        let is_sure = |member: &&Member| member.since.after(COEXISTENCE_MIN) < now;
        let live = membership.live_members().filter(is_sure);
        met.extend(live.map(|member| member.peer.node));

        if met.len() > COEXISTING_NODES_MAX {
            met.retain(|node| self.others.contains(node));
        }
    }
}

#[cfg(test)]
mod tests {

    use maelstrom_base::rng::Rng;
    use maelstrom_gossip::Peer;

    use super::*;

    fn peer(node: u64) -> Peer {
        Peer {
            node: NodeId(node),
            address: ([127, 0, 0, node as u8], 1).into(),
            start: 1,
            incarnation: 0,
        }
    }

    fn membership(states: &[(u64, State)]) -> Membership {
        let mut membership = Membership::new(peer(1), Rng::from_seed(1), Mono(1));
        let member = |(node, state): &(u64, State)| Member {
            peer: peer(*node),
            state: *state,
            since: Mono(1),
        };
        let members: Vec<_> = states.iter().map(member).collect();
        membership.preload(&members, Mono(1));
        membership
    }

    fn nodes(known: &BTreeSet<NodeId>) -> Vec<u64> {
        known.iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_node_counts_from_when_it_was_seen_until_it_left_or_was_removed() {
        let mut known = KnownNodes {
            others: [4, 5].map(NodeId).into(),
            voters: [1, 4, 5].map(NodeId).into(),
            ..KnownNodes::default()
        };
        let before = membership(&[(2, State::Alive), (3, State::Down)]);
        assert_eq!(known.update(&before, Mono(1)), None);
        let text = "4 and 5 were seen before the start";
        assert_eq!(nodes(&known.others), [2, 3, 4, 5], "{text}");

        let mut after = membership(&[(2, State::Alive), (3, State::Left)]);
        after.ban(NodeId(5), Mono(1));
        let next = known.update(&after, Mono(1));
        assert_eq!(nodes(&known.others), [2, 4]);
        let text = "the votes of 3 still count";
        assert_eq!(nodes(&known.voters), [1, 2, 3, 4], "{text}");
        assert_eq!(known.update(&after, next.expect("they expire")), None);
        assert_eq!(nodes(&known.voters), [1, 2, 4]);
        assert_eq!(nodes(&known.members(NodeId(1))), [1, 2, 3, 4]);
    }

    #[test]
    fn coexistence_is_recorded_after_a_peer_stays_alive() {
        let late = Mono(2).after(COEXISTENCE_MIN);
        let states = membership(&[(2, State::Alive), (3, State::Down)]);
        let met_by = |connected: &[u64], now| {
            let mut known = KnownNodes::default();
            known.record_coexistence(&states, connected.iter().copied().map(NodeId), now);
            known.record_coexistence(&membership(&[(2, State::Down)]), [], late);
            nodes(&known.met)
        };
        assert!(met_by(&[], Mono(2)).is_empty(), "it may have died just now");
        assert_eq!(met_by(&[], late), [2]);
        assert_eq!(met_by(&[2], Mono(2)), [2], "it has answered");
    }

    #[test]
    fn non_voter_grants_nothing_and_later_only_newer_times() {
        let mut known = KnownNodes {
            is_newcomer: true,
            ..KnownNodes::default()
        };
        let now = Wall(1);
        assert!(!known.may_grant(Wall(5), now));
        known.is_newcomer = false;
        known.grants_after = Wall(5);
        assert!(!known.may_grant(Wall(5), now) && known.may_grant(Wall(6), now));
    }

    #[test]
    fn a_clock_that_was_far_ahead_when_a_node_returned_does_not_keep_it_from_granting() {
        let now = Wall(5);
        let tomorrow = Wall(24 * 3_600_000);
        let known = KnownNodes {
            grants_after: tomorrow,
            ..KnownNodes::default()
        };
        assert!(known.may_grant(Wall(6), now));
        assert!(!known.may_grant(Wall(6), tomorrow));
    }
}
