//! Checks the project that sleeps and wakes as one. The checks rely on the requests, the definitions
//! and the runtime's reports that each daemon got, and never on the state of its gate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_activation::{ActivationInput, Purpose};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, WAKE_TIMEOUT};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failure::Failure;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_node::ComponentDefinitions as _;
use maelstrom_node::sleep::SleepPhase;

use super::checks::PROBE_TIMEOUT;
use super::faults::component;
use super::process::Process;
use super::project::project;
use super::request::{Request, RequestKind, RequestOutcome};
use super::script::{ProjectFault, ScriptAction};
use super::simulation::{SimTask, Simulation};
use crate::net::Host;

/// What a node logs when it begins to stop an instance for its project's sleep.
pub const STOPS_FOR_SLEEP: &str = "draining: its project sleeps on this node";

/// Time within which an unused project must be gone. Covers a wake that times out, and then the
/// autoscaler's demand window.
const SLEEP_TIMEOUT: Duration = Duration::from_secs(120);

const ONLY_USE_WAKES: &str = "probes and own calls never wake a project";

/// Who sent a request, as seen from the project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    Outside,
    Probe,
    Member,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Starting,
    Ready,
    /// Stopping for sleep.
    Leaving,
}

/// What one daemon process must know about the project.
#[derive(Debug, Default)]
pub struct SleepOracle {
    /// The instances of all components, until the runtime reports their end.
    instances: BTreeMap<InstanceId, Stage>,
    /// The components whose instance has failed, until another is ready. A wake need not await them.
    failed: BTreeSet<ComponentName>,
    /// Whether a member belongs on this node.
    is_home: bool,
    /// Whether requests from outside may be delivered.
    is_open: bool,
    /// Arrival of the first request from outside that has queued since the last delivery.
    asked: Option<Mono>,
}

impl SleepOracle {
    /// Records a report of the runtime.
    pub fn record(&mut self, input: &ActivationInput) {
        if let ActivationInput::Exited { id, .. }
        | ActivationInput::StartFailed { id, .. }
        | ActivationInput::NoRuntime(id, ..) = input
            && !self.is_leaving(id)
        {
            self.failed.insert(id.component());
        }

        if let ActivationInput::Found { id, .. } = input {
            self.instances.insert(id.clone(), Stage::Ready);
        } else if let ActivationInput::Ready(id) = input
            && let Some(stage @ Stage::Starting) = self.instances.get_mut(id)
        {
            *stage = Stage::Ready;
            self.failed.remove(&id.component());
        } else if let ActivationInput::Stopped(id, _)
        | ActivationInput::Completed(id)
        | ActivationInput::Exited { id, .. }
        | ActivationInput::StartFailed { id, .. } = input
        {
            self.instances.remove(id);
        }
    }

    fn stages<'a>(&'a self, name: &'a ComponentName) -> impl Iterator<Item = Stage> + 'a {
        let own = self
            .instances
            .iter()
            .filter(|(id, _)| id.component() == *name);
        own.map(|(_, stage)| *stage)
    }

    fn is_leaving(&self, id: &InstanceId) -> bool {
        matches!(self.instances.get(id), Some(Stage::Leaving))
    }
}

impl Process {
    /// Whether a component is a member of the project, and belongs on this node.
    fn hosts(&self, name: &ComponentName) -> bool {
        self.components.component(name).is_some_and(|(member, _)| {
            let home = member.home.as_ref();
            member.sleeps_with_project() && home.is_some_and(|home| home.node == self.id)
        })
    }

    /// A drain stops the project at a moment of the node's choosing, even if it is in use.
    pub fn is_drained(&self) -> bool {
        let status = self.node.view().status();
        let info = status.nodes.get(&self.id);
        info.is_some_and(|info| info.mode == NodeMode::Draining)
    }

    /// A member with a minimum that has no ready instance, and has not failed.
    fn unready_member(&self) -> Option<ComponentName> {
        let all = self.components.all();
        let kept = all.values().map(|(it, _)| it);
        let kept = kept.filter(|it| it.min_instances > 0 && !it.overrides.is_stopped);
        let kept: Vec<_> = kept.map(|it| it.name.clone()).collect();
        drop(all);

        kept.into_iter().find(|name| {
            self.hosts(name)
                && !self.sleep.failed.contains(name)
                && !self.sleep.stages(name).any(|stage| stage == Stage::Ready)
        })
    }
}

