//! Messages between processes: datagrams, messages on connections that a broken network delays, and
//! calls with a deadline.

use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::{NodeId, SourceName};
use maelstrom_base::time::Mono;
use maelstrom_cron::RunHistory;
use maelstrom_cron::history::RunId;
use maelstrom_cron::worker::Input;
use maelstrom_gossip::relay_policy::{RelayRoute, TrafficClass};
use maelstrom_gossip::{DisconnectReason, Peer};
use maelstrom_node::{NodeResponse, Request as NodeRequest};
use maelstrom_placement::dispatch::PeerRejection;

use super::process::Process;
use super::request::{Request, RequestOutcome};
use super::simulation::{SimTask, Simulation, address};
use crate::net::Host;

/// Time for which a stream message is retransmitted before the connection times out. Equal to the
/// connection idle timeout.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);

const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(250);

/// Default RPC timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A message between hosts, or a task that a host schedules for itself.
#[derive(Debug, Clone)]
pub enum Message {
    Datagram(NodeId, NodeId, Bytes),
    /// ICMP port unreachable from the other host.
    Refused(NodeId),
    /// A message on a connection from one process to another.
    Stream(StreamEnvelope, Box<Self>),
    Hello,
    Frame(Bytes),
    RpcRequest(u64, RpcRequest),
    RpcResponse(u64, Option<RpcResponse>),
    Hop(Box<Request>),
    /// The peer holds a permit and awaits the body. Carries the hop id and in-flight request id.
    Continue(u64, u64),
    Body(u64),
    /// The ingress node abandoned the request and reset its stream. Carries the in-flight request
    /// id.
    Reset(u64),
    /// The result of a forwarded request: the hop ID, the outcome or rejection and, with a
    /// response, the peer's piggybacked load.
    HopResult(u64, Result<RequestOutcome, PeerRejection>, Option<u32>),
    /// A task for the given process incarnation, or for the host itself.
    SimTask(Option<u64>, Box<SimTask>),
}

/// Endpoints and delivery deadline of a stream message.
#[derive(Debug, Clone, Copy)]
pub struct StreamEnvelope {
    pub from: (NodeId, u64),
    pub to: NodeId,
    until: Mono,
    /// Whether the message passed through a relay.
    is_relayed: bool,
}

#[derive(Debug, Clone)]
pub enum RpcRequest {
    Node(NodeRequest),
    Runs(SourceName),
    Grant(SourceName, RunId),
}

#[derive(Debug, Clone)]
pub enum RpcResponse {
    Node(NodeResponse),
    Runs(Option<RunHistory>),
    Granted(bool),
}

/// Context for routing an RPC response.
#[derive(Debug, Clone)]
pub enum PendingCall {
    /// Request number assigned by the node.
    Node(u64),
    Runs(SourceName, NodeId),
    Grant(SourceName, RunId),
}

impl Simulation {
    /// Sends a message on a connection. A broken network delays it as long as the connection lives.
    pub fn stream(&mut self, host: Host, to: NodeId, message: Message) {
        let Some(process) = &self.machines[host].process else {
            return;
        };

        let envelope = StreamEnvelope {
            from: (process.id, process.start),
            to,
            until: self.net.now().after(STREAM_TIMEOUT),
            is_relayed: false,
        };
        self.send(
            host,
            self.at[&to],
            Message::Stream(envelope, Box::new(message)),
        );
    }

    pub fn send(&mut self, host: Host, to: Host, mut message: Message) {
        let Message::Stream(envelope, inner) = &mut message else {
            return;
        };
        let until = envelope.until;
        let node = envelope.to;

        if self.goes_directly(host, to, inner) {
            self.net.send_stream(host, to, message);
        } else if let Some(relay) = self.relay(host, to, inner) {
            envelope.is_relayed = true;
            self.coverage.note("sent through a third host");
            let latency = self.net.extra_latency(host, relay) + self.net.extra_latency(relay, to);
            let at = self.net.now().after(latency + Duration::from_micros(400));
            self.net.later(to, at, message);
        } else if self.net.now() < until {
            let at = self.net.now().after(RETRANSMIT_INTERVAL);
            self.later(host, at, SimTask::Resend(to, Box::new(message)));
        } else {
            self.coverage.note("connection timed out");
            self.disconnected(host, node);
        }
    }

