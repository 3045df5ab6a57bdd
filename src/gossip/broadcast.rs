//! Sends updates about a member to all others: one copy for each, and a receipt for each copy.
//!
//! A node that learns something first-hand tells the *root* for that member: the first live node
//! after it on the ring. The root divides the ring into parts and tells the first member of each,
//! which does the same with the rest of its part. The end of the part is sent along, so that all
//! nodes use the same division even if their lists differ. A copy without a receipt is repeated; a
//! member that stays silent is skipped, and the next one of its part is told in its place. So
//! losses cost repetitions and not members, and there is no need for random copies, most of which
//! tell what is already known. A member that is missed even so is found by comparing views
//! (`sync`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::packet::Packet;
use super::times::RECEIPT_TIMEOUT;
use super::{Membership, Peer, State};
use crate::hash::Hash64;
use crate::id::NodeId;
use crate::time::Mono;

/// The number of parts into which the ring is divided. With 32, an update reaches 1,000 members in
/// two steps and 10,000 in three. With 8 or 16 there are more relays in between, each of which may
/// be slow (simulated: nothing gained), and more than 32 would be a burst of more than 3 kB from
/// the root.
const PARTS: usize = 32;

/// After this many copies without a receipt a member is skipped. At 20 % loss that is 1 of 20 live
/// members, whose part may then get the update twice; each further copy costs `RECEIPT_TIMEOUT`
/// where a member is dead.
const SKIP_AFTER: u8 = 3;

/// After this many copies this node gives up, and the member learns the update by comparing views,
/// up to two seconds later. At 20 % loss that happens to one in two million. With seven copies it
/// would be one in 80,000, which is some member in every 80th change of 1,000 members.
const COPIES_MAX: u8 = 9;

/// The most copies that may wait for a receipt; others are sent once. 1,000 changes in a tenth of a
/// second, which is the loss of half of 2,000 members, need this many.
const TRANSMISSIONS_MAX: usize = 4096;

/// A member that joined less than this ago is sent updates but does not forward them: its list may
/// still lack pages, and it cannot tell members that it does not know. A lost page is asked for
/// within 0.2 s (after a join) or 1.4 s (by comparing views).
const NEWCOMER: Duration = Duration::from_secs(1);

/// How long a repeated update counts as a duplicate, and how many are remembered: as many as 100
/// changes a second cause among 10,000 members in that time (simulated, with 1 of 50 members
/// stalled).
const DUPLICATE_FOR: Duration = Duration::from_secs(2);
const FORWARDED_MAX: usize = 512;

type Update = (Peer, State);

/// One copy in flight.
#[derive(Debug)]
struct Transmission {
    update: Update,
    /// The end of the part that the receiver is to tell; exclusive.
    until: NodeId,
    copies: u8,
    due: Mono,
}

#[derive(Debug, Default)]
pub(super) struct Broadcast {
    /// By receiver and transmission id.
    transmissions: BTreeMap<(NodeId, u32), Transmission>,
    /// The same, by the time of the next copy.
    due: BTreeSet<(Mono, (NodeId, u32))>,
    /// The transmission ids of recently forwarded updates.
    forwarded: BTreeMap<u32, Mono>,
}

impl Broadcast {
    pub(super) fn due(&self) -> Option<Mono> {
        self.due.first().map(|(at, _)| *at)
    }

    fn is_first_time(&mut self, transmission_id: u32, now: Mono) -> bool {
        if self.forwarded.len() >= FORWARDED_MAX {
            self.forwarded
                .retain(|_, at| now.since(*at) < DUPLICATE_FOR);
        }
        if self.forwarded.len() >= FORWARDED_MAX {
            // To send an update twice does no harm.
            self.forwarded.clear();
        }
        self.forwarded
            .insert(transmission_id, now)
            .is_none_or(|at| now.since(at) >= DUPLICATE_FOR)
    }

    fn end(&mut self, key: (NodeId, u32)) -> Option<Transmission> {
        let transmission = self.transmissions.remove(&key)?;
        self.due.remove(&(transmission.due, key));
        Some(transmission)
    }
}

impl Membership {
    /// Tells all members what this node learned first-hand.
    pub(super) fn broadcast(&mut self, update: Update, now: Mono) {
        let subject = update.0.node;
        match self.root(subject, now) {
            Some(root) => self.tell(root, update, subject, now),
            None => self.tell_all(update, now),
        }
    }

    /// Tells all members, as the root for this update. Those between its subject and this node are
    /// newcomers, or one of them would be the root.
    fn tell_all(&mut self, update: Update, now: Mono) {
        let (subject, me) = (update.0.node, self.me.node);
        for node in self.members.between(subject, me, subject) {
            self.tell_only(node, update, now);
        }
        self.tell_range(update, subject, now);
    }

    /// Tells a member that has nobody to tell: its part of the ring is empty.
    fn tell_only(&mut self, node: NodeId, update: Update, now: Mono) {
        self.tell(node, update, NodeId(node.0.wrapping_add(1)), now);
    }

    /// The first live member after `subject` on the ring that is no newcomer: the root of the
    /// broadcast. `None` if that is this node.
    fn root(&self, subject: NodeId, now: Mono) -> Option<NodeId> {
        let me = self.me.node;
        let next = self
            .members
            .successor(subject, |node| self.is_newcomer(node, now))?;
        let distance = |to: NodeId| to.0.wrapping_sub(subject.0);
        (subject == me || distance(next) < distance(me)).then_some(next)
    }

