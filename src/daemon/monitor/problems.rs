//! Detects cluster problems that need operator attention, each with its start time, probable
//! cause and suggested commands.
//!
//! Problems are derived from replicated state, so all nodes compute the same list without RPCs. The
//! dashboard, `maelctl status`, Prometheus and alerts all use it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Monitor;
use super::health::GRACE_PERIOD;
use super::overview::event_summary;
use super::volumes::{self, VolumeStatus};
use crate::admin::api::{EventSummary, NodeOutage, ProblemView};
use crate::base::clock::Clock;
use crate::base::time::Wall;
use crate::daemon::snapshots::{offsite, takeover};
use crate::model::alert::{LocalProblem, ProblemKind};
use crate::model::event_kind::EventKind;
use crate::observe::events::{Filter, Subject};
use crate::observe::health::suspected_change;

/// Time a problem stays open after a crash or rollback.
const FAILURE_WINDOW: Duration = Duration::from_secs(300);

/// Lookback window for a change that may have caused a problem.
const CHANGE_LOOKBACK: Duration = Duration::from_secs(3600);

/// Maximum number of resolved problems retained. `RESOLVED_RETENTION` limits their age.
const RESOLVED_MAX: usize = 200;
const RESOLVED_RETENTION: Duration = Duration::from_secs(31 * 24 * 3600);

/// Time in which an entry node detects failing or hung requests.
const REDETECTION_TIME: Duration = Duration::from_secs(40);

/// Grace period after startup for receiving the peers' status.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Suggested only if a change is the probable cause.
const HISTORY: [&str; 2] = [
    "maelctl comp rollout history {}",
    "find a revision to roll back to",
];

const RESTORE_PURPOSE: &str = "restore volumes on another node (loses writes since the snapshot)";

fn problem(kind: ProblemKind, subject: &str, since: Wall, text: String) -> LocalProblem {
    let subject = subject.to_owned();
    LocalProblem {
        kind,
        subject,
        since,
        text,
    }
}

impl Monitor {
    /// Recomputes the open problems and marks the rest as resolved.
    pub(super) fn update_problems(&self) {
        let now = Clock::wall();
        let mut found = self.reported_problems();
        found.extend(self.failed_starts());
        found.extend(self.unavailable_components());
        found.extend(self.recent_failures(now));
        found.extend(self.offsite_problem(now));
        found.extend(self.schedule_problems(now));
        found.extend(self.certificate_problems(now));
        let is_informed = now.since(self.started) >= STARTUP_GRACE_PERIOD || now < self.started;
        found.extend(self.dead_nodes(now, is_informed));
        let volumes = volumes::statuses(&self.services);
        found.extend(volumes.iter().filter_map(|volume| volume.problem(now)));
        // The first problem with a given key wins.
        let mut open: BTreeMap<String, LocalProblem> = BTreeMap::new();
        for one in found {
            open.entry(format!("{}/{}", one.kind, one.subject))
                .or_insert(one);
        }
        let needs_force = takeover::is_degraded_pair(&self.services);
        let mut restores = BTreeMap::new();
        for (key, one) in &mut open {
            let (recovery, command) =
                volumes::recovery(&self.lost_volumes(one, &volumes), now, needs_force);
            one.text.push_str(&recovery);
            restores.extend(command.map(|command| (key.clone(), command)));
            if one.kind == ProblemKind::Overloaded
                && let Some(limit) = self.scaling_limit(&one.subject)
            {
                one.text = format!("{limit} {}", one.text);
            }
        }
        let causes: BTreeMap<String, String> = open
            .iter()
            .filter_map(|(key, one)| Some((key.clone(), self.root_cause(one, &open)?)))
            .collect();
        let mut all = Vec::clone(&self.problems.borrow());
        for known in all.iter_mut().filter(|known| known.until.is_none()) {
            match open.remove(&known.key) {
                Some(still) => known.text = still.text,
                None if self.may_be_redetected(known, now) => {}
                None if is_informed => known.until = Some(now.0.max(known.since)),
                None => {}
            }
        }
        all.extend(
            open.into_iter()
                .map(|(key, new)| self.problem_view(key, new)),
        );
        for one in all.iter_mut().filter(|one| one.until.is_none()) {
            if let Some(cause) = causes.get(&one.key) {
                attribute(one, cause);
            }
            one.commands
                .retain(|[_, purpose]| purpose != RESTORE_PURPOSE);
            if let Some(command) = restores.remove(&one.key) {
                // The first command stays a read-only one, because alerts recommend it.
                let index = one.commands.len().min(1);
                one.commands
                    .insert(index, [command, RESTORE_PURPOSE.to_owned()]);
            }
        }
        all.sort_by_key(|one| std::cmp::Reverse(one.until.unwrap_or(u64::MAX)));
        let open_count = all.iter().filter(|one| one.until.is_none()).count();
        all.truncate(open_count + RESOLVED_MAX);
        // Expire resolved problems relative to the latest resolution time instead of the current
        // time, because the clock may be wrong.
        let newest = all.iter().find_map(|one| one.until).unwrap_or_default();
        all.retain(|one| {
            one.until
                .is_none_or(|until| Wall(newest).since(Wall(until)) < RESOLVED_RETENTION)
        });
        if **self.problems.borrow() != all {
            self.problems.send_replace(Arc::new(all));
        }
    }

