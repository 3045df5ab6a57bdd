//! The release planner: one pure function from the deployed state and a request to ordered steps.
//!
//! Every change to a component or project is planned by [`plan`], and
//! [`Release::next`](crate::release::Release::next) executes the result. The rules are:
//!
//! 1. **Nothing stops before its replacement can start.** New images are pulled first, and a change
//!    that is known to be impossible is refused.
//! 2. **The services that use a volume or a port are a subset of its old users, or of its new ones.**
//!    A service that gives one up stops before another takes it. The same holds for an address, a
//!    container name, and a network whose options change.
//! 3. **The file's order holds,** for starts, restarts and removals.
//!
//! The rollback is the same ordering from the new state to the old one, so it follows the same rules.
//! It covers the whole release, or does not happen at all; see [`Plan::halts`].

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, ONE_OFF_LABEL, Workload};
use serde::{Deserialize, Serialize};

mod effects;
mod order;
#[cfg(test)]
mod tests;

pub use effects::dependencies;
use effects::{handovers, stale_callers};
use order::{Graph, sequence};

/// What a dependent waits for. A job that the release runs is always awaited to its end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = DependencyCondition))]
pub enum Condition {
    /// An instance has been started.
    #[default]
    Started,
    /// The instances have passed their readiness checks.
    Ready,
}

/// An entry of `depends_on`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Dependency {
    pub condition: Condition,
    /// Whether the dependent restarts when the dependency is replaced.
    pub restart: bool,
    /// Whether the dependent starts even if the dependency fails (`required: false`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// A component with what its project says about it.
#[derive(Debug, Clone)]
pub struct Service {
    pub component: Component,
    pub depends_on: BTreeMap<ComponentName, Dependency>,
    /// Whether this is a job that runs when it or a dependent changes.
    pub runs: bool,
    /// A hash of the settings that the project gives it.
    pub settings: u64,
}

pub type Services = BTreeMap<ComponentName, Service>;

/// What the planner knows about the cluster.
#[derive(Debug, Default)]
pub struct Facts {
    /// All services of the affected project, or the one component outside any project.
    pub deployed: Services,
    /// The services that have a serving instance.
    pub running: BTreeSet<ComponentName>,
    /// Whether the release in place has halted.
    pub is_halted: bool,
    /// The services that a halted release has left broken.
    pub failed: BTreeSet<ComponentName>,
    /// The services that an operator has stopped.
    pub stopped: BTreeSet<ComponentName>,
    /// Those among them that a halted release had yet to start.
    pub unstarted: BTreeSet<ComponentName>,
    /// Why a requested or deployed service cannot start.
    pub obstacles: BTreeMap<ComponentName, String>,
    /// The jobs outside `deployed` that a requested service names in `before`.
    pub other_jobs: BTreeSet<ComponentName>,
}

#[derive(Debug, Default)]
pub struct Request {
    pub scope: Scope,
    /// The definitions to apply.
    pub services: Services,
    /// The deployed services to remove.
    pub removed: BTreeSet<ComponentName>,
    /// Whether the definitions are those of an earlier release, whose jobs have already run.
    pub is_rollback: bool,
    /// Whether the services get new instances although they are unchanged. Their dependents do not: the
    /// client restarts those, so that they keep their containers.
    pub is_restart: bool,
    /// Whether the steps are only shown, and so may include some that cannot start now.
    pub is_dry_run: bool,
}

/// What a request covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scope {
    /// The whole file. The release lasts until all changed services have proven to work.
    #[default]
    Project,
    /// One component. The release ends with its last write, and the rollout judges the result.
    Component,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Stop the instances but keep the component, so that a rollback loses nothing.
    Stop,
    /// Write the definition if it differs, and undo a [`Self::Stop`].
    Put,
    /// Run the job to its end.
    Run,
    /// Remove the component, and wait until its instances have exited.
    Remove,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub operation: Operation,
    pub component: ComponentName,
    /// The earlier steps of the same list that this one waits for, by index.
    pub after: Vec<(usize, Condition)>,
}

