//! Drives the [`Failover`] of each project that may fail over, on every node.
//!
//! Each project has a task, so that one that waits for a slow peer lets no other lease expire.

mod recovery_point;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use maelstrom_base::id::ProjectName;
use maelstrom_base::time::{Backoff, Mono, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::failover::{Action, Claim, Facts, Failover, Lease, RecoveryPoint};
use maelstrom_model::volume_restore::is_majority;
use maelstrom_node::sleep::SleepPhase;
use maelstrom_placement::rendezvous::{Key, ranked};
use maelstrom_registry::rows::failovers;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use super::fencing::{self, GetVote};
use super::restore::takeover::Takeover;
use super::snapshots::controller::SETTLE_TIME;
use super::snapshots::rpc::{ListRestoreSources, RestoreOptions, StartRestore};
use super::{VolumeManager, snapshots};
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

/// Interval at which a project's facts are gathered from memory.
const INTERVAL: Duration = Duration::from_secs(1);

/// Pause between consecutive actions. Short at first, because a wake waits for three of them.
const ACTION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), INTERVAL);

/// Pause between the attempts to take a project over.
const TAKEOVER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(60));

/// Time for which a shutdown or a move waits for a majority to acknowledge a withdrawal.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(10);
const WITHDRAWAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The number of projects that are saved at once. With two, one slow project delays no other.
const SNAPSHOTS_MAX: usize = 2;

/// The state machines of this node.
#[derive(Debug)]
pub(crate) struct Failovers {
    machines: Mutex<BTreeMap<ProjectName, Arc<tokio::sync::Mutex<Failover>>>>,
    is_stopping: AtomicBool,
    snapshots: Semaphore,
}

impl Default for Failovers {
    fn default() -> Self {
        Self {
            machines: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
        }
    }
}

impl VolumeManager {
    async fn lock_failover(&self, project: &ProjectName) -> OwnedMutexGuard<Failover> {
        let new = || {
            let lease = self.context.view.leases().get(project).cloned();
            Arc::new(Failover::new(self.context.me.node, lease).into())
        };
        let machines = &self.failovers.machines;
        let machine = Arc::clone(machines.lock().entry(project.clone()).or_insert_with(new));
        machine.lock_owned().await
    }

    async fn enforce(
        &self,
        project: &ProjectName,
        machine: &mut Failover,
        lease: Option<Lease>,
    ) -> io::Result<()> {
        self.agent.enforce_lease(project, lease.clone()).await?;
        machine.handle_enforced(lease);
        Ok(())
    }

    /// Keeps the projects of `volumes` from starting here until a majority has acknowledged their
    /// restore. Hold the result until that is committed, or the lease would be given up as needless.
    pub(super) async fn lease_for_restore(
        &self,
        volumes: &BTreeSet<String>,
        failover: Option<&(ProjectName, Claim)>,
    ) -> io::Result<Vec<OwnedMutexGuard<Failover>>> {
        let using = |volume| self.context.catalog.read().project_using(volume).cloned();
        let mut projects: BTreeSet<_> = volumes.iter().filter_map(using).collect();
        projects.extend(failover.map(|(project, _)| project.clone()));
        let claim = failover.map(|(_, claim)| claim);
        let mut machines = Vec::new();
        for project in projects {
            let mut machine = self.lock_failover(&project).await;
            if let Some(lease) = Failover::takeover_lease(&self.facts(&project, None), claim) {
                self.enforce(&project, &mut machine, Some(lease)).await?;
                machines.push(machine);
            }
        }
        Ok(machines)
    }

    /// Withdraws all offers for good, before the daemon stops or is replaced.
    pub(crate) async fn withdraw_offers(&self) {
        self.failovers.is_stopping.store(true, Ordering::Relaxed);
        // A lease that is being taken right now is not in the view yet.
        let projects: Vec<_> = self.failovers.machines.lock().keys().cloned().collect();
        for project in &projects {
            _ = tokio::time::timeout(INTERVAL, self.lock_failover(project)).await;
        }
        if !self.await_withdrawal(|_| true).await {
            tracing::warn!(
                "no majority has acknowledged the shutdown, so projects with failover may restart on other nodes"
            );
        }
    }

    /// Returns whether the leases that are `affected` have ended in time.
    pub(super) async fn await_withdrawal(&self, affected: impl Fn(&Lease) -> bool) -> bool {
        self.agent.lease_demand.changed.send_replace(());
        let withdrawn = async {
            while self.context.view.leases().values().any(&affected) {
                tokio::time::sleep(WITHDRAWAL_POLL_INTERVAL).await;
            }
        };
        let result = tokio::time::timeout(WITHDRAWAL_TIMEOUT, withdrawn).await;
        result.is_ok()
    }

