//! Tells whether a project could fail over now. It asks no other node, so that is also
//! known while the project's node is down.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_admin::api::{FailoverView, RestoreStep, VolumeContent};
use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failover::{Facts, Offer, Terms};
use maelstrom_model::reason::ProgramOutput;
use maelstrom_model::units::format_duration;
use maelstrom_model::volume_restore::is_majority;
use maelstrom_observe::events::{Filter, Subject};

use crate::context::Context;
use crate::volumes::status::{VolumeStatus, outage};

/// The reason if a project's volumes do not share a node, as when a failover has left an unused one behind.
pub(crate) const SPLIT_DATA: &str = "its data is on several nodes (see `maelctl volume ls`, and \
    bring it together with `maelctl volume move`)";

/// The number of leases after which a takeover is overdue, even if no attempt has failed.
const OVERDUE_LEASES: u32 = 2;

/// The state of a project's failover.
struct Report {
    /// Whether the project survives the loss of its node without a command.
    is_ready: bool,
    text: String,
    /// Since when that has been otherwise, if an operator must act.
    problem_since: Option<Wall>,
}

impl Report {
    fn ready(text: String) -> Self {
        Self {
            is_ready: true,
            text,
            problem_since: None,
        }
    }
}

/// `None` unless failover is turned on.
pub(crate) fn view(context: &Context, project: &ProjectName) -> Option<FailoverView> {
    let lease = context.catalog.read().failover_lease(project)?;
    let report = describe(context, project, Clock::wall())?;
    Some(FailoverView {
        lease_seconds: lease.as_secs(),
        ready: report.is_ready,
        text: report.text,
    })
}

fn describe(context: &Context, project: &ProjectName, now: Wall) -> Option<Report> {
    let (lease, nodes, offer, released) = {
        let definitions = context.catalog.read();
        let lease = definitions.failover_lease(project)?;
        let group = definitions.moving_group(definitions.project_volumes(project));
        let released = definitions.projects.get(project)?.release.began;
        let offer = definitions.failovers.get(project).offer;
        (lease, group.nodes(), offer, released)
    };
    let not_ready = |reason: &str, since: Option<Wall>| Report {
        is_ready: false,
        text: format!("not ready, because {reason}"),
        problem_since: since.filter(|since| now.since(*since) > lease),
    };

    let Some(home) = nodes.first().copied() else {
        let text = "not needed, because the project has no volumes";
        return Some(Report::ready(text.to_owned()));
    };
    if nodes.len() > 1 {
        return Some(not_ready(SPLIT_DATA, Some(released)));
    }

    // The problem of a node that is down already says how to restore what has no offer.
    let is_down = outage(context, home).is_some();
    // The offer of a former home is replaced within seconds.
    let since = (offer.is_none() && !is_down).then_some(released);
    let Some(offer) = offer.filter(|offer| offer.id.home == home) else {
        return Some(not_ready("it is waiting for a snapshot", since));
    };

    let mut facts = Facts::default();
    context.add_node_facts(project, &mut facts);
    Some(match &offer.terms {
        Terms::Withdrawn(reason) => {
            let is_explained = is_down || awaits_lost_node(&facts, home);
            not_ready(reason, (!is_explained).then_some(offer.since))
        }
        _ if !facts.live.contains(&home) => {
            describe_takeover(context, project, &offer, &facts, lease, now)
        }
        Terms::Timed { .. } => Report::ready(format!(
            "ready; loses at most {} of writes",
            format_duration(lease)
        )),
        Terms::Sealed { .. } => {
            Report::ready("ready; asleep and saved, so nothing is lost".to_owned())
        }
    })
}

/// Whether too few nodes are left to take over from `home`, which is part of the problem of a lost one.
fn awaits_lost_node(facts: &Facts, home: NodeId) -> bool {
    let mut others = facts.live.clone();
    others.remove(&home);
    let is_enough = is_majority(&others, &facts.members) && !others.is_disjoint(&facts.eligible);
    !is_enough && !facts.members.is_subset(&facts.live)
}

/// A sentence for the problem of a lost node, if projects that have no problem of their own cannot fail over.
pub(crate) fn describe_unready(context: &Context, now: Wall) -> Option<String> {
    let projects = context.catalog.read().failover_projects();
    let reports = projects.iter().filter_map(|it| describe(context, it, now));
    let count = reports
        .filter(|it| !it.is_ready && it.problem_since.is_none())
        .count();
    (count > 0).then(|| {
        format!(
            " Failover is not ready for {count} of {} projects.",
            projects.len()
        )
    })
}

