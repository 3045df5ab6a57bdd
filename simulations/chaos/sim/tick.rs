//! One node tick: executes the outputs of the node and the registry writer until both are
//! quiescent.

use std::time::Duration;

use maelstrom_activation::{ActivationInput, Effect};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::{Mono, Now};
use maelstrom_cron::worker;
use maelstrom_gossip::Event;
use maelstrom_model::Component;
use maelstrom_model::component::Kind as ComponentKind;
use maelstrom_model::failure::Phase;
use maelstrom_model::volume_restore::BootFence;
use maelstrom_node::Output;
use maelstrom_placement::assignments::Output as Assignment;
use maelstrom_placement::lease::{LEASE_DURATION, RENEW_DEADLINE};

use super::machine::Instance;
use super::process::Process;
use super::script::StartupDefect;
use super::simulation::{SimTask, Simulation};
use super::sleep::STOPS_FOR_SLEEP;
use super::wire::{Message, PendingCall, RpcRequest};
use crate::net::Host;

const MS: Duration = Duration::from_millis(1);

fn runtime(name: &ComponentName, input: ActivationInput) -> SimTask {
    SimTask::Runtime(name.clone(), input)
}

impl Process {
    /// Earliest timeout of the node and the registry writer.
    fn due(&self) -> Option<Mono> {
        let writer = self.writer.poll_timeout();
        writer.into_iter().chain(self.node.poll_timeout()).min()
    }
}

impl Simulation {
    /// Runs one tick on a host. Re-entrant calls are deferred until it completes.
    pub fn tick(&mut self, host: Host) {
        if let Some(deferred) = &mut self.deferred_ticks {
            deferred.insert(host);
            return;
        }

        if self.machines[host].tick_state.0 {
            self.machines[host].tick_state.1 = true;
            return;
        }

        self.machines[host].tick_state = (true, true);
        while std::mem::take(&mut self.machines[host].tick_state.1) {
            self.settle(host);
        }
        self.machines[host].tick_state = (false, false);
    }

    fn settle(&mut self, host: Host) {
        for _ in 0..1_000 {
            if self.failure.is_some() || self.machines[host].process.is_none() {
                return;
            }

            let mut is_quiet = !self.run_writer(host);
            let now = self.now(host);
            self.observe_project(host);
            let relayed = self.synced_via_relay(host);

            let Some(process) = self.process(host) else {
                return;
            };
            if process.node.view().boot_fence() != BootFence::Open
                && let Some(peers) = process.writer.synced_peers()
            {
                process.node.handle_synced(&peers | &relayed);
            }

            process.node.settle(now);
            let start = process.start;
            // Look up the process again for each output, because executing the previous output may
            // have triggered a power failure.
            while let Some(process) = self.process(host).filter(|process| process.start == start)
                && let Some(output) = process.node.poll_output()
            {
                is_quiet = false;
                self.apply_output(host, output, now);
            }

            if is_quiet {
                return self.schedule_wake(host, now);
            }
        }

        self.fail(
            "every turn comes to an end",
            format!("host {host} never comes to rest"),
        );
    }

    /// Schedules the next wake-up.
    fn schedule_wake(&mut self, host: Host, now: Now) {
        let Some(process) = self.process(host) else {
            return;
        };

        if std::mem::take(&mut process.shortfall) > 0 && !process.node.membership().is_frozen() {
            let text = format!("host {host} lost {} within seconds", process.losses.len());
            return self.fail("after a mass loss nothing is moved", text);
        }

        if let Some(due) = process.due().map(|due| due.max(Mono(now.mono.0 + 1_000)))
            && process.wakes_at.is_none_or(|at| due < at)
        {
            process.wakes_at = Some(due);
            self.net.wake(host, due);
        }
    }

    fn apply_output(&mut self, host: Host, output: Output, now: Now) {
        let Some(process) = self.process(host) else {
            return;
        };
        match output {
            Output::Packet { to, bytes } => self.send_datagram(host, to, bytes),
            Output::Call {
                to,
                number,
                request,
                timeout,
            } => {
                let ask = RpcRequest::Node(request);
                self.call_with_timeout(host, to.node, ask, PendingCall::Node(number), timeout);
            }
            Output::Member(event) => self.member_event(host, event, now),
            Output::Registry(change) => process.writer.handle_peer(change),
            Output::SaveKnown(known) => {
                process.node.handle_known_saved(known.clone());
                self.machines[host].disk.known = known;
            }
            Output::Component(name, effect) => self.component_effect(host, &name, effect),
            Output::Project(_, kind, text) => self.project_event(host, kind, &text),
            Output::LeaseExtended(name, until) => {
                let fence_at = until.after(LEASE_DURATION - RENEW_DEADLINE);
                self.machines[host].permits.insert(name.clone(), fence_at);
                let task = Message::SimTask(None, SimTask::Fence(name).into());
                self.net.later(host, fence_at, task);
            }
            Output::Source(assignment) => self.apply_assignment(host, assignment, now),
            Output::Planned => process.is_serving = true,
            Output::BootFence(fence) => {
                self.note(host, || format!("boot fence: {fence:?}"));
                self.coverage
                    .count("fenced at boot", u64::from(fence == BootFence::Fenced));
            }
            Output::Stalled(_) => self.coverage.note("stood still"),
            Output::Livelock => self.fail(
                "every turn comes to an end",
                format!("the cores of host {host} answer each other without end"),
            ),
            // `failover.rs` simulates leases.
            Output::SleepChanged => {}
            // The event log is not simulated.
            Output::EventRows(..) | Output::Gone { .. } => {}
        }
    }

