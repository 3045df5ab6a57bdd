//! Plans random edits of random projects, executes the plans on a model of a node, and checks the
//! planner's rules after every step. Releases fail, are aborted and lose their driver at any point.

mod host;
mod project;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Wall};

use self::host::{Definitions, Host, Phase, definitions, differs, result};
use self::project::File;
use self::routes::Routes;
use super::*;
use crate::release::{
    DriverState, Health, Observation, Release, ReleaseAction, ReleaseFailure, Stage,
};

const SEEDS: u64 = 1_500;

/// The ticks, of one second each, within which a release must end.
const TICKS_MAX: u64 = 600;

/// The rule that was broken.
type Checked = Result<(), String>;

fn check(holds: bool, rule: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(rule()) }
}

/// The volumes, ports, static addresses and container name of a component.
fn resources(component: &Component) -> BTreeSet<String> {
    let ports = component.workload.published_ports().iter();
    let volumes = component.named_volumes().map(|it| it.source.clone());
    let endpoints = component.endpoints().into_iter();
    let addresses = endpoints.filter_map(|it| Some(it.ipv4_address?.to_string()));
    let name = component.fixed_container_name().map(str::to_owned);
    volumes
        .chain(ports.map(ToString::to_string))
        .chain(addresses)
        .chain(name)
        .collect()
}

struct Scenario {
    rng: Rng,
    facts: Facts,
    request: Request,
    plan: Plan,
    old: Definitions,
    new: Definitions,
    host: Host,
    release: Release,
    driver: DriverState,
    pulls: BTreeMap<ComponentName, Health>,
    routes: Routes,
}

/// Makes a request for some edits of a file, or for those of one service.
fn random_request(rng: &mut Rng) -> (Facts, Request, Routes) {
    let mut file = File::random(rng);
    let mut facts = Facts::default();
    let mut routes = Routes::default();
    if rng.below(10) > 0 {
        routes.before = file.routes();
        facts.deployed = file.services();
    }
    let services = facts.deployed.iter().filter(|(_, service)| !service.runs);
    facts.running = services.map(|(name, _)| name.clone()).collect();
    for _ in 0..=rng.below(5) {
        file.edit(rng);
    }
    if rng.below(3) == 0 {
        file.sabotage(rng);
    }
    let mut request = Request {
        services: file.services(),
        ..Request::default()
    };
    let orphans: BTreeSet<_> = facts
        .deployed
        .keys()
        .filter(|name| !request.services.contains_key(*name))
        .cloned()
        .collect();
    let changed = request.services.iter().find(|(name, new)| {
        facts
            .deployed
            .get(*name)
            .is_some_and(|old| new.replaces(old))
    });
    match (rng.below(8), changed) {
        (0, Some((name, new))) if new.component.workload.published_ports().is_empty() => {
            // A command changes neither the order nor the names of a project.
            let old = &facts.deployed[name];
            let mut new = new.clone();
            new.depends_on.clone_from(&old.depends_on);
            new.component.peers.clone_from(&old.component.peers);
            new.component
                .network_options
                .clone_from(&old.component.network_options);
            request.services = [(name.clone(), new)].into();
            request.scope = Scope::Component;
        }
        (1, _) => {}
        (2, _) if !facts.deployed.is_empty() => {
            let name = facts
                .deployed
                .keys()
                .nth(rng.below(facts.deployed.len() as u64) as usize);
            request = Request {
                scope: Scope::Component,
                removed: name.cloned().into_iter().collect(),
                ..Request::default()
            };
        }
        _ => request.removed = orphans,
    }
    match request.scope {
        Scope::Project => routes.wanted = file.routes(),
        Scope::Component => routes.before.clear(),
    }
    (facts, request, routes)
}

impl Scenario {
    fn new(rng: Rng, facts: Facts, request: Request, plan: Plan, routes: Routes) -> Self {
        let mut new = facts.deployed.clone();
        new.retain(|name, _| !request.removed.contains(name));
        new.extend(request.services.clone());
        for (name, service) in &mut new {
            if plan.restarts.contains_key(name) {
                // The model's fingerprints cover only definitions.
                let labels = &mut service.component.labels;
                labels.insert("restarted".to_owned(), "now".to_owned());
            }
        }
        let old = definitions(&facts.deployed);
        Self {
            release: Release {
                parent: (!old.is_empty()).then_some(1),
                ..Release::new(None, 1, Wall(1), NodeId(1))
            },
            host: Host::running(old.clone(), routes.before.clone()),
            routes,
            new: definitions(&new),
            driver: DriverState::default(),
            pulls: BTreeMap::new(),
            rng,
            facts,
            request,
            plan,
            old,
        }
    }

