//! Evaluates the health of a release's components from the nodes' instance and job reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_deploy::release::{Health, Presence, Release};
use maelstrom_deploy::{Outcome, Revision, ServiceStatus};
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Phase;
use maelstrom_model::reason::Reason;
use maelstrom_model::units::format_duration;
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::revisions;
use tokio::task::JoinHandle;

use crate::agent::Agent;
use crate::agent::rpc::{ListInstances, ListOpenPorts};
use crate::agent::warm_up::PREWARM_TIMEOUT;
use crate::context::Context;
use crate::releases::rpc::{HasStopped, is_enabled};
use crate::releases::status::Service;

/// Timeout for a component that no node can run. Long enough to ride out a node restart.
const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause before a start that a node has refused is requested again.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Health tracking state for one release.
#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    /// Start of the wait for each component. Reset while its image is being pulled, and when the
    /// release makes progress, because components may have to take turns at a node's memory.
    pending: BTreeMap<ComponentName, Mono>,
    /// The latest request to start each component that scales to zero.
    starts: BTreeMap<ComponentName, JoinHandle<()>>,
    /// The fingerprint with which each component has been seen to start.
    started: BTreeMap<ComponentName, String>,
    /// The highest number of ready instances seen for each component, if above zero.
    peak_ready: BTreeMap<ComponentName, u32>,
    /// The ports that were last seen open in each component that is not ready, and whose routes move.
    pub(super) open_ports: BTreeMap<ComponentName, BTreeSet<u16>>,
}

impl HealthTracker {
    /// The health of a component deployed by the release.
    pub(super) fn health(
        &mut self,
        agent: &Arc<Agent>,
        release: &Release,
        name: &ComponentName,
    ) -> Health {
        let definitions = agent.context.catalog.read();
        let service = Service::read(&definitions, name);
        let Some((service, revision)) =
            service.zip(revisions::current_revision(&definitions, name))
        else {
            return Health::Pending;
        };
        drop(definitions);

        let component = &service.component;
        let is_judged = release.undo_to.is_none() && release.introduced(name, &revision);
        if is_judged && let Some(Outcome::Errors { problem }) = &revision.outcome {
            return Health::Failed(problem.into());
        }
        if is_judged
            && component.is_completed()
            && let Some(Outcome::Failed { problem, output }) = &revision.outcome
        {
            return Health::Failed(Reason::new(problem, output.clone()));
        }

        match component.kind {
            _ if component.overrides.is_stopped => Health::Ready,
            Kind::Job => Health::Ready,
            Kind::Service | Kind::Function | Kind::Worker => {
                self.instances(agent, component, &revision, &service.status(&agent.context))
            }
        }
    }

    /// Whether an instance of a component's current definition has been started.
    pub(super) async fn has_started(&mut self, context: &Context, name: &ComponentName) -> bool {
        let Some(service) = Service::find(context, name) else {
            return false;
        };
        let current = service.fingerprint;
        if self.started.get(name) == Some(&current) {
            return true;
        }

        let mut has_started = service.component.overrides.completed > 0;
        let mut starting = BTreeSet::new();
        {
            let status = context.view.status();
            has_started |= status
                .start_failures(name)
                .any(|failure| failure.fingerprint == current && failure.phase >= Phase::Ready);
            for report in status.instance_reports(name) {
                if report.fingerprint == current {
                    has_started |= report.serves();
                    starting.insert(report.node);
                }
            }
        }

        // The status does not tell an instance that is being created from one that runs.
        if !has_started {
            let request = ListInstances(Some(name.clone()));
            let found = context.cluster.gather(starting, &request).await.responses;
            let mut instances = found.values().flatten();
            has_started = instances.any(|it| it.version == current && it.address.is_some());
        }

        if has_started {
            self.started.insert(name.clone(), current);
        }
        has_started
    }

    /// Notes the open ports of a component's starting instance. By the time that its start has failed, it
    /// is gone.
    pub(super) async fn watch_ports(&mut self, context: &Context, name: &ComponentName) {
        let starting = Service::find(context, name).and_then(|service| {
            let status = context.view.status();
            let mut reports = status.instance_reports(name);
            let report = reports.find(|it| it.fingerprint == service.fingerprint)?;
            Some((report.node, report.id.parse().ok()?))
        });

        if let Some((node, id)) = starting
            && let Ok(Some(ports)) = context.cluster.call(node, &ListOpenPorts(id)).await
            && !ports.is_empty()
        {
            self.open_ports.insert(name.clone(), ports);
        }
    }

