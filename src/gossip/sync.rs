//! Joining, introductions, the comparison and repair of views, and new incarnations of this node.
//!
//! Decides nothing about who is dead. An introduction says who the sender is and what it believes
//! of the receiver. It is answered only if the two disagree, and each answer brings them closer, so
//! that it ends. A joining node gets a list of all known members. Views that stay different are
//! repaired by their difference: members are summed up in groups, the sums compared, and only the
//! groups that differ are listed.
//!
//! A list is never accepted as proof of a death: after a network partition each side believes the
//! other one dead, and to accept that would kill live members. Instead, members that are believed
//! dead are told so, if need be by a third node, and return in a new incarnation.

use std::collections::BTreeMap;
use std::time::Duration;

use super::member_list::group;
use super::packet::{ENTRIES_MAX, GROUPS_MAX, GroupDigest, Packet};
use super::probe::Cause;
use super::times::CONTACT_DOWN_EVERY;
use super::{BadPacket, Event, Member, Membership, Peer, State};
use crate::id::NodeId;
use crate::time::Mono;

/// A join is repeated after 200 ms, and after twice as long each time, up to this many tries; then
/// the caller must ask again.
const JOIN_EVERY: Duration = Duration::from_millis(200);
const JOIN_TRIES: u32 = 6;

/// The shortest time between two packets of sums, or two lists, to one node. Less than
/// `JOIN_EVERY`, or a repeated join is not answered.
const LIST_EVERY: Duration = Duration::from_millis(150);

/// Views that differ without a change for this long are compared by groups. Updates have reached
/// all nodes by then (0.35 s, simulated for 10,000 nodes at 20 % loss).
const REPAIR_AFTER: Duration = Duration::from_millis(500);

/// The same for views that differ and keep changing. During many changes two nodes hardly ever have
/// equal views, and to compare them each time would cost more than the changes themselves.
const REPAIR_AFTER_IN_CHURN: Duration = Duration::from_secs(3);

/// How many members are summed up together: 64 bytes of sums and 432 bytes of list for each
/// difference at 256 members.
const GROUP_SIZE: usize = 16;

/// The most introductions to one node in a second, in case two nodes never agree.
const INTRODUCTIONS_MAX: u8 = 8;

/// The most members in a list that are down or left, latest first.
const GONE_IN_LIST: usize = 256;

/// After one received list, the most members that are told that this node believes them dead.
const NOTIFIED_MAX: usize = 64;

#[derive(Debug)]
struct Join {
    peer: Peer,
    next: Mono,
    tries: u32,
}

/// Recent exchanges with one other node.
#[derive(Debug, Default)]
struct Contact {
    introduced: Option<(Mono, u8)>,
    listed: Option<Mono>,
    summed: Option<Mono>,
    divergence: Option<Divergence>,
}

/// A lasting difference between the view of another node and ours.
#[derive(Debug, Clone, Copy)]
struct Divergence {
    /// The other node's digest and ours, and since when both have been the same.
    digests: (u32, u32),
    since: Mono,
    /// Since when every comparison has found a difference.
    first: Mono,
}

#[derive(Debug)]
pub(super) struct Sync {
    joins: BTreeMap<NodeId, Join>,
    contacts: BTreeMap<NodeId, Contact>,
    contact_down_at: Mono,
    /// Whether a member has sent us its list, or has the same view.
    pub(super) is_informed: bool,
}

impl Sync {
    pub(super) fn new(contact_down_at: Mono) -> Self {
        Self {
            joins: BTreeMap::new(),
            contacts: BTreeMap::new(),
            contact_down_at,
            is_informed: false,
        }
    }

    pub(super) fn due(&self) -> Option<Mono> {
        self.joins
            .values()
            .map(|join| join.next)
            .chain(Some(self.contact_down_at))
            .min()
    }
}

