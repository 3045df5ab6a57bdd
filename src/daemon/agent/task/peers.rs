//! The node task's peer communication and membership bookkeeping.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_base::wire;
use maelstrom_crdt::PeerChange;
use maelstrom_gossip::{DisconnectReason, Event, Member, Peer, State};
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::event_kind::EventKind;
use maelstrom_node::{Output, Request};
use maelstrom_observe::events::Subject;
use maelstrom_pki::keyring::LockoutVerdict;
use maelstrom_transport::{CloseReason, PeerInfo, Reply, TransportEvent};

use super::{Message, NodeTask};
use crate::cluster::rpc::codec::{self, Envelope};
use crate::cluster::rpc::server::Responder;
use crate::cluster::{Members, NODE_REMOVED_MESSAGE};
use crate::context::event_log::PublishMode;
use crate::error::DaemonError;

/// Timeout for delivering the leave notification. One round trip, plus margin for slow peers.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for persisting metadata when leaving.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Renewal interval of the node certificate, which is valid for thirty days.
const CERT_RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Clock skew warning threshold in milliseconds. With NTP, skew is at most tens of milliseconds.
const CLOCK_SKEW_WARN_MS: u64 = 500;

/// Delay after startup before warning about unreachable known nodes. Covers at least two connection
/// attempts.
const MISSING_PEER_WARN_DELAY: Duration = Duration::from_secs(12);

/// Delay before a joining node reports that it found no cluster. Covers several attempts per
/// address.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Period after this node stalls in which a connection reset is not evidence that the peer exited,
/// since the peer may merely have dropped the unresponsive connection.
const POST_STALL_RESET_WINDOW: Duration = Duration::from_secs(3);

/// Maps a connection close reason to failure detector evidence. `awake` is the time since this
/// node's last stall.
fn evidence(close_reason: &CloseReason, awake: Option<Duration>) -> DisconnectReason {
    let has_just_woken = awake.is_some_and(|time| time < POST_STALL_RESET_WINDOW);
    match close_reason {
        CloseReason::Goodbye => DisconnectReason::Leaving,
        CloseReason::Reset if !has_just_woken => DisconnectReason::Refused,
        CloseReason::Reset | CloseReason::TimedOut | CloseReason::Failed(_) => {
            DisconnectReason::Closed
        }
    }
}

/// Timers of periodic and one-shot maintenance actions.
pub(super) struct MaintenanceTimers {
    renewed: Wall,
    /// Deadline for warning about unreachable known nodes.
    missing_peer_deadline: Option<Mono>,
    /// Deadline for reporting a failed join.
    join_deadline: Option<Mono>,
    /// End time of this node's last stall.
    last_stall_end: Option<Mono>,
}

impl MaintenanceTimers {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            renewed: Clock::wall(),
            missing_peer_deadline: Some(now.after(MISSING_PEER_WARN_DELAY)),
            join_deadline: Some(now.after(JOIN_TIMEOUT)),
            last_stall_end: None,
        }
    }
}

impl NodeTask {
    pub(super) fn receive(&mut self, incoming: TransportEvent) {
        let now = self.context.clock.now();
        match incoming {
            TransportEvent::Datagram { from, bytes } => {
                if let Err(error) = self.node.handle_packet(from, &bytes, now) {
                    tracing::debug!(%from, %error, "rejected a packet from a peer");
                }
            }
            TransportEvent::Push { from, bytes } => {
                if !self.context.registry_writer.frame(from, bytes) {
                    tracing::debug!(
                        %from,
                        "the cluster state writer is busy; dropped a replication message, which will be resent"
                    );
                }
            }
            TransportEvent::DuplicateNodeId { by } => {
                let reason = format!(
                    "duplicate node ID: the node at {by} reports another running process with \
                     this node's ID. Either the data directory was copied, or this node was replaced \
                     while it was unreachable. To join as a new node, restart with --new-id"
                );
                self.fatal.send_replace(Some(reason));
            }
            TransportEvent::SecretExpired { by } => self.lockout.handle_rejected(by, now.mono),
            TransportEvent::PushFailed { node } => self.push_change(PeerChange::Unreachable(node)),
            TransportEvent::Connected { peer } => self.handle_connected(peer, now),
            TransportEvent::Closed {
                node,
                how: close_reason,
                ..
            } => {
                if close_reason == CloseReason::Reset {
                    self.context.cluster.transport.abandon_data(node);
                }
                let awake = self.timers.last_stall_end.map(|at| now.mono.since(at));
                let evidence = evidence(&close_reason, awake);
                self.node.handle_closed(node, evidence, now);
            }
            TransportEvent::Call { from, bytes, reply } => {
                self.handle_call(from, &bytes, reply, now)
            }
        }
    }

