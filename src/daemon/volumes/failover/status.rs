//! Tells whether a project could fail over now. All of it comes from replicated state, so it is also
//! known while the project's node is down.

use std::collections::BTreeSet;

use maelstrom_admin::api::{FailoverView, RestoreStep, VolumeContent};
use maelstrom_base::id::ProjectName;
use maelstrom_base::time::Wall;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failover::{Offer, Terms};
use maelstrom_model::units::format_duration;
use maelstrom_observe::events::Subject;

use crate::context::Context;
use crate::volumes::status::{VolumeStatus, outage};

/// The reason if a project's volumes do not share a node, as when a failover has left an unused one behind.
pub(crate) const SPLIT_DATA: &str = "its data is on several nodes (see `maelctl volume ls`, and \
    bring it together with `maelctl volume move`)";

/// `None` unless failover is turned on.
pub(crate) fn view(context: &Context, project: &ProjectName) -> Option<FailoverView> {
    Some(describe(context, project)?.0)
}

/// Also returns since when the project has been unable to fail over, if its node is up.
fn describe(context: &Context, project: &ProjectName) -> Option<(FailoverView, Option<Wall>)> {
    let (lease, nodes, offer, released) = {
        let definitions = context.catalog.read();
        let lease = definitions.failover_lease(project)?;
        let group = definitions.moving_group(definitions.project_volumes(project));
        let released = definitions.projects.get(project)?.release.began;
        let offer = definitions.failovers.get(project).offer;
        (lease, group.nodes(), offer, released)
    };
    let view = |ready, text| FailoverView {
        lease_seconds: lease.as_secs(),
        ready,
        text,
    };
    let not_ready = |reason: &str| view(false, format!("not ready, because {reason}"));
    let time = format_duration(lease);
    let Some(home) = nodes.first().copied() else {
        let text = "not needed, because the project has no volumes".to_owned();
        return Some((view(true, text), None));
    };
    if nodes.len() > 1 {
        return Some((not_ready(SPLIT_DATA), Some(released)));
    }
    let is_down = outage(context, home).is_some();
    // The offer of a former home is replaced within seconds.
    let since = (offer.is_none() && !is_down).then_some(released);
    let Some(offer) = offer.filter(|offer| offer.id.home == home) else {
        return Some((not_ready("it is waiting for a snapshot"), since));
    };
    let text = match &offer.terms {
        Terms::Withdrawn(reason) => {
            return Some((not_ready(reason), (!is_down).then_some(offer.since)));
        }
        _ if is_down => format!(
            "pending: node {} is down, and another takes over a little after {time}; if not, see `maelctl events`",
            context.cluster.name(home)
        ),
        Terms::Timed { .. } => format!("ready; loses at most {time} of writes"),
        Terms::Sealed { .. } => "ready; asleep and saved, so nothing is lost".to_owned(),
    };
    Some((view(true, text), None))
}

/// A sentence that names the projects which will take these lost volumes to another node, if any will.
pub(crate) fn describe_pending(context: &Context, lost: &[&VolumeStatus]) -> String {
    let project = |volume: &&VolumeStatus| {
        let definitions = context.catalog.read();
        definitions.project_using(&volume.name).cloned()
    };
    let mut projects: BTreeSet<_> = lost.iter().filter_map(project).collect();
    projects.retain(|project| view(context, project).is_some_and(|it| it.ready));
    if projects.is_empty() {
        return String::new();
    }
    let names: Vec<_> = projects.iter().map(ProjectName::as_str).collect();
    format!(
        " No command is needed for {}, which will fail over.",
        names.join(", ")
    )
}

/// The projects that have been unable to fail over for longer than their lease.
pub(crate) fn problems(context: &Context, now: Wall) -> Vec<LocalProblem> {
    let projects = context.catalog.read().failover_projects();
    let problem = |project: ProjectName| {
        let (view, since) = describe(context, &project)?;
        let since = since?;
        (now.since(since).as_secs() > view.lease_seconds).then(|| LocalProblem {
            kind: ProblemKind::Failover,
            subject: project.to_string(),
            since,
            text: format!("Failover is {}.", view.text.trim_end_matches('.')),
        })
    };
    projects.into_iter().filter_map(problem).collect()
}

fn note(context: &Context, project: &ProjectName, kind: EventKind, text: &str) {
    let row = context.catalog.read().projects.get(project).cloned();
    let component = row.as_ref().and_then(|it| it.members.components.first());
    let subject = Subject::Project(project.to_string());
    context.event_log.note(kind, subject, component, text);
}

pub(super) fn note_failure(context: &Context, project: &ProjectName, reason: &str) {
    let text = format!("cannot fail over: {reason}");
    note(context, project, EventKind::Failed, &text);
}

/// Records a completed failover, which is notified once.
pub(crate) fn note_takeover(
    context: &Context,
    project: &ProjectName,
    offer: &Offer,
    step: &RestoreStep,
) {
    let point = step.volumes.iter().find_map(|it| match &it.content {
        VolumeContent::Snapshot {
            id, verified_at, ..
        } => Some(format!("{id} of {verified_at}")),
        VolumeContent::Empty => None,
    });
    let from = context.cluster.name(offer.id.home);
    let loss = match offer.terms {
        Terms::Sealed { .. } => "it was asleep, so nothing is lost".to_owned(),
        Terms::Timed { .. } | Terms::Withdrawn(_) => {
            format!("later writes are only in the copy on node {from}, which is kept")
        }
    };
    let text = format!(
        "moved from node {from} to node {} with recovery point {}; {loss}",
        step.node,
        point.unwrap_or_default()
    );
    tracing::warn!(%project, "{text}");
    note(context, project, EventKind::FailedOver, &text);
}