    /// Whether the link is up and the sender has a working address for `to`.
    pub fn reaches(&self, host: Host, to: Host) -> bool {
        if self.net.is_cut(host, to) {
            return false;
        }
        let target = &self.machines[to];
        if self.machines[host].learned_addresses.get(&to) == Some(&target.address) {
            return true;
        }

        let is_advertised = |process: &Process| {
            let mut members = process.node.membership().members();
            let peer = members.find(|member| member.peer.node == target.id);
            peer.is_none_or(|member| member.peer.address == address(to, target.address))
        };
        let process = self.machines[host].process.as_ref();
        !self.script.mix.behind_routers.contains(&to) && process.is_none_or(is_advertised)
    }

    fn goes_directly(&self, host: Host, to: Host, message: &Message) -> bool {
        if matches!(message, Message::Hello) && !self.script.mix.behind_routers.contains(&to) {
            // A hello message resolves the host name again, so it needs only a working link, not a
            // previously learned address.
            return !self.net.is_cut(host, to);
        }

        // Hops and RPCs also need the reverse path, because the response uses the same connection.
        let expects_response = matches!(message, Message::Hop(_) | Message::RpcRequest(..));
        self.reaches(host, to) && (!expects_response || self.reaches(to, host))
    }

    /// Selects a relay for a message without a direct route, like `src/transport/relay.rs`.
    fn relay(&mut self, host: Host, to: Host, message: &Message) -> Option<Host> {
        let is_on_open_stream = matches!(
            message,
            Message::Continue(..)
                | Message::Body(_)
                | Message::Reset(_)
                | Message::HopResult(..)
                | Message::RpcResponse(..)
        );
        if is_on_open_stream {
            return self.find_relay(host, to);
        }

        let traffic = if matches!(message, Message::Hop(_)) {
            TrafficClass::Request
        } else if matches!(message, Message::RpcRequest(..)) {
            TrafficClass::Call
        } else {
            return None;
        };

        let node = self.machines[to].id;
        let now = self.net.now().since(self.process(host)?.began);
        for _ in 0..2 {
            let policy = self.process(host)?.relay_policies.entry(node).or_default();
            match policy.select_route(traffic, now) {
                RelayRoute::None => return None,
                RelayRoute::Through(relay) => {
                    let relay = self.at[&relay];
                    if self.can_relay(host, relay, to) {
                        return Some(relay);
                    }
                    let policy = self.process(host)?.relay_policies.entry(node).or_default();
                    policy.handle_lost();
                }
                RelayRoute::Search => {
                    let found = self.find_relay(host, to);
                    let id = found.map(|relay| self.machines[relay].id);
                    let policy = self.process(host)?.relay_policies.entry(node).or_default();
                    policy.handle_search(id, now);
                    return found;
                }
            }
        }
        None
    }

    pub fn find_relay(&self, host: Host, to: Host) -> Option<Host> {
        (0..self.machines.len()).find(|relay| self.can_relay(host, *relay, to))
    }

    fn can_relay(&self, host: Host, relay: Host, to: Host) -> bool {
        let machine = &self.machines[relay];
        let is_up = machine.process.is_some() && machine.paused.is_none();
        let see = |a, b| self.reaches(a, b) && self.reaches(b, a);
        let is_third = relay != host && relay != to;
        is_third && is_up && see(host, relay) && see(relay, to)
    }

    /// Sends keep-alives, which refresh NAT mappings and propagate address changes.
    pub fn keep_alive(&mut self, host: Host) {
        let Some(process) = &self.machines[host].process else {
            return;
        };

        let connected_peers: Vec<Host> = process
            .connected_peers
            .keys()
            .map(|node| self.at[node])
            .collect();
        for other in connected_peers {
            if self.reaches(host, other) {
                self.learn_address(other, host);
            }
        }
    }

    /// Records the source address of a received packet.
    fn learn_address(&mut self, host: Host, from: Host) {
        let address = self.machines[from].address;
        self.machines[host].learned_addresses.insert(from, address);
    }

    /// Sends a membership datagram.
    pub fn send_datagram(&mut self, host: Host, to: Peer, bytes: Bytes) {
        let Some(other) = self.at.get(&to.node).copied() else {
            return;
        };
        if bytes.len() > self.mtu {
            return self.coverage.note("datagram too long for the way");
        }

        if !self.reaches(host, other) {
            return;
        }
        let me = self.machines[host].id;
        self.net
            .send(host, other, Message::Datagram(me, to.node, bytes));
    }