/// The steps from one state to another. Steps that do not wait for each other run concurrently.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sequence {
    pub updates: Vec<Step>,
    /// These follow all updates, because a removal also deletes settings and ends the delivery of
    /// queued events.
    pub removals: Vec<Step>,
}

impl Sequence {
    /// The components of the steps with this operation.
    pub fn components(&self, operation: Operation) -> impl Iterator<Item = &ComponentName> + Clone {
        let steps = self.updates.iter().chain(&self.removals);
        steps
            .filter(move |step| step.operation == operation)
            .map(|step| &step.component)
    }
}

/// The steps of a release. They are stored with it, so that any node can resume them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    pub scope: Scope,
    /// The components whose images are pulled before anything changes.
    pub pulls: BTreeSet<ComponentName>,
    pub forward: Sequence,
    pub rollback: Sequence,
    /// The services that restart although their definition does not require it, and why.
    pub restarts: BTreeMap<ComponentName, Restart>,
    /// The stopped services that the release starts, and that its rollback stops again.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub starts: BTreeSet<ComponentName>,
    /// The services that cannot be reverted once they have changed. If the release fails after that,
    /// it halts in place.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub halts: BTreeMap<ComponentName, HaltReason>,
    /// The services whose failure does not fail the release.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub optional: BTreeSet<ComponentName>,
}

impl Plan {
    /// Whether the plan is one write that waits for nothing, and so needs no controller.
    pub fn is_single_edit(&self) -> bool {
        let steps = self.forward.updates.len() + self.forward.removals.len();
        self.scope == Scope::Component && steps == 1 && self.pulls.is_empty()
    }

    /// Whether the release waits for the instances of a component that it has written. That of a single
    /// component leaves its last write to the client, which knows nothing of the restarts that follow.
    pub fn awaits(&self, name: &ComponentName) -> bool {
        let last = self.forward.updates.last();
        self.scope == Scope::Project
            || self.restarts.contains_key(name)
            || last.is_some_and(|last| last.component != *name)
    }

    /// The jobs that the release runs.
    pub fn jobs(&self) -> impl Iterator<Item = &ComponentName> {
        self.forward.components(Operation::Run)
    }
}

/// The reason for a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    #[strum(to_string = "{0} gets another address")]
    Address(ComponentName),
    #[strum(to_string = "it depends on {0} with `restart: true`")]
    Dependency(ComponentName),
    #[strum(to_string = "it failed in the previous release")]
    Failure,
}

/// Why a service keeps a failed release from being rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum HaltReason {
    /// Does not hold if the image only exits at each start.
    #[strum(to_string = "its new image can upgrade the files in its volume")]
    Upgrade,
    #[strum(to_string = "its automatic rollback is turned off")]
    Pause,
}

/// Why a request cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{component} could not start: {reason}")]
    Impossible {
        component: ComponentName,
        reason: String,
    },
    #[error("{to} would take {resource} from {from}, which is no longer in the project")]
    Orphan {
        from: ComponentName,
        to: ComponentName,
        resource: String,
    },
    #[error("the release needs {0}, which is stopped")]
    Stopped(ComponentName),
    #[error("`depends_on` and `before` form a dependency cycle between {0} and {1}")]
    Cycle(ComponentName, ComponentName),
    #[error("invalid `before` field of {user}: component {job} does not exist, or is not a job")]
    NoJob {
        user: ComponentName,
        job: ComponentName,
    },
}

impl Service {
    /// Whether this definition needs other instances than `old` does.
    pub fn replaces(&self, old: &Self) -> bool {
        self.component.fingerprint(None) != old.component.fingerprint(None)
            || self.component.cfg != old.component.cfg
            || self.settings != old.settings
    }

    /// Whether this definition may run on other nodes than `old` does.
    fn moves(&self, old: &Self) -> bool {
        let node = |service: &Self| Some(service.component.home.as_ref()?.node);
        self.component.constraints != old.component.constraints
            || node(old).is_some_and(|old| node(self) != Some(old))
    }

    /// A new service changes the peers of all others, and a restart limit can come from a default.
    /// Neither is a reason to run a service's jobs again, or to start it if it is stopped.
    fn differs_beyond_peers(&self, old: &Self) -> bool {
        let mut rest = self.component.clone();
        rest.peers.clone_from(&old.component.peers);
        rest.restart_limit = old.component.restart_limit;
        rest.to_doc() != old.component.to_doc() || self.settings != old.settings
    }

