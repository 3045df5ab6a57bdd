//! Feeds cluster state and node status into the health evaluation of [`maelstrom_observe::health`].

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Mono, Wall};
use maelstrom_deploy::ServicePhase;
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::component::Singleton;
use maelstrom_node::sleep::SleepPhase;
use maelstrom_observe::health::{self, Fault};
use maelstrom_placement::scheduler::needs;

use super::Monitor;
use super::problems::{OpenProblems, problem};
use crate::releases::status::Service;

/// The components that differ from their desired state, each with the time since when.
pub(super) type Faults = BTreeMap<ComponentName, (Mono, Fault)>;

impl Monitor {
    /// Evaluates the components that have a minimum or an enabled event source, or are bound to a
    /// removed node. Nothing is expected of the others, and their definitions stay unparsed.
    pub(super) fn update_faults(&self) {
        let removed = self.context.catalog.removed.borrow().clone();
        let names: BTreeSet<ComponentName> = {
            let definitions = self.context.catalog.read();
            let sources = definitions.sources.values().map(|entry| &entry.value);
            let targets = sources
                .filter(|source| source.enabled)
                .map(|source| &source.component);
            let mut names: BTreeSet<_> =
                definitions.node_bindings.on(&removed).into_iter().collect();
            names.retain(|name| definitions.component(name).is_some());
            names.extend(targets.chain(definitions.kept()).cloned());
            names
        };

        let now = self.context.clock.mono();
        let faults = names
            .into_iter()
            .filter_map(|name| {
                let fault = self.fault(&name).filter(|fault| *fault != Fault::Stopped)?;
                let since = self.faults.lock().get(&name).map_or(now, |known| known.0);
                Some((name, (since, fault)))
            })
            .collect();
        *self.faults.lock() = faults;
    }

    /// The services that have failed and are not restarted, until an operator starts or stops them.
    pub(super) fn final_failures(&self) -> Vec<LocalProblem> {
        let definitions = self.context.catalog.read();
        let unhandled = definitions
            .kept()
            .filter(|name| !definitions.overrides.of(name).is_stopped);
        let problems = unhandled.filter_map(|name| {
            let failure = definitions.final_failure(&definitions.component(name)?.value)?;
            let code = failure.code;
            let text = format!(
                "It exited with code {code}, and its restart policy does not restart it. Run it again with `maelctl start {name}`, or leave it off with `maelctl stop {name}`."
            );
            Some(problem(ProblemKind::Crash, name.as_str(), failure.at, text))
        });
        problems.collect()
    }

    /// Compares a component's desired and actual state.
    pub(super) fn fault(&self, name: &ComponentName) -> Option<Fault> {
        let Some(service) = Service::find(&self.context, name) else {
            return Some(Fault::Missing);
        };
        let component = &service.component;
        let status = service.status(&self.context);
        let (actual, min) = (status.counts.serving, status.min);
        if component.overrides.is_stopped {
            return (status.phase == ServicePhase::Stopped).then_some(Fault::Stopped);
        }
        if let Some(fault) = self.placement_fault(component).filter(|_| actual == 0) {
            return Some(fault);
        }

        let sleep = self.context.view.status().sleep_status(component).cloned();
        let Some(sleep) = sleep.filter(|it| it.phase != SleepPhase::Awake) else {
            return status
                .is_below_minimum()
                .then_some(Fault::BelowMinimum { actual, min });
        };

        // One problem stands for the whole project.
        let is_first = || {
            let definitions = self.context.catalog.read();
            let members = component
                .locality()
                .project()
                .into_iter()
                .flat_map(|project| definitions.colocated_services(project));
            let mut running = members.filter(|it| !it.is_completed() && !it.overrides.is_stopped);
            running.next().is_some_and(|first| first.name == *name)
        };
        sleep.failure.filter(|_| is_first()).map(Fault::WakeFailed)
    }

    fn placement_fault(&self, component: &Component) -> Option<Fault> {
        let placement = self.context.view.placement();
        let needs = needs(component);
        // The placement summary is empty until the first plan.
        placement.candidates().next()?;

        if placement.fits_anywhere(&needs) {
            let lacks_quorum = component.singleton == Singleton::Strict && !placement.has_quorum();
            let missing = lacks_quorum.then(|| self.down_nodes().into_keys().collect::<Vec<_>>());
            return missing.filter(|all| !all.is_empty()).map(Fault::NoQuorum);
        }

        let node = match &component.home {
            Some(binding)
                if self
                    .context
                    .catalog
                    .removed
                    .borrow()
                    .contains(&binding.node) =>
            {
                return Some(Fault::NodeRemoved(binding.name.clone()));
            }
            Some(binding) => Some(self.context.cluster.name_or_id(binding.node)),
            None => component.named_node().map(str::to_owned),
        };

        let down = node.and_then(|node| self.down_nodes().remove_entry(&node));
        Some(match down {
            Some((node, (_, since))) => Fault::NodeDown { node, since },
            None => Fault::Unschedulable(placement.explain_no_fit(&needs)),
        })
    }

    /// Names the limit to raise, if events are queued and no further instance is on its way.
    pub(crate) fn reached_limit(&self, name: &ComponentName) -> Option<String> {
        let status = self.context.view.status();
        let loads = || {
            status
                .loads
                .get(name)
                .into_iter()
                .flat_map(BTreeMap::values)
        };
        if !loads().any(|load| load.min_events > load.permits)
            || loads().any(|load| load.starting > 0 || load.failure.is_some())
        {
            return None;
        }

        let ready: u32 = loads().map(|load| load.ready).sum();
        let desired = status
            .desired
            .get(name)?
            .values()
            .map(|desired| desired.count)
            .max()?;
        drop(status);

        let max = self.context.catalog.definition(name)?.max_instances.get();
        if ready > 0 && (ready >= max || ready < desired) {
            self.scaling_limit(name.as_str())
        } else {
            None
        }
    }