    fn run(&mut self) -> Checked {
        let aborts_at = (self.rng.below(4) == 0).then(|| self.rng.below(40));
        for tick in 0..TICKS_MAX {
            if aborts_at == Some(tick) && self.release.stage == Stage::Rolling {
                self.abort();
            }
            self.drive(Mono(0).after(Duration::from_secs(tick)))?;
            self.host.tick(&mut self.rng);
            self.check_users()?;
            self.check_urls()?;
            if !self.release.is_open() {
                return self.check_end();
            }
        }
        Err("a release ends".to_owned())
    }

    fn abort(&mut self) {
        let failure = ReleaseFailure::new(None, "aborted");
        if self.release.irreversible(&self.plan).next().is_none() {
            return self.enter(Stage::GoingBack(failure));
        }
        self.release.aborted = Some(failure);
        self.enter(Stage::Rolling);
    }

    fn enter(&mut self, stage: Stage) {
        // The controller terminates the jobs before it rolls back.
        self.host
            .instances
            .retain(|it| it.definition.component.kind != Kind::Job);
        self.release.stage = stage;
        self.routes.checks.clear();
        self.driver = DriverState::default();
    }

    fn goal(&self) -> &Definitions {
        match self.release.stage {
            Stage::Rolling | Stage::Done | Stage::Halted(_) => &self.new,
            Stage::GoingBack(_) | Stage::Failed(_) => &self.old,
        }
    }

    /// Makes one pass of the controller, which may crash after any action.
    fn drive(&mut self, now: Mono) -> Checked {
        let names = self.old.keys().chain(self.new.keys());
        let observations = names
            .map(|name| {
                let mut observed = self.host.observe(name, self.goal());
                observed.pull = self.pulls.get(name).cloned().unwrap_or_default();
                observed.moved_routes = self.moved_routes(name);
                (name.clone(), observed)
            })
            .collect();
        for action in self
            .release
            .next(&self.plan, &observations, &mut self.driver, now)
        {
            self.check_order(&action)?;
            self.execute(action);
            if self.rng.below(15) == 0 {
                self.driver = DriverState::default();
                self.pulls.clear();
                self.routes.checks.clear();
                break;
            }
        }
        Ok(())
    }

    fn execute(&mut self, action: ReleaseAction) {
        match action {
            ReleaseAction::Pull(name) => {
                let has_image = !self.new[&name].lacks_image();
                self.pulls.insert(name, result(has_image));
            }
            ReleaseAction::Snapshot | ReleaseAction::Probe(_) => unreachable!("none is planned"),
            ReleaseAction::CheckRoutes(name) => self.check_routes(name),
            ReleaseAction::Lock => self.release.is_locked = true,
            ReleaseAction::Stop(name) => {
                self.host.stopped.insert(name.clone());
                self.release.stopped.insert(name);
            }
            ReleaseAction::Put(name) => {
                self.follow(&name);
                match self.goal().get(&name).cloned() {
                    Some(definition) => self.host.definitions.insert(name.clone(), definition),
                    None => self.host.definitions.remove(&name),
                };
                self.host.stopped.remove(&name);
                self.release.stopped.remove(&name);
                self.release.put.insert(name);
            }
            ReleaseAction::Started(name) => _ = self.release.started.insert(name),
            ReleaseAction::Run(name) => {
                let job = self.host.definitions[&name].clone();
                if job.lacks_image() {
                    self.host.jobs.insert(name, result(false));
                } else if self.host.of(&name).count() == 0 {
                    self.host.start(job, Phase::Started);
                }
            }
            ReleaseAction::Ran(name) => _ = self.release.ran.insert(name),
            ReleaseAction::Tolerate(name, reason) => {
                _ = self.release.tolerated.insert(name, reason.text)
            }
            ReleaseAction::Route => self.route(),
            ReleaseAction::Enter(stage) => self.enter(stage),
        }
    }