    /// Whether a restart would replace an instance, instead of running the service once more.
    fn can_restart(&self) -> bool {
        self.component.kind != Kind::Job && !self.component.overrides.is_stopped
    }
}

/// Plans a request.
///
/// # Errors
/// The request would break a rule, or cannot succeed.
pub fn plan(facts: &Facts, request: &Request) -> Result<Plan, Refusal> {
    let old = &facts.deployed;
    let mut new = request.services.clone();
    if request.scope == Scope::Project {
        refuse_orphans(facts, request)?;
    } else {
        // The other services of the component's project may have to restart.
        let others = old
            .iter()
            .filter(|(name, _)| !request.removed.contains(name));
        for (name, service) in others {
            new.entry(name.clone()).or_insert_with(|| service.clone());
        }
    }

    let restarts = restarts(facts, &new);
    let written: BTreeSet<_> = request.services.keys().chain(restarts.keys()).collect();
    let migrations = migrations(facts, request, &new)?;
    let mut jobs = jobs(facts, request);
    jobs.extend(migrations.values());
    let starts = starts(facts, request);
    let mut launched = jobs.clone();
    launched.extend(restarts.keys().chain(&starts));
    launched.extend(request.services.keys().filter(|_| request.is_restart));

    if request.scope == Scope::Project {
        refuse_stopped(facts, &new, &launched, &starts)?;
    }
    if !request.is_dry_run {
        refuse_impossible(facts, request, &launched)?;
    }

    let mut graph = Graph::of(&new, written.iter().copied())?;
    // A job that the request does not define runs against the services as they are.
    graph.include(jobs.iter().copied());
    for (user, job) in migrations {
        graph.require(user, job, Condition::Ready)?;
    }
    let forward = sequence(graph, old, &new, &written, &jobs, &request.removed);

    // The rollback is the same sequence from `new` to `old`: it runs no job, and removes what was created.
    let restored = written.iter().copied().chain(&request.removed);
    let (restored, created): (BTreeSet<_>, BTreeSet<_>) =
        restored.partition(|name| old.contains_key(*name));
    let graph = Graph::of(old, restored.iter().copied())?;
    let created = created.into_iter().cloned().collect();
    let rollback = sequence(graph, &new, old, &restored, &BTreeSet::new(), &created);

    Ok(Plan {
        scope: request.scope,
        pulls: pulls(facts, request, &forward),
        forward,
        rollback,
        restarts,
        starts,
        halts: halts(old, &new),
        optional: optional(&new),
    })
}

/// The services that others depend on, but none requires.
fn optional(services: &Services) -> BTreeSet<ComponentName> {
    let entries = || services.values().flat_map(|service| &service.depends_on);
    let is_required =
        |name: &ComponentName| entries().any(|(other, entry)| other == name && !entry.optional);

    let names = entries().map(|(name, _)| name);
    names.filter(|name| !is_required(name)).cloned().collect()
}

/// The stopped services that start: all of a wholly stopped project, and otherwise those that change.
/// Any other may be under maintenance.
fn starts(facts: &Facts, request: &Request) -> BTreeSet<ComponentName> {
    let is_one_off = |service: &Service| service.component.labels.contains_key(ONE_OFF_LABEL);
    // `maelctl run` defines its job by a release.
    let is_run = !request.is_rollback && request.services.values().any(is_one_off);
    if request.scope == Scope::Component || is_run {
        return BTreeSet::new();
    }

    let is_wholly_stopped = facts.deployed.iter().all(|(name, old)| {
        facts.stopped.contains(name) || old.runs || old.component.is_completed() || is_one_off(old)
    });

    let mut starts = facts.stopped.clone();
    starts.retain(|name| {
        request.services.get(name).is_some_and(|new| {
            is_wholly_stopped
                || facts.unstarted.contains(name)
                || new.differs_beyond_peers(&facts.deployed[name])
        })
    });
    starts
}

