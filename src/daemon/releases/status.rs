//! Looks up the status of a service, and puts it and its rollout into words for the admin API.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_admin::api::{self, BakeView, RolloutNode, RolloutView};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::text::Join;
use maelstrom_deploy::release::{Project, Stage};
use maelstrom_deploy::{ChangeReason, Counts, Outcome, ServicePhase, ServiceStatus, State};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::bake::BakeReport;
use maelstrom_model::component::{Kind, RestartPolicy};
use maelstrom_model::reason::Reason;
use maelstrom_node::status::ComponentCounters;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ReleaseSide;
use maelstrom_registry::rows::{Definitions, revisions};

use crate::context::Context;

/// A service with what its status needs from the cluster state. That is read at once, or a new release
/// could look as done as the one before.
pub(crate) struct Service {
    pub(crate) component: Arc<Component>,
    pub(crate) fingerprint: String,
    exit_code: Option<i32>,
    is_optional: bool,
}

impl Service {
    pub(crate) fn read(definitions: &Definitions, name: &ComponentName) -> Option<Self> {
        let component = Arc::clone(&definitions.component(name)?.value);
        let project = definitions.projects.containing(name);
        let file = project.and_then(|(project, _)| definitions.current_content(project));
        Some(Self {
            fingerprint: definitions.fingerprint(&component),
            exit_code: definitions.final_failure(&component).map(|it| it.code),
            is_optional: file.is_some_and(|it| it.plan.optional.contains(name)),
            component,
        })
    }

    pub(crate) fn find(context: &Context, name: &ComponentName) -> Option<Self> {
        Self::read(&context.catalog.read(), name)
    }

    pub(crate) fn status(&self, context: &Context) -> ServiceStatus {
        let view = &context.view;
        view.service_status(&self.component, &self.fingerprint, self.exit_code)
    }

    fn view(&self, status: &ServiceStatus) -> api::ServiceStatus {
        let component = &self.component;
        let counts = status.counts;
        let max = if component.is_global {
            u32::MAX
        } else {
            component.max_instances.get()
        };

        let (problem, output) = status
            .problem
            .clone()
            .map(|it| (it.text, it.output))
            .unzip();
        api::ServiceStatus {
            phase: status.phase.into(),
            summary: summary(component, status),
            ready: counts.ready,
            coming: counts.starting,
            old: counts.old,
            min: status.min,
            surplus: (counts.live() + counts.stopping).saturating_sub(max),
            failures: status.failures,
            problem,
            output: output.unwrap_or_default(),
            optional: self.is_optional,
            ready_by_uptime: component.is_ready_by_uptime(),
        }
    }
}

fn summary(component: &Component, status: &ServiceStatus) -> String {
    let Counts {
        ready,
        starting,
        old,
        ..
    } = status.counts;
    let is_job = component.kind == Kind::Job;

    let text = match status.phase {
        ServicePhase::Completed if component.restart_policy == RestartPolicy::No => "exited",
        ServicePhase::Running | ServicePhase::Idle if component.overrides.rerun.is_some() => {
            "job must run again after a restore"
        }
        ServicePhase::Running => "the job is running",
        ServicePhase::Idle if is_job => "job",
        ServicePhase::Idle => "scaled to zero",
        ServicePhase::Failing => "failing to start",
        ServicePhase::Starting if status.is_pulling => "the image is being pulled",
        ServicePhase::Starting if ready == 0 && status.problem.is_some() => "not ready yet",
        ServicePhase::Pending if ready == 0 => "no instance",
        ServicePhase::Pending => return format!("{ready} of {} instances are ready", status.min),
        ServicePhase::Unhealthy => return format!("{ready} running, but unhealthy"),
        ServicePhase::Starting | ServicePhase::Ready => {
            let counts = [(ready, "ready"), (starting, "starting"), (old, "old")].into_iter();
            let counts = counts.filter(|(count, _)| *count > 0);
            let parts = counts.map(|(count, what)| format!("{count} {what}"));
            return parts.join(", ");
        }
        ServicePhase::Waiting
        | ServicePhase::Asleep
        | ServicePhase::Completed
        | ServicePhase::Failed
        | ServicePhase::Stopped
        | ServicePhase::Removed => return status.phase.to_string(),
    };
    text.to_owned()
}

