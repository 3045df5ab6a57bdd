//! Simulates project releases and blob replication under node crashes, partitions and full disks.
//! Each node runs a real `crdt::Registry` and the daemon's release and replica placement logic.
//!
//! Connected nodes exchange all their rows at once, and instances become ready after a short delay.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Wall};
use maelstrom_crdt::{Hlc, Key, Kind, Registry, Row, Version, Write, WritePrecondition};
use maelstrom_deploy::plan::{self, Condition, Dependency, Facts, Plan, Request, Service};
use maelstrom_deploy::release::{
    DriverState, Health, Observation, Project, ProjectResources, Release, ReleaseAction,
    ReleaseFailure, SnapshotState, Stage, restore_points,
};
use maelstrom_model::Component;
use maelstrom_model::blob::Digest;
use maelstrom_placement::Candidate;
use maelstrom_placement::controller::{DEFAULT_BACKOFF, ElectionView, Scope, WorkQueue};
use maelstrom_placement::replicas::under_replication;

const TICK: Duration = Duration::from_millis(200);

/// Number of initial ticks in which faults are injected and releases are started. The remaining
/// ticks allow convergence.
const FAULTY_TICKS: u64 = 200;
const TICKS: u64 = 500;

/// The components, each with its dependency.
const PROJECT: [(&str, Option<&str>); 4] = [
    ("db", None),
    (JOB, Some("db")),
    ("web", Some(JOB)),
    ("proxy", Some("web")),
];
const JOB: &str = "migrate";
const VOLUME: &str = "data";
/// The ID of a snapshot that was taken before its release started the job.
const UNMIGRATED: &str = "unmigrated";
const PROJECT_ROW: Kind = Kind(16);

/// The version of each component.
type Versions = BTreeMap<ComponentName, u64>;

/// The property that was violated.
type Violation = &'static str;

struct Node {
    registry: Registry,
    /// Cache of the merged project row and its version. Without it, parsing dominates the run time.
    parsed: RefCell<Option<(Version, Project)>>,
    /// The side of the network partition that this node is on. Only nodes on the same side can
    /// communicate.
    side: u64,
    down_until: u64,
    /// Tick until which the disk is full, so that the node can neither write nor replicate.
    full_until: u64,
    /// Work queue keyed by release ID and whether it is going back. Each entry also holds the tick at
    /// which the release's job ends.
    queue: WorkQueue<(u64, bool), (DriverState, Option<u64>)>,
}

struct Simulation {
    rng: Rng,
    tick: u64,
    nodes: Vec<Node>,
    /// The target and previous component versions and the plan of each release, by release ID. Entries
    /// are immutable.
    contents: BTreeMap<u64, (Versions, Versions, Plan)>,
    /// IDs of the releases whose migration job has succeeded on some node.
    migrated: BTreeSet<u64>,
    /// Whether the scenario injects faults. Without faults, releases only race with each other, and
    /// their jobs must not overlap.
    has_faults: bool,
    /// Whether releases take a snapshot first.
    has_volume: bool,
    /// The tick at which the job of each release ends.
    jobs: BTreeMap<u64, u64>,
}

