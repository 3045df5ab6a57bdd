//! Detects cluster problems that need operator attention, each with its start time and
//! suggested commands.
//!
//! Problems are derived from replicated state, so all nodes compute the same list without RPCs. The
//! dashboard, `maelctl status`, Prometheus and alerts all use it.
//!
//! This file gathers the facts, and [`rules`] decides.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{NodeOutage, ProblemView, ReleaseSummary};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Now, Wall, millis};
use maelstrom_deploy::release::Stage;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_observe::events::Filter;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::queued_events::EventState;
use maelstrom_registry::rows::revisions;

use super::Monitor;
use crate::sources::event_queue::QUEUE_SUFFIX;
use crate::volumes::offsite;
use crate::volumes::restore::takeover;
use crate::volumes::status::{self, VolumeStatus};

mod rules;
mod templates;

use rules::{Diagnosis, DownNode, Facts, GRACE_PERIOD};
pub(super) use rules::{OpenProblems, Symptoms};

/// How far back the event log is searched for failed rollouts and repeated health check failures.
const EVENT_LOOKBACK: Duration = Duration::from_secs(300);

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
        let volumes = status::statuses(&self.context);
        let facts = self.facts(&volumes, self.context.clock.now());
        let known = Arc::clone(&self.problems.borrow());
        let open = rules::detect(&facts, &known, |name| self.is_rolling_out_or_baking(name));
        let diagnose = |problem| self.diagnose(problem, &open, &volumes, facts.now.wall);
        let diagnoses = open.values().map(diagnose).collect();
        self.problems.send_if_modified(|known| {
            let all = rules::update(&facts, known, diagnoses, &mut self.symptoms.lock());
            let is_changed = **known != all;
            *known = Arc::new(all);
            is_changed
        });
    }

    fn facts(&self, volumes: &[VolumeStatus], now: Now) -> Facts {
        let wall = now.wall;
        let mut reported = self.reported_problems();
        reported.extend(self.failed_starts());
        reported.extend(self.offsite_problem(wall));
        reported.extend(self.schedule_problems(wall));
        reported.extend(self.dead_letters());
        reported.extend(self.lost_uploads(wall));
        reported.extend(self.certificate_problems(wall));
        reported.extend(volumes.iter().filter_map(|volume| volume.problem(wall)));
        let events = self.context.event_log.read(&Filter {
            since: Some(Wall(wall.0.saturating_sub(millis(EVENT_LOOKBACK)))),
            ..Filter::default()
        });
        let faults = self.faults.lock().clone();
        let cluster = &self.context.cluster;
        let members = cluster.members.load();
        let down_node = |(name, (node, since))| DownNode {
            name,
            since,
            is_stopped: members.stopped.contains_key(&node),
            is_seen: members.all.iter().any(|member| member.peer.node == node),
            reused_name: cluster.is_name_reused(node).then(|| cluster.name(node)),
        };
        let changes = members
            .all
            .iter()
            .map(|member| self.wall_of(member.since, wall));
        Facts {
            now,
            started: self.started,
            reported,
            events,
            faults,
            down_nodes: self.down_nodes().into_iter().map(down_node).collect(),
            member_changes: changes.collect(),
        }
    }

    /// Gathers what explains a problem.
    fn diagnose(
        &self,
        problem: &LocalProblem,
        open: &OpenProblems,
        volumes: &[VolumeStatus],
        now: Wall,
    ) -> Diagnosis {
        let mut view = templates::view(problem, self.component_of(problem));
        if problem.kind == ProblemKind::Overloaded
            && let Some(limit) = self.scaling_limit(&problem.subject)
        {
            view.text = format!("{limit} {}", view.text);
        }
        let needs_force = takeover::is_degraded_pair(&self.context);
        let (recovery, command) =
            status::recovery(&self.lost_volumes(problem, volumes), now, needs_force);
        view.text.push_str(&recovery);
        if let Some(command) = command {
            let purpose = "restore volumes on another node (loses writes since the snapshot)";
            // The first command stays a read-only one, because alerts recommend it.
            view.commands.insert(1, [command, purpose.to_owned()]);
        }
        let component = view.component.as_ref().and_then(|name| name.parse().ok());
        let component = component.filter(|_| problem.kind != ProblemKind::Snapshot);
        Diagnosis {
            view,
            cause: component
                .as_ref()
                .and_then(|name| self.root_cause(name, open)),
            release: component.and_then(|name| self.last_release(&name)),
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

    /// The component that a problem affects.
    fn component_of(&self, problem: &LocalProblem) -> Option<String> {
        match templates::of(problem).0 {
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
}