    /// Names the limit to raise for an overloaded component.
    pub(super) fn scaling_limit(&self, name: &str) -> Option<String> {
        let component = self.context.catalog.definition(&name.parse().ok()?)?;
        let is_standalone = self
            .context
            .catalog
            .read()
            .projects
            .containing(&component.name)
            .is_none();

        let placement = self.context.view.placement();
        let needs = needs(&component);
        let status = self.context.view.status();
        let counts = status.nodes.keys().filter_map(|node| {
            let load = status.load(&component.name, *node);
            let count = load.map_or(0, |load| load.ready + load.starting);
            (count > 0 || placement.fits(*node, &needs)?).then_some(count)
        });

        Some(health::scaling_limit(
            &counts.collect::<Vec<_>>(),
            component.min_instances..=component.max_instances.get(),
            component.max_per_node.get(),
            is_standalone.then_some(name),
        ))
    }

    /// The nodes that are down or stopped, by name, each with the time since when.
    pub(super) fn down_nodes(&self) -> BTreeMap<String, (NodeId, Wall)> {
        let members = self.context.cluster.members.load();
        let nodes = members.known.others.iter().chain(members.stopped.keys());
        let down = nodes.filter_map(|node| {
            let since = match members.all.iter().find(|member| member.peer.node == *node) {
                Some(member) if member.state.is_live() => return None,
                Some(member) => self.wall_of(member.since, Clock::wall()),
                None => self.started,
            };
            Some((self.context.cluster.name_or_id(*node), (*node, since)))
        });
        down.collect()
    }

    /// A component's fault, as the cause of problems. A move explains every fault but a lost node or
    /// Docker.
    fn cause(&self, name: &ComponentName, open: &OpenProblems) -> Option<Fault> {
        let fault = self.fault(name);
        if let Some(Fault::NodeDown { .. } | Fault::NodeRemoved(_)) = fault {
            return fault;
        }
        if let Some(node) = self.node_without_docker(name, open) {
            return Some(Fault::DockerDown(node));
        }
        if self.is_moving(name) {
            return Some(Fault::Moving);
        }
        fault
    }

    /// One of the nodes that run a component, or could, if Docker is down on them all.
    fn node_without_docker(&self, name: &ComponentName, open: &OpenProblems) -> Option<String> {
        let component = self.context.catalog.definition(name)?;
        let status = self.context.view.status();
        let mut nodes: Vec<_> = match &component.home {
            Some(binding) => vec![binding.node],
            None => status
                .loads
                .get(name)
                .into_iter()
                .flat_map(BTreeMap::keys)
                .copied()
                .collect(),
        };
        if nodes.is_empty() {
            nodes.extend(status.nodes.keys());
        }

        let mut names: Vec<_> = nodes.into_iter().map(|it| status.node_name(it)).collect();
        let is_down = |node| open.contains_key(&format!("{}/{node}", ProblemKind::Docker));
        if names.iter().all(is_down) {
            names.pop()
        } else {
            None
        }
    }

    /// Whether a move or restore interrupts a component. The direct services of a project move
    /// together.
    fn is_moving(&self, name: &ComponentName) -> bool {
        let Some(component) = self.context.catalog.definition(name) else {
            return false;
        };

        let definitions = self.context.catalog.read();
        let group = match component.locality().project() {
            Some(project) => definitions.colocated_services(project),
            None => vec![component],
        };

        let now = Clock::wall();
        let mut volumes = group.iter().flat_map(|member| member.named_volumes());
        volumes.any(|volume| definitions.volume_moves.is_interrupted(&volume.source, now))
    }

    /// The cause of a component's problem, if it is the component's own node, a move, or the fault
    /// of a declared dependency.
    pub(super) fn root_cause(
        &self,
        component: &ComponentName,
        open: &OpenProblems,
    ) -> Option<(ComponentName, Fault)> {
        if let Some(
            own @ (Fault::NodeDown { .. }
            | Fault::NodeRemoved(_)
            | Fault::DockerDown(_)
            | Fault::Moving),
        ) = self.cause(component, open)
        {
            return Some((component.clone(), own));
        }

        // The services of a project call each other without `uses`.
        let declared = |name: &ComponentName| {
            let definitions = self.context.catalog.read();
            if definitions.projects.containing(name).is_some() {
                return definitions.depends_on(name);
            }
            let entry = definitions.component(name).into_iter();
            let uses = entry.flat_map(|entry| &entry.value.uses);
            uses.map(|used| used.component.clone()).collect()
        };

        let fault = |name: &ComponentName| {
            let has = |kind: ProblemKind| open.contains_key(&format!("{kind}/{name}"));
            self.cause(name, open)
                .filter(|fault| !matches!(fault, Fault::BelowMinimum { actual: 1.., .. }))
                .or_else(|| has(ProblemKind::Overloaded).then_some(Fault::Overloaded))
                .or_else(|| {
                    (has(ProblemKind::Errors) || has(ProblemKind::Unhealthy))
                        .then_some(Fault::Failing)
                })
        };
        health::root_cause(component, declared, fault)
    }
}