    /// The unreachable volumes behind the problem of a node, or of a component that waits for it.
    fn lost_volumes<'a>(
        &self,
        problem: &LocalProblem,
        volumes: &'a [VolumeStatus],
    ) -> Vec<&'a VolumeStatus> {
        let bound_node = || {
            let component = self.definition(&problem.subject.parse().ok()?)?;
            component.home.as_ref().map(|binding| binding.node)
        };
        let is_lost = |volume: &&VolumeStatus| match (problem.kind, volume.outage) {
            (ProblemKind::Node, Some(NodeOutage::Down)) => {
                self.cluster.name_or_id(volume.node) == problem.subject
            }
            (ProblemKind::Unavailable, Some(_)) => bound_node() == Some(volume.node),
            _ => false,
        };
        volumes.iter().filter(is_lost).collect()
    }

    pub(super) fn is_open(&self, kind: ProblemKind, subject: &str) -> bool {
        let problems = self.problems.borrow();
        problems
            .iter()
            .any(|one| one.until.is_none() && one.kind == kind && one.subject == subject)
    }

    /// Whether a problem may have vanished only because the node that reported it has restarted or
    /// died. Detecting it again takes time, during which the cluster must not appear healthy.
    fn may_be_redetected(&self, problem: &ProblemView, now: Wall) -> bool {
        let members = self.cluster.members.load();
        let changes = members
            .all
            .iter()
            .map(|member| self.wall_of(member.since, now));
        matches!(problem.kind, ProblemKind::Errors | ProblemKind::Overloaded)
            && changes.chain([self.started]).any(|change| {
                (Wall(problem.since)..=now).contains(&change)
                    && now.since(change) < REDETECTION_TIME
            })
    }

    /// Restores the problems persisted by the previous daemon.
    pub(super) fn restore_problems(&self, mut saved: Vec<ProblemView>) {
        self.problems.send_modify(|known| {
            let is_open = |key: &String| {
                saved
                    .iter()
                    .any(|one| one.until.is_none() && one.key == *key)
            };
            let new: Vec<ProblemView> = known
                .iter()
                .filter(|one| !is_open(&one.key))
                .cloned()
                .collect();
            saved.extend(new);
            *known = Arc::new(saved);
        });
    }

    /// The node-local problems reported by all nodes, oldest first.
    fn reported_problems(&self) -> Vec<LocalProblem> {
        let status = self.view.status();
        let mut all: Vec<LocalProblem> = status
            .nodes
            .values()
            .flat_map(|info| info.problems.clone())
            .collect();
        all.sort_by_key(|one| one.since);
        all
    }

    fn failed_starts(&self) -> Vec<LocalProblem> {
        let status = self.view.status();
        let loads = status
            .loads
            .iter()
            .flat_map(|(name, loads)| loads.iter().map(move |load| (name, load)));
        let failures = loads.filter_map(|(name, (node, load))| {
            let failure = load.failure.as_ref()?;
            let text = format!(
                "An instance failed to start on node {}: {}.",
                status.node_name(*node),
                failure.problem
            );
            Some(problem(
                ProblemKind::Crash,
                name.as_str(),
                Wall(failure.at),
                text,
            ))
        });
        failures.collect()
    }

    /// Recent crashes, repeated health check failures and failed revisions of components that have
    /// not been changed since.
    fn recent_failures(&self, now: Wall) -> Vec<LocalProblem> {
        let mut found: Vec<LocalProblem> = Vec::new();
        let mut unhealthy: BTreeMap<String, Wall> = BTreeMap::new();
        for record in self.event_log.read(&since(now, FAILURE_WINDOW)) {
            let (entry, Some(component)) = (&record.entry, &record.entry.component) else {
                continue;
            };
            let is_of_component = matches!(entry.subject, Subject::Component(_));
            if entry.at > now.after(FAILURE_WINDOW) {
                // Ignore future-dated events from a skewed clock; they would stay recent for too
                // long.
            } else if entry.what == EventKind::Crashed {
                let text = format!("An instance on node {} {}.", record.name, entry.text);
                found.push(problem(ProblemKind::Crash, component, entry.at, text));
            } else if entry.what == EventKind::Unhealthy {
                // Replacing one unhealthy instance is routine.
                if let Some(previous) = unhealthy.insert(component.clone(), entry.at) {
                    let text = format!("On node {}: {}.", record.name, entry.text);
                    found.push(problem(ProblemKind::Unhealthy, component, previous, text));
                }
            } else if entry.what == EventKind::OomKilled {
                let (_, instance) = entry.subject.parts();
                let text = format!(
                    "In instance {instance} on node {}, {}.",
                    record.name, entry.text
                );
                found.push(problem(ProblemKind::OomKill, component, entry.at, text));
            } else if matches!(entry.what, EventKind::RolledBack | EventKind::RolloutFailed) {
                let mut text = format!("{}.", entry.text);
                if let Some(initial) = text.get_mut(..1) {
                    initial.make_ascii_uppercase();
                }
                found.push(problem(ProblemKind::Rollback, component, entry.at, text));
            } else if is_of_component && matches!(entry.what, EventKind::Put | EventKind::Removed) {
                found.retain(|one| one.subject != *component);
                unhealthy.remove(component);
            }
        }
        found
    }

    fn schedule_problems(&self, now: Wall) -> Vec<LocalProblem> {
        let mut summaries = self.summaries.lock();
        let schedules = summaries.schedules(&self.catalog.read(), now).iter();
        let problems = schedules.filter_map(|(name, schedule)| {
            let (kind, since, text) = schedule.problem.as_ref()?;
            let has_started = *since <= now || *kind == ProblemKind::FailedRun;
            has_started.then(|| problem(*kind, name.as_str(), *since, text.clone()))
        });
        problems.collect()
    }

    fn offsite_problem(&self, now: Wall) -> Option<LocalProblem> {
        let (since, text) = offsite::status::problem(&self.catalog.read(), now)?;
        Some(problem(ProblemKind::Offsite, "offsite", since, text))
    }

    fn certificate_problems(&self, now: Wall) -> Vec<LocalProblem> {
        let definitions = self.catalog.read();
        let problems = definitions
            .certificates
            .0
            .iter()
            .filter_map(|(name, record)| {
                let (since, text) = record.problem(now)?;
                Some(problem(ProblemKind::Certificate, name, since, text))
            });
        problems.collect()
    }

    /// Reports nodes that are down, or have been stopped for longer than a restart takes. With
    /// `is_informed`, includes nodes not seen since startup.
    fn dead_nodes(&self, now: Wall, is_informed: bool) -> Vec<LocalProblem> {
        let members = self.cluster.members.load();
        let nodes = members.known.others.iter().chain(members.stopped.keys());
        let dead = nodes.filter_map(|node| {
            let (since, name) = (self.down_since(*node)?, self.cluster.name_or_id(*node));
            let (is_due, text) = if members.stopped.contains_key(node) {
                let is_due =
                    now.since(since) >= GRACE_PERIOD || self.is_open(ProblemKind::Node, &name);
                (
                    is_due,
                    "The node was shut down and has not been restarted or removed.",
                )
            } else {
                (
                    true,
                    "The node's instances are rescheduled to other nodes, except those that use a local volume.",
                )
            };
            let text = if self.cluster.is_name_reused(*node) {
                format!(
                    "Another node now uses the name {}. {text}",
                    self.cluster.name(*node)
                )
            } else {
                text.to_owned()
            };
            let is_seen = members.all.iter().any(|member| member.peer.node == *node);
            (is_due && (is_seen || is_informed))
                .then(|| problem(ProblemKind::Node, &name, since, text))
        });
        dead.collect()
    }

    /// Returns the change that probably caused a problem that began at `time`.
    fn change_before(
        &self,
        component: &str,
        kind: ProblemKind,
        time: Wall,
    ) -> Option<EventSummary> {
        let records = self.event_log.read(&since(time, CHANGE_LOOKBACK));
        let events = Vec::from_iter(records.iter().map(|record| &record.entry));
        let definition = self.definition(&component.parse().ok()?)?;
        let settings = Vec::from_iter(definition.cfg.iter().map(|used| used.name.to_string()));
        let index = suspected_change(
            &events,
            component,
            &settings,
            time,
            kind == ProblemKind::Rollback,
        )?;
        Some(event_summary(records.get(index)?))
    }

    /// The component that a problem affects.
    pub(super) fn component_of(&self, problem: &LocalProblem) -> Option<String> {
        match templates(problem.kind).0 {
            "component" => Some(problem.subject.clone()),
            "volume" => self
                .catalog
                .read()
                .users(&problem.subject)
                .first()
                .map(ToString::to_string),
            "source" => problem.subject.parse().ok().and_then(|name| {
                let definitions = self.catalog.read();
                Some(definitions.sources.get(&name)?.value.component.to_string())
            }),
            _ => None,
        }
    }

    fn problem_view(&self, key: String, found: LocalProblem) -> ProblemView {
        let component = self.component_of(&found);
        let LocalProblem {
            kind,
            subject,
            since,
            text,
        } = found;
        let (what, title, commands) = templates(kind);
        let before = component
            .as_ref()
            .and_then(|name| self.change_before(name, kind, since));
        let commands = commands
            .iter()
            .filter(|command| before.is_some() || **command != HISTORY);
        let fill = |text: &str| {
            text.replace("{component}", component.as_deref().unwrap_or_default())
                .replace("{}", &subject)
        };
        let runbook = [kind.runbook_command(), "read the runbook".to_owned()];
        ProblemView {
            title: fill(title),
            commands: commands
                .map(|command| command.map(fill))
                .chain([runbook])
                .collect(),
            before,
            what: what.to_owned(),
            since: since.0,
            until: None,
            key,
            kind,
            subject,
            component,
            text,
        }
    }
}

