//! The start of every call, and the end of every statement about a member: notices delays of our
//! own event loop, and turns accepted statements into changes of the list and events.
//!
//! Decides nothing itself.

use super::packet::Packet;
use super::times::{BACKLOG, LATE, STALE};
use super::{Event, Membership, Output, Peer, State};
use crate::id::NodeId;
use crate::time::Mono;

impl Membership {
    /// Every call begins here: if our own event loop was stalled, no other member is to blame.
    pub(super) fn check_own_delay(&mut self, now: Mono) {
        let delay = self.poll_timeout().map(|due| now.since(due));
        if delay > Some(LATE) {
            self.start_over(now);
        }
        if delay > Some(STALE) {
            self.backlog_until = now.after(BACKLOG);
        }
    }

    /// Whether an update reports the death of another member and may have waited in the socket during
    /// a stall. Such a report may come from a partition that has healed, so it is dropped. Senders
    /// repeat current reports, and this node finds earlier deaths by comparing views and probing.
    pub(super) fn is_stale(&self, peer: &Peer, state: State, now: Mono) -> bool {
        now < self.backlog_until && state == State::Down && peer.node != self.me.node
    }

    pub(super) fn send(&mut self, to: &Peer, packet: &Packet) {
        self.outputs.push_back(Output::Send {
            to: *to,
            bytes: packet.encode(),
        });
    }

    /// Sends this node's identity, and what it believes of the receiver. `join` asks for the member
    /// list.
    pub(super) fn send_intro(&mut self, to: &Peer, join: bool, you: Option<(Peer, State)>) {
        let me = self.me;
        self.send(to, &Packet::Intro { join, me, you });
    }

    pub(super) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Records what this node learned of a member first-hand. If it is new, the others are told.
    pub(super) fn record_and_broadcast(&mut self, peer: Peer, state: State, now: Mono) {
        if self.record_state(peer, state, now) {
            self.broadcast((peer, state), now);
        }
    }

    /// Records what is said of another member. Returns whether it is new and holds.
    pub(super) fn record_state(&mut self, peer: Peer, state: State, now: Mono) -> bool {
        if peer.node == self.me.node || self.banned.contains(&peer.node) {
            return false;
        }
        let old = self.members.get(peer.node).cloned();
        // Most statements are known already, and foca searches its whole list.
        let is_known = old.as_ref().is_some_and(|old| {
            old.peer == peer && (old.state.is_live() == state.is_live() || !old.state.is_live())
        });
        if is_known {
            return false;
        }
        if !self.swim.is_new(old.as_deref(), peer, state) {
            if old.is_none() && !state.is_live() {
                // foca remembers the death of an unknown member and will not accept that
                // incarnation any more. If the member lives it has to learn that, so it is
                // contacted like all that are down.
                self.members.set(peer, state, now);
            }
            return false;
        }
        let was_live = old.is_some_and(|old| old.state.is_live());
        let state = if state.is_live() { State::Alive } else { state };
        self.members.set(peer, state, now);
        self.detector.forget(peer.node);
        self.rewatch(now);
        match state {
            State::Alive | State::Suspect => {
                self.event(Event::Up(peer));
                self.thaw(now);
            }
            State::Down if was_live => {
                self.event(Event::Down(peer));
                self.rtt.remove(&peer.node);
                if self.mass_failure.lost(self.members.alive() + 1, now) {
                    self.event(Event::Frozen(true));
                }
            }
            State::Left if was_live => {
                self.event(Event::Left(peer));
                self.rtt.remove(&peer.node);
            }
            State::Down | State::Left => {}
        }
        true
    }

    pub(super) fn thaw(&mut self, now: Mono) {
        if self.mass_failure.thaws(self.members.alive() + 1, now) {
            self.event(Event::Frozen(false));
        }
    }

    /// Removes a member that is down or left from our list and from foca's.
    pub(super) fn drop_member(&mut self, node: NodeId) {
        self.swim.forget(node);
        self.detector.forget(node);
        self.rtt.remove(&node);
        self.members.remove(node);
    }
}