    fn member_event(&mut self, host: Host, event: Event, now: Now) {
        self.note(host, || format!("{event:?}"));
        let Some(process) = self.process(host) else {
            return;
        };
        match event {
            Event::Up(_) => {}
            Event::Down(peer) | Event::Left(peer) => {
                let is_down = matches!(event, Event::Down(_));
                if is_down {
                    process.lose(peer.node, now.mono);
                } else {
                    // A peer that leaves gracefully was still a live member during the recent
                    // failures, so it reduces the shortfall that `lose` computed.
                    process.shortfall = process.shortfall.saturating_sub(1);
                }

                process.connected_peers.remove(&peer.node);
                process.epochs.remove(&peer.node);
                self.handle_peer_lost(host, peer.node);
                if is_down {
                    self.check_down_event(host, peer);
                }
            }
            Event::Renewed(_) => self.coverage.note("came back from the dead"),
            Event::Frozen(true) => {
                process.shortfall = 0;
                self.coverage.note("frozen after a mass loss");
            }
            Event::Suspect(_) => self.coverage.note("suspected"),
            Event::Trusted(_) => self.coverage.note("a suspicion was taken back"),
            Event::DuplicateNodeId { by } => self.fail(
                "an id is that of one node",
                format!("host {host} was usurped by {by}"),
            ),
            Event::Frozen(false) => process.losses.clear(),
        }
    }

    fn apply_assignment(&mut self, host: Host, assignment: Assignment, now: Now) {
        match assignment {
            Assignment::Start(name, partition) => {
                self.note(host, || format!("works partition {partition} of {name}"));
                self.check_takeover(host, &name);
                self.oracle.partition(host, &name, true, now.mono);
                self.start_schedule_worker(host, &name);
                self.start_poller(host, &name);
            }
            Assignment::Stop(name, partition) => {
                self.note(host, || format!("leaves partition {partition} of {name}"));
                self.coverage.note("partition handed over");
                self.oracle.partition(host, &name, false, now.mono);
                self.work_schedule(host, &name, worker::Input::Stop);
                if let Some(poller) = self
                    .process(host)
                    .and_then(|process| process.pollers.get_mut(&name))
                {
                    poller.is_stopping = true;
                    poller.core.handle_stop(now.mono);
                    self.run_poller(host, &name);
                }
            }
            Assignment::Ready | Assignment::Announce(..) | Assignment::PartitionCount(..) => {}
        }
    }

    // ---- instances ----

    /// Executes a component effect in the simulated runtime or proxy.
    fn component_effect(&mut self, host: Host, name: &ComponentName, effect: Effect) {
        let now = self.net.now();

        match effect {
            Effect::Start(id, component, version) => {
                self.start_instance(host, name, id, &component, version)
            }
            Effect::Watch(id, ..) => {
                let ready = self.after_random_ms(1, 50);
                let instance = self.machines[host].instances.get(&id);
                // A job reports ready only while still waiting for its event.
                let has_event = |instance: &Instance| {
                    instance.kind == ComponentKind::Job && instance.handled > 0
                };

                if instance.is_some_and(|instance| self.defects.contains_key(&instance.version)) {
                    self.hangs_at_start(host, id);
                } else if !instance.is_some_and(has_event) {
                    self.later(host, ready, runtime(name, ActivationInput::Ready(id)));
                }
            }
            Effect::Stop(id, _) => {
                self.check_stop(host, name, &id);
                self.check_displacement(host, &id);
                // Some instances use the full grace period.
                let slowest = [300, 300, 300, 2_000][self.rng.below(4) as usize];
                let gone = self.after_random_ms(1, slowest);
                self.ends_at(host, gone, &id);
                self.later(
                    host,
                    gone,
                    runtime(name, ActivationInput::Stopped(id, Ok(()))),
                );
            }
            Effect::Discard(id) => {
                // The component is deleted, so the instance's memory reservation is no longer
                // tracked.
                self.forget_memory(host, &id);
                let gone = self.after_random_ms(1, 300);
                self.ends_at(host, gone, &id);
            }
            Effect::Freeze(id) => {
                self.set_frozen(host, &id, true);
                self.later(
                    host,
                    now.after(MS),
                    runtime(name, ActivationInput::Frozen(id, Ok(()))),
                );
            }
            // Simulated instances use their whole reservation, which is assumed without a sample.
            Effect::SampleUsage(_) => {}
            Effect::Thaw(id) => {
                self.set_frozen(host, &id, false);
                self.later(
                    host,
                    now.after(MS),
                    runtime(name, ActivationInput::Thawed(id, Ok(()))),
                );
            }
            Effect::Check(id, ..) => {
                let is_present = self.machines[host].instances.contains_key(&id);
                let response = if is_present {
                    Ok(())
                } else {
                    Err("connection refused".into())
                };
                self.later(
                    host,
                    now.after(MS),
                    runtime(name, ActivationInput::Checked(id, response)),
                );
            }
            Effect::Grant(ticket, slots) => self.grant(host, ticket, slots),
            Effect::Reject(ticket, failure) => self.reject(host, ticket, failure),
            Effect::Forward(ticket) => self.redirect(host, ticket),
            Effect::Log(id, _, reason) => self.handle_log(host, name, id, &reason.text),
            Effect::RequestLease(_) | Effect::Abandon(_) | Effect::Forget(_) => {}
        }
    }

