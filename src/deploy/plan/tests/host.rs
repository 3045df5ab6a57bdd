//! A model of the registry and of one node, which executes the actions of a release at random speeds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::rc::Rc;

use maelstrom_base::id::ComponentName;
use maelstrom_base::rng::Rng;
use maelstrom_model::component::{Kind, ProjectNetwork, Workload};
use maelstrom_model::{Component, Source};

use super::project::{CRASH, LISTENS, MISSING_IMAGE};
use crate::plan::Services;
use crate::release::{Health, Observation, Presence};

/// A component with the hashes that are too slow to compute in every step.
#[derive(Debug)]
pub(super) struct Definition {
    pub(super) component: Component,
    pub(super) fingerprint: String,
    doc: String,
}

pub(super) type Definitions = BTreeMap<ComponentName, Rc<Definition>>;

pub(super) fn definitions(services: &Services) -> Definitions {
    let all = services.iter().map(|(name, service)| {
        let definition = Definition {
            fingerprint: service.component.fingerprint(None),
            doc: service.component.to_doc().to_string(),
            component: service.component.clone(),
        };
        (name.clone(), Rc::new(definition))
    });
    all.collect()
}

impl Definition {
    pub(super) fn lacks_image(&self) -> bool {
        matches!(&self.component.workload, Workload::Image(it) if it.reference == MISSING_IMAGE)
    }

    /// Its volumes, each with its image.
    pub(super) fn formats(&self) -> Vec<(String, String)> {
        let Workload::Image(image) = &self.component.workload else {
            return Vec::new();
        };
        let volumes = self.component.writable_volumes().into_iter();
        volumes.map(|it| (it, image.reference.clone())).collect()
    }

    pub(super) fn listens_on(&self, port: Option<NonZeroU16>) -> bool {
        self.component.env[LISTENS].parse().ok() == port
    }

    /// Whether its instances listen where a route sends their requests.
    pub(super) fn serves(&self, route: &Source) -> bool {
        self.listens_on(route.port_of(&self.fingerprint))
    }

    pub(super) fn crashes(&self) -> bool {
        self.component.env[CRASH] == "true"
    }
}

pub(super) fn differs(left: Option<&Rc<Definition>>, right: Option<&Rc<Definition>>) -> bool {
    left.map(|it| &it.doc) != right.map(|it| &it.doc)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Started,
    Ready,
    Stopping,
}

#[derive(Debug)]
pub(super) struct Instance {
    pub(super) definition: Rc<Definition>,
    pub(super) phase: Phase,
    /// The fixed addresses that it looked up when it started, by host name.
    pub(super) cached: BTreeMap<String, Address>,
}

pub(super) type Address = (ProjectNetwork, Ipv4Addr);

#[derive(Debug, Default)]
pub(super) struct Host {
    pub(super) definitions: Definitions,
    pub(super) stopped: BTreeSet<ComponentName>,
    pub(super) instances: Vec<Instance>,
    pub(super) routes: Vec<Source>,
    /// The fingerprints that have been started, and those that have failed.
    started: BTreeSet<String>,
    failed: BTreeSet<String>,
    /// The jobs that have ended, with their results.
    pub(super) jobs: BTreeMap<ComponentName, Health>,
    pub(super) has_stopped_any: bool,
    /// The volumes, each with the images that have been ready on it.
    pub(super) formats: BTreeSet<(String, String)>,
}

impl Host {
    /// A host on which all services of `definitions` are ready.
    pub(super) fn running(definitions: Definitions, routes: Vec<Source>) -> Self {
        let mut host = Self {
            routes,
            definitions: definitions.clone(),
            ..Self::default()
        };
        for definition in definitions.into_values() {
            if definition.component.kind != Kind::Job {
                host.start(definition, Phase::Ready);
            }
        }
        host
    }

    pub(super) fn of<'a>(&'a self, name: &'a ComponentName) -> impl Iterator<Item = &'a Instance> {
        let all = self.instances.iter();
        all.filter(move |instance| instance.definition.component.name == *name)
    }

    /// The fixed addresses that `caller` would look up now.
    pub(super) fn addresses(&self, caller: &Component) -> BTreeMap<String, Vec<Address>> {
        let peers = caller.peers.iter().filter_map(|peer| {
            let callee = &self.definitions.get(&peer.component)?.component;
            let shared = callee
                .endpoints()
                .into_iter()
                .filter(|it| caller.project_networks().contains_key(&*it.network.name));
            let number = callee.fixed_host_number();
            let addresses =
                shared.filter_map(|it| Some((it.network.clone(), it.fixed_address(number?))));
            Some((peer.name.clone(), addresses.collect()))
        });
        peers.collect()
    }

    pub(super) fn start(&mut self, definition: Rc<Definition>, phase: Phase) {
        let addresses = self.addresses(&definition.component).into_iter();
        let cached = addresses.filter_map(|(name, mut all)| Some((name, all.pop()?)));
        self.started.insert(definition.fingerprint.clone());
        self.instances.push(Instance {
            definition,
            phase,
            cached: cached.collect(),
        });
    }

