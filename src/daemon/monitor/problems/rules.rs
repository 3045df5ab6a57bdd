//! Decides which problems are open, what causes them, and when they are resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{ProblemView, ReleaseSummary};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Now, Wall, millis};
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::{EventRecord, Subject};
use maelstrom_observe::health::Fault;

use super::{problem, templates};
use crate::monitor::health::Faults;

#[cfg(test)]
mod tests;

/// Time for which a component may be unavailable, or a node stopped, before that is a problem.
/// Covers a daemon restart, and leaves time to notify within a minute.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Time for which a crash stays a problem. Like every problem, it closes within 30 s of recovery.
const CRASH_DURATION: Duration = Duration::from_secs(25);

/// A component and its project log the same failed rollout within this time of each other.
const SAME_ROLLOUT: Duration = Duration::from_secs(10);

/// Number of components that a node's problem names. Notifications have a size limit.
const LISTED_MAX: usize = 8;

/// Maximum number of resolved problems retained. `RESOLVED_RETENTION` limits their age.
const RESOLVED_MAX: usize = 200;
const RESOLVED_RETENTION: Duration = Duration::from_secs(31 * 24 * 3600);

/// Time in which an entry node detects failing or hung requests.
const REDETECTION_TIME: Duration = Duration::from_secs(30);

/// Time for which a problem is still attributed to a node that no longer causes it, so that it raises
/// no alert of its own. Instances must start again, and the problem then takes up to 30 s to close.
const SYMPTOM_DURATION: Duration = Duration::from_secs(60);

/// Grace period after startup for receiving the peers' status.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The open problems by key.
pub(crate) type OpenProblems = BTreeMap<String, LocalProblem>;

/// The problems that a dead node explains, by key, with the node and when that last held.
pub(crate) type Symptoms = BTreeMap<String, (String, Wall)>;

/// What this node knows about the cluster.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) now: Now,
    /// When this daemon started.
    pub(super) started: Wall,
    /// The problems that nodes and features have detected themselves.
    pub(super) reported: Vec<LocalProblem>,
    /// The recent events, oldest first.
    pub(super) events: Vec<Arc<EventRecord>>,
    pub(super) faults: Faults,
    pub(super) down_nodes: Vec<DownNode>,
    /// When each peer last changed its state.
    pub(super) member_changes: Vec<Wall>,
}

/// A node that is down or stopped.
#[derive(Debug)]
pub(super) struct DownNode {
    pub(super) name: String,
    pub(super) since: Wall,
    /// Whether it was shut down in order.
    pub(super) is_stopped: bool,
    /// Whether this daemon has heard of it since it started.
    pub(super) is_seen: bool,
    /// Its former name, if a live node has that now.
    pub(super) reused_name: Option<String>,
}

/// An open problem, and what may explain it.
pub(super) struct Diagnosis {
    pub(super) view: ProblemView,
    /// The affected component or a dependency of it, with the fault that causes the problem.
    pub(super) cause: Option<(ComponentName, Fault)>,
    /// The component's last release, if it can be rolled back.
    pub(super) release: Option<ReleaseSummary>,
}

impl Facts {
    /// Whether the peers have had time to send their status.
    fn is_informed(&self) -> bool {
        self.now.wall.since(self.started) >= STARTUP_GRACE_PERIOD || self.now.wall < self.started
    }

    /// Omits future-dated events from a skewed clock, which would stay recent for too long.
    fn past_events(&self) -> impl Iterator<Item = &EventRecord> {
        let events = self.events.iter().map(|record| &**record);
        events.filter(|record| record.entry.at <= self.now.wall.after(CRASH_DURATION))
    }
}

/// Finds the open problems. `known` is the last result of [`update`]. The crashes of a component for
/// which `is_baking` holds are left to its rollout.
pub(super) fn detect(
    facts: &Facts,
    known: &[ProblemView],
    is_baking: impl Fn(&str) -> bool,
) -> OpenProblems {
    let mut found = facts.reported.clone();
    found.extend(unavailable_components(facts, known));
    found.extend(recent_failures(facts));
    found.extend(dead_nodes(facts, known));
    found.retain(|problem| problem.kind != ProblemKind::Crash || !is_baking(&problem.subject));
    // The first problem with a given key wins.
    let mut open = OpenProblems::new();
    for problem in found {
        open.entry(format!("{}/{}", problem.kind, problem.subject))
            .or_insert(problem);
    }
    open
}