/// Refuses to start or run what depends on a service that stays stopped. `launched` are those that
/// do so even if they are unchanged.
fn refuse_stopped(
    facts: &Facts,
    new: &Services,
    launched: &BTreeSet<&ComponentName>,
    starts: &BTreeSet<ComponentName>,
) -> Result<(), Refusal> {
    let stays_stopped =
        |name: &&ComponentName| facts.stopped.contains(*name) && !starts.contains(*name);
    for (name, service) in new {
        let is_replaced = service.component.kind != Kind::Job
            && facts
                .deployed
                .get(name)
                .is_none_or(|old| service.replaces(old));
        if (is_replaced || launched.contains(name))
            && let Some(stopped) = dependencies(new, name)
                .into_iter()
                .chain([name])
                .find(stays_stopped)
        {
            return Err(Refusal::Stopped(stopped.clone()));
        }
    }
    Ok(())
}

/// Finds the services whose change cannot be reverted.
fn halts(old: &Services, new: &Services) -> BTreeMap<ComponentName, HaltReason> {
    let handovers = handovers(old, new);
    let reason = |name: &ComponentName, service: &Service| {
        // A renamed service continues with the data of the one that stops for it.
        let taken = handovers.iter().filter(|handover| handover.to == name);
        let mut predecessors = taken.map(|it| &old[it.from]).chain(old.get(name));
        match service.component.rollout.rollback {
            Some(true) => None,
            Some(false) => old
                .get(name)
                .is_none_or(|old| service.replaces(old))
                .then_some(HaltReason::Pause),
            None => predecessors
                .any(|old| service.component.may_have_upgraded_data(&old.component))
                .then_some(HaltReason::Upgrade),
        }
    };
    new.iter()
        .filter_map(|(name, service)| Some((name.clone(), reason(name, service)?)))
        .collect()
}

/// A service that has left the file keeps running unless it is pruned, so it cannot hand anything over.
fn refuse_orphans(facts: &Facts, request: &Request) -> Result<(), Refusal> {
    let is_orphan = |name| !request.services.contains_key(name) && !request.removed.contains(name);
    let all = handovers(&facts.deployed, &request.services);
    match all.into_iter().find(|handover| is_orphan(handover.from)) {
        Some(handover) => Err(Refusal::Orphan {
            from: handover.from.clone(),
            to: handover.to.clone(),
            resource: handover.resource,
        }),
        None => Ok(()),
    }
}

/// Refuses to start what cannot start, if that would end a running service or fail the release. An
/// idle component may be defined ahead of the node or setting that it needs.
fn refuse_impossible(
    facts: &Facts,
    request: &Request,
    launched: &BTreeSet<&ComponentName>,
) -> Result<(), Refusal> {
    for (name, reason) in &facts.obstacles {
        let starts = request.services.get(name).is_some_and(|new| {
            let old = facts.deployed.get(name);
            let needs_instances =
                old.is_none_or(|old| old.can_restart() && (new.replaces(old) || new.moves(old)));
            let is_verified = match new.component.kind {
                Kind::Service | Kind::Function => true,
                Kind::Worker => new.component.min_instances > 0,
                Kind::Job => false,
            };
            let is_awaited = request.scope == Scope::Project && is_verified;
            needs_instances && (is_awaited || facts.running.contains(name))
        });
        if starts || launched.contains(name) {
            return Err(Refusal::Impossible {
                component: name.clone(),
                reason: reason.clone(),
            });
        }
    }
    Ok(())
}

/// Finds the services that must restart because of changes to others.
fn restarts(facts: &Facts, new: &Services) -> BTreeMap<ComponentName, Restart> {
    let old = &facts.deployed;
    let mut replaced = BTreeSet::new();
    let mut staying = BTreeSet::new();
    for (name, service) in new {
        match old.get(name) {
            Some(was) if service.replaces(was) => replaced.insert(name),
            // A service that has failed for good counts as stopped.
            Some(was) if facts.failed.contains(name) && was.component.kind != Kind::Job => {
                staying.insert(name)
            }
            Some(was) if was.can_restart() => staying.insert(name),
            Some(_) | None => false,
        };
    }

    let failed = facts.failed.iter().map(|name| (name, Restart::Failure));
    let stale = stale_callers(old, new)
        .into_iter()
        .map(|(caller, callee)| (caller, Restart::Address(callee.clone())));
    let mut pending: Vec<_> = failed.chain(stale).collect();
    let mut restarts = BTreeMap::new();
    pending.extend(replaced.into_iter().flat_map(|name| followers(new, name)));

    while let Some((name, reason)) = pending.pop() {
        if staying.remove(name) {
            restarts.insert(name.clone(), reason);
            pending.extend(followers(new, name));
        }
    }
    restarts
}