/// Describes a project whose home is lost and has left an offer.
fn describe_takeover(
    context: &Context,
    project: &ProjectName,
    offer: &Offer,
    facts: &Facts,
    lease: Duration,
    now: Wall,
) -> Report {
    let home = context.cluster.name(offer.id.home);
    let loss = match outage(context, offer.id.home) {
        Some(_) => format!("node {home} is down"),
        None => format!("node {home} has lost Docker or its disk"),
    };
    let since = context.takeovers.lost_since.lock().get(project).copied();
    let since = since.unwrap_or(now);
    let restore = format!("maelctl volume restore --project {project}");

    let text = if let Some(obstacle) = facts.takeover_obstacle(offer) {
        let advice = if is_majority(&facts.live, &offer.voters) {
            "see `maelctl node ls`, and use `maelctl node uncordon`".to_owned()
        } else {
            format!("start the others or, only once they are powered off, run `{restore} --force`")
        };
        format!("blocked: {loss}, and {obstacle}; {advice}")
    } else if let Some(error) = last_failure(context, project, since) {
        format!(
            "overdue: {loss}, and the takeover fails; fix that, or run `{restore}`. Last error: {error}"
        )
    } else if now.since(since) > lease * OVERDUE_LEASES {
        format!(
            "overdue: {loss}, and no takeover has finished; see `maelctl events`, or run `{restore}`"
        )
    } else {
        let on_use = match offer.terms {
            Terms::Sealed { .. } => "on the next use, or ",
            Terms::Timed { .. } | Terms::Withdrawn(_) => "",
        };
        return Report::ready(format!(
            "pending: {loss}, and another takes over {on_use}a little after {}",
            format_duration(lease)
        ));
    };
    Report {
        is_ready: false,
        text,
        problem_since: Some(since),
    }
}

/// The latest reason that any node has given to [`note_failure`].
fn last_failure(context: &Context, project: &ProjectName, since: Wall) -> Option<String> {
    let subject = Subject::Project(project.to_string());
    let events = context.event_log.read(&Filter {
        since: Some(since),
        ..Filter::default()
    });

    let mut newest_first = events.iter().rev().map(|record| &record.entry);
    newest_first
        .find(|entry| entry.subject == subject && entry.what == EventKind::Failed)
        .map(|entry| entry.text.clone())
}

/// Removes from `lost` the volumes that a pending takeover will restore. Returns a sentence that names
/// their projects, if there are any.
pub(crate) fn take_pending(context: &Context, lost: &mut Vec<&VolumeStatus>) -> Option<String> {
    let mut projects = BTreeSet::new();
    lost.retain(|volume| {
        let project = context.catalog.read().project_using(&volume.name).cloned();
        let pending = project.filter(|it| view(context, it).is_some_and(|view| view.ready));
        projects.extend(pending.as_ref().map(ProjectName::to_string));
        pending.is_none()
    });
    if projects.is_empty() {
        return None;
    }

    let names = Vec::from_iter(projects).join(", ");
    Some(format!(
        " No command is needed for {names}, which will fail over."
    ))
}

/// The projects whose takeover does not happen, or that have not been ready for longer than their lease.
pub(crate) fn problems(context: &Context, now: Wall) -> Vec<LocalProblem> {
    let projects = context.catalog.read().failover_projects();
    let problem = |project: ProjectName| {
        let report = describe(context, &project, now)?;
        Some(LocalProblem {
            kind: ProblemKind::Failover,
            subject: project.to_string(),
            since: report.problem_since?,
            text: format!("Failover is {}.", report.text.trim_end_matches('.')),
            output: ProgramOutput::default(),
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

/// Records why an attempt to take a project over has failed.
pub(crate) fn note_failure(context: &Context, project: &ProjectName, reason: &str) {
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
    let newer = offer.terms.offered().and_then(|(point, _)| {
        let definitions = context.catalog.read();
        let mut volumes = step.volumes.iter();
        volumes.find_map(|it| Some(definitions.snapshot_after(&it.name, point)?.id.clone()))
    });
    let loss = match (&offer.terms, newer) {
        (_, Some(id)) => format!(
            "later writes are in snapshot {id} and in the copy on node {from}, which is kept; to use the snapshot, run `maelctl volume restore --project {project} --at {id}`"
        ),
        (Terms::Sealed { .. }, None) => "it was asleep, so nothing is lost".to_owned(),
        (Terms::Timed { .. } | Terms::Withdrawn(_), None) => {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_node_explains_a_lack_of_nodes_and_nothing_else() {
        let awaits = |members: u64, live: u64, eligible: u64| {
            let first = |count| (1..=count).map(NodeId).collect();
            let facts = Facts {
                members: first(members),
                live: first(live),
                eligible: first(eligible),
                ..Facts::default()
            };
            awaits_lost_node(&facts, NodeId(1))
        };

        assert!(awaits(3, 2, 2));
        assert!(awaits(5, 4, 1));
        assert!(!awaits(5, 4, 4), "the others suffice");
        assert!(!awaits(2, 2, 2), "no node is lost");
        assert!(!awaits(3, 3, 1), "no node is lost");
    }
}
