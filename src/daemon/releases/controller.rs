//! Executes the releases of projects and single components. `deploy::release` decides the steps.

mod component;
mod health;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_crdt::WritePrecondition;
use maelstrom_deploy::ChangeReason;
use maelstrom_deploy::release::{
    Health, Project, ReleaseAction, ReleaseComponent, ReleaseFailure, Stage,
};
use maelstrom_io::telemetry;
use maelstrom_model::component::Kind;
use maelstrom_model::{Component, Source};
use maelstrom_placement::controller::Scope;
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rollout_view;
use maelstrom_registry::rows::projects::{ObservedRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::{ProjectSnapshot, SnapshotKind, dropped_sources};
use maelstrom_registry::rows::{components, revisions, snapshot_policies, sources};
use maelstrom_runtime::delivery::TerminationSignal;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::health::HealthTracker;
use super::rpc::GetLockHolder;
use crate::agent::Agent;
use crate::agent::rpc::FindJob;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

/// Poll interval for in-progress releases. A new release waits one interval, so that a concurrent
/// release from another node is detected before anything changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for a release's definition rows to replicate. Covers one anti-entropy round in case a
/// push was lost.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for terminated jobs to exit. Exceeds the ten seconds after which a job is killed.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(15);

/// In-memory controller state for one release.
#[derive(Debug, Default)]
pub(crate) struct ReleaseProgress {
    /// When the release was first seen, or its snapshot was last polled successfully.
    waiting_since: Option<Mono>,
    ready_since: Option<Mono>,
    observer: HealthTracker,
    /// When the rollback began to terminate the jobs.
    terminating_since: Option<Mono>,
    /// The jobs being awaited. Dropping a guard cancels the wait.
    jobs: BTreeMap<ComponentName, (watch::Receiver<Health>, DropGuard)>,
}

/// Identifies an open release. Each release has its own key, and so starts with fresh controller
/// state.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReleaseKey {
    owner: ReleaseOwner,
    id: u64,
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
}

