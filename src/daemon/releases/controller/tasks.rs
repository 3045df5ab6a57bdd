//! The steps of a release that run in the background: image pulls, jobs, probes and checks of routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_deploy::release::routes::Move;
use maelstrom_deploy::release::{Health, Release};
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Failure;
use maelstrom_node::sleep::SleepPhase;
use maelstrom_placement::scheduler::needs;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::projects::{ObservedRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_runtime::delivery::TerminationSignal;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{ROW_TIMEOUT, put_component, record};
use crate::agent::Agent;
use crate::agent::route_probe::{PROBE_INTERVAL, RouteProbe};
use crate::agent::rpc::FindJob;
use crate::agent::rpc::PullImage;
use crate::cluster::rpc::RpcError;
use crate::context::Context;
use crate::releases::image_volumes::Change;

/// Timeout for terminated jobs to exit. Exceeds the ten seconds after which a job is killed.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Pause before a node that has not answered is asked to pull again.
const PULL_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The result of a task so far. Dropping the guard cancels the wait for it.
type Task = (watch::Receiver<Health>, DropGuard);

fn spawn(work: impl Future<Output = Result<(), String>> + Send + 'static) -> Task {
    let (result, health) = watch::channel(Health::Pending);
    let dropped = CancellationToken::new();
    let guard = dropped.clone().drop_guard();
    telemetry::spawn("release task", async move {
        if let Some(outcome) = dropped.run_until_cancelled(work).await {
            result.send_replace(
                outcome.map_or_else(|text| Health::Failed(text.into()), |()| Health::Ready),
            );
        }
    });
    (health, guard)
}

fn result(task: Option<&Task>) -> Health {
    task.map(|(health, _)| health.borrow().clone())
        .unwrap_or_default()
}

#[derive(Debug, Default)]
pub(super) struct Tasks {
    pulls: BTreeMap<ComponentName, Task>,
    jobs: BTreeMap<ComponentName, Task>,
    probes: BTreeMap<ComponentName, Task>,
    /// One for each URL that moves to the component.
    route_checks: BTreeMap<ComponentName, Vec<(Move, Task)>>,
    /// When the rollback began to terminate the jobs.
    terminating_since: Option<Mono>,
}

impl Tasks {
    pub(super) fn pull_result(&self, name: &ComponentName) -> Health {
        result(self.pulls.get(name))
    }

    pub(super) fn job_result(&self, name: &ComponentName) -> Health {
        result(self.jobs.get(name))
    }

    pub(super) fn probe_result(&self, name: &ComponentName) -> Health {
        result(self.probes.get(name))
    }

    /// The first failure, but only once all checks have ended: a halt needs the result of each. `None` if
    /// none has begun, and there are no `moves` to check.
    pub(super) fn routes_result(
        &self,
        name: &ComponentName,
        moves: impl FnOnce() -> Vec<Move>,
    ) -> Option<Health> {
        let Some(checks) = self.route_checks.get(name) else {
            return (!moves().is_empty()).then_some(Health::Pending);
        };

        let mut overall = Health::Ready;
        for (_, task) in checks {
            let health = result(Some(task));
            if health == Health::Pending || overall == Health::Ready {
                overall = health;
            }
        }
        Some(overall)
    }

    /// The routes whose new port has yet to accept a connection, with the state of their checks.
    pub(super) fn unproven_routes(&self) -> Vec<(&Move, Health)> {
        let checks = self.route_checks.values().flatten();
        checks
            .map(|(route, task)| (route, result(Some(task))))
            .filter(|(_, health)| *health != Health::Ready)
            .collect()
    }

    pub(super) fn check_routes(
        &mut self,
        agent: &Arc<Agent>,
        name: ComponentName,
        moves: Vec<Move>,
    ) {
        self.route_checks.entry(name).or_insert_with_key(|name| {
            let checks = moves.into_iter().map(|route| {
                let check = check_moved_route(Arc::clone(agent), name.clone(), route.clone());
                (route, spawn(check))
            });
            checks.collect()
        });
    }

    pub(super) fn forget_probes(&mut self) {
        self.probes.clear();
    }

    pub(super) fn probe(
        &mut self,
        agent: &Agent,
        observed: &ObservedRelease,
        target: &ProjectState,
        name: ComponentName,
    ) {
        self.probes.entry(name).or_insert_with_key(|name| {
            let context = Arc::clone(&agent.context);
            let observed = observed.clone();
            let component = context.catalog.definition(name);
            let probe = component.as_ref().and_then(|it| RouteProbe::of(it, target));
            spawn(async move {
                match component.zip(probe) {
                    Some((component, probe)) => {
                        check_route(&context, &observed, &component, &probe).await
                    }
                    None => Ok(()),
                }
            })
        });
    }

    pub(super) fn pull(
        &mut self,
        agent: &Agent,
        owner: &ReleaseOwner,
        target: &ProjectState,
        name: ComponentName,
        is_undo: bool,
    ) -> Result<(), EditError> {
        if self.pulls.contains_key(&name) {
            return Ok(());
        }

        let context = Arc::clone(&agent.context);
        let mut new = put_component(&context, target, &name, is_undo)?.component;
        if let Some(current) = context.catalog.read().component(&name)
            && is_undo
        {
            new.inherit_credentials(&current.value);
        }

        let nodes = future_nodes(&context, &new);
        let request = PullImage(name.clone(), new.to_doc());
        let change = target
            .guards_data()
            .then(|| Change::of(&context.catalog.read(), owner, target, new));
        let pull = async move {
            let pulls = nodes.iter().map(|node| pull_on(&context, *node, &request));
            try_join_all(pulls).await?;
            match change.zip(nodes.first()) {
                Some((change, node)) => change.check(&context, *node).await,
                None => Ok(()),
            }
        };
        self.pulls.insert(name, spawn(pull));
        Ok(())
    }

    pub(super) fn run_job(&mut self, agent: &Agent, release: &Release, name: ComponentName) {
        let sender = agent.event_sender.clone();
        let delivery = release.delivery(&name);
        self.jobs.entry(name.clone()).or_insert_with(|| {
            spawn(async move {
                let ran = sender.run_job(&name, delivery, true).await;
                ran.map_err(|error| error.to_string())
            })
        });
    }

    /// Terminates the release's jobs and returns whether they have exited. The release lock must be
    /// held until then, or the next migration would overlap with them.
    pub(super) async fn terminate_jobs(
        &mut self,
        agent: &Agent,
        release: &Release,
        target: &ProjectState,
    ) -> bool {
        let now = agent.context.clock.mono();
        let mut is_running = false;
        for job in target.plan.jobs().filter(|job| !release.ran.contains(*job)) {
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
}

/// Fails if the release moves a URL to a port that accepts no connection within the start timeout.
/// Such a move may start no instance, so the readiness check does not cover it.
async fn check_moved_route(
    agent: Arc<Agent>,
    name: ComponentName,
    route: Move,
) -> Result<(), String> {
    let live = agent.context.catalog.live(&name);
    let Some(live) = live.filter(|(component, _)| component.kind == Kind::Service) else {
        return Ok(());
    };
    let component = &live.0;

    // The service may be waiting for its dependencies, which is not part of its start timeout.
    let is_waking = || {
        let status = agent.context.view.status();
        let sleep = status.sleep_status(component);
        sleep.is_some_and(|it| it.phase == SleepPhase::Waking)
    };
    while is_waking() {
        tokio::time::sleep(PROBE_INTERVAL).await;
    }

    // An instance of the previous version may still serve, and its main port proves nothing.
    let port = route.port.or_else(|| component.named_port()).map(u16::from);
    let accepts = async {
        loop {
            match agent.forwarder.connect(&live, port, None, true).await {
                // A service that is not meant to run has no ports to check.
                Ok(_) | Err(Failure::Stopped(_) | Failure::Asleep { .. }) => return,
                Err(_) => tokio::time::sleep(PROBE_INTERVAL).await,
            }
        }
    };
    if timeout(component.start_timeout, accepts).await.is_ok() {
        return Ok(());
    }

    let port = port.map_or_else(|| "its port".to_owned(), |port| format!("port {port}"));
    let url = route.url;
    Err(format!(
        "nothing is listening on {port}, to which {url} would move"
    ))
}

/// Probes a service until it answers well, and records its last answer. Fails if it keeps answering
/// with an error that it did not have before. No answer at all is left to the other checks.
async fn check_route(
    context: &Context,
    observed: &ObservedRelease,
    component: &Component,
    probe: &RouteProbe,
) -> Result<(), String> {
    let name = component.name.clone();
    let before = observed.project.release.good_answer(&name);
    let began = context.clock.mono();
    let Some(mut status) = probe.send(context).await else {
        return Ok(());
    };

    while status >= 500 {
        let limit = match (status, before) {
            (502 | 503, Some(_)) => component.start_timeout,
            _ => component.rollout.bake_time,
        };
        if context.clock.mono().since(began) >= limit {
            match before {
                Some(before) => return Err(probe.regression(status, before)),
                None => break,
            }
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
        status = probe.send(context).await.unwrap_or(status);
    }

    // A lost record only makes a later release warn instead of fail.
    let edit = record(observed, move |it| _ = it.answers.insert(name, status));
    _ = context.audited_edit(edit).await;
    Ok(())
}

/// The nodes on which a definition will start: the one that it is bound to, or else those that run
/// the component now, or else the one that would get its first instance.
fn future_nodes(context: &Context, new: &Component) -> BTreeSet<NodeId> {
    if let Some(binding) = &new.home {
        return [binding.node].into();
    }

    let placement = context.view.placement();
    let needs = needs(new);
    let status = context.view.status();
    let hosts = status.instance_reports(&new.name).map(|report| report.node);
    let mut nodes: BTreeSet<_> = hosts.collect();
    nodes.retain(|node| placement.keeps(*node, &needs) == Some(true));
    if nodes.is_empty() {
        nodes.extend(placement.first(&new.name, &needs, &[], status.has_image(new)));
    }
    nodes
}

/// Pulls an image on a node, whose daemon may be restarting.
async fn pull_on(context: &Context, node: NodeId, request: &PullImage) -> Result<(), String> {
    let began = context.clock.mono();
    loop {
        let error = match context.cluster.call(node, request).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if matches!(error, RpcError::Remote(_)) || context.clock.mono().since(began) >= ROW_TIMEOUT
        {
            let node = context.cluster.name(node);
            return Err(format!("node {node} cannot get the image: {error}"));
        }
        tokio::time::sleep(PULL_RETRY_DELAY).await;
    }
}
