//! Detects cluster problems that need operator attention, each with its start time and
//! suggested commands.
//!
//! Problems are derived from replicated state, so all nodes compute the same list without RPCs. The
//! dashboard, `maelctl status`, Prometheus and alerts all use it.
//!
//! [`Monitor`] gathers the facts. The pure functions [`detect`] and [`update`] decide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{NodeOutage, ProblemCause, ProblemView, ReleaseSummary};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Wall, millis};
use maelstrom_deploy::release::Stage;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::component::Kind;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::Reason;
use maelstrom_model::source::QUEUE_SUFFIX;
use maelstrom_node::status::StartFailure;
use maelstrom_observe::events::{EventRecord, Filter, Subject};
use maelstrom_observe::health::Fault;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_proxy::ingress::login_file::LoginFile;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::queued_events::EventState;
use maelstrom_registry::rows::revisions;

use super::Monitor;
use super::health::Faults;
use crate::sources::held_runs;
use crate::volumes::restore::takeover;
use crate::volumes::status::{self, VolumeStatus};
use crate::volumes::{failover, offsite, second_writers};

mod templates;
#[cfg(test)]
mod tests;

/// Time for which a component may be unavailable, or a node stopped, before that is a problem.
/// Covers a daemon restart, and leaves time to notify within a minute.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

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

/// How far back the event log is searched for failed rollouts and repeated health check failures.
const EVENT_LOOKBACK: Duration = Duration::from_secs(300);

/// The open problems by key.
pub(super) type OpenProblems = BTreeMap<String, LocalProblem>;

/// The problems that a dead node or Docker explains, by key, with the cause and when that last held.
pub(super) type Symptoms = BTreeMap<String, (ProblemCause, Wall)>;

/// What this node knows about the cluster.
#[derive(Default)]
struct Facts {
    now: Wall,
    /// Whether the peers have had time to send their status since this daemon started.
    is_informed: bool,
    /// The conditions that are problems at once.
    reported: Vec<LocalProblem>,
    /// The conditions that a restart also causes, which are problems only if they last.
    pending: Vec<LocalProblem>,
    /// The recent events, oldest first.
    events: Vec<Arc<EventRecord>>,
    faults: Faults,
    /// When this daemon started, and when each peer last changed its state.
    node_changes: Vec<Wall>,
}

/// An open problem, with the component whose fault causes it: the affected one or a dependency.
type Diagnosis = (ProblemView, Option<(ComponentName, Fault)>);

pub(super) fn problem(
    kind: ProblemKind,
    subject: &str,
    since: Wall,
    reason: impl Into<Reason>,
) -> LocalProblem {
    let subject = subject.to_owned();
    let Reason { text, output } = reason.into();
    LocalProblem {
        kind,
        subject,
        since,
        text,
        output,
    }
}

impl Monitor {
    /// Recomputes the open problems and marks the rest as resolved.
    pub(super) fn update_problems(&self) {
        let volumes = status::statuses(&self.context);
        let facts = self.facts(&volumes, Clock::wall());
        let known = Arc::clone(&self.problems.borrow());
        let open = detect(&facts, &known, |name| self.is_rolling_out_or_baking(name));
        let diagnose = |problem| self.diagnose(problem, &open, &volumes, facts.now);
        let diagnoses = open.values().map(diagnose).collect();
        self.problems.send_if_modified(|known| {
            let all = update(&facts, known, diagnoses, &mut self.symptoms.lock());
            let is_changed = **known != all;
            *known = Arc::new(all);
            is_changed
        });
    }