/// The services that ask to restart along with `name`.
fn followers<'a>(
    services: &'a Services,
    name: &'a ComponentName,
) -> impl Iterator<Item = (&'a ComponentName, Restart)> {
    services.iter().filter_map(move |(dependent, service)| {
        let follows = service.depends_on.get(name)?.restart;
        follows.then(|| (dependent, Restart::Dependency(name.clone())))
    })
}

/// The jobs of a project that run: those that changed, and direct dependencies of changed services.
fn jobs<'a>(facts: &Facts, request: &'a Request) -> BTreeSet<&'a ComponentName> {
    if request.is_rollback || request.scope == Scope::Component {
        return BTreeSet::new();
    }
    let changed = request.services.iter().filter(|(name, new)| {
        // A halted release may have run none of them.
        facts.is_halted
            || facts
                .deployed
                .get(*name)
                .is_none_or(|old| new.differs_beyond_peers(old))
    });
    changed
        .flat_map(|(name, service)| service.depends_on.keys().chain([name]))
        .filter(|name| request.services.get(*name).is_some_and(|job| job.runs))
        .collect()
}

/// Maps each service that gets a new version to its `before` job.
fn migrations<'a>(
    facts: &Facts,
    request: &Request,
    new: &'a Services,
) -> Result<BTreeMap<&'a ComponentName, &'a ComponentName>, Refusal> {
    let mut migrations = BTreeMap::new();
    for (user, Service { component, .. }) in new {
        let Some(job) = &component.before else {
            continue;
        };

        let old = facts.deployed.get(user);
        let runs = !request.is_rollback
            && old.is_none_or(|old| component.is_new_version_of(&old.component));
        let defined = new.get(job).or_else(|| facts.deployed.get(job));
        let is_job = defined.map_or_else(
            || facts.other_jobs.contains(job),
            |job| job.component.kind == Kind::Job,
        );
        if request.removed.contains(job) || (runs && !is_job) {
            return Err(Refusal::NoJob {
                user: user.clone(),
                job: job.clone(),
            });
        }
        if runs {
            migrations.insert(user, job);
        }
    }
    Ok(migrations)
}

/// The components whose images must be pulled first. The change of one component does without if
/// nothing can stop early: while nothing runs, or if only that one is replaced, and start-first.
fn pulls(facts: &Facts, request: &Request, forward: &Sequence) -> BTreeSet<ComponentName> {
    let is_alone = forward.updates.len() == 1;
    let is_at_risk = facts.deployed.iter().any(|(name, old)| {
        let old = &old.component;
        // A pinned service may be running on a node that this one cannot reach.
        let is_pinned = old.home.is_some() && !old.overrides.is_stopped;
        let may_run = facts.running.contains(name) || is_pinned;
        let stops_early = request.services.get(name).is_some_and(|new| {
            let new = &new.component;
            new.stops_first()
                || new.max_instances < old.max_instances
                || new.may_have_upgraded_data(old)
        });
        may_run && (stops_early || !is_alone)
    });

    if request.scope == Scope::Component && !is_at_risk {
        return BTreeSet::new();
    }

    let needs_image = |(name, new): &(&ComponentName, &Service)| {
        let Workload::Image(image) = &new.component.workload else {
            return false;
        };
        facts.deployed.get(*name).is_none_or(|old| {
            let is_other_image = image.may_need_pull_after(&old.component.workload);
            new.moves(old) || (new.replaces(old) && is_other_image)
        })
    };
    let requested = request.services.iter();
    requested
        .filter(needs_image)
        .map(|(name, _)| name.clone())
        .collect()
}