    /// Lets some instances and definitions make one step.
    pub(super) fn tick(&mut self, rng: &mut Rng) {
        for mut instance in std::mem::take(&mut self.instances) {
            let definition = Rc::clone(&instance.definition);
            let name = &definition.component.name;
            match instance.phase {
                _ if rng.below(4) > 0 => {}
                Phase::Stopping => continue,
                Phase::Started if definition.component.kind == Kind::Job => {
                    self.jobs
                        .insert(name.clone(), result(!definition.crashes()));
                    continue;
                }
                Phase::Started if definition.crashes() || self.lacks_moved_port(&definition) => {
                    self.failed.insert(definition.fingerprint.clone());
                    continue;
                }
                Phase::Started => {
                    instance.phase = Phase::Ready;
                    self.formats.extend(definition.formats());
                }
                Phase::Ready => {}
            }
            self.instances.push(instance);
        }
        let running = self
            .instances
            .iter()
            .map(|it| &it.definition.component.name);
        let names: BTreeSet<_> = running.chain(self.definitions.keys()).cloned().collect();
        for name in names.iter().filter(|_| rng.below(3) == 0) {
            self.reconcile(name);
        }
    }

    /// The readiness check of a route that has moved.
    fn lacks_moved_port(&self, definition: &Definition) -> bool {
        let own = self.routes.iter();
        let mut own = own.filter(|it| it.component == definition.component.name);
        own.any(|route| !route.former_ports.is_empty() && !definition.serves(route))
    }

    /// Whether a definition has failed although it runs.
    pub(super) fn lacks_only_a_port(&self, definition: &Definition) -> bool {
        self.failed.contains(&definition.fingerprint)
            && !definition.crashes()
            && !definition.lacks_image()
    }

    /// The fingerprints of the live instances that are not of the current definition.
    pub(super) fn outdated(&self, name: &ComponentName) -> BTreeSet<String> {
        let current = self.definitions.get(name).map(|it| &it.fingerprint);
        let live = self.of(name).filter(|it| it.phase != Phase::Stopping);
        let versions = live.map(|it| &it.definition.fingerprint);
        versions
            .filter(|it| Some(*it) != current)
            .cloned()
            .collect()
    }

    /// Does what `activation` does for one component.
    fn reconcile(&mut self, name: &ComponentName) {
        if self.stopped.contains(name) {
            return self.stop(name, None);
        }
        let Some(wanted) = self.definitions.get(name).cloned() else {
            return self.stop(name, None);
        };
        if wanted.component.kind == Kind::Job {
            return;
        }
        let current = self.current(name).map(|instance| instance.phase);
        if wanted.component.stops_first() || current == Some(Phase::Ready) {
            self.stop(name, Some(&wanted.fingerprint));
        }
        if current.is_some() || (wanted.component.stops_first() && self.of(name).count() > 0) {
            return;
        }
        if wanted.lacks_image() {
            self.failed.insert(wanted.fingerprint.clone());
        } else {
            self.start(wanted, Phase::Started);
        }
    }

    /// Stops the instances of a component, except those with the fingerprint `kept`.
    pub(super) fn stop(&mut self, name: &ComponentName, kept: Option<&String>) {
        for instance in &mut self.instances {
            let definition = &instance.definition;
            if definition.component.name == *name && Some(&definition.fingerprint) != kept {
                instance.phase = Phase::Stopping;
                self.has_stopped_any = true;
            }
        }
    }

    /// The live instance of a component's current definition.
    pub(super) fn current<'a>(&'a self, name: &'a ComponentName) -> Option<&'a Instance> {
        let fingerprint = &self.definitions.get(name)?.fingerprint;
        self.of(name).find(|instance| {
            instance.definition.fingerprint == *fingerprint && instance.phase != Phase::Stopping
        })
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failed.is_empty() || self.jobs.values().any(|it| *it != Health::Ready)
    }

    pub(super) fn has_started(&self, name: &ComponentName) -> bool {
        self.definitions
            .get(name)
            .is_some_and(|it| self.started.contains(&it.fingerprint))
    }

    /// Observes a component, for which the release is heading for the state `goal`.
    pub(super) fn observe(&self, name: &ComponentName, goal: &Definitions) -> Observation {
        let current = self.definitions.get(name);
        let is_ready = self.of(name).all(|it| it.phase != Phase::Started)
            && self.of(name).filter(|it| it.phase == Phase::Ready).count() == 1
            && self.current(name).is_some();
        let health = match current {
            Some(it) if it.component.kind == Kind::Job || is_ready => Health::Ready,
            Some(it) if self.failed.contains(&it.fingerprint) => result(false),
            Some(_) | None => Health::Pending,
        };
        let presence = match self.of(name).count() {
            _ if current.is_some() && !self.stopped.contains(name) => Presence::Enabled,
            0 => Presence::Gone,
            _ => Presence::Stopping,
        };
        Observation {
            differs: differs(current, goal.get(name)),
            presence,
            has_started: self.has_started(name),
            is_ready_by_uptime: current.is_some_and(|it| it.component.kind == Kind::Worker),
            health,
            pull: Health::Pending,
            probe: Health::Ready,
            moved_routes: None,
            has_outdated: current.is_some() && !self.outdated(name).is_empty(),
            job: self.jobs.get(name).cloned().unwrap_or_default(),
            only_exits: current.is_some_and(|it| self.failed.contains(&it.fingerprint)),
        }
    }
}

pub(super) fn result(is_success: bool) -> Health {
    if is_success {
        Health::Ready
    } else {
        Health::Failed("it does not work".into())
    }
}