    fn instances(
        &mut self,
        agent: &Arc<Agent>,
        component: &Component,
        revision: &Revision,
        status: &ServiceStatus,
    ) -> Health {
        let context = &agent.context;
        let name = &component.name;
        let now = context.clock.mono();
        let ready = status.counts.ready;

        if let (Some(Outcome::Failed { problem, output }), 0) = (&revision.outcome, ready) {
            return Health::Failed(Reason::new(problem, output.clone()));
        }

        if ready > self.peak_ready.get(name).copied().unwrap_or(0) {
            self.peak_ready.insert(name.clone(), ready);
            self.pending.clear();
        }

        let has_enough = match component.remaining_min() {
            _ if component.is_global => ready >= fitting_nodes(context, component).max(1),
            0 if component.kind == Kind::Worker || revision.is_healthy() => true,
            // Having been ready once is enough, because the component may have scaled back to zero
            // while idle.
            0 => self.peak_ready.contains_key(name) && (ready > 0 || !status.has_failed_start),
            min => ready >= min,
        };
        if has_enough && status.counts.old == 0 {
            self.pending.remove(name);
            let is_baking = ready > 0 && revision.is_pending() && component.has_bake_time();
            return if is_baking {
                Health::Baking
            } else {
                Health::Ready
            };
        }

        if component.min_instances == 0
            && !has_enough
            && self.starts.get(name).is_none_or(JoinHandle::is_finished)
        {
            self.starts.insert(name.clone(), request_start(agent, name));
        }

        let since = self.pending.entry(name.clone()).or_insert(now);
        if status.is_pulling {
            *since = now;
        }
        let waited = now.since(*since);
        let reason = status.problem.clone();
        let reason = reason.unwrap_or_else(|| format!("see `maelctl explain {name}`").into());
        if waited >= UNSCHEDULABLE_TIMEOUT && status.is_unschedulable {
            return Health::Failed(reason);
        }

        if waited < component.rollout.deadline {
            return Health::Pending;
        }
        let time = format_duration(component.rollout.deadline);
        Health::Failed(reason.reworded(format!(
            "timed out after {time} with only {ready} instance(s) ready: {reason}"
        )))
    }
}

/// The number of nodes that can run a component.
fn fitting_nodes(context: &Context, component: &Component) -> u32 {
    let placement = context.view.placement();
    let needs = needs(component);
    let status = context.view.status();
    let fits = |node: &&NodeId| placement.ineligibility_reason(**node, &needs).is_none();
    status.nodes.keys().filter(fits).count() as u32
}

/// Whether the current definition of a component has done nothing but exit.
pub(super) fn only_exits(context: &Context, name: &ComponentName) -> bool {
    let has_exited = Service::find(context, name).is_some_and(|it| {
        it.component.is_completed() || context.view.status().only_exits(name, &it.fingerprint)
    });
    let revision = || revisions::current_revision(&context.catalog.read(), name);
    has_exited && revision().is_some_and(|it| !it.is_settled())
}

/// Starts an instance in the background. A failed start is reported through the node status, and a
/// node refuses one while the others that it is starting fill its memory.
fn request_start(agent: &Arc<Agent>, name: &ComponentName) -> JoinHandle<()> {
    let agent = Arc::clone(agent);
    let name = name.clone();
    telemetry::spawn("release start", async move {
        _ = agent.warm(&name, PREWARM_TIMEOUT).await;
        tokio::time::sleep(START_RETRY_DELAY).await;
    })
}

/// Asks the nodes whether a stopped or removed component is gone. The node that a stopped one is bound
/// to must answer even if it is down, because its containers may be running without their daemon.
pub(crate) async fn presence(context: &Context, name: &ComponentName) -> Presence {
    if is_enabled(&context.catalog, name) {
        return Presence::Enabled;
    }

    let mut nodes = BTreeSet::from([context.me.node]);
    {
        let status = context.view.status();
        // A node with a full disk cannot learn of the change.
        let can_learn = |node: &NodeId| status.nodes.get(node).is_some_and(|it| !it.lacks_disk);
        nodes.extend(status.hosts(name).filter(can_learn));
    }
    let home = context
        .catalog
        .read()
        .component(name)
        .and_then(|it| it.value.home.clone())
        .map(|binding| binding.node);
    nodes.extend(home.filter(|node| !context.catalog.removed.borrow().contains(node)));

    let answers = context
        .cluster
        .broadcast(nodes, &HasStopped(name.clone()))
        .await;
    if answers.values().all(|answer| *answer == Ok(true)) {
        Presence::Gone
    } else {
        Presence::Stopping
    }
}
