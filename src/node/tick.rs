//! The node's tick: feeds each state machine's outputs to the others until they reach a fixed
//! point.

use std::time::Duration;

use maelstrom_activation::{Activation, ActivationInput, Effect};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Mono, Now};
use maelstrom_crdt::Kind;
use maelstrom_crdt::PeerChange;
use maelstrom_gossip::{Event, Member, Output as Gossip, State};
use maelstrom_placement::assignments::{Assignments, Output as Assignment};
use maelstrom_placement::scheduler::{Output as Plan, SchedulingSpec};

use super::view::STALL_THRESHOLD;
use super::{Node, Output, Request, status};

/// Maximum rounds per tick. A few normally suffice; reaching this indicates a livelock between
/// state machines.
const ROUNDS_MAX: u32 = 1000;

/// Interval for comparing each component's load with the published value.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time a starting node waits for a peer before acting alone: a handshake with one retransmission,
/// plus one second. Live peers normally respond within tens of milliseconds.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time a starting node waits for the status of all live members. A peer's first attempt may go to
/// the previous process and time out after two seconds ([`STATUS_TIMEOUT`]).
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a peer to acknowledge a status delta. Allows for many network round trips.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a vote response. Later votes would still be valid, but the next request collects
/// them anyway.
const VOTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time between ticks, so that a longer gap reveals a stall.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

impl Node {
    /// Runs all state machines until none makes progress.
    pub fn settle(&mut self, now: Now) {
        self.detect_stall(now);
        self.run_project_leases(now);
        self.handle_timeouts(now);

        for _ in 0..ROUNDS_MAX {
            let made_progress = [
                self.run_membership(now),
                self.run_instances(now),
                self.run_scheduler(now),
                self.run_boot_fence(now),
                self.run_moves(now),
                self.run_gates(now),
                self.run_assignments(now),
                self.run_leases(now),
                self.drain_bound_instances(),
            ];
            if made_progress == [false; 9] {
                return self.run_status_sync(now);
            }
        }

        self.outputs.push_back(Output::Livelock);
    }

