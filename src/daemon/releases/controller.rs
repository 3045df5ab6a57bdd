//! Executes the releases of projects and single components. `deploy::release` decides what is due.

pub(crate) mod health;
mod log;
mod routes;
mod snapshot;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_crdt::WritePrecondition;
use maelstrom_deploy::ChangeReason;
use maelstrom_deploy::plan::Operation;
use maelstrom_deploy::release::{
    DriverState, Health, Observation, Project, Release, ReleaseAction, ReleaseFailure,
    RollbackSkipReason, Stage,
};
use maelstrom_model::component::WAKE_TIMEOUT;
use maelstrom_node::sleep::SleepPhase;
use maelstrom_placement::controller::Scope;
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::components::PutComponent;
use maelstrom_registry::rows::projects::{self, ObservedRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::{ProjectState, ReleaseSide};
use maelstrom_registry::rows::{project_nodes, revisions, snapshot_policies, sources};
use tokio::sync::watch;
use tracing::Instrument as _;

use self::health::HealthTracker;
use self::log::ReleaseLog;
use self::tasks::Tasks;
use super::rpc::GetLockHolder;
use super::status::Service;
use crate::agent::Agent;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};
use crate::context::event_log::AUTHOR;

/// Poll interval for in-progress releases. A new release waits one interval, so that a concurrent
/// release from another node is detected before anything changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Pause after a pass that has taken a new step. Most steps are done by then, and make the next one due.
const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for a release's definition rows to replicate. Covers one anti-entropy round in case a
/// push was lost.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// In-memory controller state for one release.
#[derive(Debug, Default)]
pub(crate) struct ReleaseProgress {
    first_seen: Option<Mono>,
    /// When the release was first seen, or last polled a pull or snapshot successfully.
    waiting_since: Option<Mono>,
    /// When the release began to wait for its project to wake.
    waking_since: Option<Mono>,
    driver: DriverState,
    observer: HealthTracker,
    tasks: Tasks,
    log: ReleaseLog,
    /// What the rollback could not restore, apart from components.
    rollback_errors: Vec<String>,
    /// Whether the last pass took a step that the one before had not.
    has_stepped: bool,
}

/// Identifies an open release. Each release, and its rollback, has its own key, and so starts with
/// fresh controller state.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReleaseKey {
    owner: ReleaseOwner,
    id: u64,
    is_going_back: bool,
}

impl fmt::Display for ReleaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.owner.fmt(f)
    }
}

pub(crate) struct ReleaseController {
    agent: Arc<Agent>,
    changes: watch::Receiver<u64>,
    /// The releases that were in progress at the start of this reconciliation pass.
    open: BTreeMap<ReleaseKey, Arc<Project>>,
    /// Whether one of them has taken a new step in this pass.
    has_stepped: bool,
}

impl ReleaseController {
    pub(crate) fn new(agent: &Arc<Agent>) -> Self {
        Self {
            agent: Arc::clone(agent),
            changes: agent.context.catalog.changes(),
            open: BTreeMap::new(),
            has_stepped: false,
        }
    }
}

impl Controller for ReleaseController {
    const NAME: &str = "release";
    type Key = ReleaseKey;
    type State = ReleaseProgress;

    fn keys(&mut self) -> BTreeSet<ReleaseKey> {
        self.changes.mark_unchanged();
        self.open.clear();
        for (owner, project) in self.agent.context.catalog.read().projects.open() {
            let key = ReleaseKey {
                owner,
                id: project.release.id,
                is_going_back: project.release.stage != Stage::Rolling,
            };
            self.open.insert(key, Arc::clone(project));
        }
        self.open.keys().cloned().collect()
    }

    fn scope(&self, key: &ReleaseKey) -> Scope {
        Scope::release(key.id, self.open[key].release.driver)
    }