/// Returns the open problems, followed by the resolved ones from the newest to the oldest.
pub(super) fn update(
    facts: &Facts,
    known: &[ProblemView],
    open: Vec<Diagnosis>,
    symptoms: &mut Symptoms,
) -> Vec<ProblemView> {
    let views = open.into_iter().map(explain);
    let mut views: BTreeMap<_, _> = views.map(|view| (view.key.clone(), view)).collect();
    attribute_to_nodes(facts, &mut views, symptoms);
    let mut all = known.to_vec();
    for known in all.iter_mut().filter(|known| known.until.is_none()) {
        match views.remove(&known.key) {
            Some(still) => {
                *known = ProblemView {
                    since: known.since,
                    ..still
                };
            }
            None if may_be_redetected(facts, known) => {}
            None if facts.is_informed() => known.until = Some(facts.now.wall.0.max(known.since)),
            None => {}
        }
    }
    all.extend(views.into_values());
    add_failed_rollouts(facts, &mut all);
    all.sort_by_key(|view| std::cmp::Reverse(view.until.unwrap_or(u64::MAX)));
    let open_count = all.iter().filter(|view| view.until.is_none()).count();
    all.truncate(open_count + RESOLVED_MAX);
    // Expire resolved problems relative to the latest resolution time instead of the current
    // time, because the clock may be wrong.
    let newest = all.iter().find_map(|view| view.until).unwrap_or_default();
    all.retain(|view| {
        view.until
            .is_none_or(|until| Wall(newest).since(Wall(until)) < RESOLVED_RETENTION)
    });
    all
}

fn is_open(known: &[ProblemView], kind: ProblemKind, subject: &str) -> bool {
    known
        .iter()
        .any(|view| view.until.is_none() && view.kind == kind && view.subject == subject)
}

/// The faults that have outlasted the grace period, or were problems before a restart.
fn unavailable_components(facts: &Facts, known: &[ProblemView]) -> Vec<LocalProblem> {
    let kind = ProblemKind::Unavailable;
    let lasting = facts.faults.iter().filter(|(name, (since, _))| {
        facts.now.mono.since(since.mono) >= GRACE_PERIOD || is_open(known, kind, name.as_str())
    });
    let problems = lasting.map(|(name, (since, fault))| {
        let text = if *fault == Fault::Missing {
            "The component does not exist but is referenced by an event source. Deploy the component or remove the event source.".to_owned()
        } else {
            fault.sentence()
        };
        problem(kind, name.as_str(), since.wall, text)
    });
    problems.collect()
}

/// Crashes and repeated health check failures that have just happened to a current revision.
fn recent_failures(facts: &Facts) -> Vec<LocalProblem> {
    let mut found: Vec<LocalProblem> = Vec::new();
    let mut unhealthy: BTreeMap<&str, Wall> = BTreeMap::new();
    for EventRecord { entry, name, .. } in facts.past_events() {
        let Some(component) = &entry.component else {
            continue;
        };
        let is_change = matches!(
            entry.what,
            EventKind::Put | EventKind::Removed | EventKind::RolledBack
        );
        if is_change && matches!(entry.subject, Subject::Component(_)) {
            found.retain(|problem| problem.subject != *component);
            unhealthy.remove(component.as_str());
        }
        let (kind, since, text) = if entry.what == EventKind::Crashed {
            let text = format!("An instance on node {name} {}.", entry.text);
            (ProblemKind::Crash, entry.at, text)
        } else if entry.what == EventKind::OomKilled {
            let (_, instance) = entry.subject.parts();
            let text = format!("In instance {instance} on node {name}, {}.", entry.text);
            (ProblemKind::OomKill, entry.at, text)
        } else if entry.what == EventKind::Unhealthy
            && let Some(previous) = unhealthy.insert(component, entry.at)
        {
            // Replacing one unhealthy instance is routine, but this is the second.
            let text = format!("On node {name}: {}.", entry.text);
            (ProblemKind::Unhealthy, previous, text)
        } else {
            continue;
        };
        if facts.now.wall.since(entry.at) < CRASH_DURATION {
            found.push(problem(kind, component, since, text));
        }
    }
    found
}