impl Membership {
    /// Introduces this node to a peer whose identity the transport learned when it connected. The
    /// peer answers with its list.
    pub fn join(&mut self, peer: Peer, now: Mono) {
        self.check_own_delay(now);
        let peer = peer.plain();
        if peer.node == self.me.node {
            self.is_usurped(&peer, State::Alive);
        } else if self.leaving.is_none() && !self.banned.contains(&peer.node) {
            let node = peer.node;
            self.sync.joins.insert(
                node,
                Join {
                    peer,
                    next: now,
                    tries: 0,
                },
            );
            self.run_joins(now);
        }
    }

    fn run_joins(&mut self, now: Mono) {
        let due: Vec<NodeId> = self
            .sync
            .joins
            .iter()
            .filter(|(_, join)| join.next <= now)
            .map(|(node, _)| *node)
            .collect();
        for node in due {
            let Some(join) = self.sync.joins.get_mut(&node) else {
                continue;
            };
            let peer = join.peer;
            join.next = now.after(JOIN_EVERY * 2_u32.pow(join.tries));
            join.tries += 1;
            if join.tries >= JOIN_TRIES {
                self.sync.joins.remove(&node);
            }
            // It has accepted us, but a page of its list may be lost.
            if let Some(member) = self.members.live(node).cloned() {
                self.introduce(&member.peer, now);
                self.send_sums(&member.peer, now);
            } else {
                self.send_intro(&peer, true, Some((peer, State::Alive)));
            }
        }
    }

    pub(super) fn run_sync(&mut self, now: Mono) {
        self.run_joins(now);
        if self.sync.contact_down_at <= now {
            self.sync.contact_down_at = now.after(self.contact_down_every());
            self.sync
                .contacts
                .retain(|_, contact| contact.is_of_use(now));
            if let Some(member) = self.members.pick_down(&mut self.rng).cloned() {
                self.introduce(&member.peer, now);
            }
        }
    }

    /// How often to contact a member that is down: ten times a second by the whole cluster, but at
    /// most once a second by each node. Fast if half of the cluster is missing, cheap if one
    /// machine is gone for good.
    fn contact_down_every(&self) -> Duration {
        let target = self.members.alive() / (10 * self.members.gone().max(1));
        CONTACT_DOWN_EVERY * u32::try_from(target.clamp(1, 60)).unwrap_or(60)
    }

    /// Introduces this node, a few times a second at most.
    pub(super) fn introduce(&mut self, to: &Peer, now: Mono) {
        let contact = self.sync.contacts.entry(to.node).or_default();
        let (since, count) = contact
            .introduced
            .filter(|(since, _)| now.since(*since).as_secs() < 1)
            .unwrap_or((now, 0));
        if count >= INTRODUCTIONS_MAX {
            return;
        }
        contact.introduced = Some((since, count + 1));
        let (to, you) = match self.members.get(to.node) {
            // Two processes share one node id: the one that is not known here has to learn of the
            // other, at its own address.
            Some(member) if !to.wins_over(&member.peer) && to.address != member.peer.address => {
                (*to, Some((member.peer, member.state)))
            }
            Some(member) if !to.wins_over(&member.peer) => {
                (member.peer, Some((member.peer, member.state)))
            }
            Some(_) | None => (*to, None),
        };
        self.send_intro(&to, false, you);
    }

    pub(super) fn handle_intro(
        &mut self,
        join: bool,
        sender: Peer,
        you: Option<(Peer, State)>,
        now: Mono,
    ) -> Result<(), BadPacket> {
        self.record_and_broadcast(sender, State::Alive, now);
        self.heard_incarnation(&sender, now);
        let accepted = self
            .members
            .live(sender.node)
            .is_some_and(|member| member.peer == sender);
        let agreed = match you {
            Some((peer, state)) if peer.node == self.me.node => self.about_us(&peer, state, now),
            Some(_) => return Err(BadPacket::Value("whom it believes us to be")),
            None => false,
        };
        if !accepted || !agreed {
            self.introduce(&sender, now);
        }
        if join {
            self.send_list(&sender, |_| true, now);
        }
        Ok(())
    }