    /// Returns the next action to execute.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the next deadline for [`Self::settle`].
    pub fn poll_timeout(&self) -> Option<Mono> {
        let assignments = if self.has_planned {
            self.assignments.as_ref()
        } else {
            None
        };
        let deadlines = [
            self.membership.poll_timeout(),
            self.instances.poll_timeout(),
            self.scheduler.poll_timeout(),
            assignments.and_then(Assignments::poll_timeout),
            self.leases.poll_timeout(),
            self.status_sync.poll_timeout(),
            self.next_load_check,
            self.next_voter_check,
            self.last_tick.map(|last| last.mono.after(TICK_INTERVAL)),
            (!self.has_planned).then(|| self.plans_at()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Detects a stall, during which peers may have taken over this node's event sources. The node
    /// then resynchronizes as at startup, and source workers fire nothing until it has.
    fn detect_stall(&mut self, now: Now) {
        let gap = self.last_tick.replace(now).map(|last| now.since(last));
        if let Some(assignments) = &mut self.assignments
            && let Some(gap) = gap.filter(|gap| *gap > STALL_THRESHOLD)
        {
            assignments.listen(now.mono);
            self.outputs.push_back(Output::Stalled(gap));
        }

        // It is safe to mark the view as up to date here: the previous tick's outputs have been
        // executed, so workers of lost partitions were already told to stop.
        let assignments = self.assignments.as_ref();
        let is_current = assignments.is_some_and(|assignments| !assignments.is_listening());
        self.view.set_current(is_current, now);
    }

    fn handle_timeouts(&mut self, now: Now) {
        let is_due = |due: Option<Mono>| due.is_some_and(|due| due <= now.mono);
        if is_due(self.membership.poll_timeout()) {
            self.membership.handle_timeout(now.mono);
        }
        if is_due(self.instances.poll_timeout()) {
            self.instances.handle_timeout(now);
        }
        self.changes.is_plan_due |= is_due(self.scheduler.poll_timeout());
        if is_due(self.next_voter_check) {
            self.update_known(now.mono);
        }

        self.check_outliers(now.mono);
        if is_due(self.next_load_check) {
            self.next_load_check = None;
            for name in self.reported.keys().cloned().collect::<Vec<_>>() {
                self.offer_peer_capacity(&name, now);
                self.publish_load(&name, now.mono);
            }
        }

        if self.next_load_check.is_none() && !self.reported.is_empty() {
            self.next_load_check = Some(now.mono.after(LOAD_POLL_INTERVAL));
        }
    }

    // ---- Membership ----

    /// Starts with a converged member list, for simulations too large to run every join.
    pub fn preload(&mut self, members: &[Member], now: Now) {
        self.membership.preload(members, now.mono);
        self.update_members(now.mono);
        self.changes.nodes = true;
        for member in self.membership.live_members() {
            self.status_sync.resume(member.peer, now.mono);
        }
    }

    fn run_membership(&mut self, now: Now) -> bool {
        let mut made_progress = false;
        while let Some(output) = self.membership.poll_output() {
            made_progress = true;
            match output {
                Gossip::Send { to, bytes } => self.outputs.push_back(Output::Packet { to, bytes }),
                Gossip::Event(event) => self.handle_event(event, now),
            }
        }
        made_progress
    }

    fn handle_event(&mut self, event: Event, now: Now) {
        self.changes.nodes = true;
        match event {
            Event::Up(peer) => {
                self.update_members(now.mono);
                self.notify_registry(PeerChange::Connected(peer.node));
                self.status_sync.resume(peer, now.mono);
            }
            Event::Down(peer) | Event::Left(peer) => {
                self.drop_status(peer.node);
                self.update_members(now.mono);
                self.notify_registry(PeerChange::Unreachable(peer.node));
            }
            Event::Renewed(me) => self.status_sync.handle_renewed(me, now.mono),
            Event::Suspect(_)
            | Event::Trusted(_)
            | Event::DuplicateNodeId { .. }
            | Event::Frozen(_) => {}
        }
        self.outputs.push_back(Output::Member(event));
    }

    pub(super) fn notify_registry(&mut self, change: PeerChange) {
        self.outputs.push_back(Output::Registry(change));
    }

    /// Notifies the registry of the live and known nodes. The latter include nodes seen before the
    /// last restart, which may hold writes that this node's disk lost.
    pub(super) fn update_members(&mut self, now: Mono) {
        self.update_known(now);
        self.status_sync.prune(|node| {
            let state = self.membership.state(node);
            state.is_some_and(|state| state != State::Left) && !self.membership.is_banned(node)
        });

        let members = self.membership.members().map(|member| member.peer.node);
        let known = members.chain(self.known.others.iter().copied()).collect();
        let alive = self
            .membership
            .live_members()
            .map(|member| member.peer.node)
            .collect();
        self.notify_registry(PeerChange::Members { alive, known });
    }

    fn update_known(&mut self, now: Mono) {
        let before = self.known.clone();
        self.next_voter_check = self.known.update(&self.membership, now);
        if self.known != before {
            self.outputs
                .push_back(Output::SaveKnown(self.known.clone()));
        }
    }

    /// Removes a departed node's status from the view.
    fn drop_status(&mut self, node: NodeId) {
        let name = self.view.status().node_name(node);
        let instances = self.view.status().instance_counts(node);
        let keys = self.status_sync.suspend(node);
        self.apply_status(node, &keys);
        self.outputs.push_back(Output::Gone {
            node,
            name,
            instances,
        });
    }

    // ---- Instances ----

    fn run_instances(&mut self, now: Now) -> bool {
        let mut made_progress = false;

        self.retry_deferred(now);
        while let Some((name, effect)) = self.instances.poll_effect() {
            made_progress = true;
            if let Effect::RequestLease(is_claimed) = effect {
                self.leases.handle_claim(&name, is_claimed, now.mono);
                continue;
            }
            if matches!(effect, Effect::Forward(_)) {
                // Update the load first, so that the event is not counted on both nodes.
                self.publish_load(&name, now.mono);
            }
            self.outputs.push_back(Output::Component(name, effect));
        }

        for name in self.instances.take_changed() {
            self.publish_load(&name, now.mono);
        }
        made_progress
    }

    // ---- Placement ----

    fn run_scheduler(&mut self, now: Now) -> bool {
        if !self.may_plan(now.mono) {
            return false;
        }
        let is_due = std::mem::take(&mut self.changes.is_plan_due);
        if !is_due && !self.changes.nodes && self.changes.components.is_empty() {
            return false;
        }

        if std::mem::take(&mut self.changes.nodes) {
            let members = self.membership.members();
            let is_frozen = self.membership.is_frozen();
            let status = self.view.status();
            self.nodes = status.placement_nodes(&self.nodes, members, self.me, is_frozen);
            let has_majority = status.has_quorum(&self.nodes, self.known.others.len());
            drop(status);
            self.scheduler
                .handle_nodes(self.nodes.clone(), has_majority);
            self.changes.source_nodes = true;
        }

        for name in std::mem::take(&mut self.changes.components) {
            if !self.is_in_use(&name) {
                continue;
            }
            // Only the reports of its peers tell this node that such a component has moved.
            let local = self.instances.get(&name).map(Activation::component);
            if local.is_some_and(|it| it.overrides.is_placement_unknown) {
                self.define(&name, now);
            }

            let definition = self.summary(&name);
            let observed = self.view.status().observe(self.me, &name, definition);
            self.scheduler.handle_component(&name, observed);
        }

        self.scheduler.settle(now.mono);
        if let Some(placement) = self.scheduler.take_summary() {
            self.view.set_placement(placement);
        }

        while let Some(output) = self.scheduler.poll_output() {
            match output {
                Plan::AnnounceDesired(name, desired) => {
                    let row = desired.as_ref().and_then(status::row);
                    self.publish(Kind::DESIRED_COUNT, name.as_str(), row);
                    self.view.status_mut().set_desired(&name, self.me, desired);
                }
                Plan::SetTarget(name, target) if !self.keeps_instances => {
                    let target = self.view.status().follow(self.me, target);
                    self.handle_input(&name, ActivationInput::SetTarget(target), now);
                }
                Plan::SetTarget(..) => {}
                Plan::SpreadJob(name, targets) => {
                    self.view.status_mut().set_job_targets(&name, targets);
                }
            }
        }

        if !std::mem::replace(&mut self.has_planned, true) {
            self.outputs.push_back(Output::Planned);
        }
        true
    }

    /// Last step of a full drain: stops the instances that no other node can run, once only they
    /// remain.
    fn drain_bound_instances(&mut self) -> bool {
        let is_last =
            |activation: &Activation| activation.instance_count() == 0 || activation.is_kept();
        let is_planned = self.has_planned && !self.changes.nodes && !self.keeps_instances;
        if !self.must_empty || !is_planned || !self.instances.iter().all(is_last) {
            return false;
        }

        self.must_empty = false;
        self.projects.touch_all();
        self.update_info(|info| info.keeps_bound = false);
        true
    }

    /// Whether a component needs planning. Most are idle, and loading every definition would stall
    /// a node joining a large cluster for seconds.
    fn is_in_use(&self, name: &ComponentName) -> bool {
        self.scheduler.knows(name)
            || self.definitions.has_minimum(name)
            || self.view.status().is_in_use(name)
    }

    /// Whether this node has enough cluster state for its first placement plan: a peer's member
    /// list and every live member's status, unless the startup timeout has expired.
    ///
    /// Planning earlier would treat this node as a single-node cluster, duplicating instances that
    /// run elsewhere and rejecting events that only other nodes can serve.
    fn may_plan(&self, now: Mono) -> bool {
        if self.has_planned || self.plans_at() <= now {
            return true;
        }

        let status = self.view.status();
        let mut alive = self
            .membership
            .members()
            .filter(|member| member.state == State::Alive)
            .peekable();
        alive.peek().is_some()
            && self.membership.has_synced()
            && alive.all(|member| status.nodes.contains_key(&member.peer.node))
    }

    /// Deadline for making the first plan even without every peer's status.
    fn plans_at(&self) -> Mono {
        match (self.has_peers, self.membership.alive_count()) {
            (false, _) => self.started,
            (true, 0) => self.started.after(PEER_TIMEOUT),
            (true, _) => self.started.after(START_TIMEOUT),
        }
    }

    pub(super) fn summary(&mut self, name: &ComponentName) -> Option<SchedulingSpec> {
        if let Some(known) = self.summaries.get(name) {
            return Some(known.clone());
        }
        let (component, fingerprint) = self.component(name)?;
        let summary = SchedulingSpec::of(&component, &fingerprint);
        self.summaries.insert(name.clone(), summary.clone());
        Some(summary)
    }

    // ---- Event sources ----

    fn run_assignments(&mut self, now: Now) -> bool {
        let lacks_status = self.nodes.len() < 2 && !self.known.others.is_empty();
        let must_wait = self.assignments.is_none() && (self.known.is_joining || lacks_status);
        if !self.has_planned || must_wait {
            return false;
        }

        let me = self.me;
        let assignments = self
            .assignments
            .get_or_insert_with(|| Assignments::new(me, now.mono));
        if std::mem::take(&mut self.changes.sources) {
            assignments.handle_sources(&self.sources);
        }
        if std::mem::take(&mut self.changes.source_nodes) {
            let nodes = self.view.status().source_nodes(self.nodes.clone());
            assignments.handle_nodes(nodes);
        }
        if std::mem::take(&mut self.changes.claims) {
            assignments.handle_claims(&self.view.status().partitions);
        }
        assignments.settle(now.mono);

        let mut made_progress = false;
        while let Some(output) = self.assignments.as_mut().and_then(Assignments::poll_output) {
            made_progress = true;
            match output {
                Assignment::Ready => {
                    self.has_synced_sources = true;
                    self.publish_readiness();
                }
                Assignment::Announce(source, claim) => {
                    let row = claim.as_ref().and_then(status::row);
                    self.publish(Kind::PARTITIONS, source.as_str(), row);
                    self.view
                        .status_mut()
                        .set_partitions(&source, self.me, claim);
                }
                output @ (Assignment::Start(..)
                | Assignment::Stop(..)
                | Assignment::PartitionCount(..)) => self.outputs.push_back(Output::Source(output)),
            }
        }
        made_progress
    }

    // ---- Singleton leases ----

    fn run_leases(&mut self, now: Now) -> bool {
        let request = self.step_leases(now, |leases| leases.poll_request(now.mono));
        let mut made_progress = request.is_some();
        if let Some(request) = request {
            let members = self
                .membership
                .members()
                .filter(|member| member.state != State::Left);
            let peers: Vec<_> = members.map(|member| member.peer).collect();
            for peer in peers {
                self.call(peer, Request::LeaseVotes(request.clone()), VOTE_TIMEOUT);
            }
        }

        while let Some((name, until)) = self.leases.poll_lease() {
            made_progress = true;
            self.outputs
                .push_back(Output::LeaseExtended(name.clone(), until));
            self.handle_input(&name, ActivationInput::LeaseExtended(until), now);
        }
        made_progress
    }

    // ---- Status replication ----

    fn run_status_sync(&mut self, now: Now) {
        while let Some((peer, request)) =
            self.status_sync.poll_request(now.mono, self.last_call + 1)
        {
            self.call(peer, request, STATUS_TIMEOUT);
        }
    }
}