    async fn reconcile(
        &mut self,
        key: &ReleaseKey,
        driver: &mut ReleaseProgress,
    ) -> Result<(), BoxError> {
        let observed = ObservedRelease {
            name: key.owner.clone(),
            project: Arc::clone(&self.open[key]),
        };
        let context = &self.agent.context;
        // The release waits for a node that can read it, because this one would roll it back.
        context
            .catalog
            .read()
            .require_readable_release(&key.owner, &observed.project)?;

        let me = context.view.me();
        let result = if observed.project.release.driver == me {
            let number = observed.project.release.number;
            let span = tracing::info_span!("release", of = key.owner.as_str(), number);
            driver
                .advance(&self.agent, &observed)
                .instrument(span)
                .await
        } else {
            let take_over = observed.with(None, move |_, project| project.release.driver = me);
            context.audited_edit(take_over).await.map(drop)
        };

        self.has_stepped |= std::mem::take(&mut driver.has_stepped);

        match result {
            // A write conflict is not an error: the next pass rereads the updated release.
            Ok(()) | Err(EditError::Conflict) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn wait(&mut self) {
        if self.open.is_empty() {
            let _ = self.changes.changed().await;
        }
        let is_due = std::mem::take(&mut self.has_stepped) || self.open.is_empty();
        tokio::time::sleep(if is_due { STEP_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// What one pass over a release works with.
struct Pass<'a> {
    agent: &'a Arc<Agent>,
    observed: &'a ObservedRelease,
    target: &'a ProjectState,
    before: &'a ProjectState,
    /// The state that the release is heading for: the target, or the previous one in a rollback.
    content: &'a ProjectState,
    is_going_back: bool,
}

impl ReleaseProgress {
    async fn advance(
        &mut self,
        agent: &Arc<Agent>,
        observed: &ObservedRelease,
    ) -> Result<(), EditError> {
        let context = &*agent.context;
        let release = &observed.project.release;
        let now = context.clock.mono();
        let first_seen = *self.first_seen.get_or_insert(now);
        let waited = now.since(*self.waiting_since.get_or_insert(now));

        let content = |side| {
            let definitions = context.catalog.read();
            definitions
                .releases
                .get(&observed.name, release.id, side)
                .cloned()
        };
        let Some((target, before)) = content(ReleaseSide::Target).zip(content(ReleaseSide::Before))
        else {
            if waited >= ROW_TIMEOUT {
                let text =
                    "cannot roll back: the release's definitions are missing from the cluster state".to_owned();
                let lost = ReleaseFailure::new(None, text);
                context
                    .audited_edit(observed.enter(Stage::Failed(lost)))
                    .await?;
            }
            return Ok(());
        };

        let is_going_back = release.stage != Stage::Rolling;
        let may_act = if is_going_back || release.aborted.is_some() {
            self.tasks.terminate_jobs(agent, release, &target).await
        } else {
            now.since(first_seen) >= POLL_INTERVAL && !self.awaits_wake(context, observed, now)
        };
        if !may_act {
            return Ok(());
        }

        let pass = Pass {
            agent,
            observed,
            target: &target,
            before: &before,
            content: if is_going_back { &before } else { &target },
            is_going_back,
        };
        let observations = self.observe(&pass).await;
        let actions = release.next(&target.plan, &observations, &mut self.driver, now);
        self.has_stepped = self.log.record(&pass, &observations, &actions);
        for action in actions {
            let mut component = None;
            if let ReleaseAction::Stop(name) | ReleaseAction::Put(name) = &action {
                component = Some(name.clone());
            }
            if let Some(text) = permanent_failure(self.execute(&pass, action, waited).await)? {
                return self.reject(&pass, component, text).await;
            }
        }
        Ok(())
    }

    /// Whether the release has yet to begin, because its project has not begun to wake. A short one
    /// could otherwise end unnoticed, and its change would not be tried.
    fn awaits_wake(&mut self, context: &Context, observed: &ObservedRelease, now: Mono) -> bool {
        let is_asleep = matches!(
            sleep_phase(context, observed),
            Some(SleepPhase::Asleep { .. } | SleepPhase::Stopping)
        );
        let since = *self.waking_since.get_or_insert(now);
        let waits =
            is_asleep && observed.project.release.put.is_empty() && now.since(since) < WAKE_TIMEOUT;
        if waits {
            self.waiting_since = Some(now);
        }
        waits
    }

    async fn observe(&mut self, pass: &Pass<'_>) -> BTreeMap<ComponentName, Observation> {
        let Project {
            release, members, ..
        } = &*pass.observed.project;
        let plan = &pass.target.plan;
        let steps = plan.forward.updates.iter().chain(&plan.forward.removals);
        let sources = pass.sources();
        let mut all = BTreeMap::new();
        for name in steps.map(|step| &step.component).collect::<BTreeSet<_>>() {
            let mut seen = Observation {
                pull: self.tasks.pull_result(name),
                job: self.tasks.job_result(name),
                probe: self.tasks.probe_result(name),
                ..Observation::default()
            };
            let wanted = pass.content.components.get(name);
            {
                let definitions = pass.agent.context.catalog.read();
                let current = definitions.component(name);
                seen.differs = match wanted {
                    Some(wanted) => definitions.differs(name, wanted, members, pass.is_undo()),
                    None => current.is_some(),
                };
                seen.is_ready_by_uptime = current.is_some_and(|it| it.value.is_ready_by_uptime());
                if plan.starts.contains(name) {
                    seen.differs |= if pass.is_going_back {
                        !definitions.overrides.of(name).is_stopped
                    } else {
                        !release.put.contains(name)
                    };
                }
            }

            if !seen.differs {
                let moves = || pass.moves(&sources, name);
                seen.moved_routes = self.tasks.routes_result(name, moves);
            }

            let mut stops = plan
                .forward
                .components(Operation::Stop)
                .chain(plan.rollback.components(Operation::Stop));
            if wanted.is_none() || stops.any(|stopped| stopped == name) {
                seen.presence = health::presence(&pass.agent.context, name).await;
            }

            // This starts an instance, so it is skipped if nothing waits for one.
            if release.put.contains(name) && !seen.differs && plan.awaits(name) {
                seen.health = self.observer.health(pass.agent, release, name);
                seen.has_started = self.observer.has_started(&pass.agent.context, name).await;
                seen.only_exits = health::only_exits(&pass.agent.context, name);
                seen.has_outdated = !pass.outdated_versions(name).is_empty();

                let [_, stored, _] = &sources;
                let mut own = stored.iter().filter(|it| it.component == *name);
                if matches!(seen.health, Health::Baking | Health::Ready) {
                    self.observer.open_ports.remove(name);
                } else if !pass.is_going_back && own.any(|it| !it.former_ports.is_empty()) {
                    self.observer.watch_ports(&pass.agent.context, name).await;
                }
            }
            all.insert(name.clone(), seen);
        }
        all
    }

    async fn execute(
        &mut self,
        pass: &Pass<'_>,
        action: ReleaseAction,
        waited: Duration,
    ) -> Result<(), EditError> {
        let Pass {
            agent,
            observed,
            target,
            ..
        } = *pass;
        let context = &*agent.context;

        let edit = match action {
            ReleaseAction::Pull(name) => {
                // A slow pull must not use up the timeouts of the steps that follow it.
                self.waiting_since = Some(context.clock.mono());
                return self
                    .tasks
                    .pull(agent, &observed.name, target, name, pass.is_undo());
            }
            ReleaseAction::Snapshot => {
                return self.snapshot(context, observed, target, waited).await;
            }
            ReleaseAction::Lock => return lock(context, observed, waited).await,
            ReleaseAction::Stop(name) => observed.stop(name),
            ReleaseAction::Put(name) => {
                self.tasks.forget_probes();
                return pass.put(name).await;
            }
            ReleaseAction::Started(name) => record(observed, |it| _ = it.started.insert(name)),
            ReleaseAction::Run(name) => {
                self.tasks.run_job(agent, &observed.project.release, name);
                return Ok(());
            }
            ReleaseAction::Ran(name) => record(observed, |it| _ = it.ran.insert(name)),
            ReleaseAction::Tolerate(name, reason) => record(observed, move |it| {
                _ = it.tolerated.insert(name, reason.text)
            }),
            ReleaseAction::Probe(name) => {
                // The unchanged services may still be starting.
                if sleep_phase(context, observed) != Some(SleepPhase::Waking) {
                    self.tasks.probe(agent, observed, target, name);
                }
                return Ok(());
            }
            ReleaseAction::CheckRoutes(name) => {
                let moves = pass.moves(&pass.sources(), &name);
                self.tasks.check_routes(agent, name, moves);
                return Ok(());
            }
            ReleaseAction::Route => {
                let unproven = self.tasks.unproven_routes();
                let moves = unproven.iter().map(|it| it.0).collect();
                pass.edit(pass.source_edit(moves, &self.observer.open_ports)?)
                    .await?;
                self.driver.is_handed_over = true;
                self.driver.is_routed = unproven.iter().all(|(_, it)| *it != Health::Pending);
                return Ok(());
            }
            ReleaseAction::Enter(Stage::Failed(mut problem)) => {
                self.restore_policies(pass).await?;
                problem.text.extend(self.rollback_errors.iter().cloned());
                observed.enter(Stage::Failed(problem))
            }
            ReleaseAction::Enter(stage) => match &observed.name {
                ReleaseOwner::Project(name) if stage == Stage::Done && target.is_removal() => {
                    projects::remove(name.clone())
                }
                ReleaseOwner::Project(_) | ReleaseOwner::Component(_) => observed.enter(stage),
            },
        };

        context.audited_edit(edit).await.map(drop)
    }

    /// Handles an action that the registry has refused for good. A release that is already ending
    /// continues without it.
    async fn reject(
        &mut self,
        pass: &Pass<'_>,
        component: Option<ComponentName>,
        text: String,
    ) -> Result<(), EditError> {
        let observed = pass.observed;
        let edit = match component {
            _ if !pass.is_going_back && observed.project.release.aborted.is_none() => {
                observed.abort(ReleaseFailure::new(component, text))
            }
            Some(name) => {
                tracing::info!(component = %name, reason = text, "skipping a step that was refused");
                record(observed, |release| {
                    release
                        .kept
                        .insert(name, RollbackSkipReason::Rejected(text));
                })
            }
            None => {
                let error = format!("; failed to roll back an event source: {text}");
                self.rollback_errors.push(error);
                self.driver.is_routed = true;
                return Ok(());
            }
        };
        pass.agent.context.audited_edit(edit).await.map(drop)
    }

    async fn restore_policies(&mut self, pass: &Pass<'_>) -> Result<(), EditError> {
        for (volume, update) in &pass.content.policies {
            let revert = snapshot_policies::put(volume.clone(), update.clone());
            let why = permanent_failure(pass.edit(revert).await.map(drop))?;
            self.rollback_errors.extend(why.map(|why| {
                format!("; failed to roll back the snapshot settings of volume {volume}: {why}")
            }));
        }
        Ok(())
    }
}

fn record(
    observed: &ObservedRelease,
    change: impl FnOnce(&mut Release) + Send + Sync + 'static,
) -> Edit {
    observed.with(None, |_, project| change(&mut project.release))
}

/// Classifies an edit result: a permanent failure becomes `Ok(Some(reason))`, and a transient one
/// stays `Err`.
fn permanent_failure(done: Result<(), EditError>) -> Result<Option<String>, EditError> {
    match done {
        Ok(()) => Ok(None),
        Err(
            error @ (EditError::Disk(_)
            | EditError::Busy
            | EditError::Joining
            | EditError::Stopping
            | EditError::Conflict),
        ) => Err(error),
        Err(error) => Ok(Some(error.to_string())),
    }
}

/// Marks the release as locked once the live nodes confirm that it holds the lock on its
/// components.
async fn lock(
    context: &Context,
    observed: &ObservedRelease,
    waited: Duration,
) -> Result<(), EditError> {
    let mut nodes = context.cluster.live_nodes();
    // Skip nodes with a full disk, which can neither replicate this release nor start a
    // competing one.
    nodes.retain(|node| {
        context
            .view
            .status()
            .nodes
            .get(node)
            .is_none_or(|info| !info.lacks_disk)
    });

    let request = GetLockHolder(observed.project.members.components.clone());
    let holders = context.cluster.broadcast(nodes, &request).await;
    let is_confirmed = holders.values().all(|holder| match holder {
        Ok(Some(holder)) if holder.release != observed.project.release.id => false,
        Ok(Some(holder)) if holder.has_snapshots => true,
        // After the timeout, treat a node that has not confirmed as partitioned, so that it
        // cannot block all deploys.
        Ok(_) | Err(_) => waited >= ROW_TIMEOUT,
    });

    if is_confirmed {
        let lock = observed.with(None, |_, project| project.release.is_locked = true);
        context.audited_edit(lock).await?;
    }
    Ok(())
}

/// Builds the write of a component that `content` defines. `is_undo` says that the definition has been
/// deployed before.
pub(crate) fn put_component(
    context: &Context,
    content: &ProjectState,
    name: &ComponentName,
    is_undo: bool,
) -> Result<PutComponent, EditError> {
    let definitions = context.catalog.read();
    let wanted = content.components.get(name).ok_or(EditError::Conflict)?;
    let new = definitions
        .wanted(name, wanted)
        .map_err(EditError::Invalid)?;

    // The other services matter only if they share a volume with this one.
    let mut co_deployed = Vec::new();
    if new.named_volumes().next().is_some() {
        let others = content
            .components
            .iter()
            .filter(|(other, _)| *other != name);
        co_deployed.extend(others.filter_map(|(other, it)| definitions.wanted(other, it).ok()));
    }
    let planned = definitions.binding_in(content, name);
    drop(definitions);

    let (component, binding) = context
        .node_bindings()
        .bind(new, &co_deployed, planned.as_ref())
        .map_err(|error| EditError::Rejected(error.message))?;

    // Record a restored definition as an undo, so that no automatic rollback restores the bad revision.
    let restored = is_undo.then(|| revisions::matching(&context.catalog.read(), &component));
    Ok(PutComponent {
        reason: restored
            .flatten()
            .map_or(ChangeReason::Put, |to| ChangeReason::Undo { to }),
        component,
        precondition: WritePrecondition::Any,
        ends_instances: content.ends_instances && !content.plan.restarts.contains_key(name),
        restarted: Some(wanted.restarted),
        node_binding: binding,
        is_serving: Service::find(context, name)
            .is_some_and(|it| it.status(context).counts.ready > 0),
    })
}

impl Pass<'_> {
    /// Whether the definitions of `content` have been deployed before.
    fn is_undo(&self) -> bool {
        self.is_going_back || self.observed.project.release.undo_to.is_some()
    }

    /// Applies an edit only if the release is still in the observed state.
    async fn edit(&self, edit: Edit) -> Result<EditOutcome, EditError> {
        let edit = self.observed.with(Some(edit), |_, _| {});
        self.agent.context.audited_edit(edit).await
    }

    /// Reconciles a component to its state in `content`.
    async fn put(&self, name: ComponentName) -> Result<(), EditError> {
        let context = &*self.agent.context;
        let release = &self.observed.project.release;
        // A project moves with its first change, when the new node has its images. The edit does nothing
        // if a move or a restore has taken it elsewhere since the plan.
        let from = self.before.project_node();
        if let ReleaseOwner::Project(project) = &self.observed.name
            && let Some((to, node)) = self.content.direct_node.clone()
            && from != Some(to)
            && release.put.is_empty()
        {
            let relocate = project_nodes::relocate(project.clone(), from, to, node);
            self.edit(relocate).await?;
        }

        let edit = if let Some(wanted) = self.content.components.get(&name) {
            let put = put_component(context, self.content, &name, self.is_undo())?;
            self.remove_displaced_sources(&put.component).await?;
            let routes = self.following_routes(&put.component, wanted)?;
            let is_stopped = if self.target.plan.starts.contains(&name) {
                Some(self.is_going_back)
            } else {
                release.stopped.contains(&name).then_some(false)
            };
            self.observed.put(
                name,
                wanted.clone(),
                sources::follow(put.into(), routes),
                is_stopped,
            )
        } else {
            self.observed.remove(name)
        };

        let edit = context.audited_edit(edit);
        match release.author.clone() {
            Some(author) => AUTHOR.scope(author, edit).await.map(drop),
            None => edit.await.map(drop),
        }
    }
}

/// The phase of the project that a release wakes, if there is one.
fn sleep_phase(context: &Context, observed: &ObservedRelease) -> Option<SleepPhase> {
    let sleeper = context.catalog.read().first_sleeper(&observed.name)?;
    if !context.catalog.read().is_releasing(sleeper.sleeps_with()?) {
        return None;
    }
    Some(context.view.status().sleep_status(&sleeper)?.phase)
}