    /// The rules that hold at every instant.
    fn check_users(&self) -> Checked {
        let is_doomed =
            !self.facts.running.is_empty() && self.new.values().any(|it| it.lacks_image());
        check(!(is_doomed && self.host.has_stopped_any), || {
            "nothing stops before its replacement can start".to_owned()
        })?;
        let instances = self.host.instances.iter();
        let endpoints = instances.flat_map(|it| it.definition.component.endpoints());
        let mut networks: BTreeSet<_> = endpoints.map(|it| it.network).collect();
        networks.retain(|network| !network.subnets.is_empty());
        check(networks.len() < 2, || {
            format!("Docker gives the subnet to only one of {networks:?}")
        })?;
        let mut users = BTreeMap::<_, BTreeSet<_>>::new();
        for instance in &self.host.instances {
            let component = &instance.definition.component;
            for resource in resources(component) {
                users.entry(resource).or_default().insert(&component.name);
            }
        }
        // An orphan is in neither file, but may stay where it is.
        for (resource, names) in users {
            let allows = |file: &Definitions| {
                let uses = |it: &std::rc::Rc<host::Definition>| {
                    resources(&it.component).contains(&resource)
                };
                names.iter().all(|name| file.get(*name).is_some_and(uses))
            };
            check(allows(&self.old) || allows(&self.new), || {
                format!("{resource} is used by {names:?}, as in neither file")
            })?;
        }
        Ok(())
    }

    /// The order in which services start and are removed.
    fn check_order(&self, action: &ReleaseAction) -> Checked {
        let is_forward = self.release.stage == Stage::Rolling;
        let (ReleaseAction::Put(name) | ReleaseAction::Run(name) | ReleaseAction::Stop(name)) =
            action
        else {
            return Ok(());
        };
        if is_forward && self.request.removed.contains(name) {
            let mut dependents = self
                .request
                .removed
                .iter()
                .filter(|it| self.facts.deployed[*it].depends_on.contains_key(name));
            return check(dependents.all(|it| self.host.of(it).count() == 0), || {
                format!("{name} stops after its dependents")
            });
        }
        let services = if is_forward {
            &self.request.services
        } else {
            &self.facts.deployed
        };
        // A release that halts leaves nothing stopped, although a dependency may have failed.
        let is_halting = is_forward
            && (self.release.aborted.is_some() || self.host.has_failures())
            && self.release.stopped.contains(name);
        let is_start = !matches!(action, ReleaseAction::Stop(_)) && !is_halting;
        let started = if is_start { services.get(name) } else { None };
        for (other, dependency) in started.into_iter().flat_map(|service| &service.depends_on) {
            let current = self.host.definitions.get(other);
            let is_job = current.is_some_and(|it| it.component.kind == Kind::Job);
            let is_written = !differs(current, self.goal().get(other));
            let holds = match dependency.condition {
                // These follow the service that changes, or stay as they are.
                _ if self.plan.scope == Scope::Component => true,
                _ if is_forward && self.plan.jobs().any(|job| job == other) => {
                    self.release.ran.contains(other)
                }
                _ if is_job || !self.release.put.contains(other) => is_written,
                Condition::Started => is_written && self.host.has_started(other),
                Condition::Ready => {
                    is_written
                        && self
                            .host
                            .current(other)
                            .is_some_and(|it| it.phase == Phase::Ready)
                }
            };
            check(holds, || {
                format!("{name} waits for {other}: {dependency:?}")
            })?;
        }
        Ok(())
    }

    fn check_end(&mut self) -> Checked {
        check(self.host.stopped.is_empty(), || {
            "nothing stays stopped".to_owned()
        })?;
        for name in &self.request.removed {
            let is_left = self.release.stage == Stage::Done && self.host.of(name).count() > 0;
            check(!is_left, || {
                format!("{name} has exited when the release is done")
            })?;
        }
        for name in self.plan.restarts.keys() {
            let is_ready = self
                .host
                .current(name)
                .is_some_and(|it| it.phase == Phase::Ready);
            check(is_ready || self.release.stage != Stage::Done, || {
                format!("{name} has restarted when the release is done")
            })?;
        }
        let is_broken =
            self.new.values().any(|it| it.lacks_image() || it.crashes()) || self.is_misrouted();
        if let Stage::Halted(_) = self.release.stage {
            self.check_halt(is_broken)?;
        } else {
            for name in self.old.keys().chain(self.new.keys()) {
                check(
                    !differs(self.host.definitions.get(name), self.goal().get(name)),
                    || format!("{name} has the definition of the release that is in place"),
                )?;
            }
        }
        if let Stage::Failed(_) = self.release.stage {
            self.check_formats()?;
            for name in self.old.keys() {
                check(
                    self.plan.scope == Scope::Component || self.host.outdated(name).is_empty(),
                    || {
                        format!(
                            "the failed version of {name} has stopped when the release is rolled back"
                        )
                    },
                )?;
            }
        }
        if is_broken && self.release.stage == Stage::Done {
            return check(self.plan.scope == Scope::Component, || {
                "a broken release fails".to_owned()
            });
        }
        for _ in 0..TICKS_MAX / 5 {
            self.host.tick(&mut self.rng);
            self.check_users()?;
            self.check_urls()?;
        }
        self.check_final_urls()?;
        if self.release.stage == Stage::Done {
            self.check_followers()?;
        }
        Ok(())
    }