    /// Frees all projects without a majority, on an operator's request.
    pub(super) async fn end_leases(&self) -> io::Result<()> {
        for project in self.context.view.leases().keys() {
            let mut machine = self.lock_failover(project).await;
            self.enforce(project, &mut machine, None).await?;
        }
        Ok(())
    }

    fn facts(&self, project: &ProjectName, point: Option<&RecoveryPoint>) -> Facts {
        let context = &self.context;
        let me = context.me.node;
        let leases = context.view.leases();
        let lease = leases.get(project);
        let mut facts = context.catalog.read().failover_facts(project, me, lease);
        facts.members = context.cluster.members.load().known.members(me);
        facts.live = context.cluster.live_nodes();
        // Such a node can neither renew its lease nor acknowledge an offer.
        let has_disk = |node: &_| {
            let status = context.view.status();
            status.nodes.get(node).is_none_or(|info| !info.lacks_disk)
        };
        facts.live.retain(has_disk);
        if facts.held.is_empty() {
            return facts;
        }
        if self.failovers.is_stopping.load(Ordering::Relaxed) {
            facts.obstacle = Some("its node was shut down or is being upgraded".to_owned());
        } else if fencing::is_fenced(context) {
            facts.obstacle = Some("its node has not synced with a majority".to_owned());
        } else if facts.obstacle.is_none() {
            let definitions = context.catalog.read();
            let mut volumes = facts.volumes.iter();
            let suspended = volumes.find(|it| snapshots::is_suspended(&definitions, it));
            facts.obstacle = suspended.map(|it| format!("volume {it} has exceeded `max_freeze`"));
        }
        facts.is_point_stored = point.is_some_and(|it| self.is_stored(&it.id, &facts));
        facts.sleep = self.sleep(project, &facts);
        facts
    }

    /// A time that stays the same for as long as none of the project's components runs.
    fn sleep(&self, project: &ProjectName, facts: &Facts) -> Option<Wall> {
        let context = &self.context;
        let phase = context
            .view
            .status()
            .sleep
            .get(project)?
            .get(&context.me.node)?
            .phase;
        let SleepPhase::Asleep { mut since } = phase else {
            return None;
        };
        for name in &facts.components {
            if context.catalog.read().component(name)?.value.sleeps_with() != Some(project) {
                return None;
            }
            since = since.max(self.agent.lease_demand.last_command(name)?);
        }
        (Clock::wall().since(since) >= SETTLE_TIME).then_some(since)
    }
}

/// Keeps a task for each project that has failover turned on, or a lease on this node.
pub(crate) struct FailoverController(pub(crate) Arc<VolumeManager>);

impl Controller for FailoverController {
    const NAME: &str = "failover";
    type Key = ProjectName;
    type State = Option<AbortOnDropHandle<()>>;

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        let context = &self.0.context;
        let mut projects = context.catalog.read().failover_projects();
        projects.extend(context.view.leases().keys().cloned());
        projects
    }

    async fn reconcile(
        &mut self,
        project: &ProjectName,
        state: &mut Self::State,
    ) -> Result<(), BoxError> {
        if let Some(task) = state.take_if(|task| task.is_finished()) {
            task.await?;
        }
        state.get_or_insert_with(|| {
            let task = ProjectTask {
                manager: Arc::clone(&self.0),
                project: project.clone(),
                snapshot: None,
                takeovers: 0,
                next_takeover: Mono::default(),
            };
            let span = tracing::info_span!("failover", %project);
            AbortOnDropHandle::new(telemetry::spawn("failover", task.run().instrument(span)))
        });
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}

struct ProjectTask {
    manager: Arc<VolumeManager>,
    project: ProjectName,
    snapshot: Option<AbortOnDropHandle<Result<RecoveryPoint, String>>>,
    /// The number of consecutive attempts to take the project over.
    takeovers: u32,
    next_takeover: Mono,
}