    fn handle_connected(&mut self, peer: PeerInfo, now: Now) {
        tracing::debug!(node = %peer.hello.node, address = %peer.hello.address, "connected");
        self.lockout.handle_accepted(peer.hello.address);

        if peer.clock_offset_ms.unsigned_abs() > CLOCK_SKEW_WARN_MS {
            tracing::warn!(
                node = %peer.hello.name, offset_ms = peer.clock_offset_ms,
                "clock skew detected with a peer, so schedules may run at the wrong time; \
                 synchronize the clocks (NTP)"
            );
        }

        let view = self.node.view();
        let own = view.status().nodes.get(&view.me()).cloned();
        let own_name = own.map(|info| info.name).unwrap_or_default();
        let is_new = !self.peers.contains_key(&peer.hello.node);
        if is_new && peer.hello.name.as_str() == own_name {
            tracing::warn!(
                name = own_name, other = %peer.hello.node, address = %peer.hello.address,
                "duplicate node name; refer to the nodes by ID, or rename one with --name"
            );
        }

        let identity = Peer {
            node: peer.hello.node,
            address: peer.hello.address,
            start: peer.hello.start,
            incarnation: 0,
        };
        self.peers.insert(identity.node, peer);
        self.node.handle_connected(identity, now);
        self.publish_members();
    }

    fn handle_call(&mut self, from: NodeId, bytes: &[u8], reply: Reply, now: Now) {
        match Envelope::decode(bytes) {
            Ok(Envelope::Node(request)) => {
                let response = self.node.handle_request(from, request, now);
                reply.send(wire::encode(&response).unwrap_or_default().into());
            }
            Ok(Envelope::Rpc(request)) => {
                let queue = &self.context.cluster.rpc_queue;
                queue.submit(request, Responder::Peer(reply));
            }
            // Respond even to undecodable calls, because the transport's duplicate node ID
            // probe is an empty call that expects a response.
            Err(error) => reply.send(codec::encode_error(error)),
        }
    }

    /// Executes one state machine output. Returns whether membership changed.
    pub(super) fn execute(&mut self, output: Output) -> bool {
        match output {
            Output::Packet { to, bytes } => {
                let transport = &self.context.cluster.transport;
                transport.send_datagram(to.node, to.address, bytes);
            }
            Output::Call {
                to,
                number,
                request,
                timeout,
            } => self.call(to, number, request, timeout),
            Output::Member(event) => {
                self.note_event(event);
                return true;
            }
            Output::Registry(change) => self.push_change(change),
            Output::SaveKnown(known) => {
                self.peer_metadata
                    .send_modify(|peer_metadata| peer_metadata.known = known);
                return true;
            }
            Output::EventRows(node, rows) => self.context.event_log.merge_peer_rows(node, &rows),
            Output::Gone {
                node,
                name,
                instances,
            } => self
                .context
                .event_log
                .record_departure(node, &name, instances),
            Output::Component(name, effect) => self.execute_effect(&name, effect),
            Output::Project(name, kind, text) => {
                tracing::info!(project = %name, "{kind}: {text}");
                let subject = Subject::Project(name.to_string());
                self.context.event_log.note(kind, subject, None, &text);
            }
            Output::SleepChanged => self.agent.lease_demand.changed.send_replace(()),
            Output::LeaseExtended(name, until) => self.agent.watchdogs.extend(&name, until),
            Output::Source(assignment) => self.execute_assignment(assignment),
            Output::Planned => {
                if let Some(planned) = self.planned.take() {
                    let _ = planned.send(());
                }
            }
            Output::BootFence(fence) => {
                tracing::info!(gate = ?fence, "volume fencing state changed")
            }
            Output::Stalled(time) => {
                self.timers.last_stall_end = Some(self.context.clock.mono());
                tracing::warn!(
                    ?time,
                    "the daemon was unresponsive or suspended; schedules are paused until this node has synced with its peers"
                );
            }
            Output::Livelock => tracing::error!("livelock detected in the node's event loop"),
        }
        false
    }