    /// Tells all members between this node and `until`, around the ring.
    fn tell_range(&mut self, update: Update, until: NodeId, now: Mono) {
        let nodes = self.members.between(self.me.node, until, update.0.node);
        let (new, nodes): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| self.is_newcomer(*node, now));
        for node in new {
            self.tell_only(node, update, now);
        }
        let part = nodes.len().div_ceil(PARTS).max(1);
        for (nth, first) in nodes.iter().enumerate().step_by(part) {
            let end = nodes.get(nth + part).copied().unwrap_or(until);
            self.tell(*first, update, end, now);
        }
    }

    fn is_newcomer(&self, node: NodeId, now: Mono) -> bool {
        self.members
            .get(node)
            .is_some_and(|member| now.since(member.since) < NEWCOMER)
    }

    fn tell(&mut self, node: NodeId, update: Update, until: NodeId, now: Mono) {
        let Some(member) = self.members.get(node).cloned() else {
            return;
        };
        let key = (node, transmission_id(&update, until));
        if !self.broadcast.transmissions.contains_key(&key) {
            self.send_copy(&member.peer, update, until, 1, now);
        }
    }

    /// Sends a copy and expects a receipt, unless too many are expected already.
    fn send_copy(&mut self, to: &Peer, update: Update, until: NodeId, copies: u8, now: Mono) {
        if self.broadcast.transmissions.len() < TRANSMISSIONS_MAX {
            let key = (to.node, transmission_id(&update, until));
            let due = now.after(self.receipt_timeout(to.node));
            self.broadcast.due.insert((due, key));
            let transmission = Transmission {
                update,
                until,
                copies,
                due,
            };
            self.broadcast.transmissions.insert(key, transmission);
        }
        let (peer, state) = update;
        self.send(to, &Packet::Update { peer, state, until });
    }

    /// How long to wait for a receipt: at least two round trips.
    fn receipt_timeout(&self, node: NodeId) -> Duration {
        let far = self.rtt.get(&node).map_or(Duration::ZERO, |rtt| *rtt * 2);
        RECEIPT_TIMEOUT.max(far)
    }

    pub(super) fn handle_update(&mut self, from: NodeId, update: Update, until: NodeId, now: Mono) {
        let (peer, state) = update;
        let is_known = self.members.get(peer.node).is_some();
        let mut is_new = false;
        if peer.node == self.me.node {
            if !self.about_us(&peer, state, now)
                && let Some(sender) = self.members.get(from).map(|member| member.peer)
            {
                self.introduce(&sender, now);
            }
        } else {
            is_new = self.record_state(peer, state, now);
        }
        if self.members.live(from).is_some() {
            self.heard(from, now);
        }
        if let Some(sender) = self.members.get(from).map(|member| member.peer) {
            self.send(&sender, &Packet::UpdateAck(transmission_id(&update, until)));
        }
        if !self.is_latest(&update) {
            // A later state is known and has a broadcast of its own.
        } else if self.root(peer.node, now).is_none() {
            // The root tells all others when it learns an update, and not each time that it is
            // told.
            if is_new || !is_known {
                self.tell_all(update, now);
            }
        } else if self
            .broadcast
            .is_first_time(transmission_id(&update, until), now)
        {
            self.tell_range(update, until, now);
        }
    }

    pub(super) fn handle_update_ack(&mut self, from: NodeId, transmission_id: u32, now: Mono) {
        if self.members.live(from).is_some() {
            self.heard(from, now);
        }
        self.broadcast.end((from, transmission_id));
    }

    /// Whether no later state is known. Updates about unknown members may be true.
    fn is_latest(&self, (peer, state): &Update) -> bool {
        if peer.node == self.me.node {
            return *peer == self.me && state.is_live();
        }
        let ours = self.members.get(peer.node);
        ours.is_none_or(|ours| ours.peer == *peer && ours.state.is_live() == state.is_live())
    }

    /// Drops unconfirmed copies that say that a member is dead: they were true when first sent, but
    /// the nodes that watch these members know better now.
    pub(super) fn forget_deaths(&mut self) {
        let deaths = self
            .broadcast
            .transmissions
            .iter()
            .filter(|(_, transmission)| !transmission.update.1.is_live());
        for key in deaths.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.broadcast.end(key);
        }
    }

    /// Repeats copies that were not confirmed.
    pub(super) fn run_broadcast(&mut self, now: Mono) {
        while let Some((_, key)) = self
            .broadcast
            .due
            .first()
            .copied()
            .filter(|(at, _)| *at <= now)
        {
            let Some(transmission) = self.broadcast.end(key) else {
                continue;
            };
            let node = key.0;
            let Transmission {
                update,
                until,
                copies,
                ..
            } = transmission;
            if !self.is_latest(&update) {
                continue;
            }
            let member = self.members.live(node).cloned();
            let is_skipped = copies == SKIP_AFTER || (member.is_none() && copies < SKIP_AFTER);
            if is_skipped
                && let Some(next) = self.members.between(node, until, update.0.node).first()
            {
                self.tell(*next, update, until, now);
            }
            if let Some(member) = member.filter(|_| copies < COPIES_MAX) {
                self.send_copy(&member.peer, update, until, copies + 1, now);
            }
        }
    }
}

/// Identifies a transmission in four bytes, for its receipt.
fn transmission_id((peer, state): &Update, until: NodeId) -> u32 {
    let mut hash = Hash64::default();
    for word in [
        peer.node.0,
        peer.start,
        u64::from(peer.incarnation),
        u64::from(state.is_live()),
        until.0,
    ] {
        hash.word(word);
    }
    hash.finish() as u32
}