    fn check_halt(&self, is_broken: bool) -> Checked {
        for name in &self.release.put {
            check(
                !differs(self.host.definitions.get(name), self.new.get(name)),
                || format!("{name} is not reverted alone"),
            )?;
        }
        if self.release.aborted.is_some() {
            return Ok(());
        }
        // Every service that waits for nothing has been deployed.
        let mut free = self
            .plan
            .forward
            .updates
            .iter()
            .filter(|it| it.after.is_empty());
        let is_complete = free.all(|step| {
            !differs(
                self.host.definitions.get(&step.component),
                self.new.get(&step.component),
            )
        });
        let has_upgraded = self
            .old
            .values()
            .flat_map(|it| it.formats())
            .any(|(volume, image)| {
                self.host
                    .formats
                    .iter()
                    .any(|new| new.0 == volume && new.1 != image)
            });
        check(
            (self.old.is_empty() || has_upgraded) && is_broken && is_complete,
            || "only a failed first release or upgrade stays in place".to_owned(),
        )
    }

    /// Checks that a rollback has not put the only writer of a volume back on upgraded files.
    fn check_formats(&self) -> Checked {
        for (volume, image) in &self.host.formats {
            let [old, new] = [&self.old, &self.new].map(|file| {
                let formats = file.values().flat_map(|it| it.formats());
                formats.filter(|it| it.0 == *volume).collect::<Vec<_>>()
            });
            if let ([(_, old)], [_]) = (&old[..], &new[..]) {
                check(old == image, || {
                    format!("{old} does not return to {volume} after {image}")
                })?;
            }
        }
        Ok(())
    }

    /// Checks that the services which another one's change affects have restarted.
    fn check_followers(&self) -> Checked {
        let is_replaced = |name: &ComponentName| {
            let both = self.old.get(name).zip(self.new.get(name));
            both.is_some_and(|(old, new)| old.fingerprint != new.fingerprint)
        };
        let is_same = |name| self.old.contains_key(name) && !is_replaced(name);
        let mut services = self.request.services.clone();
        if self.plan.scope == Scope::Component {
            let others = self.facts.deployed.clone().into_iter();
            services = others.chain(services).collect();
        }
        for (name, service) in &services {
            let Some(instance) = self.host.current(name) else {
                continue;
            };
            for (other, dependency) in &service.depends_on {
                check(
                    !dependency.restart || !is_replaced(other) || !is_same(name),
                    || format!("{name} restarts with {other}"),
                )?;
            }
            let valid = self.host.addresses(&service.component);
            for peer in &service.component.peers {
                let is_stale = instance
                    .cached
                    .get(&peer.name)
                    .zip(valid.get(&peer.name))
                    .is_some_and(|(cached, valid)| !valid.contains(cached));
                check(!is_stale || self.waits_for(&peer.component, name), || {
                    format!("{name} has the current address of {}", peer.name)
                })?;
            }
        }
        Ok(())
    }

    /// Whether `name` depends on `other`, or is a direct service that must itself start after it.
    fn waits_for(&self, name: &ComponentName, other: &ComponentName) -> bool {
        let service = self
            .request
            .services
            .get(name)
            .or_else(|| self.facts.deployed.get(name));
        let declared = service.into_iter().flat_map(|it| it.depends_on.keys());
        let steps = &self.plan.forward.updates;
        let is_direct = self.new[name].component.locality().is_direct();
        let own = steps
            .iter()
            .filter(|step| is_direct && step.component == *name);
        let earlier = own
            .flat_map(|step| &step.after)
            .map(|(index, _)| &steps[*index])
            .filter(|step| step.operation != Operation::Stop);
        let mut all = declared.chain(earlier.map(|step| &step.component).filter(|it| *it != name));
        name == other || all.any(|next| self.waits_for(next, other))
    }
}

