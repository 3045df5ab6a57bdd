//! Checks that a start delays no request that another instance could serve, and that an instance
//! keeps serving until its replacement is ready. Both rely on the instances' actual states, and
//! never on what a node has heard of its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_activation::InstanceView;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_model::component::Kind;
use maelstrom_model::instance::InstanceState;

use super::process::Process;
use super::request::Request;
use super::simulation::Simulation;
use crate::net::Host;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Time within which a node must learn that an instance has room, and send a queued request there.
const REDIRECT_TIME: Duration = Duration::from_millis(1_500);

/// What a node logs when it stops an instance in favor of another.
const REPLACED: [&str; 3] = [
    "draining: replaced by the current release",
    "draining: moved to another node",
    "draining: the node is being drained",
];

#[derive(Debug, Default)]
pub struct MaintenanceOracle {
    next_sample: Mono,
    /// Since when a host has been starting an instance of a component while a second host, which may
    /// be the same, has had room.
    room_since: BTreeMap<(ComponentName, Host, Host), Mono>,
    /// The latest crash of each component.
    crashed: BTreeMap<ComponentName, Mono>,
}

impl MaintenanceOracle {
    pub fn record_crash(&mut self, id: &InstanceId, now: Mono) {
        self.crashed.insert(id.component(), now);
    }
}

impl Simulation {
    /// Checks that no request stays queued beside a starting instance while another one has room.
    pub fn check_waiting(&mut self) {
        // Scalability measurements have no steps, and too many nodes to sample.
        let now = self.net.now();
        if now < self.maintenance.next_sample || self.script.steps.is_empty() {
            return;
        }
        self.maintenance.next_sample = now.after(SAMPLE_INTERVAL);

        let before = std::mem::take(&mut self.maintenance.room_since);
        for (name, host) in self.starts() {
            for other in 0..self.machines.len() {
                if self.has_room_for(host, other, &name) {
                    let key = (name.clone(), host, other);
                    let since = before.get(&key).copied().unwrap_or(now);
                    self.maintenance.room_since.insert(key, since);

                    if now.since(since) > REDIRECT_TIME {
                        self.check_queue(host, other, &name);
                    }
                }
            }
        }
    }

    /// Checks that an instance of a service with a minimum makes way only for one that is ready.
    /// `event` is what its node logs about it.
    pub fn check_replaced(&mut self, host: Host, id: &InstanceId, event: &str) {
        let name = id.component();
        let starts_first = self.profile(&name).is_some_and(|it| {
            let is_bound = it.home.is_some() || it.direct || it.sleep_tier.is_some();
            it.kind == Kind::Service && it.min > 0 && !it.strict && !is_bound
        });
        if !starts_first || !REPLACED.contains(&event) {
            return;
        }

        // A node may not know yet that the replacement has just crashed.
        let now = self.net.now();
        let crashed = self.maintenance.crashed.get(&name);
        let has_crashed = crashed.is_some_and(|at| now.since(*at) < REDIRECT_TIME);
        let hosts = 0..self.machines.len();
        let is_sound = |other| self.is_steady(other) && self.are_linked(host, other);
        let has_served = self.machines[host].instances.get(id);
        let has_served = has_served.is_some_and(|it| it.handled > 0 && !it.is_frozen);
        if has_crashed || !has_served || !hosts.clone().all(is_sound) {
            return;
        }

        // A drain also stops an instance that no other node can replace.
        let is_replacement =
            |(starting, on): &(ComponentName, Host)| *starting == name && !self.is_drained(*on);
        let mut states = hosts.flat_map(|other| self.instances_on(other, &name));
        if states.any(|it| matches!(it.state, InstanceState::Ready | InstanceState::Frozen)) {
            self.coverage
                .note("old instance stopped after its replacement was ready");
        } else if self.starts().iter().any(is_replacement) {
            let text = format!("{id} on host {host}: {event}");
            self.fail("an instance serves until its replacement is ready", text);
        }
    }

    fn check_queue(&mut self, host: Host, other: Host, name: &ComponentName) {
        self.coverage.note(if self.is_drained(other) {
            "a draining node had room beside a slow start"
        } else {
            "an instance had room beside a slow start"
        });

        let mut waiting = self.machines[host].waiting.values();
        if let Some(request) =
            waiting.find(|it| it.component == *name && self.is_overdue(it, other))
        {
            let text = format!(
                "request {} for {name} waits on host {host}, and host {other} has room",
                request.id
            );
            self.fail("no request waits for a start while there is room", text);
        }
    }

    /// Whether a queued request should have reached `other` by now.
    fn is_overdue(&self, request: &Request, other: Host) -> bool {
        let ingress = request.ingress.0;

        self.net.now().since(request.sent) > REDIRECT_TIME
            && request.dispatch.instance().is_none()
            && self.may_send(ingress, other, &request.component)
    }

    /// The components that are starting an instance, with their hosts. A job always needs a new one.
    fn starts(&self) -> Vec<(ComponentName, Host)> {
        let mut starts = Vec::new();
        for (host, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else {
                continue;
            };
            for activation in process.node.instances().iter() {
                let component = activation.component();
                let is_starting = |it: InstanceView| it.state == InstanceState::Starting;
                if component.kind != Kind::Job && activation.instances().any(is_starting) {
                    starts.push((component.name.clone(), host));
                }
            }
        }
        starts
    }

    /// Whether `other` has an instance that could at once serve a request that is queued on `host`.
    fn has_room_for(&self, host: Host, other: Host, name: &ComponentName) -> bool {
        let Some(process) = &self.machines[other].process else {
            return false;
        };
        let Some(activation) = process.node.instances().get(name) else {
            return false;
        };

        // A project that wakes serves nobody until all its members are ready.
        let is_waking = activation.component().sleeps_with_project()
            && !process.endpoint_sets.get(name).usage.is_open();
        let has_room = |it: InstanceView| {
            let is_free = it.state == InstanceState::Ready && it.in_flight < it.permits;
            // An outdated instance is never thawed.
            let can_thaw =
                it.state == InstanceState::Frozen && it.fingerprint == activation.fingerprint();
            is_free || can_thaw
        };
        !is_waking && activation.instances().any(has_room) && self.may_send(host, other, name)
    }

    /// Whether no fault keeps `host` from using the instances on `other`. Errors get those ejected.
    fn may_send(&self, host: Host, other: Host, name: &ComponentName) -> bool {
        let Some(process) = &self.machines[host].process else {
            return false;
        };

        let routes = process.node.view().status().routes.of(name);
        let is_ejected = routes
            .iter()
            .any(|(node, route)| *node == self.machines[other].id && route.health.is_ejected());
        self.is_steady(host) && self.is_steady(other) && self.are_linked(host, other) && !is_ejected
    }

    fn is_drained(&self, host: Host) -> bool {
        let process = self.machines[host].process.as_ref();
        process.is_some_and(Process::is_drained)
    }

    fn instances_on(&self, host: Host, name: &ComponentName) -> Vec<InstanceView> {
        let process = self.machines[host].process.as_ref();
        let activation = process.and_then(|process| process.node.instances().get(name));
        activation.map_or_else(Vec::new, |it| it.instances().collect())
    }
}
