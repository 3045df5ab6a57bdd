//! The member list: a ring in the order of node ids, with a digest to compare views.
//!
//! Knows no packets. foca decides which of two statements about a member holds (`swim`); the result
//! is stored here.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::packet::GroupDigest;
use super::times::{KEEP_GONE, KEEP_GONE_MAX};
use super::{Member, Peer, State};
use crate::hash::Hash64;
use crate::id::NodeId;
use crate::rng::Rng;
use crate::time::Mono;

/// Invariants: this node is not in it; `alive` counts the members that are alive or suspect; `gone`
/// names those that are down or left.
#[derive(Debug, Default)]
pub(super) struct MemberList {
    /// Shared, because each of 10,000 simulated nodes holds a list of 10,000 members.
    members: BTreeMap<NodeId, Arc<Member>>,
    gone: BTreeSet<NodeId>,
    alive: usize,
    digest: u64,
}

impl MemberList {
    pub(super) fn get(&self, node: NodeId) -> Option<&Arc<Member>> {
        self.members.get(&node)
    }

    /// The member, unless it is down or left.
    pub(super) fn live(&self, node: NodeId) -> Option<&Arc<Member>> {
        self.get(node).filter(|member| member.state.is_live())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.members.values()
    }

    pub(super) fn alive(&self) -> usize {
        self.alive
    }

    pub(super) fn gone(&self) -> usize {
        self.gone.len()
    }

    /// Equal on two nodes if and only if (but for one in 4 billion) the same incarnations are alive
    /// for both.
    pub(super) fn digest(&self, me: &Peer) -> u32 {
        (self.digest ^ fingerprint(me)) as u32
    }

    /// The same digest for each group of members; `groups` is a power of two.
    pub(super) fn sums(&self, me: &Peer, groups: usize) -> Vec<GroupDigest> {
        let mut sums = vec![0_u32; groups];
        let live = self
            .members
            .values()
            .filter(|member| member.state.is_live());
        for peer in live.map(|member| &member.peer).chain([me]) {
            sums[group(peer.node, groups)] ^= fingerprint(peer) as u32;
        }
        sums.into_iter().map(u32::to_be_bytes).collect()
    }

    /// Records the state of a member, and since when it has been in it.
    pub(super) fn set(&mut self, peer: Peer, state: State, since: Mono) {
        self.remove(peer.node);
        let member = Arc::new(Member { peer, state, since });
        self.count(&member);
        self.members.insert(peer.node, member);
    }

    fn count(&mut self, member: &Member) {
        if member.state.is_live() {
            self.alive += 1;
            self.digest ^= fingerprint(&member.peer);
        } else {
            self.gone.insert(member.peer.node);
        }
    }

    /// Replaces the whole list, leaving out `except`.
    pub(super) fn fill(&mut self, members: &[Arc<Member>], except: NodeId) {
        *self = Self::default();
        let others = members.iter().filter(|member| member.peer.node != except);
        self.members = others
            .inspect(|member| self.count(member))
            .map(|member| (member.peer.node, member.clone()))
            .collect();
    }

    pub(super) fn remove(&mut self, node: NodeId) -> Option<Arc<Member>> {
        let old = self.members.remove(&node)?;
        if old.state.is_live() {
            self.alive -= 1;
            self.digest ^= fingerprint(&old.peer);
        } else {
            self.gone.remove(&node);
        }
        Some(old)
    }

    /// The first live member after `me` on the ring for which `skip` is false.
    pub(super) fn successor(&self, me: NodeId, skip: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let after = self.members.range((Bound::Excluded(me), Bound::Unbounded));
        let first = |(node, member): &(&NodeId, &Arc<Member>)| {
            member.state == State::Alive && !skip(**node)
        };
        after
            .chain(self.members.range(..me))
            .find(first)
            .map(|(node, _)| *node)
    }

    /// The members between two nodes on the ring that are alive or suspect, in that order; all
    /// others if the two nodes are the same.
    pub(super) fn between(&self, after: NodeId, before: NodeId, except: NodeId) -> Vec<NodeId> {
        let whole = after >= before;
        let end = if whole {
            Bound::Unbounded
        } else {
            Bound::Excluded(before)
        };
        let first = self.members.range((Bound::Excluded(after), end));
        let second = whole
            .then(|| self.members.range(..before))
            .into_iter()
            .flatten();
        let live = first
            .chain(second)
            .filter(|(node, member)| member.state.is_live() && **node != except);
        live.map(|(node, _)| *node)
            .filter(|node| *node != after)
            .collect()
    }

    /// The first live member before `me` on the ring: the one that should send us heartbeats.
    pub(super) fn predecessor(&self, me: NodeId) -> Option<NodeId> {
        let before = self.members.range(..me).rev();
        let after = self
            .members
            .range((Bound::Excluded(me), Bound::Unbounded))
            .rev();
        before
            .chain(after)
            .find(|(_, member)| member.state == State::Alive)
            .map(|(node, _)| *node)
    }

    /// Up to `count` different live members at random, without `except`.
    pub(super) fn pick(&self, count: usize, except: NodeId, rng: &mut Rng) -> Vec<Arc<Member>> {
        let mut found: Vec<Arc<Member>> = Vec::with_capacity(count);
        // A few more draws than needed, because several may hit the same member.
        for _ in 0..count * 4 {
            if found.len() == count {
                break;
            }
            let taken =
                |node| node == except || found.iter().any(|member| member.peer.node == node);
            match self
                .successor(NodeId(rng.next_u64()), taken)
                .and_then(|node| self.get(node))
            {
                Some(member) => found.push(member.clone()),
                None => break,
            }
        }
        found
    }

    /// A random member that is down (not left).
    pub(super) fn pick_down(&self, rng: &mut Rng) -> Option<&Arc<Member>> {
        let from = NodeId(rng.next_u64());
        let round = self.gone.range(from..).chain(self.gone.range(..from));
        round
            .filter_map(|node| self.get(*node))
            .find(|member| member.state == State::Down)
    }

    /// The members that are down or left, latest first.
    pub(super) fn gone_latest_first(&self) -> Vec<&Arc<Member>> {
        let mut gone: Vec<&Arc<Member>> = self
            .gone
            .iter()
            .filter_map(|node| self.get(*node))
            .collect();
        gone.sort_by_key(|member| Reverse(member.since));
        gone
    }

    /// The members that have been gone for too long, or that exceed the maximum.
    pub(super) fn expired(&self, now: Mono) -> Vec<NodeId> {
        let old = |(at, member): &(usize, &Arc<Member>)| {
            *at >= KEEP_GONE_MAX || now.since(member.since) >= KEEP_GONE
        };
        self.gone_latest_first()
            .into_iter()
            .enumerate()
            .filter(old)
            .map(|(_, member)| member.peer.node)
            .collect()
    }
}

/// The group in which the digest of a member is summed up; `groups` is a power of two.
pub(super) fn group(node: NodeId, groups: usize) -> usize {
    let mut hash = Hash64::default();
    hash.word(node.0);
    hash.finish() as usize & (groups - 1)
}

/// A hash of one incarnation of a node.
fn fingerprint(peer: &Peer) -> u64 {
    let mut hash = Hash64::default();
    hash.word(peer.node.0);
    hash.word(peer.start);
    hash.word(u64::from(peer.incarnation));
    hash.finish()
}