    fn facts(&self, volumes: &[VolumeStatus], now: Wall) -> Facts {
        let mut events = self.context.event_log.read(&Filter {
            since: Some(Wall(now.0.saturating_sub(millis(EVENT_LOOKBACK)))),
            ..Filter::default()
        });
        // Future-dated events from a skewed clock would stay recent for too long.
        events.retain(|record| record.entry.at <= now.after(CRASH_DURATION));

        let faults = self.faults.lock().clone();
        let mut reported = self.reported_problems();
        reported.extend(self.final_failures());
        reported.extend(self.failed_starts());
        reported.extend(self.offsite_problem(now));
        reported.extend(self.held_runs(now));
        reported.extend(self.schedule_problems(now));
        reported.extend(self.dead_letters());
        reported.extend(crate::releases::updates::status::problems(
            &self.context.catalog.read(),
        ));
        reported.extend(self.certificate_problems(now));
        reported.extend(self.password_problems(now));
        reported.extend(volumes.iter().filter_map(|volume| volume.problem(now)));

        let mut pending = self.lost_uploads();
        pending.extend(failover::status::problems(&self.context, now));
        for (name, (since, fault)) in &faults {
            let text = if *fault == Fault::Missing {
                "The component does not exist but is referenced by an event source. Deploy the component or remove the event source.".to_owned()
            } else {
                fault.sentence()
            };
            let since = self.wall_of(*since, now);
            pending.push(problem(
                ProblemKind::Unavailable,
                name.as_str(),
                since,
                text,
            ));
        }

        let is_informed = now.since(self.started) >= STARTUP_GRACE_PERIOD || now < self.started;
        let cluster = &self.context.cluster;
        let members = cluster.members.load();
        for (name, (node, since)) in self.down_nodes() {
            let (list, text) = if members.stopped.contains_key(&node) {
                (
                    &mut pending,
                    "The node was shut down and has not been restarted or removed.",
                )
            } else {
                (
                    &mut reported,
                    "The node's instances are rescheduled to other nodes, except those that are pinned to it by a volume or published port of theirs or of their project.",
                )
            };
            let text = if cluster.is_name_reused(node) {
                format!(
                    "Another node now uses the name {}. {text}",
                    cluster.name(node)
                )
            } else {
                text.to_owned()
            };
            if is_informed || members.all.iter().any(|member| member.peer.node == node) {
                list.push(problem(ProblemKind::Node, &name, since, text));
            }
        }

        let changes = members
            .all
            .iter()
            .map(|member| self.wall_of(member.since, now));
        Facts {
            now,
            is_informed,
            reported,
            pending,
            events,
            faults,
            node_changes: changes.chain([self.started]).collect(),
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
        let mut lost = self.lost_volumes(problem, volumes);
        let pending = failover::status::take_pending(&self.context, &mut lost);
        let (recovery, command) = status::recovery(&lost, pending.is_none(), now, needs_force);
        view.text.extend(pending.into_iter().chain([recovery]));
        if problem.kind == ProblemKind::Node {
            view.text.extend(self.describe_diverged(problem));
            view.text
                .extend(failover::status::describe_unready(&self.context, now));
        }
        if let Some(command) = command {
            let purpose = "restore volumes on another node (loses writes since the snapshot)";
            // The first command stays a read-only one, because alerts recommend it.
            view.commands.insert(1, [command, purpose.to_owned()]);
        }

        // A route's password and port fail by themselves, whatever happens to its component.
        let has_cause = !matches!(problem.kind, ProblemKind::Password | ProblemKind::Listener);
        let component = view.component.as_ref().filter(|_| has_cause);
        let Some(component) = component.and_then(|it| it.parse().ok()) else {
            return (view, None);
        };
        let mut cause = self.root_cause(&component, open);
        if problem.kind == ProblemKind::Snapshot {
            // Snapshots do not depend on the health of the volume's users.
            cause.take_if(|(_, fault)| !matches!(fault, Fault::DockerDown(_)));
        } else {
            view.release = self.suspect_release(&component);
        }
        (view, cause)
    }

    /// The unreachable volumes behind the problem of a node, or of a component that waits for it.
    fn lost_volumes<'a>(
        &self,
        problem: &LocalProblem,
        volumes: &'a [VolumeStatus],
    ) -> Vec<&'a VolumeStatus> {
        let bound_node = || {
            let component = self
                .context
                .catalog
                .definition(&problem.subject.parse().ok()?)?;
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

    /// Names the diverged copies of a node that is down, and so cannot report them itself.
    fn describe_diverged(&self, problem: &LocalProblem) -> Option<String> {
        let cluster = &self.context.cluster;
        let mut down = cluster.down_nodes().into_iter();
        let node = down.find(|node| cluster.name_or_id(*node) == problem.subject)?;

        let definitions = self.context.catalog.read();
        let volumes = definitions.volume_moves.diverged_since(node, problem.since);
        (!volumes.is_empty()).then(|| {
            format!(
                " Volume {} was restored on another node, so any writes after its snapshot are only on this one.",
                volumes.join(", ")
            )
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
        let mut failures = Vec::new();
        for (name, loads) in &status.loads {
            for (node, load) in loads {
                let failure = load.failure.clone().filter(StartFailure::has_failed);
                failures.extend(failure.map(|it| (name.clone(), status.node_name(*node), it)));
            }
        }
        drop(status);

        // Nothing retries the start of a component that is switched off, so its problem would never end.
        failures.retain(|(name, ..)| {
            let component = self.context.catalog.definition(name);
            !component.is_some_and(|it| it.overrides.is_stopped || it.is_unwanted_worker())
        });

        let problems = failures.into_iter().map(|(name, node, failure)| {
            let text = format!(
                "An instance failed to start on node {node}: {}.",
                failure.problem
            );
            let reason = Reason::new(text, failure.output);
            problem(ProblemKind::Crash, name.as_str(), Wall(failure.at), reason)
        });
        problems.collect()
    }

    /// Whether a new revision is rolling out or baking while instances still serve. If it crashes,
    /// its rollout fails, which is reported instead.
    fn is_rolling_out_or_baking(&self, component: &str) -> bool {
        component.parse().is_ok_and(|name| {
            let revision = revisions::current_revision(&self.context.catalog.read(), &name);
            revision.is_some_and(|revision| revision.number > 1 && revision.is_pending())
                && self.context.view.status().is_serving(&name)
        })
    }

    fn schedule_problems(&self, now: Wall) -> Vec<LocalProblem> {
        let mut summaries = self.summaries.lock();
        let definitions = self.context.catalog.read();
        let schedules = summaries.schedules(&definitions, now).iter();
        let problems = schedules.filter_map(|(name, schedule)| {
            let waiting = || {
                let source = &definitions.sources.get(name)?.value;
                let component = &definitions.component(&source.component)?.value;
                (component.kind == Kind::Job).then_some(())?;
                let max = component.max_instances.get();
                super::summaries::waiting_run(&schedule.open, component.name.as_str(), max, now)
            };
            let known = schedule.problem.as_ref();
            let known =
                known.filter(|(kind, since, _)| *since <= now || *kind == ProblemKind::FailedRun);
            let (kind, since, text) = known.cloned().or_else(waiting)?;
            Some(problem(kind, name.as_str(), since, text))
        });
        problems.collect()
    }

    /// The schedules with a run that is due, but left to nodes that this one cannot reach.
    fn held_runs(&self, now: Wall) -> Vec<LocalProblem> {
        let mut summaries = self.summaries.lock();
        let definitions = self.context.catalog.read();
        let schedules = summaries.schedules(&definitions, now).iter();
        let problems = schedules.filter_map(|(name, schedule)| {
            let due = schedule.undecided.filter(|due| *due <= now)?;
            let source = &definitions.sources.get(name)?.value;
            let reason = held_runs::explain(&self.context, &definitions, source)?;
            let text = format!("Since {due}, {reason}.");
            Some(problem(ProblemKind::MissingRun, name.as_str(), due, text))
        });
        problems.collect()
    }

    fn lost_uploads(&self) -> Vec<LocalProblem> {
        let text = "No new instance can start. Start a node that has the upload, or deploy again.";
        let lost = self.agent.blobs.lost.lock();
        let kind = ProblemKind::LostUpload;
        let problems = lost
            .iter()
            .map(|(name, since)| problem(kind, name.as_str(), *since, text));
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

    /// The routes whose password or token file has a line that locks a user out.
    fn password_problems(&self, now: Wall) -> Vec<LocalProblem> {
        let catalog = &self.context.catalog;
        let mut routes = Vec::new();
        for source in catalog.read().sources.values().map(|entry| &entry.value) {
            if source.enabled && LoginFile::of(source).next().is_some() {
                routes.push(Arc::clone(source));
            }
        }

        let problems = routes.iter().filter_map(|route| {
            let text = LoginFile::of(route).find_map(|(kind, name)| {
                let file = catalog.setting(&route.component, name)?;
                let error = kind.check_stored(&file).err()?;
                Some(format!("In secret {name}, {error}."))
            })?;
            Some(problem(
                ProblemKind::Password,
                route.name.as_str(),
                now,
                text,
            ))
        });
        problems.collect()
    }

    /// The component that a problem affects.
    fn component_of(&self, problem: &LocalProblem) -> Option<String> {
        match templates::of(problem).0 {
            "queue" => problem
                .subject
                .strip_suffix(QUEUE_SUFFIX)
                .map(str::to_owned),
            "component" => Some(problem.subject.clone()),
            "volume" => self
                .context
                .catalog
                .read()
                .users(second_writers::volume_of(&problem.subject))
                .first()
                .map(ToString::to_string),
            "source" => problem.subject.parse().ok().and_then(|name| {
                let definitions = self.context.catalog.read();
                Some(definitions.sources.get(&name)?.value.component.to_string())
            }),
            _ => None,
        }
    }

    /// The release that a component runs, if it may have broken that, and there is an earlier one.
    fn suspect_release(&self, name: &ComponentName) -> Option<ReleaseSummary> {
        let definitions = self.context.catalog.read();
        let (owner, label) = match definitions.projects.containing(name) {
            Some((project, _)) => (ReleaseOwner::Project(project.clone()), "project "),
            None => (ReleaseOwner::Component(name.clone()), ""),
        };
        let release = &definitions.history(&owner)?.release;
        let owner = owner.as_str();
        // A release that fails is rolled back automatically, and going back further would revert one
        // that worked. The same goes for a rollback, which a problem outlasts for a while.
        let is_suspect =
            release.stage == Stage::Done && release.parent.is_some() && release.undo_to.is_none();

        // A migration can break any service, and a release that changes none changes routes.
        let mut affected = definitions.all_dependencies(name);
        affected.insert(name.clone());
        let is_unrelated =
            !release.put.is_empty() && release.put.is_disjoint(&affected) && release.ran.is_empty();

        (is_suspect && !is_unrelated).then(|| ReleaseSummary {
            name: format!("release {} of {label}{owner}", release.number),
            at: release.began.0,
            rollback: format!("maelctl rollback {owner}"),
        })
    }
}

/// Finds the open problems. `known` is the last result of [`update`]. The crashes of a component for
/// which `is_baking` holds are left to its rollout.
fn detect(facts: &Facts, known: &[ProblemView], is_baking: impl Fn(&str) -> bool) -> OpenProblems {
    // A problem that was open before this daemon restarted gets no new grace period.
    let has_lasted = |problem: &&LocalProblem| {
        facts.now.since(problem.since) >= GRACE_PERIOD
            || known.iter().any(|view| {
                view.until.is_none() && view.kind == problem.kind && view.subject == problem.subject
            })
    };

    let mut found = facts.reported.clone();
    found.extend(facts.pending.iter().filter(has_lasted).cloned());
    found.extend(recent_failures(facts));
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
fn update(
    facts: &Facts,
    known: &[ProblemView],
    open: Vec<Diagnosis>,
    symptoms: &mut Symptoms,
) -> Vec<ProblemView> {
    let mut views: BTreeMap<_, _> = open
        .into_iter()
        .map(|diagnosis| explain(facts, diagnosis))
        .map(|view| (view.key.clone(), view))
        .collect();
    attribute_to_nodes(facts, &mut views, symptoms);

    let mut all = known.to_vec();
    for known in all.iter_mut().filter(|known| known.until.is_none()) {
        match views.remove(&known.key) {
            Some(still) => {
                *known = ProblemView {
                    since: known.since,
                    // A restore must not resolve the alert that it responds to.
                    planned: known.planned && still.planned,
                    ..still
                };
            }
            None if may_be_redetected(facts, known) => {}
            None if facts.is_informed => known.until = Some(facts.now.0.max(known.since)),
            None => {}
        }
    }
    all.extend(views.into_values());

    for view in &mut all {
        view.release.take_if(|release| release.at > view.since);
    }
    attribute_to_crashes(facts.now, &mut all);
    add_events(facts, &mut all);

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

/// Crashes and repeated health check failures that have just happened to a current revision.
fn recent_failures(facts: &Facts) -> Vec<LocalProblem> {
    let mut found: Vec<LocalProblem> = Vec::new();
    let mut unhealthy: BTreeMap<&str, Wall> = BTreeMap::new();
    for EventRecord { entry, name, .. } in facts.events.iter().map(Arc::as_ref) {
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

        if facts.now.since(entry.at) < CRASH_DURATION {
            let reason = Reason::new(text, entry.output.clone());
            found.push(problem(kind, component, since, reason));
        }
    }
    found
}

/// Starts a problem's text with its cause. Only a problem without one suggests a rollback.
fn explain(facts: &Facts, (mut view, cause): Diagnosis) -> ProblemView {
    let Some((cause, fault)) = cause else {
        return view;
    };

    view.release = None;
    let is_own = view.component.as_deref() == Some(cause.as_str());
    // A component's own fault is already the text of its `Unavailable` problem.
    let is_stated = view.kind == ProblemKind::Unavailable
        && facts.faults.get(&cause).is_some_and(|(_, it)| *it == fault);
    if !is_own {
        view.text = format!("{} {}", fault.sentence_as_cause(&cause), view.text);
    } else if !is_stated {
        view.text = format!("{} {}", fault.sentence(), view.text);
    }

    view.planned = fault == Fault::Moving;
    view.cause = node_problem(&fault);
    view
}

/// The problem of a node that stands for a fault.
fn node_problem(fault: &Fault) -> Option<ProblemCause> {
    let (kind, node) = if let Fault::NodeDown { node, .. } = fault {
        (ProblemKind::Node, node)
    } else if let Fault::DockerDown(node) = fault {
        (ProblemKind::Docker, node)
    } else {
        return None;
    };
    let subject = node.clone();
    Some(ProblemCause {
        kind: kind.into(),
        subject,
    })
}

/// Makes the problem of each dead node or Docker list the components that it affects. The containers
/// of a dead Docker may still serve.
fn attribute_to_nodes(
    facts: &Facts,
    views: &mut BTreeMap<String, ProblemView>,
    symptoms: &mut Symptoms,
) {
    let now = facts.now;
    symptoms.retain(|_, (_, seen)| now.since(*seen) < SYMPTOM_DURATION);

    let mut affected: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let key = |cause: &ProblemCause| format!("{}/{}", cause.kind, cause.subject);
    for view in views.values_mut() {
        if let Some(cause) = &view.cause {
            symptoms.insert(view.key.clone(), (cause.clone(), now));
            let components = affected.entry(key(cause)).or_default();
            components.extend(view.component.clone());
        } else {
            view.cause = symptoms.get(&view.key).map(|(cause, _)| cause.clone());
            view.release.take_if(|_| view.cause.is_some());
        }
    }
    for (name, (_, fault)) in &facts.faults {
        if let Some(cause) = node_problem(fault) {
            let components = affected.entry(key(&cause)).or_default();
            components.insert(name.to_string());
        }
    }

    for (key, components) in affected {
        let Some(view) = views.get_mut(&key) else {
            continue;
        };
        let mut names: Vec<_> = components.iter().take(LISTED_MAX).cloned().collect();
        if components.len() > LISTED_MAX {
            names.push(format!("and {} more", components.len() - LISTED_MAX));
        }
        view.text = format!("It affects {}. {}", names.join(", "), view.text);
    }
}

/// Marks the failed requests and missing instances of each crashing component as effects.
fn attribute_to_crashes(now: Wall, all: &mut [ProblemView]) {
    let crashes: Vec<_> = all
        .iter()
        .filter(|view| view.kind == ProblemKind::Crash)
        .map(|view| (view.subject.clone(), view.until))
        .collect();

    for view in all.iter_mut().filter(|view| view.until.is_none()) {
        // An error rate takes time to fall after the last crash.
        let outlasts_by = if view.kind == ProblemKind::Errors {
            REDETECTION_TIME
        } else if view.kind == ProblemKind::Unavailable {
            Duration::ZERO
        } else {
            continue;
        };
        let is_effect = crashes.iter().any(|(subject, until)| {
            *subject == view.subject && until.is_none_or(|it| now.since(Wall(it)) < outlasts_by)
        });

        // A problem that was not detected again still has the cause of the last pass.
        view.cause.take_if(|cause| cause.kind == ProblemKind::Crash);
        if is_effect && view.cause.is_none() {
            view.cause = Some(ProblemCause {
                kind: ProblemKind::Crash.into(),
                subject: view.subject.clone(),
            });
        }
    }
}

/// Whether a problem may have vanished only because the node that reported it has restarted or
/// died. Detecting it again takes time, during which the cluster must not appear healthy.
fn may_be_redetected(facts: &Facts, problem: &ProblemView) -> bool {
    let now = facts.now;
    matches!(
        problem.kind.known(),
        Some(ProblemKind::Errors | ProblemKind::Overloaded)
    ) && facts.node_changes.iter().any(|change| {
        (Wall(problem.since)..=now).contains(change) && now.since(*change) < REDETECTION_TIME
    })
}

/// Records failed rollouts and failovers as problems that are already over. If one leaves a component
/// broken, that is another problem.
fn add_events(facts: &Facts, all: &mut Vec<ProblemView>) {
    for EventRecord { entry, .. } in facts.events.iter().map(Arc::as_ref) {
        let (kind, subject) = match (entry.what, &entry.subject, &entry.component) {
            (EventKind::RolledBack | EventKind::RolloutFailed, _, Some(component)) => {
                (ProblemKind::Rollback, component)
            }
            (EventKind::FailedOver, Subject::Project(project), _) => {
                (ProblemKind::FailedOver, project)
            }
            _ => continue,
        };

        let mut text = format!("{}.", entry.text);
        if let Some(initial) = text.get_mut(..1) {
            initial.make_ascii_uppercase();
        }

        let known = all.iter_mut().find(|view| {
            view.kind == kind
                && view.subject == *subject
                && view.since.abs_diff(entry.at.0) < millis(SAME_ROLLOUT)
        });
        let output = entry.output.clone();
        match known {
            Some(known) => (known.text, known.output) = (text, output),
            None => all.push(ProblemView {
                until: Some(entry.at.0),
                output,
                ..templates::view(
                    &problem(kind, subject, entry.at, text),
                    entry.component.clone(),
                )
            }),
        }
    }
}