/// Runs one scenario, and returns how it ended.
fn simulate(seed: u64) -> &'static str {
    let mut rng = Rng::from_seed(seed);
    let (facts, request, routes) = random_request(&mut rng);
    let plan = match plan(&facts, &request) {
        Ok(plan) => plan,
        Err(Refusal::Orphan { from, .. }) if !request.removed.contains(&from) => return "refused",
        Err(refusal) => panic!("seed {seed}: {refusal}"),
    };
    if request.scope == Scope::Component && !request.removed.is_empty() {
        assert!(
            plan.is_single_edit(),
            "seed {seed}: a removal changes only its service"
        );
        return "removed one";
    }
    let has_handover = plan.forward.components(Operation::Stop).next().is_some();
    let mut scenario = Scenario::new(rng, facts, request, plan, routes);
    if let Err(rule) = scenario.run() {
        let Scenario { release, plan, .. } = scenario;
        panic!("seed {seed}: {rule}\n{release:?}\n{plan:?}");
    }
    match (&scenario.release.stage, has_handover) {
        (Stage::Done, true) => "handed over",
        (Stage::Done, false) if scenario.plan.restarts.is_empty() => "done",
        (Stage::Done, false) => "restarted others",
        (Stage::Halted(_), _) if scenario.old.is_empty() => "halted at first",
        (Stage::Halted(_), _) => "halted after an upgrade",
        (_, true) => "handed back",
        (_, false) => "rolled back",
    }
}

#[test]
fn the_rules_hold_after_every_step_of_random_releases() {
    let outcomes: BTreeSet<_> = (0..SEEDS).map(simulate).collect();
    assert_eq!(outcomes.len(), 9, "some case never occurs: {outcomes:?}");
}

fn service(doc: &serde_json::Value) -> Services {
    let component = Component::parse(&"db".parse().unwrap(), doc).unwrap();
    let service = Service {
        component,
        depends_on: BTreeMap::new(),
        runs: false,
        settings: 0,
    };
    [(service.component.name.clone(), service)].into()
}

#[test]
fn a_plain_put_is_one_edit_unless_its_instance_would_stop_before_a_pull() {
    use serde_json::json;
    for (old, new, is_single_edit) in [
        (json!({"image": "db:1"}), json!({"image": "db:2"}), true),
        (
            json!({"image": "db:1", "volumes": ["a:/a"]}),
            json!({"image": "db:1", "volumes": ["a:/b"]}),
            true,
        ),
        (
            json!({"image": "db:1", "volumes": ["a:/a"]}),
            json!({"image": "db:2", "volumes": ["a:/a"]}),
            false,
        ),
        (
            json!({"image": "db:1", "volumes": ["a:/a"]}),
            json!({"image": "db:1", "volumes": ["a:/a"], "constraints": ["node=n2"]}),
            false,
        ),
    ] {
        let deployed = service(&old);
        let facts = Facts {
            running: deployed.keys().cloned().collect(),
            deployed,
            ..Facts::default()
        };
        let request = Request {
            scope: Scope::Component,
            services: service(&new),
            ..Request::default()
        };
        assert_eq!(
            plan(&facts, &request).unwrap().is_single_edit(),
            is_single_edit,
            "{new}"
        );
    }
}

#[test]
fn what_cannot_start_is_refused_if_it_runs_or_is_awaited() {
    use serde_json::json;
    for (scope, is_running, image, is_refused) in [
        (Scope::Component, true, "db:2", true),
        (Scope::Component, false, "db:2", false),
        (Scope::Project, false, "db:2", true),
        (Scope::Project, true, "db:1", false),
    ] {
        let deployed = service(&json!({"image": "db:1"}));
        let facts = Facts {
            running: if is_running {
                deployed.keys().cloned().collect()
            } else {
                Default::default()
            },
            obstacles: deployed
                .keys()
                .map(|name| (name.clone(), "no node".to_owned()))
                .collect(),
            deployed,
            ..Facts::default()
        };
        let request = Request {
            scope,
            services: service(&json!({"image": image})),
            ..Request::default()
        };
        assert_eq!(
            plan(&facts, &request).is_err(),
            is_refused,
            "{scope:?} {is_running} {image}"
        );
    }
}