    fn call(&self, to: Peer, number: u64, request: Request, timeout: Duration) {
        let agent = Arc::clone(&self.agent);
        telemetry::spawn("request to a node", async move {
            let call = agent
                .context
                .cluster
                .call_state_machine(to, request, timeout);
            let response = call.await.ok().flatten();
            agent.send(Message::PeerResponse(number, response)).await;
        });
    }

    fn note_event(&self, event: Event) {
        let log = &self.context.event_log;
        let cluster = &self.context.cluster;
        let name = |peer: &Peer| {
            let info = self.peers.get(&peer.node);
            info.map_or_else(|| peer.node.to_string(), |info| info.hello.name.to_string())
        };
        let note = |kind, peer: Peer, text| {
            let live = self
                .node
                .membership()
                .live_members()
                .map(|member| member.peer.node);
            let publish = PublishMode::membership(self.node.view().me(), peer.node, live);
            log.record_peer_event(kind, &peer, &name(&peer), text, publish);
        };

        match event {
            Event::Up(peer) => {
                tracing::info!(node = name(&peer), address = %peer.address, "node is up");
                let is_shown_as_down = |member: &Member| {
                    (member.peer.node, member.peer.start, member.state)
                        == (peer.node, peer.start, State::Down)
                };
                // The published member list predates this event, so it shows whether the peer was
                // considered down.
                if cluster.members.load().all.iter().any(is_shown_as_down) {
                    let text = "recovered after being marked down";
                    note(EventKind::Up, peer, text);
                }
                log.fetch_history(cluster, peer);
            }
            Event::Suspect(peer) => {
                tracing::info!(node = name(&peer), "node is suspected to be down")
            }
            Event::Trusted(peer) => {
                tracing::info!(
                    node = name(&peer),
                    "node is reachable again after a suspected failure"
                )
            }
            Event::Down(peer) => {
                tracing::warn!(node = name(&peer), address = %peer.address, "node is down");
                let text = "not responding to probes";
                note(EventKind::Down, peer, text);
                // Close the connection, whose retransmissions are in exponential backoff. A new
                // connection succeeds as soon as the network recovers.
                cluster.transport.close(peer.node);
                cluster.transport.abandon_data(peer.node);
            }
            Event::Left(peer) => {
                tracing::info!(node = name(&peer), "node has left the cluster");
                note(EventKind::Left, peer, "stopped");
            }
            Event::Renewed(peer) => tracing::warn!(
                incarnation = peer.incarnation,
                "this node was marked down and has rejoined"
            ),
            Event::DuplicateNodeId { by } => {
                let reason = format!(
                    "duplicate node ID: another process with this node's ID {} is running at {}: \
                     the data directory was copied, or this node was replaced while it was \
                     unreachable. To join as a new node, restart with --new-id",
                    by.node, by.address
                );
                self.fatal.send_replace(Some(reason));
            }
            Event::Frozen(true) => tracing::error!(
                "more than a third of the nodes became unreachable at once, possibly due to a \
                 network partition; rescheduling is paused until they are back online or presumed lost"
            ),
            Event::Frozen(false) => tracing::info!(
                "the unreachable nodes have recovered or are presumed lost; resuming rescheduling"
            ),
        }
    }

