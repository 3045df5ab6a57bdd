//! Detects cluster problems that need operator attention, each with its start time, the preceding
//! change and suggested commands.
//!
//! Problems are derived from replicated state, so all nodes compute the same list without RPCs. The
//! dashboard, `maelctl top`, Prometheus and alerts all use it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Monitor;
use super::overview::event_summary;
use crate::admin::api::{EventSummary, ProblemView};
use crate::base::clock::Clock;
use crate::base::time::Wall;
use crate::gossip::State;
use crate::model::alert::{LocalProblem, ProblemKind};
use crate::model::event_kind::EventKind;
use crate::observe::events::{Filter, Subject};

/// Time a problem stays open after a crash or rollback.
const FAILURE_WINDOW: Duration = Duration::from_secs(300);

/// Lookback window for a change that may have caused a problem.
const CHANGE_LOOKBACK: Duration = Duration::from_secs(3600);

/// Maximum number of resolved problems retained. `RESOLVED_RETENTION` limits their age.
const RESOLVED_MAX: usize = 200;
const RESOLVED_RETENTION: Duration = Duration::from_secs(31 * 24 * 3600);

/// Grace period after startup for receiving the peers' status.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(5);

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
        found.extend(self.recent_failures(now));
        found.extend(self.schedule_problems(now));
        found.extend(self.certificate_problems(now));
        let is_informed = now.since(self.started) >= STARTUP_GRACE_PERIOD || now < self.started;
        found.extend(self.dead_nodes(now, is_informed));
        // The first problem with a given key wins.
        let mut open: BTreeMap<String, LocalProblem> = BTreeMap::new();
        for one in found {
            open.entry(format!("{}/{}", one.kind, one.subject))
                .or_insert(one);
        }
        let mut all = Vec::clone(&self.problems.borrow());
        for known in all.iter_mut().filter(|known| known.until.is_none()) {
            match open.remove(&known.key) {
                Some(still) => known.text = still.text,
                None if is_informed => known.until = Some(now.0.max(known.since)),
                None => {}
            }
        }
        all.extend(
            open.into_iter()
                .map(|(key, new)| self.problem_view(key, new)),
        );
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
                "A start on node {} failed: {}.",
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

    /// Recent crashes and failed revisions of components that have not been changed since.
    fn recent_failures(&self, now: Wall) -> Vec<LocalProblem> {
        let mut found: Vec<LocalProblem> = Vec::new();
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
            } else if matches!(entry.what, EventKind::RolledBack | EventKind::RolloutFailed) {
                let text = format!("{}.", entry.text.replacen("revision", "Revision", 1));
                found.push(problem(ProblemKind::Rollback, component, entry.at, text));
            } else if is_of_component && matches!(entry.what, EventKind::Put | EventKind::Removed) {
                found.retain(|one| one.subject != *component);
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

    /// Reports nodes that are down. With `is_informed`, includes known nodes not seen since
    /// startup.
    fn dead_nodes(&self, now: Wall, is_informed: bool) -> Vec<LocalProblem> {
        let members = self.cluster.members.load();
        let dead = members.known.others.iter().filter_map(|node| {
            let since = match members.all.iter().find(|member| member.peer.node == *node) {
                Some(member) if member.state == State::Down => self.wall_of(member.since, now),
                None if is_informed => self.started,
                Some(_) | None => return None,
            };
            let text =
                "Other nodes take over its instances, except those with a volume there.".to_owned();
            Some(problem(
                ProblemKind::Node,
                &self.cluster.name(*node),
                since,
                text,
            ))
        });
        dead.collect()
    }

    /// Returns the most recent change to the component, or to a global setting, that preceded
    /// `time`.
    fn change_before(&self, component: &str, time: Wall) -> Option<EventSummary> {
        let records = self.event_log.read(&since(time, CHANGE_LOOKBACK));
        let change = records.iter().rfind(|record| {
            let entry = &record.entry;
            let is_shared = matches!(entry.subject, Subject::Setting(_));
            let concerns = entry
                .component
                .as_ref()
                .map_or(is_shared, |name| name == component);
            concerns
                && entry.what == EventKind::Put
                && entry.at <= time.after(Duration::from_secs(10))
        });
        change.map(|record| event_summary(record))
    }

    fn problem_view(&self, key: String, found: LocalProblem) -> ProblemView {
        let LocalProblem {
            kind,
            subject,
            since,
            text,
        } = found;
        let (what, title, commands) = templates(kind);
        let component = match what {
            "component" => Some(subject.clone()),
            "source" => subject.parse().ok().and_then(|name| {
                let definitions = self.catalog.read();
                Some(definitions.sources.get(&name)?.value.component.to_string())
            }),
            _ => None,
        };
        let fill = |text: &str| {
            text.replace("{component}", component.as_deref().unwrap_or_default())
                .replace("{}", &subject)
        };
        ProblemView {
            title: fill(title),
            commands: commands.iter().map(|command| command.map(fill)).collect(),
            before: component
                .as_ref()
                .and_then(|name| self.change_before(name, since)),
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

fn since(now: Wall, time: Duration) -> Filter {
    Filter {
        since: Some(Wall(now.0.saturating_sub(time.as_millis() as u64))),
        ..Filter::default()
    }
}

/// Returns a problem's subject kind, title and suggested commands. `{}` is a placeholder for the
/// subject.
fn templates(kind: ProblemKind) -> (&'static str, &'static str, &'static [[&'static str; 2]]) {
    const LOGS: [&str; 2] = ["maelctl logs {component}", "read what it wrote"];
    const HISTORY: [&str; 2] = [
        "maelctl comp rollout history {}",
        "see its revisions; `undo` goes back",
    ];
    const RUNS: [&str; 2] = ["maelctl cron history {}", "see its runs and their output"];
    const RUN: [&str; 2] = ["maelctl cron run {}", "run it now"];
    const QUEUES: [&str; 2] = ["maelctl queue ls", "see the queues and their dead letters"];
    const CERTIFICATES: [&str; 2] = [
        "maelctl cert ls -o wide",
        "see why, and when it is tried again",
    ];
    const NODES: [&str; 2] = ["maelctl node ls", "see all nodes, their disks and clocks"];
    const REMOVE: [&str; 2] = ["maelctl node rm {}", "only if it will never come back"];
    match kind {
        ProblemKind::Crash => (
            "component",
            "{} crashes or does not start",
            &[LOGS, HISTORY],
        ),
        ProblemKind::Rollback => ("component", "A release of {} failed", &[LOGS, HISTORY]),
        ProblemKind::Errors => ("component", "{} answers with errors", &[LOGS, HISTORY]),
        ProblemKind::Slow => ("component", "{} is slow", &[LOGS, HISTORY]),
        ProblemKind::FailedRun => ("source", "The last run of {} failed", &[RUNS, RUN]),
        ProblemKind::MissingRun => ("source", "A run of {} is missing", &[RUNS, RUN]),
        ProblemKind::Queue => ("source", "Messages of {} pile up", &[QUEUES, LOGS]),
        ProblemKind::DeadLetter => ("source", "{} has dead letters", &[QUEUES, LOGS]),
        ProblemKind::Certificate => (
            "certificate",
            "The certificate of {} needs attention",
            &[CERTIFICATES],
        ),
        ProblemKind::Node => ("node", "Node {} is down", &[NODES, REMOVE]),
        ProblemKind::Disk => ("node", "The disk of node {} is nearly full", &[NODES]),
        ProblemKind::Clock => ("node", "The clock of node {} is wrong", &[NODES]),
    }
}
