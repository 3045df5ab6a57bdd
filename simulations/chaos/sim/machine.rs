//! Machine state that outlives the daemon: disk and instances. The simulated runtime checks that
//! memory is never overcommitted and that a strict singleton never runs twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::{ComponentName, InstanceId, SourceName};
use maelstrom_base::time::{Mono, Wall};
use maelstrom_crdt::{Key, Kind};
use maelstrom_gossip::Peer;
use maelstrom_model::Source;
use maelstrom_model::component::Kind as ComponentKind;
use maelstrom_model::overrides::OperatorOverrides;
use maelstrom_node::{ComponentDefinitions as _, KnownNodes};
use maelstrom_registry::rows::ParsedRow;

use super::process::Process;
use super::project::project;
use super::script::ComponentProfile;
use super::simulation::{SimTask, Simulation};
use super::wire::Message;
use crate::net::Host;
use crate::registry::disk::Disk as Rows;

/// Time that a host is given to rejoin after a fault. Afterward it must not be declared down as
/// long as the network works.
pub const REJOIN_GRACE: Duration = Duration::from_secs(10);

/// Time after the last fault from which no healthy host may be declared down. Longer than any
/// pending suspicion; see also `REJOIN_GRACE`.
const SUSPICION_GRACE: Duration = Duration::from_secs(5);

/// Time for anti-entropy to propagate a graceful leave between hosts behind NAT, which miss each
/// other's leave messages. Until then a newly joined node may report the leave as a failure.
const VIEW_SYNC_DELAY: Duration = Duration::from_secs(2);

/// Durable state of a node.
#[derive(Debug, Default, Clone)]
pub struct Disk {
    pub rows: Rows,
    /// Start id, increased on every daemon start.
    start: u64,
    pub known: KnownNodes,
    /// For each schedule, the latest scheduled time for which this node granted permission to fire.
    /// Manual runs are tracked separately.
    pub granted: BTreeMap<(SourceName, bool), Wall>,
    /// The content of the disk at the last start of the daemon.
    pub before: Option<Box<Self>>,
}

impl Disk {
    /// Allocates a start id, which is durable before any peer sees it.
    pub fn begin(&mut self, now: Wall) -> u64 {
        self.before = None;
        self.before = Some(Box::new(self.clone()));
        self.start = (self.start + 1).max(now.0);
        self.start
    }
}

#[derive(Debug, Clone)]
pub struct Instance {
    pub id: InstanceId,
    pub component: ComponentName,
    pub kind: ComponentKind,
    pub version: String,
    pub memory: u64,
    pub strict: bool,
    pub is_frozen: bool,
    /// Thaws since the last handled request.
    pub idle_thaws: u32,
    /// Number of requests handled.
    pub handled: u32,
    /// Time at which the instance finishes the events it has accepted. Functions process events
    /// serially.
    pub busy_until: Mono,
}

/// Maximum consecutive thaws without a request. The triggering event may occasionally be handled
/// elsewhere.
const IDLE_THAWS_MAX: u32 = 8;

impl Simulation {
    pub fn profile(&self, name: &ComponentName) -> Option<&ComponentProfile> {
        let index: usize = name.as_str().strip_prefix("c-")?.parse().ok()?;
        self.script.mix.components.get(index)
    }

    // ---- definitions ----

    pub fn define_all(&mut self, host: Host) {
        let keys: Vec<Key> = self.machines[host].disk.rows.rows.keys().cloned().collect();
        self.define(host, &keys);
    }

    /// Parses changed rows and passes them to the node's state machines, as the daemon's catalog does.
    pub fn define(&mut self, host: Host, keys: &[Key]) {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return;
        };

        let definitions = &mut process.definitions;
        let registry = process.writer.replica().registry();
        for row in keys
            .iter()
            .filter_map(|key| ParsedRow::read(key, registry.register(key)))
        {
            definitions.set(row);
        }

        let row = definitions.project_nodes.get(&project()).cloned();
        *process.components.project_node.lock().expect("one thread") = row;
        let changed = definitions.announce(keys);
        for name in &changed {
            let mut all = process.components.all();
            all.remove(name);
            if let Some(entry) = definitions.component(name) {
                let fingerprint = definitions.fingerprint(&entry.value);
                all.insert(name.clone(), (Arc::clone(&entry.value), fingerprint));
            }
        }