    /// Stops this node if it missed a cluster secret rotation. After a start or a stall, the check
    /// is deferred until the cluster view is current, unless the node is still joining.
    pub(super) fn stop_if_locked_out(&mut self, now: Now) {
        if !self.lockout.is_pending()
            || self.node.view().current_since(now).is_none() && !self.node.is_joining()
        {
            return;
        }

        let alive: Vec<_> = self
            .node
            .membership()
            .live_members()
            .map(|member| member.peer.address)
            .collect();
        match self
            .lockout
            .poll(&alive, self.node.known().others.len(), now.mono)
        {
            Some(LockoutVerdict::Stop(by)) => {
                let reason = DaemonError::SecretExpired { by }.to_string();
                self.fatal.send_replace(Some(reason));
            }
            Some(LockoutVerdict::Continue(by)) => tracing::warn!(
                peer = %by,
                "cluster key mismatch: a peer rotated the cluster key independently and now \
                 rejects this node. This node keeps running because a majority still accepts this \
                 node's key. To reconnect, run `maelstromd join` on this node with a token from \
                 that peer"
            ),
            None => {}
        }
    }

    /// Publishes the members to the rest of the daemon.
    pub(super) fn publish_members(&mut self) {
        let context = &self.context;
        let now = context.clock.mono();
        let membership = self.node.membership();
        let known = &self.node.known().others;

        self.names.retain(|node, _| !membership.is_banned(*node));
        for (node, info) in self.peers.iter().filter(|(node, _)| known.contains(node)) {
            self.names.insert(*node, info.hello.name.to_string());
        }

        let old = context.cluster.members.load();
        let all: Vec<Member> = membership.members().cloned().collect();
        let has_lost_peers = all.iter().any(|member| member.state == State::Down);
        let is_alone = has_lost_peers && membership.alive_count() == 0;

        let (names, mut stopped): (BTreeMap<_, _>, _) = self
            .names
            .clone()
            .into_iter()
            .partition(|(node, _)| known.contains(node));
        let left = all
            .iter()
            .filter(|member| member.state == State::Left)
            .map(|member| member.peer.node)
            .chain(self.node.known().stopped.iter().copied());
        for node in left.filter(|node| !membership.is_banned(*node)) {
            stopped.entry(node).or_insert_with(|| node.to_string());
        }

        let members = Members {
            known: self.node.known().clone(),
            names,
            stopped,
            peers: self.peers.clone(),
            frozen: membership.is_frozen().then(|| old.frozen.unwrap_or(now)),
            alone: is_alone.then(|| old.alone.unwrap_or(now)),
            all,
        };
        context.cluster.members.store(Arc::new(members));

        context.cluster.transport.watch(&membership.neighbours());
        let live = membership
            .live_members()
            .map(|member| member.peer)
            .map(|peer| (peer.node, (peer.start, peer.address)));
        context.cluster.transport.set_members(live.collect());
    }

    /// Bans the nodes that were removed from the cluster.
    pub(super) fn ban_removed(&mut self) {
        let removed = self.registry_watch.removed.borrow_and_update().clone();
        if removed.contains(&self.node.view().me()) {
            self.fatal
                .send_replace(Some(NODE_REMOVED_MESSAGE.to_owned()));
        }
        self.node.handle_removed(&removed, self.context.clock.now());
        self.context.cluster.transport.set_banned(removed);
        self.publish_members();
    }

    /// Queues a change for the registry writer, coalescing to at most one per node plus one member
    /// list.
    fn push_change(&mut self, change: PeerChange) {
        let node = |change: &PeerChange| match change {
            PeerChange::Members { .. } => None,
            PeerChange::Connected(node) | PeerChange::Unreachable(node) => Some(*node),
        };
        self.registry_changes
            .retain(|old| node(old) != node(&change));
        self.registry_changes.push_back(change);
    }

    pub(super) fn flush_peer_changes(&mut self) {
        while let Some(change) = self.registry_changes.pop_front() {
            if let Err(change) = self.context.registry_writer.peer_change(change) {
                return self.registry_changes.push_front(change);
            }
        }
    }

    /// Exchanges node names through the status, because a handshake names only a live peer.
    fn share_names(&mut self) {
        let members = self.node.known().members(self.node.view().me());
        let names = &mut self.names;
        let membership = self.node.membership();
        let count = names.len();

        for info in self.node.view().status().nodes.values() {
            for (node, name) in &info.absent {
                if members.contains(node) && *node != self.node.view().me() {
                    names.entry(*node).or_insert_with(|| name.clone());
                }
            }
        }
        let has_learned = names.len() > count;

        let mut absent = names.clone();
        absent.retain(|node, _| !membership.state(*node).is_some_and(State::is_live));
        self.node.update_info(|info| info.absent = absent);
        if has_learned {
            self.publish_members();
        }
    }