/// Reports nodes that are down, or have been stopped for longer than a restart takes.
fn dead_nodes(facts: &Facts, known: &[ProblemView]) -> Vec<LocalProblem> {
    let due = facts.down_nodes.iter().filter(|node| {
        let may_be_restarting = node.is_stopped
            && facts.now.wall.since(node.since) < GRACE_PERIOD
            && !is_open(known, ProblemKind::Node, &node.name);
        !may_be_restarting && (node.is_seen || facts.is_informed())
    });
    let problems = due.map(|node| {
        let text = if node.is_stopped {
            "The node was shut down and has not been restarted or removed."
        } else {
            "The node's instances are rescheduled to other nodes, except those that are pinned to it by a volume or published port of theirs or of their project."
        };
        let text = match &node.reused_name {
            Some(name) => format!("Another node now uses the name {name}. {text}"),
            None => text.to_owned(),
        };
        problem(ProblemKind::Node, &node.name, node.since, text)
    });
    problems.collect()
}

/// Starts a problem's text with its cause. Only a problem without one suggests a rollback.
fn explain(diagnosis: Diagnosis) -> ProblemView {
    let mut view = diagnosis.view;
    let Some((cause, fault)) = diagnosis.cause else {
        view.release = diagnosis.release;
        return view;
    };
    let sentence = if view.component.as_deref() == Some(cause.as_str()) {
        fault.sentence()
    } else {
        fault.sentence_as_cause(&cause)
    };
    if !view.text.starts_with(&sentence) {
        view.text = format!("{sentence} {}", view.text);
    }
    view.planned = fault == Fault::Moving;
    if let Fault::NodeDown { node, .. } = fault {
        view.down_node = Some(node);
    }
    view
}

/// Makes each dead node's problem list the components that it takes down.
fn attribute_to_nodes(
    facts: &Facts,
    views: &mut BTreeMap<String, ProblemView>,
    symptoms: &mut Symptoms,
) {
    let now = facts.now.wall;
    symptoms.retain(|_, (_, seen)| now.since(*seen) < SYMPTOM_DURATION);
    let mut affected: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for view in views.values_mut() {
        if let Some(node) = &view.down_node {
            symptoms.insert(view.key.clone(), (node.clone(), now));
            let components = affected.entry(node.clone()).or_default();
            components.extend(view.component.clone());
        } else {
            view.down_node = symptoms.get(&view.key).map(|(node, _)| node.clone());
            view.release.take_if(|_| view.down_node.is_some());
        }
    }
    for (name, (_, fault)) in &facts.faults {
        if let Fault::NodeDown { node, .. } = fault {
            let components = affected.entry(node.clone()).or_default();
            components.insert(name.to_string());
        }
    }
    for (node, components) in affected {
        let Some(view) = views.get_mut(&format!("{}/{node}", ProblemKind::Node)) else {
            continue;
        };
        let mut names: Vec<_> = components.iter().take(LISTED_MAX).cloned().collect();
        if components.len() > LISTED_MAX {
            names.push(format!("and {} more", components.len() - LISTED_MAX));
        }
        view.text = format!("It takes down {}. {}", names.join(", "), view.text);
    }
}

/// Whether a problem may have vanished only because the node that reported it has restarted or
/// died. Detecting it again takes time, during which the cluster must not appear healthy.
fn may_be_redetected(facts: &Facts, problem: &ProblemView) -> bool {
    let now = facts.now.wall;
    let mut changes = facts.member_changes.iter().chain([&facts.started]);
    matches!(problem.kind, ProblemKind::Errors | ProblemKind::Overloaded)
        && changes.any(|change| {
            (Wall(problem.since)..=now).contains(change) && now.since(*change) < REDETECTION_TIME
        })
}

/// Records failed rollouts as problems that are already over. If one leaves a component broken,
/// that is another problem.
fn add_failed_rollouts(facts: &Facts, all: &mut Vec<ProblemView>) {
    for EventRecord { entry, .. } in facts.past_events() {
        let (EventKind::RolledBack | EventKind::RolloutFailed, Some(component)) =
            (entry.what, &entry.component)
        else {
            continue;
        };
        let mut text = format!("{}.", entry.text);
        if let Some(initial) = text.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        let known = all.iter_mut().find(|view| {
            view.kind == ProblemKind::Rollback
                && view.subject == *component
                && view.since.abs_diff(entry.at.0) < millis(SAME_ROLLOUT)
        });
        match known {
            Some(known) => known.text = text,
            None => all.push(ProblemView {
                until: Some(entry.at.0),
                ..templates::view(
                    &problem(ProblemKind::Rollback, component, entry.at, text),
                    Some(component.clone()),
                )
            }),
        }
    }
}