    pub fn datagram(&mut self, host: Host, from: NodeId, to: NodeId, bytes: &[u8]) {
        let now = self.now(host);
        let sender = self.at[&from];
        self.learn_address(host, sender);

        let machine = &self.machines[host];
        if machine
            .process
            .as_ref()
            .is_none_or(|process| process.id != to)
        {
            if !machine.is_powered_off {
                self.net.send(host, sender, Message::Refused(to));
            }
            return;
        }

        self.accept_connection(host, from);
        if let Some(process) = self.process(host) {
            // Rejected packets are normal: they come from an earlier incarnation or a later
            // release.
            let _ = process.node.handle_packet(from, bytes, now);
        }
        self.tick(host);
    }

    /// Establishes the connection on the first message from a process.
    fn accept_connection(&mut self, host: Host, from: NodeId) {
        let other = self.at[&from];
        let Some(theirs) = self.machines[other]
            .process
            .as_ref()
            .filter(|process| process.id == from)
        else {
            return;
        };

        let start = theirs.start;
        let me = *theirs.node.membership().me();
        let now = self.now(host);
        let latency = self.net.extra_latency(host, other) * 2 + Duration::from_micros(500);
        let Some(process) = self.process(host) else {
            return;
        };

        let before = process.connected_peers.insert(from, start);
        if before == Some(start) {
            return;
        }

        process.node.set_rtt(from, latency);
        let peer = Peer {
            incarnation: 0,
            ..me
        };
        process.node.handle_connected(peer, now);
        if before.is_some() {
            // The peer restarted, so everything pending with its old process is lost.
            self.handle_peer_lost(host, from);
        }
        self.stream(host, from, Message::Hello);
    }

    /// Handles a closed or failed connection to a node.
    pub fn disconnected(&mut self, host: Host, node: NodeId) {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return;
        };
        if process.connected_peers.remove(&node).is_none() {
            // There was no direct connection to close. Any requests to this node go through a relay
            // and are unaffected.
            return;
        }