/// The status of a project's service. Until a release has changed it, what its old version does is not
/// the release's doing, and so is not shown.
pub(crate) fn in_release(
    context: &Context,
    owner: &ReleaseOwner,
    project: &Project,
    name: &ComponentName,
) -> api::ServiceStatus {
    let plain = |phase: ServicePhase, summary: &str| api::ServiceStatus {
        phase: phase.into(),
        summary: summary.to_owned(),
        ..api::ServiceStatus::default()
    };
    let release = &project.release;
    let definitions = context.catalog.read();
    let service = Service::read(&definitions, name);

    let target = definitions
        .releases
        .get(owner, release.id, ReleaseSide::Target);
    let target = target.filter(|_| release.stage == Stage::Rolling);
    let is_due = target.is_some_and(|it| it.plan.jobs().any(|job| job == name));
    if let Some(target) = target.filter(|_| !release.put.contains(name)) {
        let is_undo = release.undo_to.is_some();
        match target.components.get(name) {
            Some(wanted)
                if target.plan.starts.contains(name)
                    || definitions.differs(name, wanted, &project.members, is_undo) =>
            {
                return plain(ServicePhase::Waiting, "waiting");
            }
            None if target.prune && service.is_some() => {
                return plain(ServicePhase::Waiting, "to be removed");
            }
            Some(_) | None => {}
        }
    }
    drop(definitions);

    let Some(service) = service else {
        return plain(ServicePhase::Removed, "removed");
    };
    let status = service.status(context);
    let is_job = matches!(status.phase, ServicePhase::Idle | ServicePhase::Running);
    if is_job && release.ran.contains(name) && service.component.overrides.rerun.is_none() {
        plain(ServicePhase::Completed, "job completed")
    } else if status.phase == ServicePhase::Idle && is_due && status.problem.is_none() {
        plain(ServicePhase::Waiting, "waiting")
    } else {
        service.view(&status)
    }
}

/// The rollout of a component. `None` if there is no such component.
pub(crate) fn rollout(
    context: &Context,
    name: &ComponentName,
    counters: &BTreeMap<NodeId, ComponentCounters>,
) -> Option<RolloutView> {
    let definitions = context.catalog.read();
    let service = Service::read(&definitions, name)?;
    let revision = revisions::current_revision(&definitions, name)?;
    let release = revisions::release_number(&definitions, name);
    let label = revisions::label(&definitions, name);

    let mut restore_commands = Vec::new();
    let mut cause = revision.outcome.as_ref().and_then(Outcome::problem);
    if let ChangeReason::Rollback {
        problem, output, ..
    } = &revision.why
    {
        let owner = ReleaseOwner::Component(name.clone());
        restore_commands = definitions.restore_commands(&owner, &*definitions.history(&owner)?);
        cause.get_or_insert_with(|| Reason::new(problem, output.clone()));
    }
    drop(definitions);

    let mut status = service.status(context);
    let state = status.rollout(&revision, Clock::wall().since(revision.at()));
    let mut view = service.view(&status);
    if let Some(cause) = cause.filter(|_| matches!(state, State::Failed | State::RolledBack)) {
        view.problem = Some(cause.text.clone());
        view.output = cause.output.clone();
        status.problem = Some(cause);
    }

    let reports = counters.values().filter_map(|entry| entry.bake.as_ref());
    let bake = BakeReport::sum(&revision.fingerprint, reports).new;
    Some(RolloutView {
        name: name.to_string(),
        state: state.into(),
        message: message(&label, state, &status),
        release,
        healthy: revision.is_healthy(),
        bake: (revision.is_pending() && service.component.has_bake_time()).then_some(BakeView {
            answers: bake.requests,
            failed: bake.failed,
        }),
        version: service.fingerprint,
        status: view,
        nodes: nodes(context, &status),
        restore_commands,
    })
}

fn nodes(context: &Context, status: &ServiceStatus) -> Vec<RolloutNode> {
    let nodes = status.nodes.iter().map(|(id, node)| RolloutNode {
        node: context.view.status().node_name(*id),
        ready: node.counts.ready,
        coming: node.counts.starting,
        old: node.counts.old,
        problem: node.problem.as_ref().map(Reason::to_string),
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

fn message(label: &str, state: State, status: &ServiceStatus) -> String {
    let Counts {
        ready,
        starting,
        old,
        ..
    } = status.counts;
    let problem = status
        .problem
        .as_ref()
        .map_or("unknown reason", |it| &it.text);

    match state {
        _ if status.phase == ServicePhase::Completed => format!("{label} has completed"),
        _ if status.phase == ServicePhase::Failed => format!("{label} has failed: {problem}"),
        State::Done if ready + starting == 0 => {
            format!("{label} is current; scaled to zero (instances start on demand)")
        }
        State::Done => format!("{label} is current; instances: {ready} ready"),
        State::Stopped => {
            format!("{label} is current; the component is stopped until you run `maelctl start`")
        }
        State::Rolling => format!(
            "{label}: new instances: {ready} ready, {starting} starting; old instances: {old} running"
        ),
        State::Failing => format!(
            "{label} is failing to start (retrying); old instances: {old} running; {problem}"
        ),
        State::RolledBack => format!("{label} failed and was rolled back: {problem}"),
        State::Failed => format!("{label} failed; old instances: {old} running; {problem}"),
    }
}