/// Puts the root cause first in a problem's text, and stops blaming a change.
fn attribute(problem: &mut ProblemView, cause: &str) {
    if !problem.text.starts_with(cause) {
        problem.text = format!("{cause} {}", problem.text);
    }
    if problem.kind != ProblemKind::Rollback {
        problem.before = None;
        problem
            .commands
            .retain(|[_, purpose]| purpose != HISTORY[1]);
    }
}

fn since(now: Wall, time: Duration) -> Filter {
    Filter {
        since: Some(Wall(now.0.saturating_sub(time.as_millis() as u64))),
        ..Filter::default()
    }
}

/// Returns a problem's subject kind, title and suggested commands. `{}` is a placeholder for the
/// subject.
fn templates(kind: ProblemKind) -> (&'static str, &'static str, &'static [[&'static str; 2]]) {
    const LOGS: [&str; 2] = ["maelctl logs {component}", "view logs"];
    const EXPLAIN: [&str; 2] = ["maelctl explain comp {}", "explain scaling and placement"];
    const SCALE: [&str; 2] = ["maelctl comp show {}", "show scaling limits"];
    const INSTANCES: [&str; 2] = ["maelctl ps {}", "list instances"];
    const RUNS: [&str; 2] = ["maelctl cron history {}", "view run history"];
    const RUN: [&str; 2] = ["maelctl cron run {}", "trigger a run now"];
    const QUEUES: [&str; 2] = ["maelctl es show {}", "show the backlog and errors"];
    const CERTIFICATES: [&str; 2] = [
        "maelctl cert ls -o wide",
        "show the error and the next retry",
    ];
    const NODES: [&str; 2] = ["maelctl node ls", "check node status"];
    const REMOVE: [&str; 2] = ["maelctl node rm {}", "remove the node if permanently lost"];
    match kind {
        ProblemKind::Crash => (
            "component",
            "{} is crashing or failing to start",
            &[LOGS, HISTORY],
        ),
        ProblemKind::Rollback => ("component", "Rollout of {} failed", &[LOGS, HISTORY]),
        ProblemKind::Errors => ("component", "{} is failing", &[LOGS, HISTORY]),
        ProblemKind::Unavailable => ("component", "{} has too few instances", &[EXPLAIN, HISTORY]),
        ProblemKind::Overloaded => ("component", "{} is overloaded", &[EXPLAIN, SCALE]),
        ProblemKind::Unhealthy => ("component", "{} is failing health checks", &[LOGS, HISTORY]),
        ProblemKind::Outlier => (
            "component",
            "An instance of {} was ejected from load balancing",
            &[LOGS, INSTANCES],
        ),
        ProblemKind::FailedRun => ("source", "The last run of {} failed", &[RUNS, RUN]),
        ProblemKind::MissingRun => ("source", "A scheduled run of {} is overdue", &[RUNS, RUN]),
        ProblemKind::Queue => (
            "source",
            "Queue of {} is backlogged or unreadable",
            &[QUEUES, LOGS],
        ),
        ProblemKind::DeadLetter => ("source", "{} has dead-lettered messages", &[QUEUES, LOGS]),
        ProblemKind::Listener => (
            "source",
            "{} cannot listen on its TCP port",
            &[["maelctl es ls", "list event sources and ports"]],
        ),
        ProblemKind::OomKill => (
            "component",
            "A process in {} was OOM-killed",
            &[
                [
                    "maelctl comp show {}",
                    "compare memory usage with the limit",
                ],
                LOGS,
            ],
        ),
        ProblemKind::Snapshot => (
            "volume",
            "Snapshots of volume {} are failing, overdue or corrupt",
            &[
                ["maelctl volume snapshots {}", "list snapshots"],
                ["maelctl volume snapshot {}", "retry after fixing the error"],
                [
                    "maelctl volume set {} --every off",
                    "disable snapshots (only if the data is disposable)",
                ],
            ],
        ),
        ProblemKind::Offsite => (
            "backup",
            "The off-site backup is failing, overdue or paused",
            &[["maelctl offsite show", "show backup age and errors"]],
        ),
        ProblemKind::Certificate => (
            "certificate",
            "The certificate for {} needs attention",
            &[CERTIFICATES],
        ),
        ProblemKind::Fenced => (
            "node",
            "Node {} is fenced",
            &[
                NODES,
                [
                    "maelctl node unfence {}",
                    "unfence the node (unsafe if its volumes were restored on another node)",
                ],
            ],
        ),
        ProblemKind::DivergedVolume => (
            "node",
            "Node {} has a diverged copy of a volume",
            &[["maelctl volume ls", "list volumes and stale copies"]],
        ),
        ProblemKind::Node => ("node", "Node {} is down", &[NODES, REMOVE]),
        ProblemKind::Disk => ("node", "Node {} is low on disk space", &[NODES]),
        ProblemKind::Clock => ("node", "Clock skew detected on node {}", &[NODES]),
    }
}