fn name(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

fn components() -> BTreeSet<ComponentName> {
    PROJECT
        .iter()
        .map(|(component, _)| name(component))
        .collect()
}

/// Whether this version of the component is simulated as failing, which holds for every eleventh
/// version.
fn is_broken(component: &ComponentName, version: u64) -> bool {
    (version + component.as_str().len() as u64).is_multiple_of(11) && version > 0
}

/// Plans the release of the project from one set of versions to another.
fn plan(before: &Versions, target: &Versions) -> Plan {
    let services = |versions: &Versions| {
        let all = PROJECT.iter().map(|(component, after)| {
            let runs = *component == JOB;
            let component = name(component);
            let kind = if runs { "job" } else { "service" };
            let doc = serde_json::json!({"command": ["app", versions[&component].to_string()], "kind": kind});
            let dependency = Dependency {
                condition: Condition::Ready,
..Dependency::default()
            };
            let service = Service {
                component: Component::parse(&component, &doc).expect("a definition"),
                depends_on: after.iter().map(|other| (name(other), dependency)).collect(),
                runs,
                settings: 0,
            };
            (component, service)
        });
        all.collect()
    };

    let facts = Facts {
        deployed: services(before),
        ..Facts::default()
    };
    let request = Request {
        services: services(target),
        ..Request::default()
    };
    plan::plan(&facts, &request).expect("a plan")
}

fn snapshot(release: &mut Release, is_migrated: bool, tick: u64) {
    let id = if is_migrated { "migrated" } else { UNMIGRATED };
    let state = SnapshotState::Finished {
        at: Wall(tick),
        result: Ok(id.to_owned()),
    };
    release.snapshots.insert(VOLUME.to_owned(), state);
}

impl Node {
    fn project(&self) -> Option<Project> {
        let register = self.registry.get(PROJECT_ROW, "shop")?;
        let version = register.version();
        let mut parsed = self.parsed.borrow_mut();
        if parsed.as_ref().is_none_or(|(known, _)| *known != version) {
            let siblings = register
                .siblings()
                .iter()
                .filter_map(|sibling| serde_json::from_slice(&sibling.row.as_ref()?.bytes).ok());
            *parsed =
                Project::merge(siblings, plan::Scope::Project).map(|project| (version, project));
        }
        parsed.as_ref().map(|(_, project)| project.clone())
    }

    fn lock_holder(&self) -> Option<u64> {
        let project = self
            .project()
            .filter(|project| project.release.next_snapshot().is_none())?;
        Project::lock_holder([((), &project)], &components()).map(|((), holder)| holder.release.id)
    }

    fn versions(&self) -> Versions {
        let version = |component: &str| {
            let row = self.registry.get(Kind::COMPONENT, component)?.winner()?;
            serde_json::from_slice(&row.bytes).ok()
        };
        PROJECT
            .iter()
            .map(|(component, _)| (name(component), version(component).unwrap_or(0)))
            .collect()
    }

    fn write(&mut self, project: &Project, versions: Versions, tick: u64) {
        let write = |kind, name: &str, value: serde_json::Value| Write {
            key: Key::new(kind, name).expect("a key"),
            row: Some(Row {
                format: 1,
                bytes: value.to_string().into(),
            }),
            expect: WritePrecondition::Any,
        };

        let components = versions
            .iter()
            .map(|(name, version)| write(Kind::COMPONENT, name.as_str(), (*version).into()));
        let all = components.chain([write(PROJECT_ROW, "shop", serde_json::json!(project))]);
        self.registry
            .write(all.collect(), Wall(1_790_000_000_000 + tick * 200))
            .expect("written");
    }
}

impl Simulation {
    /// The live nodes that a node reaches, itself included.
    fn reached(&self, index: usize) -> BTreeSet<NodeId> {
        let is_reachable =
            |node: &&Node| node.down_until <= self.tick && node.side == self.nodes[index].side;
        self.nodes
            .iter()
            .filter(is_reachable)
            .map(|node| node.registry.node())
            .collect()
    }

    fn fault(&mut self) {
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        match self.rng.below(40) {
            _ if !self.has_faults => self.begin(at),
            0 => {
                self.nodes[at].down_until = self.tick + self.rng.below(40);
                self.nodes[at].queue = WorkQueue::new(DEFAULT_BACKOFF);
            }
            1 => self
                .nodes
                .iter_mut()
                .for_each(|node| node.side = self.rng.below(2)),
            2 => self.nodes.iter_mut().for_each(|node| node.side = 0),
            3..=5 if self.nodes[at].down_until.max(self.nodes[at].full_until) <= self.tick => {
                self.begin(at)
            }
            6 => self.nodes[at].full_until = self.tick + self.rng.below(40),
            7..=14 if self.nodes[at].down_until.max(self.nodes[at].full_until) <= self.tick => {
                self.abort(at)
            }
            _ => {}
        }
    }

    fn begin(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let project = node.project();
        let before = node.versions();
        if project
            .as_ref()
            .is_some_and(|project| project.release.is_open())
        {
            return;
        }

        let id = self.rng.next_u64();
        let mut target = before.clone();
        target
            .values_mut()
            .filter(|_| self.rng.below(3) > 0)
            .for_each(|version| *version = self.tick + 1);
        let plan = plan(&before, &target);
        self.contents.insert(id, (target, before, plan));

        let mut release = Release::new(project.as_ref(), id, Wall(0), node.registry.node());
        if self.has_volume {
            release
                .snapshots
                .insert(VOLUME.to_owned(), SnapshotState::Pending);
        }

        let project = Project::begin(
            project.as_ref(),
            release,
            ProjectResources {
                components: components(),
                ..ProjectResources::default()
            },
        );
        node.write(&project, Versions::new(), self.tick);
    }

    /// A user, who may talk to any node, aborts an open release.
    fn abort(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let web = name("web");
        if let Some(mut project) = node.project()
            && project.release.stage == Stage::Rolling
            && project.release.parent.is_some()
            && project.release.put.contains(&web)
        {
            project.release.stage = Stage::GoingBack(ReleaseFailure::new(None, "aborted"));
            node.write(&project, Versions::new(), self.tick);
        }
    }

    fn sync(&mut self, to: usize) {
        let from = self.rng.below(self.nodes.len() as u64) as usize;
        if self.nodes[to].full_until <= self.tick && self.reached(to).contains(&NodeId(from as u64))
        {
            let rows = self.nodes[from].registry.registers();
            for (key, register) in rows
                .map(|(key, register)| (key.clone(), register.clone()))
                .collect::<Vec<_>>()
            {
                self.nodes[to].registry.merge(key, register);
            }
        }
    }

    fn drive(&mut self, at: usize) -> Result<(), Violation> {
        let tick = self.tick;
        let now = Mono(0).after(TICK * self.tick as u32);

        let candidate = |id: NodeId| Candidate {
            lacks_disk: tick < self.nodes[id.0 as usize].full_until,
            ..Candidate::new(id)
        };
        let view = ElectionView {
            me: NodeId(at as u64),
            is_stale: false,
            candidates: self.reached(at).into_iter().map(candidate).collect(),
        };

        let is_locking = self.nodes[at]
            .project()
            .is_some_and(|project| project.release.is_open() && !project.release.is_locked);
        let voters = view
            .candidates
            .iter()
            .filter(|node| is_locking && !node.lacks_disk);
        let holders: Vec<_> = voters
            .map(|node| self.nodes[node.id.0 as usize].lock_holder())
            .collect();

        let node = &mut self.nodes[at];
        let open = node.project().filter(|project| project.release.is_open());
        let key = |project: &Project| (project.release.id, project.release.stage != Stage::Rolling);
        node.queue.retain(&open.iter().map(key).collect());
        let Some(mut project) = open else {
            return Ok(());
        };

        let key = key(&project);
        let (id, is_going_back) = key;
        let versions = node.versions();
        let Some((driver, job_ends)) = node.queue.poll(
            &key,
            &Scope::release(id, project.release.driver),
            &view,
            now,
        ) else {
            return Ok(());
        };

        if tick < node.full_until {
            node.queue.handle_failure(&key, now, self.rng.next_u64());
            return Ok(());
        }
        if project.release.driver != view.me {
            project.release.driver = view.me;
            node.write(&project, Versions::new(), tick);
            return Ok(());
        }

        let (target, before, plan) = &self.contents[&id];
        let goal = if is_going_back { before } else { target };
        if is_going_back {
            self.jobs.remove(&id);
        }
        let has_jobs = plan.jobs().next().is_some();

        let observe = |(component, _): &(&str, Option<&str>)| {
            let is_job = *component == JOB;
            let component = name(component);
            let differs = versions[&component] != goal[&component];
            let outcome = if !differs && is_broken(&component, goal[&component]) {
                Health::Failed("it exits".into())
            } else {
                Health::Ready
            };
            let mut observed = Observation {
                differs,
                probe: Health::Ready,
                ..Observation::default()
            };
            if is_job {
                observed.health = Health::Ready;
                if job_ends.is_some_and(|end| tick >= end) {
                    observed.job = outcome;
                }
            } else if tick >= FAULTY_TICKS || self.rng.below(20) > 0 {
                observed.health = outcome;
            }
            (component, observed)
        };
        let observations = PROJECT.iter().map(observe).collect();

        let mut writes = Vec::new();
        for step in project.release.next(plan, &observations, driver, now) {
            let release = &mut project.release;
            let mut written = Versions::new();
            match step {
                ReleaseAction::Snapshot => snapshot(release, self.jobs.contains_key(&id), tick),
                ReleaseAction::Lock if holders.iter().all(|holder| *holder == Some(id)) => {
                    release.is_locked = true
                }
                ReleaseAction::Lock => continue,
                ReleaseAction::Put(component)
                    if component.as_str() == "web"
                        && !is_going_back
                        && has_jobs
                        && !self.migrated.contains(&id) =>
                {
                    return Err("a component is changed after the job before it has run");
                }
                ReleaseAction::Put(component) => {
                    written.insert(component.clone(), goal[&component]);
                    release.put.insert(component);
                }
                ReleaseAction::Run(_) => {
                    let end = job_ends.get_or_insert_with(|| tick + 1 + self.rng.below(10));
                    self.jobs.insert(id, *end);
                    if !self.has_faults && self.jobs.values().filter(|end| tick < **end).count() > 1
                    {
                        return Err("the jobs of two releases never run concurrently");
                    }
                    continue;
                }
                ReleaseAction::Ran(job) => _ = (self.migrated.insert(id), release.ran.insert(job)),
                ReleaseAction::Started(component) => _ = release.started.insert(component),
                ReleaseAction::Tolerate(name, reason) => {
                    _ = release.tolerated.insert(name, reason.text)
                }
                ReleaseAction::Route => driver.is_routed = true,
                ReleaseAction::Enter(stage) => release.stage = stage,
                ReleaseAction::Pull(_)
                | ReleaseAction::Probe(_)
                | ReleaseAction::CheckRoutes(_)
                | ReleaseAction::Stop(_) => {
                    unreachable!("the project has no images, routes or volumes")
                }
            }
            release.generation += u64::from(!written.is_empty());
            writes.push((project.clone(), written));
        }

        for (project, written) in writes {
            node.write(&project, written, tick);
        }
        node.queue.handle_success(&key);
        Ok(())
    }

    /// Checks atomicity and returns whether the last release succeeded, or `None` without one.
    fn check_properties(&self) -> Result<Option<bool>, Violation> {
        let mut result = None;
        for node in &self.nodes {
            let Some(Project { release, .. }) = node.project() else {
                continue;
            };

            let (target, before, _) = &self.contents[&release.id];
            let is_done = release.stage == Stage::Done;
            if release.is_open() {
                return Err("a release ends when the faults are over");
            } else if matches!(release.stage, Stage::Halted(_)) {
                if release.parent.is_some() {
                    return Err("only a first release stays in place when it fails");
                }
            } else if node.versions() != *if is_done { target } else { before } {
                return Err("all components have the definitions of one release");
            } else if restore_points([&release])
                .values()
                .any(|id| *id != UNMIGRATED)
            {
                return Err("the snapshot of a release precedes its migration");
            }
            result = Some(is_done);
        }
        Ok(result)
    }
}

/// Checks that a blob survives nodes being drained, lost and added one at a time, some with full
/// disks.
fn simulate_replication(rng: &mut Rng) -> Result<(), Violation> {
    let digest = Digest(std::array::from_fn(|_| rng.below(256) as u8));
    let mut nodes: BTreeSet<_> = (0..4).map(NodeId).collect();
    let mut holders = BTreeSet::from([NodeId(0)]);
    for added in 4..20 {
        let pick = |rng: &mut Rng, all: &BTreeSet<NodeId>| {
            *all.iter()
                .nth(rng.below(all.len() as u64) as usize)
                .expect("a node")
        };

        let drained = pick(rng, &nodes);
        let full = pick(rng, &nodes);
        nodes.remove(&drained);
        let missing = under_replication(digest, &holders, &nodes);
        holders.extend(
            missing
                .candidates
                .into_iter()
                .filter(|node| *node != full)
                .take(missing.count),
        );

        let lost = pick(rng, &nodes);
        nodes.remove(&lost);
        holders.retain(|node| nodes.contains(node));
        if holders.is_empty() {
            return Err("the loss of one node loses no blob");
        }

        nodes.extend([NodeId(added), NodeId(added + 100)]);
    }
    Ok(())
}

/// Runs one scenario. Returns whether its last release, if any, succeeded.
pub fn simulate(seed: u64) -> Result<Option<bool>, Violation> {
    let mut rng = Rng::from_seed(seed);
    simulate_replication(&mut rng)?;

    let node = |index| Node {
        registry: Registry::restore(NodeId(index), Hlc::default(), []),
        parsed: RefCell::default(),
        side: 0,
        down_until: 0,
        full_until: 0,
        queue: WorkQueue::new(DEFAULT_BACKOFF),
    };
    let nodes = (0..2 + rng.below(4)).map(node).collect();

    let mut sim = Simulation {
        rng,
        tick: 0,
        nodes,
        contents: BTreeMap::new(),
        migrated: BTreeSet::new(),
        has_faults: !seed.is_multiple_of(4),
        has_volume: seed.is_multiple_of(3),
        jobs: BTreeMap::new(),
    };

    while sim.tick < TICKS {
        sim.tick += 1;
        if sim.tick < FAULTY_TICKS {
            sim.fault()
        } else {
            sim.nodes.iter_mut().for_each(|node| node.side = 0)
        }

        for at in 0..sim.nodes.len() {
            if sim.nodes[at].down_until <= sim.tick {
                sim.sync(at);
                sim.drive(at)?;
            }
        }
    }

    sim.check_properties()
}