        process
            .node
            .handle_closed(node, DisconnectReason::Closed, now);
        self.handle_peer_lost(host, node);
    }

    /// Times out connections that are cut in either direction.
    pub fn close_dead_connections(&mut self, host: Host) {
        let Some(process) = &self.machines[host].process else {
            return;
        };

        let connected_peers: Vec<NodeId> = process.connected_peers.keys().copied().collect();
        for node in connected_peers {
            let other = self.at[&node];
            let is_cut = !self.reaches(host, other) || !self.reaches(other, host);
            let silent = self.silent.entry((host, node)).or_default();
            *silent = if is_cut { *silent + 1 } else { 0 };
            if *silent > STREAM_TIMEOUT.as_secs() {
                *silent = 0;
                self.disconnected(host, node);
            }
        }
    }

    pub fn handle_stream_message(
        &mut self,
        host: Host,
        envelope: StreamEnvelope,
        message: Message,
    ) {
        let now = self.now(host);
        let from = envelope.from.0;
        let sender = self.at[&envelope.from.0];
        if !envelope.is_relayed {
            self.learn_address(host, sender);
        }

        let machine = &self.machines[host];
        if machine
            .process
            .as_ref()
            .is_none_or(|process| process.id != envelope.to)
        {
            if envelope.is_relayed {
                self.handle_peer_lost(sender, envelope.to);
            } else if !machine.is_powered_off
                && self.machines[sender]
                    .process
                    .as_ref()
                    .is_some_and(|process| process.start == envelope.from.1)
            {
                // The target host is up but its daemon is not running, so the sender's connection
                // is refused.
                self.net.later(
                    sender,
                    now.mono.after(Duration::from_millis(1)),
                    Message::Refused(envelope.to),
                );
                self.disconnected(sender, envelope.to);
            }
            return;
        }

        let is_old = self.machines[sender]
            .process
            .as_ref()
            .is_none_or(|process| (process.id, process.start) != envelope.from);
        if is_old {
            // Messages from an exited process may still arrive, but need no response.
            if let Message::RpcRequest(_, rpc @ RpcRequest::Node(NodeRequest::StatusDelta(_))) =
                message
            {
                self.handle_request(host, from, rpc);
                self.tick(host);
            }
            return;
        }

        if !envelope.is_relayed {
            self.accept_connection(host, from);
        }

        match message {
            Message::Frame(bytes) => {
                if let Some(process) = self.process(host) {
                    process.writer.handle_frame(from, bytes);
                }
            }
            Message::RpcRequest(call, rpc) => {
                let response = self.handle_request(host, from, rpc);
                self.stream(host, from, Message::RpcResponse(call, response));
            }
            Message::RpcResponse(call, response) => self.handle_response(host, call, response),
            Message::Hop(request) => {
                if request.ingress.0 == host {
                    self.fail(
                        "a request takes one hop at most",
                        format!("{} came back to host {host}", request.id),
                    );
                }
                self.hop(host, *request);
            }
            Message::Continue(id, flight) => self.send_body(host, from, id, flight),
            Message::Body(id) => self.run(host, id),
            Message::Reset(id) => self.no_body(host, id),
            Message::HopResult(id, end, load) => self.handle_hop_result(host, from, id, end, load),
            // `accept_connection` already handled the hello. The other variants never arrive on a stream.
            Message::Hello
            | Message::Datagram(..)
            | Message::Refused(_)
            | Message::Stream(..)
            | Message::SimTask(..) => {}
        }

        self.tick(host);
    }

    /// Sends a call to another node.
    pub fn submit_request(
        &mut self,
        host: Host,
        to: NodeId,
        rpc: RpcRequest,
        pending: PendingCall,
    ) {
        self.call_with_timeout(host, to, rpc, pending, CALL_TIMEOUT);
    }

    pub fn call_with_timeout(
        &mut self,
        host: Host,
        to: NodeId,
        rpc: RpcRequest,
        pending: PendingCall,
        timeout: Duration,
    ) {
        self.count += 1;
        let call = self.count;
        let Some(process) = self.process(host) else {
            return;
        };

        process.calls.insert(call, pending);
        let at = self.net.now().after(timeout);
        self.later(host, at, SimTask::Deadline(call));
        self.stream(host, to, Message::RpcRequest(call, rpc));
    }

    fn handle_request(&mut self, host: Host, from: NodeId, rpc: RpcRequest) -> Option<RpcResponse> {
        let now = self.now(host);
        let process = self.process(host)?;
        Some(match rpc {
            RpcRequest::Node(request) => {
                let epoch = match &request {
                    NodeRequest::StatusDelta(delta) => delta.epoch,
                    NodeRequest::RefreshStatus | NodeRequest::LeaseVotes(_) => 0,
                };
                let last = process.epochs.get(&from).copied().unwrap_or_default();
                let before = (0 < epoch && epoch < last).then(|| process.status_of(from));

                let response = process.node.handle_request(from, request, now)?;
                process.epochs.insert(from, epoch.max(last));
                if before.is_some_and(|before| before != process.status_of(from)) {
                    let text =
                        format!("host {host} believes life {epoch} of {from} after life {last}");
                    self.fail("what a node says of itself never goes back", text);
                }
                RpcResponse::Node(response)
            }
            RpcRequest::Runs(source) => RpcResponse::Runs(process.run_history(&source).cloned()),
            RpcRequest::Grant(source, id) => RpcResponse::Granted(self.grants(host, &source, id)),
        })
    }

    /// Handles an RPC response, or `None` if the call failed.
    pub fn handle_response(&mut self, host: Host, call: u64, response: Option<RpcResponse>) {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return;
        };
        let Some(pending) = process.calls.remove(&call) else {
            return;
        };

        match (pending, response) {
            (PendingCall::Node(number), response) => {
                let response = match response {
                    Some(RpcResponse::Node(response)) => Some(response),
                    _ => None,
                };
                process.node.handle_response(number, response, now);
            }
            (PendingCall::Runs(source, from), response) => {
                let theirs = response.and_then(|response| {
                    if let RpcResponse::Runs(history) = response {
                        Some((from, history.unwrap_or_default()))
                    } else {
                        None
                    }
                });
                self.work_schedule(host, &source, Input::Fetched(theirs));
            }
            (PendingCall::Grant(source, id), response) => {
                let is_granted = matches!(response, Some(RpcResponse::Granted(true)));
                self.work_schedule(host, &source, Input::Vote(id, is_granted));
            }
        }

        self.tick(host);
    }
}
