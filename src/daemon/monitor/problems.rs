//! Detects cluster problems that need operator attention, each with its start time and
//! suggested commands.
//!
//! Problems are derived from replicated state, so all nodes compute the same list without RPCs. The
//! dashboard, `maelctl status`, Prometheus and alerts all use it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{NodeOutage, ProblemView, ReleaseSummary};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Wall, millis};
use maelstrom_deploy::release::Stage;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::{EventRecord, Filter, Subject};
use maelstrom_observe::health::Fault;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::queued_events::EventState;
use maelstrom_registry::rows::revisions;

use super::Monitor;
use super::health::GRACE_PERIOD;
use crate::sources::event_queue::QUEUE_SUFFIX;
use crate::volumes::offsite;
use crate::volumes::restore::takeover;
use crate::volumes::status::{self, VolumeStatus};

/// Time for which a crash stays a problem. Like every problem, it closes within 30 s of recovery.
const CRASH_DURATION: Duration = Duration::from_secs(25);

/// How far back the event log is searched for failed rollouts and repeated health check failures.
const EVENT_LOOKBACK: Duration = Duration::from_secs(300);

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

pub(super) fn problem(kind: ProblemKind, subject: &str, since: Wall, text: String) -> LocalProblem {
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
        let events = self.context.event_log.read(&Filter {
            since: Some(Wall(now.0.saturating_sub(millis(EVENT_LOOKBACK)))),
            ..Filter::default()
        });
        // Future-dated events from a skewed clock would stay recent for too long.
        let events: Vec<_> = events
            .iter()
            .map(|record| &**record)
            .filter(|record| record.entry.at <= now.after(CRASH_DURATION))
            .collect();
        let mut found = self.reported_problems();
        found.extend(self.failed_starts());
        found.extend(self.unavailable_components());
        found.extend(recent_failures(&events, now));
        found.retain(|problem| {
            problem.kind != ProblemKind::Crash || !self.is_rolling_out_or_baking(&problem.subject)
        });
        found.extend(self.offsite_problem(now));
        found.extend(self.schedule_problems(now));
        found.extend(self.dead_letters());
        found.extend(self.lost_uploads(now));
        found.extend(self.certificate_problems(now));
        let is_informed = now.since(self.started) >= STARTUP_GRACE_PERIOD || now < self.started;
        found.extend(self.dead_nodes(now, is_informed));
        let volumes = status::statuses(&self.context);
        found.extend(volumes.iter().filter_map(|volume| volume.problem(now)));
        // The first problem with a given key wins.
        let mut open: BTreeMap<String, LocalProblem> = BTreeMap::new();
        for problem in found {
            open.entry(format!("{}/{}", problem.kind, problem.subject))
                .or_insert(problem);
        }
        let views = open.values().map(|problem| self.diagnose(problem, &open));
        let mut views: BTreeMap<_, _> = views.map(|view| (view.key.clone(), view)).collect();
        self.attribute_to_nodes(&mut views, now);
        let needs_force = takeover::is_degraded_pair(&self.context);
        for (view, problem) in views.values_mut().zip(open.values()) {
            let (recovery, command) =
                status::recovery(&self.lost_volumes(problem, &volumes), now, needs_force);
            view.text.push_str(&recovery);
            if let Some(command) = command {
                let purpose = "restore volumes on another node (loses writes since the snapshot)";
                // The first command stays a read-only one, because alerts recommend it.
                view.commands.insert(1, [command, purpose.to_owned()]);
            }
        }
        let mut all = Vec::clone(&self.problems.borrow());
        for known in all.iter_mut().filter(|known| known.until.is_none()) {
            match views.remove(&known.key) {
                Some(still) => {
                    *known = ProblemView {
                        since: known.since,
                        ..still
                    };
                }
                None if self.may_be_redetected(known, now) => {}
                None if is_informed => known.until = Some(now.0.max(known.since)),
                None => {}
            }
        }
        all.extend(views.into_values());
        self.add_failed_rollouts(&mut all, &events);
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
                self.context.cluster.name_or_id(volume.node) == problem.subject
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
            .any(|view| view.until.is_none() && view.kind == kind && view.subject == subject)
    }

    /// Whether a problem may have vanished only because the node that reported it has restarted or
    /// died. Detecting it again takes time, during which the cluster must not appear healthy.
    fn may_be_redetected(&self, problem: &ProblemView, now: Wall) -> bool {
        let members = self.context.cluster.members.load();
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
                    .any(|view| view.until.is_none() && view.key == *key)
            };
            let new: Vec<ProblemView> = known
                .iter()
                .filter(|view| !is_open(&view.key))
                .cloned()
                .collect();
            saved.extend(new);
            *known = Arc::new(saved);
        });
    }

    /// The node-local problems reported by all nodes, oldest first.
    fn reported_problems(&self) -> Vec<LocalProblem> {
        let status = self.context.view.status();
        let mut all: Vec<LocalProblem> = status
            .nodes
            .values()
            .flat_map(|info| info.problems.clone())
            .collect();
        all.sort_by_key(|problem| problem.since);
        all
    }

    fn failed_starts(&self) -> Vec<LocalProblem> {
        let status = self.context.view.status();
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

    /// Whether a new revision is rolling out or baking while instances still serve. If it crashes,
    /// its rollout fails, which is reported instead.
    fn is_rolling_out_or_baking(&self, component: &str) -> bool {
        component.parse().is_ok_and(|name| {
            let revision = revisions::current_revision(&self.context.catalog.read(), &name);
            revision.is_some_and(|revision| revision.number > 1 && revision.is_pending())
                && self.actual_state(&name).available > 0
        })
    }

    /// Records failed rollouts as problems that are already over. If one leaves a component broken,
    /// that is another problem.
    fn add_failed_rollouts(&self, all: &mut Vec<ProblemView>, events: &[&EventRecord]) {
        for EventRecord { entry, .. } in events {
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
                    ..self.problem_view(&problem(ProblemKind::Rollback, component, entry.at, text))
                }),
            }
        }
    }

    fn schedule_problems(&self, now: Wall) -> Vec<LocalProblem> {
        let mut summaries = self.summaries.lock();
        let schedules = summaries
            .schedules(&self.context.catalog.read(), now)
            .iter();
        let problems = schedules.filter_map(|(name, schedule)| {
            let (kind, since, text) = schedule.problem.as_ref()?;
            let has_started = *since <= now || *kind == ProblemKind::FailedRun;
            has_started.then(|| problem(*kind, name.as_str(), *since, text.clone()))
        });
        problems.collect()
    }

    fn lost_uploads(&self, now: Wall) -> Vec<LocalProblem> {
        let text = "No new instance can start. Start a node that has the upload, or deploy again.";
        let lost = self.agent.blobs.lost.lock();
        let lasting = (lost.iter()).filter(|(_, since)| now.since(**since) >= GRACE_PERIOD);
        let kind = ProblemKind::LostUpload;
        let problems =
            lasting.map(|(name, since)| problem(kind, name.as_str(), *since, text.into()));
        problems.collect()
    }

    /// The embedded queues that have dead letters.
    fn dead_letters(&self) -> Vec<LocalProblem> {
        let rows = &self.context.catalog.read().queued_events;
        let problems = rows.dead_letters().filter_map(|(name, (count, _))| {
            let oldest = rows.list(name, EventState::Dead).next()?;
            let text = format!(
                "Events that failed all their retries: {count}. The oldest failed with: {}.",
                oldest.last_error
            );
            let queue = format!("{name}{QUEUE_SUFFIX}");
            Some(problem(ProblemKind::DeadLetter, &queue, oldest.at, text))
        });
        problems.collect()
    }

    fn offsite_problem(&self, now: Wall) -> Option<LocalProblem> {
        let (since, text) = offsite::status::problem(&self.context.catalog.read(), now)?;
        Some(problem(ProblemKind::Offsite, "offsite", since, text))
    }

    fn certificate_problems(&self, now: Wall) -> Vec<LocalProblem> {
        let definitions = self.context.catalog.read();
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
        let members = self.context.cluster.members.load();
        let dead = self.down_nodes().into_iter().filter_map(|(name, (node, since))| {
            let (is_due, text) = if members.stopped.contains_key(&node) {
                let is_due =
                    now.since(since) >= GRACE_PERIOD || self.is_open(ProblemKind::Node, &name);
                (
                    is_due,
                    "The node was shut down and has not been restarted or removed.",
                )
            } else {
                (
                    true,
                    "The node's instances are rescheduled to other nodes, except those that are pinned to it by a volume or published port of theirs or of their project.",
                )
            };
            let text = if self.context.cluster.is_name_reused(node) {
                format!(
                    "Another node now uses the name {}. {text}",
                    self.context.cluster.name(node)
                )
            } else {
                text.to_owned()
            };
            let is_seen = members.all.iter().any(|member| member.peer.node == node);
            (is_due && (is_seen || is_informed))
                .then(|| problem(ProblemKind::Node, &name, since, text))
        });
        dead.collect()
    }

    /// The component that a problem affects.
    fn component_of(&self, problem: &LocalProblem) -> Option<String> {
        match templates(problem).0 {
            "queue" => (problem.subject.strip_suffix(QUEUE_SUFFIX)).map(str::to_owned),
            "component" => Some(problem.subject.clone()),
            "volume" => self
                .context
                .catalog
                .read()
                .users(&problem.subject)
                .first()
                .map(ToString::to_string),
            "source" => problem.subject.parse().ok().and_then(|name| {
                let definitions = self.context.catalog.read();
                Some(definitions.sources.get(&name)?.value.component.to_string())
            }),
            _ => None,
        }
    }

    /// Describes a problem, starting with its cause if that is a node or a declared dependency.
    /// `open` holds all open problems by key.
    fn diagnose(
        &self,
        problem: &LocalProblem,
        open: &BTreeMap<String, LocalProblem>,
    ) -> ProblemView {
        let mut view = self.problem_view(problem);
        if problem.kind == ProblemKind::Overloaded
            && let Some(limit) = self.scaling_limit(&problem.subject)
        {
            view.text = format!("{limit} {}", view.text);
        }
        let component = view.component.as_ref().and_then(|name| name.parse().ok());
        let Some(component) = component.filter(|_| problem.kind != ProblemKind::Snapshot) else {
            return view;
        };
        match self.root_cause(&component, open) {
            Some((cause, fault)) => {
                let sentence = if cause == component {
                    fault.sentence()
                } else {
                    fault.sentence_as_cause(&cause)
                };
                if !view.text.starts_with(&sentence) {
                    view.text = format!("{sentence} {}", view.text);
                }
                if let Fault::NodeDown { node, .. } = fault {
                    view.down_node = Some(node);
                }
            }
            None => view.release = self.last_release(&component),
        }
        view
    }

    /// Makes each dead node's problem list the components that it takes down.
    fn attribute_to_nodes(&self, views: &mut BTreeMap<String, ProblemView>, now: Wall) {
        let mut symptoms = self.symptoms.lock();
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
        for (name, (_, fault)) in self.faults.lock().iter() {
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

    /// The release that a component runs, if there is an earlier one to go back to.
    fn last_release(&self, name: &ComponentName) -> Option<ReleaseSummary> {
        let definitions = self.context.catalog.read();
        let (owner, label) = match definitions.projects.containing(name) {
            Some((project, _)) => (ReleaseOwner::Project(project.clone()), "project "),
            None => (ReleaseOwner::Component(name.clone()), ""),
        };
        let release = &definitions.history(&owner)?.release;
        let owner = owner.as_str();
        // A release that fails is rolled back automatically, and going back further would revert one
        // that worked.
        (release.stage == Stage::Done && release.parent.is_some()).then(|| ReleaseSummary {
            name: format!("release {} of {label}{owner}", release.number),
            at: release.began.0,
            rollback: format!("maelctl rollback {owner}"),
        })
    }

    fn problem_view(&self, found: &LocalProblem) -> ProblemView {
        let LocalProblem { kind, subject, .. } = found;
        let component = self.component_of(found);
        let (what, title, commands) = templates(found);
        let fill = |text: &str| {
            text.replace("{component}", component.as_deref().unwrap_or_default())
                .replace("{}", subject)
        };
        let commands = commands.iter().map(|command| command.map(fill));
        let runbook = [kind.runbook_command(), "read the runbook".to_owned()];
        ProblemView {
            key: format!("{kind}/{subject}"),
            kind: *kind,
            what: what.to_owned(),
            subject: subject.clone(),
            title: fill(title),
            text: found.text.clone(),
            since: found.since.0,
            until: None,
            down_node: None,
            release: None,
            commands: commands.chain([runbook]).collect(),
            component,
        }
    }
}

/// Crashes and repeated health check failures that have just happened to a current revision.
fn recent_failures(events: &[&EventRecord], now: Wall) -> Vec<LocalProblem> {
    let mut found: Vec<LocalProblem> = Vec::new();
    let mut unhealthy: BTreeMap<&str, Wall> = BTreeMap::new();
    for EventRecord { entry, name, .. } in events {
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
        if now.since(entry.at) < CRASH_DURATION {
            found.push(problem(kind, component, since, text));
        }
    }
    found
}

/// Returns a problem's subject kind, title and suggested commands. `{}` is a placeholder for the
/// subject.
fn templates(problem: &LocalProblem) -> (&'static str, &'static str, &'static [[&'static str; 2]]) {
    const LOGS: [&str; 2] = ["maelctl logs {component}", "view logs"];
    const EXPLAIN: [&str; 2] = ["maelctl explain {}", "explain scaling and placement"];
    const SCALE: [&str; 2] = ["maelctl comp show {}", "show scaling limits"];
    const INSTANCES: [&str; 2] = ["maelctl ps {}", "list instances"];
    const RUNS: [&str; 2] = ["maelctl es show {}", "view run history"];
    const RUN: [&str; 2] = ["maelctl es run {}", "trigger a run now"];
    const QUEUES: [&str; 2] = ["maelctl es show {}", "show the backlog and errors"];
    const CERTIFICATES: [&str; 2] = [
        "maelctl cert ls -o wide",
        "show the error and the next retry",
    ];
    const NODES: [&str; 2] = ["maelctl node ls", "check node status"];
    const REMOVE: [&str; 2] = ["maelctl node rm {}", "remove the node if permanently lost"];
    match problem.kind {
        ProblemKind::Crash => ("component", "{} is crashing or failing to start", &[LOGS]),
        ProblemKind::Rollback => ("component", "Rollout of {} failed", &[LOGS]),
        ProblemKind::Errors => ("component", "{} is failing", &[LOGS]),
        ProblemKind::Unavailable => ("component", "{} has too few instances", &[EXPLAIN]),
        ProblemKind::LostUpload => (
            "component",
            "No live node has the uploaded code or image of {}",
            &[NODES],
        ),
        ProblemKind::Overloaded => ("component", "{} is overloaded", &[EXPLAIN, SCALE]),
        ProblemKind::Unhealthy => ("component", "{} is failing health checks", &[LOGS]),
        ProblemKind::Outlier => (
            "component",
            "An instance of {} was ejected from load balancing",
            &[LOGS, INSTANCES],
        ),
        ProblemKind::FailedRun => ("source", "The last run of {} failed", &[RUNS, RUN]),
        ProblemKind::MissingRun => ("source", "A scheduled run of {} is overdue", &[RUNS, RUN]),
        ProblemKind::Queue => (
            "source",
            "Queue of {} is backlogged, stuck or unreadable",
            &[QUEUES, LOGS],
        ),
        ProblemKind::DeadLetter if problem.subject.ends_with(QUEUE_SUFFIX) => (
            "queue",
            "Queue {} has dead letters",
            &[
                [
                    "maelctl queue peek {} --dlq -o wide",
                    "show the events and their errors",
                ],
                ["maelctl queue redrive {}", "deliver them again"],
                ["maelctl queue purge {} --dlq", "delete them"],
            ],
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
                ["maelctl volume show {}", "list snapshots"],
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
            &[["maelctl backup show", "show backup age and errors"]],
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