impl ProjectTask {
    async fn run(mut self) {
        let mut demand = self.manager.agent.lease_demand.changed.subscribe();
        let mut actions = 0u32;
        loop {
            let result = Box::pin(self.step()).await;
            let pause = if matches!(result, Ok(false)) {
                actions = 0;
                INTERVAL
            } else {
                actions = actions.saturating_add(1);
                ACTION_BACKOFF.pause(actions, fastrand::u64(..))
            };
            if let Err(error) = result
                && (actions.is_power_of_two() || self.takeovers > 0)
            {
                tracing::warn!(%error, "a step of the failover has failed; will retry");
            }
            _ = tokio::time::timeout(pause, demand.changed()).await;
        }
    }

    /// Executes the state machine's next action. Returns whether it had one.
    async fn step(&mut self) -> Result<bool, BoxError> {
        let manager = Arc::clone(&self.manager);
        let context = &manager.context;
        let project = self.project.clone();
        let mut machine = manager.lock_failover(&project).await;
        let watchdog = match machine.lease() {
            Some(lease) => manager.agent.keep_watchdog(&project, lease),
            None => Ok(()),
        };
        if let Some(task) = self.snapshot.take_if(|task| task.is_finished()) {
            machine.handle_snapshot(task.await?, context.clock.mono());
        }
        if manager.failovers.is_stopping.load(Ordering::Relaxed) {
            self.snapshot = None;
        }
        let facts = manager.facts(&project, machine.point());
        let now = context.clock.now();
        if self.snapshot.is_none() && machine.poll_snapshot(&facts, now.mono) {
            let take = recovery_point::take(Arc::clone(&manager), project.clone());
            self.snapshot = Some(AbortOnDropHandle::new(telemetry::spawn("snapshot", take)));
        }
        match machine.poll(&facts, now) {
            None => {
                self.takeovers = 0;
                watchdog?;
                return Ok(false);
            }
            Some(Action::Enforce(lease)) => manager.enforce(&project, &mut machine, lease).await?,
            Some(Action::Publish(offer)) => {
                tracing::debug!(terms = ?offer.terms, "publishing an offer");
                let edit = failovers::publish(project, offer);
                context.registry_writer.edit(edit).await?;
            }
            Some(Action::Poll(volumes)) => {
                let request = GetVote { project, volumes };
                let votes = context.cluster.gather_all(&request).await.responses;
                machine.handle_votes(&votes, &facts);
            }
            Some(Action::Outbid(claim)) => {
                let sources = manager.snapshots.restore_sources.lock().upgrade();
                let is_restoring = sources.is_some_and(|it| !it.is_disjoint(&claim.volumes()));
                if !is_restoring && is_majority(&facts.live, &claim.voters) {
                    tracing::info!("another node has tried to take the project over; keeping it");
                    Takeover::outbid(&manager.agent, project, claim).await?;
                }
            }
            Some(Action::TakeOver(claim)) => {
                drop(machine);
                let key = Key::controller(FailoverController::NAME, project.as_str());
                let leader = ranked(&key, facts.live).into_iter().next();
                if leader == Some(context.me.node) && now.mono >= self.next_takeover {
                    self.take_over(context, claim).await?;
                }
            }
        }
        Ok(true)
    }

    /// Starts the restore on the node that a manual one would choose.
    async fn take_over(&mut self, context: &Context, claim: Claim) -> Result<(), BoxError> {
        let Some(offer) = &claim.offer else {
            return Ok(());
        };
        let running = context
            .cluster
            .gather_all(&ListRestoreSources)
            .await
            .responses;
        if running.values().any(|it| !it.is_disjoint(&claim.volumes())) {
            return Ok(());
        }
        let point = offer.terms.offered().map_or("", |(point, _)| point);
        let planned = recovery_point::plan(context, offer.id.home, &claim.volumes(), point).await;
        // A node restores one project at a time, and waiting for that is no failure.
        let is_busy = |node| running.get(node).is_some_and(|it| !it.is_empty());
        let must_wait = planned.as_ref().is_ok_and(|(node, _)| is_busy(node));
        self.takeovers = if must_wait {
            1
        } else {
            self.takeovers.saturating_add(1)
        };
        let pause = TAKEOVER_BACKOFF.pause(self.takeovers, fastrand::u64(..));
        self.next_takeover = context.clock.mono().after(pause);
        let (node, step) = planned.inspect_err(|reason| {
            if self.takeovers.is_power_of_two() {
                status::note_failure(context, &self.project, reason);
            }
        })?;
        if !must_wait {
            let options = RestoreOptions {
                failover: Some((self.project.clone(), claim)),
                ..RestoreOptions::default()
            };
            context
                .cluster
                .call(node, &StartRestore { step, options })
                .await??;
        }
        Ok(())
    }
}