    pub(super) fn maintain(&mut self) {
        self.share_names();

        let now = self.context.clock.mono();
        for connection in self.context.cluster.transport.connections() {
            self.node.set_rtt(connection.node, connection.rtt);
        }
        self.node
            .record_coexistence(self.peers.keys().copied(), now);

        let membership = self.node.membership();
        let known = self.node.known().others.iter().copied();
        let missing: Vec<NodeId> = known
            .filter(|node| membership.state(*node).is_none())
            .collect();
        let transport = &self.context.cluster.transport;
        self.discovery
            .connect_due(membership, transport, !missing.is_empty(), now);

        if self.node.known().is_joining {
            let seeds = self.discovery.probe.poll(membership, transport, now);
            self.node.handle_seeds(seeds, self.context.clock.now());
        }

        let is_over = |end: &mut Mono| *end <= now;
        if self.timers.missing_peer_deadline.take_if(is_over).is_some() {
            self.warn_missing(&missing);
        }
        if self.timers.join_deadline.take_if(is_over).is_some() && self.node.is_joining() {
            self.report_join_failure();
        }

        let peers: Vec<SocketAddr> = self.discovery.addresses().collect();
        let names = &self.names;
        self.peer_metadata.send_if_modified(|peer_metadata| {
            let is_new = peer_metadata.peers != peers || peer_metadata.names != *names;
            if is_new {
                peer_metadata.names.clone_from(names);
                peer_metadata.peers = peers;
            }
            is_new
        });

        // Also renew after a clock jump, since peers reject a certificate outside its validity
        // period.
        let wall = Clock::wall();
        if u128::from(wall.0.abs_diff(self.timers.renewed.0)) >= CERT_RENEWAL_INTERVAL.as_millis() {
            self.timers.renewed = wall;
            if let Err(error) = self.context.cluster.transport.renew(wall) {
                tracing::error!(%error, "cannot renew this node's TLS certificate");
            }
        }
    }

    /// Warns about unreachable cluster members, so an operator does not mistake this node for the
    /// whole cluster.
    fn warn_missing(&self, missing: &[NodeId]) {
        if missing.is_empty() {
            return;
        }

        let name = |node: &NodeId| {
            let name = self.names.get(node).cloned();
            name.unwrap_or_else(|| node.to_string())
        };
        let mut nodes: Vec<String> = missing.iter().map(name).collect();
        nodes.sort();
        let nodes = nodes.join(", ");

        tracing::warn!(
            nodes,
            "cannot reach these cluster members. If their addresses changed, restart this node \
             with --join HOST:PORT of any member. Remove permanently lost nodes with `maelctl \
             node rm NAME`"
        );
    }

    /// Leaves the cluster gracefully.
    pub(super) async fn leave(mut self) {
        tracing::info!("leaving the cluster");
        self.source_workers.stop_all();

        if self.node.prepare_to_leave() {
            self.settle();
            let stored = async {
                while let Some(message) = self.inbox.messages.recv().await {
                    if matches!(message, Message::KnownSaved(known) if known.is_newcomer) {
                        return;
                    }
                }
            };
            if tokio::time::timeout(SAVE_TIMEOUT, stored).await.is_err() {
                tracing::warn!("timed out persisting membership state before leaving the cluster");
            }
        }

        self.node.leave(self.context.clock.now());
        self.settle();
        // Run the membership timers until none is left, which retransmits the leave message at
        // millisecond intervals.
        while let Some(due) = self.node.membership().poll_timeout() {
            tokio::time::sleep_until(self.context.clock.instant(due)).await;
            self.settle();
        }

        self.context.cluster.transport.goodbye(LEAVE_TIMEOUT).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_after_stall_is_not_evidence_of_peer_exit() {
        let after = |millis| evidence(&CloseReason::Reset, Some(Duration::from_millis(millis)));
        assert_eq!(after(150), DisconnectReason::Closed);
        assert_eq!(after(60_000), DisconnectReason::Refused);
        assert_eq!(
            evidence(&CloseReason::Reset, None),
            DisconnectReason::Refused
        );
    }
}