impl Simulation {
    /// The members of the project that sleeps, with their `sleep_tier`.
    pub fn tiers(&self) -> impl Iterator<Item = (ComponentName, u8)> + '_ {
        let profiles = self.script.mix.components.iter().enumerate();
        profiles.filter_map(|(index, it)| it.sleep_tier.map(|tier| (component(index), tier)))
    }

    fn tier(&self, name: &ComponentName) -> Option<u8> {
        self.profile(name)?.sleep_tier
    }

    // ---- script steps ----

    /// The host that `host` takes for the project's, or itself if it knows none.
    pub fn project_host(&self, host: Host) -> Host {
        let process = self.machines[host].process.as_ref();
        let node = process.and_then(|process| process.definitions.project_nodes.node(&project()));
        node.map_or(host, |node| self.at[&node])
    }

    pub fn hit_project(&mut self, by: Host, fault: ProjectFault, ms: u64) {
        let host = self.project_host(by);
        self.act(&match fault {
            ProjectFault::Power => ScriptAction::Power { host, back_ms: ms },
            ProjectFault::Kill => ScriptAction::Kill { host, back_ms: ms },
            ProjectFault::Stop => ScriptAction::Stop { host, back_ms: ms },
            ProjectFault::Pause => ScriptAction::Pause { host, ms },
            ProjectFault::Split => ScriptAction::Split {
                side: vec![host],
                one_way: false,
            },
            ProjectFault::Drain => ScriptAction::Drain { host: by, of: host },
        });
    }

    /// Sends one POST through a host whose daemon runs, and returns its ID.
    pub fn send_request(
        &mut self,
        host: Host,
        index: usize,
        takes_ms: u64,
        sender: Sender,
    ) -> Option<u64> {
        let machine = &self.machines[host];
        if machine.process.is_none() || machine.paused.is_some() {
            return None;
        }

        let takes = Duration::from_millis(takes_ms);
        let kind = RequestKind::Client { once: true };
        let mut request = self.new_request(host, component(index), takes, kind);
        request.sender = sender;
        let id = request.id;
        self.oracle.record_request(&request);
        self.later(host, self.net.now(), SimTask::RequestArrival(request));
        Some(id)
    }

    /// Counts a request as use of the project on this node, as the proxy does.
    pub fn begin_use(&mut self, host: Host, request: &mut Request) {
        let Some(process) = self.process(host) else {
            return;
        };
        let Some((component, _)) = process.components.component(&request.component) else {
            request.purpose = Purpose::Own;
            return;
        };

        request.purpose = match request.sender {
            Sender::Outside => Purpose::using(&component, || "a request".to_owned()),
            Sender::Probe => Purpose::Probe,
            Sender::Member => Purpose::Own,
        };

        let endpoints = process.endpoint_sets.get(&request.component);
        request.project_use = request.purpose.begin(&endpoints);
    }

    // ---- safety ----

    /// Notes what a node may conclude from its inputs. Call before it settles.
    pub fn observe_project(&mut self, host: Host) {
        let members: Vec<_> = self.tiers().map(|(name, _)| name).collect();
        let Some(process) = self.process(host).filter(|_| !members.is_empty()) else {
            return;
        };

        let is_home = members.iter().any(|name| process.hosts(name));
        let was_home = std::mem::replace(&mut process.sleep.is_home, is_home);
        let has_instances = (members.iter()).any(|name| process.sleep.stages(name).count() > 0);
        if is_home != was_home {
            process.sleep.is_open = is_home && has_instances;
        }

        let has_woken = process.sleep.asked.is_some() && process.unready_member().is_none();
        process.sleep.is_open |= is_home && (has_woken || process.is_drained());

        if is_home != was_home && has_instances {
            self.coverage.note(if is_home {
                "project adopted awake"
            } else {
                "project moved while awake"
            });
        }
    }

    pub fn project_event(&mut self, host: Host, kind: EventKind, text: &str) {
        self.note(host, || format!("project {kind:?}: {text}"));
        if kind == EventKind::Asleep {
            self.coverage.note("project slept");
        } else if kind == EventKind::Awake {
            self.coverage.note("project woke");
        }
    }

    pub fn record_wait(&mut self, host: Host, request: &Request) {
        let now = self.net.now();
        if self.is_use(request)
            && let Some(process) = self.process(host)
        {
            process.sleep.asked.get_or_insert(now);
        }
    }

    fn is_use(&self, request: &Request) -> bool {
        request.sender == Sender::Outside && self.tier(&request.component).is_some()
    }

    /// Checks that a member starts only if the project is awake, or has been asked to wake.
    pub fn check_start(&mut self, host: Host, id: &InstanceId) {
        let Some(process) = self.process(host) else {
            return;
        };

        let is_hosted = process.hosts(&id.component());
        let sleep = &mut process.sleep;
        sleep.instances.insert(id.clone(), Stage::Starting);
        if !is_hosted || sleep.is_open {
            return;
        }

        if sleep.asked.is_none() {
            self.fail(ONLY_USE_WAKES, format!("{id} starts on host {host}"));
        } else if sleep.instances.keys().any(|id| sleep.is_leaving(id)) {
            self.coverage.note("project woke while stopping");
        }
    }

    /// Checks that a request from outside gets a permit only once the project has woken.
    pub fn check_delivery(&mut self, host: Host, request: &Request) {
        let now = self.net.now();
        let Some(process) = self.process(host) else {
            return;
        };
        if request.sender == Sender::Member || !process.hosts(&request.component) {
            return;
        }

        let asked = process.sleep.asked.take();
        process.sleep.is_open |= asked.is_some_and(|since| now.since(since) >= WAKE_TIMEOUT);
        if !process.sleep.is_open {
            let unready = process.unready_member();
            let text = format!("request {} on host {host}, before {unready:?}", request.id);
            self.fail("a wake serves nobody until all members are ready", text);
        }
    }

    pub fn check_rejection(&mut self, host: Host, request: &Request, failure: &Failure) {
        if !failure.is_healthy_sleep() {
            return;
        }
        match request.sender {
            Sender::Probe => self.coverage.note("probe answered asleep"),
            Sender::Member => self.coverage.note("own call refused asleep"),
            Sender::Outside => self.fail(
                "a request from outside wakes its project",
                format!("request {} on host {host}: {failure}", request.id),
            ),
        }
    }

    /// Checks that the project is not in use, and that the instance's dependents have exited.
    pub fn check_stop_for_sleep(&mut self, host: Host, id: &InstanceId) {
        self.check_unused(host, id);
        self.check_stop_order(host, id);

        let mut waiting = self.machines[host].waiting.values();
        let is_asked = waiting.any(|request| self.is_use(request));
        let Some(process) = self.process(host) else {
            return;
        };

        (process.sleep.instances).insert(id.clone(), Stage::Leaving);
        if process.hosts(&id.component()) {
            process.sleep.is_open = false;
            process.sleep.asked.take_if(|_| !is_asked);
        }
    }

    fn check_unused(&mut self, host: Host, id: &InstanceId) {
        let machine = &self.machines[host];
        let Some(process) = &machine.process else {
            return;
        };
        if !process.hosts(&id.component()) || process.is_drained() {
            return;
        }

        let flights = machine.flights.values();
        let flights = flights.map(|flight| (flight.request.sender, &flight.permit));
        let websockets = machine.websockets.iter().map(|it| (it.sender, &it.permit));
        let has_own_connection = websockets.clone().any(|(it, _)| it == Sender::Member);
        let used = flights.chain(websockets).find(|(sender, permit)| {
            // An instance that was leaving because the project moved may outlast its return.
            let instance = &permit.endpoint.instance;
            let stays = process.hosts(&instance.component()) && !process.sleep.is_leaving(instance);
            *sender == Sender::Outside && stays
        });

        if let Some((_, permit)) = used {
            let used = &permit.endpoint.instance;
            let text = format!("{id} stops on host {host} while {used} is in use");
            self.fail("a project in use does not sleep", text);
        } else if has_own_connection {
            self.coverage
                .note("project slept with its own connection open");
        }
    }

    fn check_stop_order(&mut self, host: Host, id: &InstanceId) {
        let machine = &self.machines[host];
        let Some(process) = &machine.process else {
            return;
        };

        let name = id.component();
        let tier = self.tier(&name);
        let dependent = machine.instances.values().find(|other| {
            let is_defined = process.components.component(&other.component).is_some();
            // A member that has moved ahead of the others cannot wait for them.
            let stays = process.hosts(&other.component) && !process.hosts(&name);
            self.tier(&other.component) > tier && is_defined && !stays
        });

        if let Some(dependent) = dependent {
            let text = format!("{id} stops on host {host} while {} runs", dependent.id);
            self.fail("a dependency sleeps after its dependents", text);
        } else if tier == Some(0) {
            self.coverage
                .note("dependency stopped after its dependents");
        }
    }

    // ---- after the faults ----

    /// Checks that the project falls asleep, sleeps through probes and its own calls, and serves a
    /// request through a random host.
    pub fn check_sleep_and_wake(&mut self) {
        if self.tiers().next().is_none() {
            return;
        }

        self.run_while(SLEEP_TIMEOUT, |sim| sim.check_asleep().is_err());
        if let Err(text) = self.check_asleep() {
            return self.fail("an unused project sleeps and leaves nothing behind", text);
        }

        let Some((index, service)) = self.project_service() else {
            return;
        };
        for host in 0..self.machines.len() {
            self.send_request(host, index, 5, Sender::Probe);
            self.send_request(host, index, 5, Sender::Member);
        }
        self.run_while(PROBE_TIMEOUT, |sim| !sim.oracle.open.is_empty());
        if let Err(text) = self.check_asleep() {
            return self.fail(ONLY_USE_WAKES, text);
        }

        let host = self.rng.below(self.machines.len() as u64) as Host;
        let Some(id) = self.send_request(host, index, 5, Sender::Outside) else {
            return;
        };
        self.oracle.probes.insert(id, RequestOutcome::Broken);
        self.run_while(PROBE_TIMEOUT, |sim| !sim.oracle.open.is_empty());

        let end = self.oracle.probes.remove(&id);
        let is_served = matches!(end, Some(RequestOutcome::Responded { is_good: true, .. }));
        if !is_served && !self.lacks_memory_to_serve(&service) {
            let text = format!(
                "request {id} for {} through host {host}: {end:?}",
                service.name
            );
            self.fail("a request through any node wakes its project", text);
        } else if let Err(text) = self.check_project() {
            self.fail("a project wakes on one host", text);
        }
    }

    fn run_while(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) {
        let end = self.net.now().after(limit);
        while self.failure.is_none() && self.net.now() < end && condition(self) {
            self.run_until(self.net.now().after(Duration::from_millis(200)));
        }
    }

    /// The last service of the project that exists and is not stopped, with its index.
    fn project_service(&self) -> Option<(usize, Component)> {
        let process = self.machines[0].process.as_ref()?;
        (0..self.script.mix.components.len())
            .rev()
            .find_map(|index| {
                let (it, _) = process.components.component(&component(index))?;
                let serves = it.kind == Kind::Service && !it.overrides.is_stopped;
                (serves && it.sleeps_with_project()).then(|| (index, Component::clone(&it)))
            })
    }

    /// Checks that no member has an instance or a status row, and that all nodes show the project
    /// as asleep.
    fn check_asleep(&self) -> Result<(), String> {
        for (host, machine) in self.machines.iter().enumerate() {
            let mut instances = machine.instances.values();
            if let Some(instance) = instances.find(|it| self.tier(&it.component).is_some()) {
                return Err(format!("{} runs on host {host}", instance.id));
            }

            let Some(process) = &machine.process else {
                continue;
            };
            for (name, _) in self.tiers() {
                let member = process.components.component(&name);
                let status = process.node.view().status();
                let has_rows =
                    status.loads.contains_key(&name) || status.desired.contains_key(&name);
                let phase = member.map(|(it, _)| status.sleep_status(&it).map(|it| it.phase));
                drop(status);

                if has_rows {
                    return Err(format!("{name} has rows: {}", process.explain(&name)));
                }
                if phase.is_some_and(|phase| !matches!(phase, Some(SleepPhase::Asleep { .. }))) {
                    return Err(format!("host {host} shows {name} as {phase:?}"));
                }
            }
        }
        Ok(())
    }

    /// Whether the project's minimum and an instance of `member` do not fit on the project's node,
    /// next to the other components.
    pub fn lacks_memory_to_serve(&self, member: &Component) -> bool {
        let (Some(home), Some(process)) = (&member.home, &self.machines[0].process) else {
            return false;
        };

        let machine = &self.machines[self.at[&home.node]];
        let others = machine.instances.values();
        let others = others.filter(|it| self.tier(&it.component).is_none());

        let all = process.components.all();
        let members = all.values().map(|(it, _)| it);
        let members = members.filter(|it| it.sleeps_with_project() && !it.overrides.is_stopped);
        let needed = members.map(|it| {
            let count = it.min_instances.max(u32::from(it.name == member.name));
            u64::from(count) * it.memory_reserve
        });

        machine.memory < others.map(|it| it.memory).chain(needed).sum()
    }
}