impl ReleaseController {
    pub(crate) fn new(agent: &Arc<Agent>) -> Self {
        Self {
            agent: Arc::clone(agent),
            changes: agent.context.catalog.changes(),
            open: BTreeMap::new(),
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
            let id = project.release.id;
            self.open
                .insert(ReleaseKey { owner, id }, Arc::clone(project));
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
        (context.catalog.read()).require_readable_release(&key.owner, &observed.project)?;
        let me = context.view.me();
        let result = if observed.project.release.driver == me {
            driver.advance(&self.agent, &observed).await
        } else {
            let take_over = observed.with(None, move |_, project| project.release.driver = me);
            context.audited_edit(take_over).await.map(drop)
        };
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
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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
        let waited = now.since(*self.waiting_since.get_or_insert(now));
        let content = |side| {
            context
                .catalog
                .read()
                .releases
                .get(&observed.name, release.id, side)
                .cloned()
        };
        let Some((target, before)) =
            content(SnapshotKind::Target).zip(content(SnapshotKind::Before))
        else {
            if waited >= ROW_TIMEOUT {
                let text =
                    "cannot roll back: the release's definitions are missing from the cluster state".to_owned();
                let lost = ReleaseFailure {
                    component: None,
                    text,
                };
                context
                    .audited_edit(observed.enter(Stage::Failed(lost)))
                    .await?;
            }
            return Ok(());
        };
        if waited.is_zero() {
            return Ok(());
        }
        let parts = self.parts(agent, observed, &target);
        for step in release.next(&parts, &mut self.ready_since, now) {
            let (component, done) = match step {
                ReleaseAction::Snapshot => {
                    return self.snapshot(context, observed, &target, waited).await;
                }
                ReleaseAction::Lock => return lock(context, observed, waited).await,
                ReleaseAction::Put(name) if matches!(observed.name, ReleaseOwner::Component(_)) => {
                    let done = component::commit(context, observed, &name, &before, &target).await;
                    (Some(name), done)
                }
                ReleaseAction::Put(name) => (
                    Some(name.clone()),
                    put_member(context, observed, &target, name).await,
                ),
                ReleaseAction::Run(name) => {
                    self.run_job(agent, observed, name);
                    continue;
                }
                ReleaseAction::Ran(name) => {
                    let edit =
                        observed.with(None, |_, project| _ = project.release.ran.insert(name));
                    (None, context.audited_edit(edit).await)
                }
                ReleaseAction::Finish => (None, finish(context, observed, &target).await),
                ReleaseAction::Abort(problem) => {
                    return context
                        .audited_edit(observed.enter(Stage::GoingBack(problem)))
                        .await
                        .map(drop);
                }
                ReleaseAction::Restore(names, problem) => {
                    if !self.terminate_jobs(agent, observed, &target).await {
                        return Ok(());
                    }
                    return restore(context, observed, &before, names, problem).await;
                }
            };
            if let Some(text) = permanent_failure(done)? {
                let stage = Stage::GoingBack(ReleaseFailure { component, text });
                return context.audited_edit(observed.enter(stage)).await.map(drop);
            }
        }
        Ok(())
    }

    fn parts(
        &mut self,
        agent: &Arc<Agent>,
        observed: &ObservedRelease,
        target: &ProjectSnapshot,
    ) -> BTreeMap<ComponentName, ReleaseComponent> {
        let mut parts = BTreeMap::new();
        for name in target.components.keys().chain(target.external_jobs()) {
            let wanted = target.components.get(name);
            let members = &observed.project.members;
            let differs = wanted.is_some_and(|wanted| {
                // A single-component release ends when its definition is written, so the write is
                // still pending while the release is open.
                matches!(observed.name, ReleaseOwner::Component(_))
                    || agent.context.catalog.read().differs(name, wanted, members)
            });
            let runs = target.jobs.contains(name);
            let health = match self.jobs.get(name) {
                Some((health, _)) => health.borrow().clone(),
                None if runs => Health::Pending,
                None if observed.project.release.put.contains(name) => {
                    self.observer
                        .health(agent, &observed.project.release, name, differs)
                }
                None => Health::Ready,
            };
            let after = wanted.into_iter().flat_map(|wanted| &wanted.after);
            let after = after.chain(target.migrations.get(name)).cloned().collect();
            parts.insert(
                name.clone(),
                ReleaseComponent {
                    after,
                    differs,
                    runs,
                    health,
                },
            );
        }
        parts
    }

    /// Terminates the release's jobs and returns whether they have exited. The release lock must be
    /// held until then, or the next migration would overlap with them.
    async fn terminate_jobs(
        &mut self,
        agent: &Agent,
        observed: &ObservedRelease,
        target: &ProjectSnapshot,
    ) -> bool {
        self.jobs.clear();
        let release = &observed.project.release;
        let now = agent.context.clock.mono();
        let mut is_running = false;
        for job in target.jobs.difference(&release.ran) {
            let request = FindJob {
                component: Some(job.clone()),
                id: release.delivery(job),
                end: self
                    .terminating_since
                    .is_none()
                    .then_some(TerminationSignal::Terminate),
            };
            let (found, _) = agent.jobs.find(&request).await;
            is_running |= found.is_some_and(|found| found.is_running());
        }
        let waited = now.since(*self.terminating_since.get_or_insert(now));
        !is_running || waited >= TERMINATION_TIMEOUT
    }

    fn run_job(&mut self, agent: &Agent, observed: &ObservedRelease, name: ComponentName) {
        if self.jobs.contains_key(&name) {
            return;
        }
        let (result, health) = watch::channel(Health::Pending);
        let dropped = CancellationToken::new();
        self.jobs
            .insert(name.clone(), (health, dropped.clone().drop_guard()));
        let sender = agent.event_sender.clone();
        let delivery = observed.project.release.delivery(&name);
        telemetry::spawn("release job", async move {
            let ran = dropped.run_until_cancelled(sender.run_job(&name, delivery, true));
            if let Some(ran) = ran.await {
                result.send_replace(match ran {
                    Ok(()) => Health::Ready,
                    Err(error) => Health::Failed(error.to_string()),
                });
            }
        });
    }
}

/// Classifies an edit result: a permanent failure becomes `Ok(Some(reason))`, and a transient one
/// stays `Err`.
fn permanent_failure(done: Result<EditOutcome, EditError>) -> Result<Option<String>, EditError> {
    match done {
        Ok(_) => Ok(None),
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

/// Applies an edit only if the release is still in the observed state.
async fn edit_in(
    context: &Context,
    observed: &ObservedRelease,
    edit: Edit,
) -> Result<EditOutcome, EditError> {
    context
        .audited_edit(observed.with(Some(edit), |_, _| {}))
        .await
}

/// Reconciles a component to its state in `content`.
async fn put_member(
    context: &Context,
    observed: &ObservedRelease,
    content: &ProjectSnapshot,
    name: ComponentName,
) -> Result<EditOutcome, EditError> {
    let Some(wanted) = content.components.get(&name) else {
        let remove = components::remove(name.clone(), WritePrecondition::Any);
        let edit = observed.with(Some(remove), |_, project| {
            _ = project.release.put.insert(name)
        });
        return context.audited_edit(edit).await;
    };
    let (new, co_deployed) = {
        let definitions = context.catalog.read();
        let others = content
            .components
            .iter()
            .filter(|(other, _)| **other != name);
        let others = others.filter_map(|(other, wanted)| definitions.wanted(other, wanted).ok());
        (
            definitions.wanted(&name, wanted),
            others.collect::<Vec<Component>>(),
        )
    };
    let new = new.map_err(EditError::Invalid)?;
    if new.kind == Kind::Worker {
        for source in member_sources(context, observed)
            .iter()
            .filter(|source| source.component == name)
        {
            edit_in(
                context,
                observed,
                sources::remove(source.name.clone(), WritePrecondition::Any),
            )
            .await?;
        }
    }
    let (component, binding) = context
        .node_bindings()
        .bind(new, &co_deployed, content.bindings.get(&name))
        .map_err(|error| EditError::Rejected(error.message))?;
    // Record a restored definition as an undo, so that neither an automatic rollback nor a later
    // undo restores the bad revision.
    let release = &observed.project.release;
    let restored = revisions::matching(&context.catalog.read(), &component)
        .filter(|_| release.stage != Stage::Rolling || release.undo_to.is_some());
    let put = components::PutComponent {
        reason: restored.map_or(ChangeReason::Put, |to| ChangeReason::Undo { to }),
        component,
        has_explicit_kind: true,
        precondition: WritePrecondition::Any,
        ends_instances: false,
        node_binding: binding,
        is_serving: rollout_view::serves(&context.catalog, &context.view, &name),
    };
    context
        .audited_edit(observed.put(name, wanted.clone(), put.into()))
        .await
}

fn member_sources(context: &Context, observed: &ObservedRelease) -> Vec<Source> {
    let definitions = context.catalog.read();
    let names = observed.project.members.sources.iter();
    let found = names.filter_map(|name| definitions.sources.get(name));
    found.map(|entry| Source::clone(&entry.value)).collect()
}

/// Reconciles the project's event sources to `content`.
async fn put_sources(
    context: &Context,
    observed: &ObservedRelease,
    content: &ProjectSnapshot,
) -> Result<EditOutcome, EditError> {
    let members = member_sources(context, observed);
    let dropped: Vec<_> = dropped_sources(members.iter(), content)
        .map(|source| source.name.clone())
        .collect();
    let wanted: Result<_, _> = content
        .sources
        .iter()
        .map(|(name, doc)| Source::parse(name, doc))
        .collect();
    let apply = sources::apply(wanted.map_err(EditError::Invalid)?, dropped);
    edit_in(context, observed, apply).await
}

async fn finish(
    context: &Context,
    observed: &ObservedRelease,
    target: &ProjectSnapshot,
) -> Result<EditOutcome, EditError> {
    put_sources(context, observed, target).await?;
    let members = observed.project.members.components.iter();
    let pruned = members.filter(|name| target.prune && !target.components.contains_key(*name));
    let pruned = context.catalog.read().removal_order(pruned);
    for name in pruned {
        // Failing to prune a component that is already gone or still needed does not fail the
        // release.
        permanent_failure(put_member(context, observed, target, name).await)?;
    }
    context.audited_edit(observed.enter(Stage::Done)).await
}

async fn restore(
    context: &Context,
    observed: &ObservedRelease,
    before: &ProjectSnapshot,
    names: BTreeSet<ComponentName>,
    mut problem: ReleaseFailure,
) -> Result<(), EditError> {
    let mut rollback_errors = Vec::new();
    let names = context.catalog.read().removal_order(&names);
    for name in names {
        let current = context.catalog.read().component(&name).cloned();
        let old = before.components.get(&name);
        let old = old.and_then(|old| context.catalog.read().wanted(&name, old).ok());
        if let Some(current) = &current
            && let Some(reason) = observed.project.release.keeps(&current.value, old.as_ref())
        {
            let keep = observed.with(None, move |_, project| {
                _ = project.release.kept.insert(name, reason)
            });
            context.audited_edit(keep).await?;
        } else if current.is_some() || before.components.contains_key(&name) {
            let why = permanent_failure(put_member(context, observed, before, name.clone()).await)?;
            rollback_errors.extend(why.map(|why| format!("; failed to roll back {name}: {why}")));
        }
    }
    let why = permanent_failure(put_sources(context, observed, before).await)?;
    rollback_errors.extend(why.map(|why| format!("; failed to roll back an event source: {why}")));
    for (volume, update) in &before.policies {
        let revert = snapshot_policies::put(volume.clone(), update.clone());
        let why = permanent_failure(edit_in(context, observed, revert).await)?;
        rollback_errors.extend(why.map(|why| {
            format!("; failed to roll back the snapshot settings of volume {volume}: {why}")
        }));
    }
    problem.text.extend(rollback_errors);
    context
        .audited_edit(observed.enter(Stage::Failed(problem)))
        .await
        .map(drop)
}