#[test]
fn a_deploy_starts_a_stopped_project_and_changed_services_but_no_other() {
    let project = |edited: &str| -> Services {
        let services = ["db", "web"].map(|name| {
            let doc = serde_json::json!({"image": if name == edited { "app:2" } else { "app:1" }});
            let mut service = service(&doc).pop_first().unwrap().1;
            if name == "web" {
                let db = std::mem::replace(&mut service.component.name, name.parse().unwrap());
                service.depends_on.insert(db, Dependency::default());
            }
            (service.component.name.clone(), service)
        });
        services.into()
    };
    let names = |text: &str| {
        text.split_whitespace()
            .map(|it| it.parse().unwrap())
            .collect()
    };
    for (stopped, edited, started) in [
        ("db web", "", Some("db web")),
        ("db", "", Some("")),
        ("db", "db", Some("db")),
        ("web", "db", Some("")),
        ("db", "web", None),
    ] {
        let facts = Facts {
            deployed: project(""),
            stopped: names(stopped),
            ..Facts::default()
        };
        let request = Request {
            services: project(edited),
            ..Request::default()
        };
        let starts = plan(&facts, &request).map(|plan| plan.starts);
        assert_eq!(starts.ok(), started.map(names), "{stopped}, {edited}");
    }
}

#[test]
fn the_uptime_of_a_worker_counts_towards_the_time_that_a_release_must_be_steady() {
    let request = Request {
        services: service(&serde_json::json!({"image": "app", "kind": "worker"})),
        ..Request::default()
    };
    let plan = plan(&Facts::default(), &request).unwrap();
    let name: ComponentName = "db".parse().unwrap();
    let mut release = Release::new(None, 1, Wall(1), NodeId(1));
    release.is_locked = true;
    release.put.insert(name.clone());
    release.started.insert(name.clone());

    for is_ready_by_uptime in [false, true] {
        let mut driver = DriverState::default();
        let mut next = |health, seconds| {
            let observed = Observation {
                has_started: true,
                is_ready_by_uptime,
                health,
                probe: Health::Ready,
                ..Observation::default()
            };
            let now = Mono(0).after(Duration::from_secs(seconds));
            release.next(&plan, &[(name.clone(), observed)].into(), &mut driver, now)
        };

        assert_eq!(next(Health::Pending, 0), []);
        assert_eq!(next(Health::Pending, 4), []);
        let is_over = next(Health::Ready, 5) == [ReleaseAction::Route];
        assert_eq!(is_over, is_ready_by_uptime);
    }
}

/// A project in which `app` waits for the job `migrate`, and restarts with `db`.
fn shop(app: &serde_json::Value, db: &serde_json::Value) -> Services {
    let service = |name: &str, changes: &serde_json::Value, depends_on: &[&str]| {
        let name: ComponentName = name.parse().unwrap();
        let mut doc = serde_json::json!({"image": "app", "kind": "worker"});
        maelstrom_model::component::merge(&mut doc, changes);
        let component = Component::parse(&name, &doc).unwrap();
        let follows = Dependency {
            restart: true,
            ..Dependency::default()
        };
        let depends_on = depends_on.iter().map(|it| (it.parse().unwrap(), follows));
        let service = Service {
            runs: component.kind == Kind::Job,
            component,
            depends_on: depends_on.collect(),
            settings: 0,
        };
        (name, service)
    };
    Services::from([
        service("app", app, &["db", "migrate"]),
        service("db", db, &[]),
        service("migrate", &serde_json::json!({"kind": "job"}), &[]),
    ])
}

#[test]
fn a_new_restart_limit_runs_and_starts_nothing() {
    let same = serde_json::json!({});
    let facts = Facts {
        deployed: shop(&same, &same),
        stopped: ["app".parse().unwrap()].into(),
        ..Facts::default()
    };
    let request = Request {
        services: shop(&serde_json::json!({"restart_limit": "auto"}), &same),
        ..Request::default()
    };

    let plan = plan(&facts, &request).unwrap();
    assert_eq!(plan.jobs().count(), 0);
    assert!(plan.starts.is_empty() && plan.restarts.is_empty());
}

#[test]
fn a_dependent_is_replaced_with_a_changed_service_but_not_with_a_restarted_one() {
    let same = serde_json::json!({});
    let facts = Facts {
        deployed: shop(&same, &same),
        ..Facts::default()
    };
    let changed = serde_json::json!({"labels": {"version": "2"}});
    for (db, is_restart, restarts) in [(&changed, false, 1), (&same, true, 0)] {
        let request = Request {
            services: shop(&same, db),
            is_restart,
            ..Request::default()
        };
        assert_eq!(plan(&facts, &request).unwrap().restarts.len(), restarts);
    }
}