    /// Handles what another node believes of this one. Returns whether it is true.
    pub(super) fn about_us(&mut self, peer: &Peer, state: State, now: Mono) -> bool {
        if self.is_usurped(peer, state) {
            return true;
        }
        if self.me.wins_over(peer) {
            return false;
        }
        if *peer == self.me && state.is_live() {
            return true;
        }
        // This node was declared dead, or is known in a later start because its counter was reset.
        // Either way, only a later incarnation is accepted.
        let incarnation = peer.incarnation.saturating_add(1);
        let me = Peer {
            start: peer.start,
            incarnation,
            ..self.me
        };
        if self.leaving.is_none() && me.wins_over(&self.me) {
            self.me = me;
            self.event(Event::Renewed(me));
            self.broadcast((me, State::Alive), now);
        }
        false
    }

    /// Whether our node id is alive at another address and started no earlier than this node.
    /// Reported once.
    pub(super) fn is_usurped(&mut self, peer: &Peer, state: State) -> bool {
        let ours = &self.me;
        let usurped = peer.node == ours.node
            && peer.address != ours.address
            && peer.start >= ours.start
            && state.is_live();
        if usurped && self.usurper.as_ref() != Some(peer) {
            self.usurper = Some(*peer);
            self.event(Event::Usurped { by: *peer });
        }
        usurped
    }

    // ---- views ----

    /// Compares a neighbour's view with ours. Updates may be on their way, so only a lasting
    /// difference is repaired.
    pub(super) fn compare(&mut self, member: &Member, theirs: u32, now: Mono) {
        let digests = (theirs, self.members.digest(&self.me));
        let node = member.peer.node;
        if digests.0 == digests.1 {
            self.sync.joins.remove(&node);
            self.sync.is_informed = true;
            if let Some(contact) = self.sync.contacts.get_mut(&node) {
                contact.divergence = None;
            }
            return;
        }
        let contact = self.sync.contacts.entry(node).or_default();
        let divergence = contact.divergence.get_or_insert(Divergence {
            digests,
            since: now,
            first: now,
        });
        if divergence.digests != digests {
            (divergence.digests, divergence.since) = (digests, now);
        }
        if now.since(divergence.since) >= REPAIR_AFTER
            || now.since(divergence.first) >= REPAIR_AFTER_IN_CHURN
        {
            contact.divergence = None;
            self.send_sums(&member.peer, now);
        }
    }

    fn send_sums(&mut self, to: &Peer, now: Mono) {
        let contact = self.sync.contacts.entry(to.node).or_default();
        if contact.summed.is_none_or(|at| now.since(at) >= LIST_EVERY) {
            contact.summed = Some(now);
            let groups = (self.members.alive() / GROUP_SIZE)
                .next_power_of_two()
                .min(GROUPS_MAX);
            let sums = self.members.sums(&self.me, groups);
            self.send(to, &Packet::Sums { answer: true, sums });
        }
    }

    /// Lists the members in groups whose sums differ, and sends our sums so that the other node can
    /// do the same.
    pub(super) fn handle_sums(
        &mut self,
        from: NodeId,
        answer: bool,
        theirs: &[GroupDigest],
        now: Mono,
    ) {
        let Some(sender) = self.members.live(from).map(|member| member.peer) else {
            return;
        };
        self.heard(from, now);
        let sums = self.members.sums(&self.me, theirs.len());
        if sums == theirs {
            if answer {
                let packet = Packet::Ack(self.view(&sender));
                self.send(&sender, &packet);
            }
            return;
        }
        let differs = |node| sums[group(node, sums.len())] != theirs[group(node, sums.len())];
        self.send_list(&sender, differs, now);
        if answer {
            self.send(
                &sender,
                &Packet::Sums {
                    answer: false,
                    sums,
                },
            );
        }
    }