        let of_kind = |kind| keys.iter().filter(move |key| key.kind() == kind);
        if of_kind(Kind::NODE).next().is_some() {
            process
                .node
                .handle_removed(&definitions.nodes.removed(), now);
            let own = definitions
                .nodes
                .modes()
                .remove(&process.id)
                .unwrap_or_default();
            if !process.stops {
                process.node.set_mode(own.mode, own.keeps_bound);
            }
        }

        if !changed.is_empty() || of_kind(Kind::SOURCE).next().is_some() {
            let sources = definitions.sources.iter();
            process.sources = sources
                .map(|(name, entry)| (name.clone(), Source::clone(&entry.value)))
                .collect();
            process.node.handle_changed(changed, now);
            process.update_sources();
        }

        let mut schedules = Vec::new();
        for name in of_kind(Kind::RUNS).filter_map(|key| key.name().parse::<SourceName>().ok()) {
            process.invalidate_run_history(name.clone());
            if process.schedule_workers.contains_key(&name) {
                schedules.push(name);
            }
        }
        for name in schedules {
            self.later(host, now.mono, SimTask::ScheduleTick(name));
        }
    }

    // ---- instances ----

    /// Ends what is left of the previous run of a container that starts again. The daemon's instance
    /// worker likewise keeps one run from ending the next.
    pub fn end_previous_run(&mut self, host: Host, id: &InstanceId) {
        self.instance_gone(host, id);
        self.net.cancel(|message| {
            let Message::SimTask(_, task) = message else {
                return false;
            };
            matches!(&**task,
                SimTask::InstanceStopped(other, _)
                | SimTask::InstanceExit(other, _)
                | SimTask::Runtime(_,
                    ActivationInput::Started(other, ..)
                    | ActivationInput::Ready(other)
                    | ActivationInput::Stopped(other, _)
                    | ActivationInput::StartFailed { id: other, .. }
                    | ActivationInput::Exited { id: other, .. }
                ) if other == id)
        });
    }

    pub fn record_start(&mut self, host: Host, instance: Instance) {
        self.count_cold(host, &instance.component);
        let name = &instance.component;
        self.check_start(host, &instance.id);
        self.check_fencing(host, name);
        self.write_volume(host, name);

        if instance.strict {
            let others = self
                .machines
                .iter()
                .enumerate()
                .flat_map(|(at, machine)| machine.instances.values().map(move |i| (at, i)));
            if let Some((at, other)) = others.clone().find(|(_, other)| other.component == *name) {
                let text = format!(
                    "{} starts on host {host} while {} runs on host {at}",
                    instance.id, other.id
                );
                return self.fail("there are never two of a strict singleton", text);
            }
        }

        let machine = &mut self.machines[host];
        machine.instances.insert(instance.id.clone(), instance);
        let used: u64 = machine
            .instances
            .values()
            .map(|instance| instance.memory)
            .sum();
        let capacity = machine.memory;
        if used > capacity {
            self.fail(
                "instances never reserve more memory than there is",
                format!("{used} of {capacity} on host {host}"),
            );
        }
    }

    pub fn forget_memory(&mut self, host: Host, id: &InstanceId) {
        if let Some(instance) = self.machines[host].instances.get_mut(id) {
            instance.memory = 0;
        }
    }

    /// Whether an instance handles a request, or has an open WebSocket.
    fn is_in_use(&self, host: Host, id: &InstanceId) -> bool {
        let machine = &self.machines[host];
        let flights = machine.flights.values().filter(|flight| flight.runs);
        let websockets = machine.websockets.iter().map(|websocket| &websocket.permit);
        let mut permits = flights.map(|flight| &flight.permit).chain(websockets);
        permits.any(|permit| permit.endpoint.instance == *id)
    }

    pub fn set_frozen(&mut self, host: Host, id: &InstanceId, is_frozen: bool) {
        if is_frozen && self.is_in_use(host, id) {
            self.fail(
                "what is in use is not frozen",
                format!("{id} on host {host}"),
            );
        }

        if let Some(instance) = self.machines[host].instances.get_mut(id) {
            instance.is_frozen = is_frozen;
            instance.idle_thaws += u32::from(!is_frozen);
            if instance.idle_thaws > IDLE_THAWS_MAX {
                self.fail(
                    "nothing is woken for nothing",
                    format!("{id} on host {host}, {IDLE_THAWS_MAX} times"),
                );
            }
        }
    }

    /// Called when the runtime is told to stop an instance.
    pub fn check_stop(&mut self, host: Host, name: &ComponentName, id: &InstanceId) {
        let machine = &self.machines[host];
        let is_used = self.is_in_use(host, id);

        // Some instances may be stopped while in use: strict singletons, and jobs whose component
        // was deleted or that an operator terminated.
        let is_ended = |process: &Process| {
            let component = process.components.component(name);
            component
                .is_none_or(|(component, _)| component.overrides != OperatorOverrides::default())
        };
        let may_stop = machine.instances.get(id).is_none_or(|instance| {
            instance.strict
                || instance.kind == ComponentKind::Job
                    && machine.process.as_ref().is_none_or(is_ended)
        }) || machine.process.as_ref().is_none_or(|process| process.stops);

        if is_used && !may_stop {
            self.fail(
                "what is in use is not stopped",
                format!("{id} of {name} on host {host}"),
            );
        }
    }

    /// Schedules the exit of an instance that the current process is stopping.
    pub fn ends_at(&mut self, host: Host, at: Mono, id: &InstanceId) {
        let by = self.process(host).map(|process| process.start);
        let gone = SimTask::InstanceStopped(id.clone(), by);
        self.net
            .later(host, at, Message::SimTask(None, gone.into()));
    }

    /// Removes an instance and aborts its requests.
    pub fn instance_gone(&mut self, host: Host, id: &InstanceId) {
        if self.machines[host].instances.remove(id).is_some() {
            self.write_volume(host, &id.component());
            self.abort_requests(host, id);
        }
    }

    /// Simulates an instance that exits by itself.
    pub fn instance_exits(&mut self, host: Host, id: &InstanceId, is_success: bool) {
        let result = Some((is_success, self.net.now()));
        let is_present = self.machines[host].instances.contains_key(id);
        let mut jobs = self.jobs.values_mut();
        if let Some(job) = jobs.find(|job| is_present && job.instance == *id) {
            job.result = result;
        }

        if !is_success && let Some(instance) = self.machines[host].instances.get(id) {
            *self.crashes.entry(instance.version.clone()).or_default() += 1;
            self.maintenance.record_crash(id, self.net.now());
        }

        self.instance_gone(host, id);
        let input = ActivationInput::Exited {
            id: id.clone(),
            how: "ended".into(),
            is_success,
            log: Vec::new(),
        };
        self.later(
            host,
            self.net.now(),
            SimTask::Runtime(id.component(), input),
        );
    }

    /// Kills a strict singleton whose lease has expired, as the fencing watchdog does.
    pub fn fence_singleton(&mut self, host: Host, name: &ComponentName) {
        let now = self.net.now();
        if self.machines[host]
            .permits
            .get(name)
            .is_some_and(|until| *until <= now)
        {
            let of = |id: &&InstanceId| id.component() == *name;
            let ids: Vec<InstanceId> = self.machines[host]
                .instances
                .keys()
                .filter(of)
                .cloned()
                .collect();
            for id in ids {
                self.coverage.note("ended by its guard");
                self.instance_exits(host, &id, false);
            }
        }
    }

    /// Reports the instances that the previous process left behind.
    pub fn adopt(&mut self, host: Host) {
        let now = self.now(host);
        let found = self.machines[host].instances.values();
        let found = found.map(|instance| {
            let input = ActivationInput::Found {
                id: instance.id.clone(),
                fingerprint: instance.version.clone(),
                address: ([127, 0, 0, 1], 1).into(),
                handle: "1".into(),
                frozen: instance.is_frozen,
                started_at: None,
                used_until: Mono(0),
            };
            (instance.id.clone(), input)
        });
        let found: Vec<_> = found.collect();

        self.coverage.count("instances adopted", found.len() as u64);
        if let Some(process) = self.process(host) {
            found
                .iter()
                .for_each(|(_, input)| process.sleep.record(input));
            process.node.adopt(found, now);
        }
    }

    // ---- membership ----

    /// Checks that a peer declared down was neither healthy nor gracefully departed.
    pub fn check_down_event(&mut self, by: Host, peer: Peer) {
        let now = self.net.now();
        self.last_down = now;
        let subject = self.at[&peer.node];

        // Skip duplicate down events from a recently resumed node: it replays those declared during
        // its pause, which were already checked.
        let has_resumed =
            (self.machines[by].resumed).is_some_and(|at| now.since(at) < REJOIN_GRACE);
        if !self.declared_down.contains(&peer) {
            self.declared_down.push(peer);
        } else if has_resumed {
            return;
        }

        let machine = &self.machines[subject];
        let is_healthy = machine
            .healthy_since
            .is_some_and(|since| now.since(since) > REJOIN_GRACE);
        let is_this = machine
            .process
            .as_ref()
            .is_some_and(|process| *process.node.membership().me() == peer && !process.stops);

        // Failure detection must be accurate only without partitions, at up to 10 % loss and 20 ms
        // delay. `--scenario churn` measures worse networks.
        let is_checkable =
            !self.is_partitioned && self.air.loss <= 100 && self.air.slowest_us <= 20_000;
        // Count fault-free time from the end of the host's last pause if that pause extended into
        // the recovery phase.
        let healed_at = self.healed_at.max(machine.resumed.unwrap_or_default());
        let is_fault_free = now.since(healed_at) > SUSPICION_GRACE;
        // A node that leaves right after a pause may have been declared down during the pause.
        let was_paused = machine
            .resumed
            .is_some_and(|at| now.since(at) < REJOIN_GRACE);

        // Two hosts behind NAT communicate only through a host that both can reach.
        let is_behind = |host: &Host| self.script.mix.behind_routers.contains(host);
        let both_behind_nat = is_behind(&by) && is_behind(&subject);
        let has_route = !both_behind_nat
            || self.machines.iter().enumerate().any(|(host, third)| {
                let is_healthy = third
                    .healthy_since
                    .is_some_and(|since| now.since(since) > REJOIN_GRACE);
                !is_behind(&host) && third.paused.is_none() && is_healthy
            });

        if is_this
            && is_checkable
            && has_route
            && machine.paused.is_none()
            && (is_healthy || is_fault_free)
        {
            self.fail(
                "nobody healthy is taken for dead",
                format!("host {subject} by host {by}"),
            );
        }

        let propagation_delay = if both_behind_nat {
            VIEW_SYNC_DELAY
        } else {
            Duration::ZERO
        };
        let left_gracefully = self
            .graceful_leaves
            .get(&(peer.node, peer.start))
            .is_some_and(|at| (propagation_delay..REJOIN_GRACE).contains(&now.since(*at)));
        let is_observer_healthy = self.machines[by]
            .healthy_since
            .is_some_and(|since| now.since(since) > REJOIN_GRACE);

        if left_gracefully
            && is_checkable
            && self.air.loss == 0
            && is_observer_healthy
            && !was_paused
        {
            self.fail(
                "a goodbye is no death",
                format!("that of host {subject}, for host {by}"),
            );
        }
    }

    /// Checks on partition takeover that a reachable previous owner has finished stopping.
    pub fn check_takeover(&mut self, by: Host, source: &SourceName) {
        let now = self.net.now();
        let is_healthy = |host: Host| {
            self.machines[host]
                .healthy_since
                .is_some_and(|since| now.since(since) > REJOIN_GRACE)
        };

        let leaves = |process: &Process| {
            // Exempt a node that has already left: after the drain timeout it leaves regardless of
            // in-flight work.
            if self
                .graceful_leaves
                .contains_key(&(process.id, process.start))
            {
                return false;
            }
            let fires = process
                .schedule_workers
                .get(source)
                .is_some_and(|schedule| schedule.worker.is_leaving());
            fires
                || process
                    .pollers
                    .get(source)
                    .is_some_and(|poller| poller.is_stopping)
        };

        let others = (0..self.machines.len()).filter(|other| *other != by && is_healthy(*other));
        let last = others
            .into_iter()
            .find(|other| self.machines[*other].process.as_ref().is_some_and(leaves));
        if let Some(last) =
            last.filter(|_| !self.is_partitioned && self.air.loss <= 100 && is_healthy(by))
        {
            let text = format!("{source} by host {by} while host {last} finishes");
            self.fail(
                "a partition is taken over when its last holder has released it",
                text,
            );
        }
    }
}