    /// Creates an instance, and schedules the reports of its start or failure.
    fn start_instance(
        &mut self,
        host: Host,
        name: &ComponentName,
        id: InstanceId,
        component: &Component,
        version: String,
    ) {
        self.note(host, || format!("starts {id} ({version})"));
        if component.overrides.is_stopped {
            self.fail(
                "nothing starts what was stopped",
                format!("{id} on host {host}"),
            );
        }
        if component.keeps_container() {
            self.end_previous_run(host, &id);
        }

        let defect = self.defects.get(&version).copied();
        let instance = Instance {
            id: id.clone(),
            component: name.clone(),
            kind: component.kind,
            version,
            memory: component.memory_reserve,
            strict: component.singleton == maelstrom_model::component::Singleton::Strict,
            is_frozen: false,
            idle_thaws: 0,
            handled: 0,
            busy_until: self.net.now(),
        };
        self.record_start(host, instance);

        let started = self.after_random_ms(1, 50);
        let slow = self.profile(name).filter(|_| !self.is_fault_free);
        let delay = Duration::from_millis(slow.map_or(0, |profile| profile.start_ms));
        let ready = self.after_random_ms(50, 900).after(delay);
        let bad = self.profile(name).map_or(0, |profile| profile.bad_starts);

        if defect == Some(StartupDefect::Hangs) {
            self.hangs_at_start(host, id);
        } else if defect.is_some() || (!self.is_fault_free && self.rng.below(100) < bad) {
            let phase = Phase::Start;
            let reason = "it does not start".to_owned();
            // Schedule the exit on the host rather than the daemon process, so that a
            // restarted daemon also observes it.
            let exits = SimTask::InstanceExit(id.clone(), false);
            self.net
                .later(host, ready, Message::SimTask(None, exits.into()));
            self.later(
                host,
                ready,
                runtime(
                    name,
                    ActivationInput::StartFailed {
                        id,
                        phase,
                        reason: reason.into(),
                        log: Vec::new(),
                    },
                ),
            );
        } else {
            let address = ([127, 0, 0, 1], 1).into();
            self.later(
                host,
                started,
                runtime(
                    name,
                    ActivationInput::Started(id.clone(), address, "1".into()),
                ),
            );
            self.later(host, ready, runtime(name, ActivationInput::Ready(id)));
        }
    }

    /// Runs the checks that follow from what a node logs about a component.
    fn handle_log(&mut self, host: Host, name: &ComponentName, id: Option<InstanceId>, text: &str) {
        if text.contains("evicted to free memory") {
            self.coverage.note("evicted for its memory");
            // Skip the cold start check: the eviction shows that memory is scarce, since
            // jobs need one instance per probe.
            self.cold.clear();
        }
        if text.contains("lost the quorum") {
            self.coverage.note("a consent ran out");
        }

        self.note(host, || format!("{name} {id:?}: {text}"));
        if let Some(id) = &id {
            self.check_replaced(host, id, text);
        }
        if let Some(id) = id.filter(|_| text == STOPS_FOR_SLEEP) {
            self.check_stop_for_sleep(host, &id);
        }
    }

    /// A random time from `min` to `max` milliseconds from now.
    fn after_random_ms(&mut self, min: u64, max: u64) -> Mono {
        let delay = MS * (min + self.rng.below(max - min + 1)) as u32;
        self.net.now().after(delay)
    }
}