    fn send_list(&mut self, to: &Peer, is_wanted: impl Fn(NodeId) -> bool, now: Mono) {
        let contact = self.sync.contacts.entry(to.node).or_default();
        if contact.listed.is_some_and(|at| now.since(at) < LIST_EVERY) {
            return;
        }
        contact.listed = Some(now);
        // This node is always the first entry: a joining node learns from it who accepted the join.
        let mut entries = vec![(self.me, State::Alive)];
        let live = self
            .members
            .iter()
            .filter(|member| member.state.is_live() && is_wanted(member.peer.node));
        entries.extend(live.map(|member| (member.peer, member.state)));
        let gone = self.members.gone_latest_first();
        let gone = gone
            .iter()
            .filter(|member| is_wanted(member.peer.node))
            .take(GONE_IN_LIST);
        entries.extend(gone.map(|member| (member.peer, member.state)));
        for part in entries.chunks(ENTRIES_MAX) {
            self.send(to, &Packet::List(part.to_vec()));
        }
    }

    pub(super) fn handle_list(&mut self, from: NodeId, entries: Vec<(Peer, State)>, now: Mono) {
        // Only members are trusted. The node that we join becomes one by its own entry, the first
        // of its list.
        let joined = self.sync.joins.contains_key(&from);
        if let Some((first, _)) = entries
            .first()
            .filter(|(first, _)| joined && first.node == from)
        {
            self.record_state(*first, State::Alive, now);
        }
        let Some(sender) = self.members.live(from).cloned() else {
            return;
        };
        self.heard(from, now);
        self.sync.is_informed = true;
        let (mut notified, mut is_new) = (0, false);
        for (peer, state) in entries {
            if peer.node == self.me.node {
                if !self.about_us(&peer, state, now) {
                    self.introduce(&sender.peer, now);
                }
            } else if !self.banned.contains(&peer.node) {
                is_new |= self.sync_entry(peer, state, &mut notified, now);
            }
        }
        if is_new && !joined {
            // Our neighbours may have missed the same updates.
            let beside = self.neighbours().into_iter().filter(|node| *node != from);
            for peer in beside
                .filter_map(|node| Some(self.members.live(node)?.peer))
                .collect::<Vec<_>>()
            {
                self.send_sums(&peer, now);
            }
        }
    }

    /// Returns whether the entry was new.
    fn sync_entry(&mut self, peer: Peer, state: State, notified: &mut usize, now: Mono) -> bool {
        let ours = self
            .members
            .get(peer.node)
            .filter(|member| !peer.wins_over(&member.peer))
            .cloned();
        let Some(ours) = ours else {
            return self.record_state(peer, state, now);
        };
        if ours.peer != peer {
            return false;
        }
        match (state, ours.state.is_live()) {
            (State::Alive | State::Suspect, false)
                if ours.state == State::Down && *notified < NOTIFIED_MAX =>
            {
                *notified += 1;
                self.introduce(&ours.peer, now);
            }
            (State::Left, true) => return self.record_state(peer, state, now),
            (State::Down, true) => {
                // The sender may have no way to tell it, for example because both are behind
                // routers.
                if *notified < NOTIFIED_MAX {
                    *notified += 1;
                    self.send_intro(&peer, false, Some((peer, State::Down)));
                }
                self.start_probe(peer.node, Cause::Routine, now);
            }
            (State::Alive | State::Suspect | State::Down | State::Left, _) => {}
        }
        false
    }
}

impl Contact {
    fn is_of_use(&self, now: Mono) -> bool {
        let recent = |at: Option<Mono>| at.is_some_and(|at| now.since(at) < Duration::from_secs(5));
        recent(self.introduced.map(|(at, _)| at))
            || recent(self.listed)
            || recent(self.summed)
            || recent(self.divergence.map(|divergence| divergence.first))
    }
}
