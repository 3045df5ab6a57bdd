//! An index of foca's member list, which is an unsorted vector without timestamps.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::hash::Hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use super::{Member, Peer, State};

/// Retention period for members that are down or left.
const RETENTION: Duration = Duration::from_hours(24);

/// Maximum number of departed members retained; the oldest expire first.
pub(super) const DEPARTED_MAX: usize = 4096;

/// Cluster members, indexed by node ID. Never contains the local node or a banned node.
#[derive(Debug, Default)]
pub(super) struct MemberList {
    members: BTreeMap<NodeId, Member>,
    /// The members that are down or left, most recent first.
    departed: BTreeSet<(Reverse<Mono>, NodeId)>,
    digest: u32,
}

impl MemberList {
    pub(super) fn get(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// The identity of a member that is alive or suspect.
    pub(super) fn live(&self, node: NodeId) -> Option<Peer> {
        let member = self.get(node)?;
        member.state.is_live().then_some(member.peer)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub(super) fn live_count(&self) -> usize {
        self.members.len() - self.departed.len()
    }

    /// The members that are down or left, most recent first.
    pub(super) fn departed(&self) -> impl Iterator<Item = &Member> {
        self.departed.iter().filter_map(|(_, node)| self.get(*node))
    }

    /// The XOR of the [`fingerprint`]s of all live members.
    pub(super) fn digest(&self) -> u32 {
        self.digest
    }

    pub(super) fn insert(&mut self, member: Member) {
        let node = member.peer.node;
        self.remove(node);
        if member.state.is_live() {
            self.digest ^= fingerprint(&member.peer);
        } else {
            self.departed.insert((Reverse(member.since), node));
        }
        self.members.insert(node, member);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        let Some(member) = self.members.remove(&node) else {
            return;
        };
        if member.state.is_live() {
            self.digest ^= fingerprint(&member.peer);
        } else {
            self.departed.remove(&(Reverse(member.since), node));
        }
    }

    pub(super) fn neighbours(&self, me: NodeId) -> BTreeSet<NodeId> {
        let around = self.members.range(me..).chain(self.members.range(..me));
        let mut alive = around
            .filter(|(_, member)| member.state == State::Alive)
            .map(|(node, _)| *node);
        alive.next().into_iter().chain(alive.next_back()).collect()
    }

    pub(super) fn expired(&self, now: Mono) -> Vec<Peer> {
        self.departed()
            .enumerate()
            .filter(|(rank, member)| *rank >= DEPARTED_MAX || now.since(member.since) >= RETENTION)
            .map(|(_, member)| member.peer)
            .collect()
    }
}

/// A hash of one incarnation of a node.
pub(super) fn fingerprint(peer: &Peer) -> u32 {
    let mut hash = Hash64::default();
    for word in [peer.node.0, peer.start, peer.incarnation.into()] {
        hash.word(word);
    }
    hash.finish() as u32
}
