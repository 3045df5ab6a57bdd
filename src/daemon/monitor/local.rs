//! Detects node-local problems: outages, queue backlogs, low disk space, fencing and clock
//! skew. They are published in the node status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::QueueSummary;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Mono, Now};
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::{ProgramOutput, Reason};
use maelstrom_model::terminal::shortened;
use maelstrom_model::volume_restore::{BootFence, is_majority};
use maelstrom_node::status::NodeInfo;
use maelstrom_observe::events::{Subject, TEXT_MAX};
use maelstrom_observe::health::OutageDetector;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows;
use tokio_util::sync::CancellationToken;

use super::Monitor;
use super::disks::Disks;
use super::problems::problem;
use super::rpc::GetTime;
use crate::agent::task::Message;
use crate::volumes::second_writers;

/// Maximum number of problems in a node's status.
const PROBLEMS_MAX: usize = 64;

/// Minimum interval between updates of a problem's text, each of which is sent to all nodes.
const TEXT_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// A queue is backing up if it has at least this many messages and has not shrunk for
/// [`BACKLOG_WINDOW`].
const BACKLOG_THRESHOLD: u64 = 100;
const BACKLOG_WINDOW: Duration = Duration::from_secs(35);

/// How long a dead-letter problem stays open after the last message was dead-lettered.
const DEAD_LETTER_TIME: Duration = Duration::from_secs(300);

/// Interval between clock skew checks against up to `CLOCK_PEERS` peers.
const CLOCK_INTERVAL: Duration = Duration::from_secs(30);
const CLOCK_PEERS: usize = 4;
pub(crate) const CLOCK_TOLERANCE_MS: i64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct LocalProblems {
    /// Monitoring state per queue, keyed by source name and queue name.
    queues: BTreeMap<(String, String), QueueHealthTracker>,
    /// Median clock offset from peers, if it exceeds the tolerance. Positive if ahead.
    clock_ms: Option<i64>,
    /// The problems currently published in the node status.
    reported: Vec<LocalProblem>,
    reported_at: Mono,
    /// Detectors of the components with recent failures.
    outages: BTreeMap<ComponentName, OutageDetector>,
}

#[derive(Debug, Default)]
struct QueueHealthTracker {
    /// A baseline time and backlog size. The backlog has not fallen below that size since that
    /// time.
    backlog: Option<(Mono, u64)>,
    is_filling: bool,
    dead: u64,
    last_dead: Option<Mono>,
}

impl QueueHealthTracker {
    fn observe(
        &mut self,
        name: &str,
        queue: &QueueSummary,
        now: Mono,
    ) -> Vec<(ProblemKind, Reason)> {
        let waiting = queue.waiting;
        let (since, before) = *self.backlog.get_or_insert((now, waiting));
        if waiting < BACKLOG_THRESHOLD || waiting < before {
            self.backlog = (waiting >= BACKLOG_THRESHOLD).then_some((now, waiting));
        }
        self.is_filling = waiting >= BACKLOG_THRESHOLD
            && (self.is_filling || (waiting >= before && now.since(since) >= BACKLOG_WINDOW));

        if std::mem::replace(&mut self.dead, queue.dead) < queue.dead {
            self.last_dead = Some(now);
        }

        let fills =
            || format!("Queue {name} has a backlog of {waiting} messages that is not shrinking.");
        // The error quotes the server's response, which may repeat a credential.
        let unreadable = queue.problem.as_deref().map(|error| {
            Reason::new(
                format!("Cannot poll queue {name}."),
                ProgramOutput::new([error]),
            )
        });
        let orphans = (queue.orphans > 0).then(|| {
            let count = queue.orphans;
            let component = &queue.component;
            format!(
                "Runs that have outlived their message from queue {name}, and still count against \
                 its concurrency: {count}. Find them with `maelctl ps {component}`, and stop them \
                 with `maelctl stop INSTANCE`."
            )
        });
        let waits = orphans.or_else(|| self.is_filling.then(fills));
        let stuck = unreadable.or_else(|| waits.map(Reason::from));

        let dead = self
            .last_dead
            .filter(|last| now.since(*last) < DEAD_LETTER_TIME)
            .map(|_| {
                (
                    ProblemKind::DeadLetter,
                    format!("One or more messages from queue {name} failed permanently.").into(),
                )
            });

        stuck
            .map(|text| (ProblemKind::Queue, text))
            .into_iter()
            .chain(dead)
            .collect()
    }
}

impl LocalProblems {
    /// Detects queue, disk and clock problems.
    fn find(
        &mut self,
        node: &str,
        queues: BTreeMap<(String, String), QueueSummary>,
        disks: Disks,
        now: Now,
    ) -> Vec<LocalProblem> {
        let mut found = Vec::new();
        let mut known = std::mem::take(&mut self.queues);
        for (key, queue) in queues {
            let mut tracker = known.remove(&key).unwrap_or_default();
            let problems = tracker.observe(&key.1, &queue, now.mono).into_iter();
            found.extend(problems.map(|(kind, text)| problem(kind, &key.0, now.wall, text)));
            self.queues.insert(key, tracker);
        }

        if let Some(text) = disks.warning() {
            found.push(problem(ProblemKind::Disk, node, now.wall, text));
        }
        if let Some(offset) = self.clock_ms {
            let seconds = offset.abs() / 1000;
            let way = if offset > 0 { "ahead of" } else { "behind" };
            let text = format!("The node's clock is {seconds} s {way} its peers.");
            found.push(problem(ProblemKind::Clock, node, now.wall, text));
        }
        found
    }
}

impl Monitor {
    /// Passes the last second's request outcomes to the outage detectors, and advances the window of
    /// the path metrics.
    pub(super) fn observe_outcomes(&self) {
        let now = self.context.clock.now();
        let mut all = Vec::new();
        self.context
            .catalog
            .endpoint_sets
            .for_each(|endpoints| all.push(Arc::clone(endpoints)));

        for endpoints in all {
            endpoints.paths.tick(now.mono);
            let name = &endpoints.component;
            let outcomes = endpoints.outcomes.take();
            let exists = self.context.catalog.read().versions(name).is_some();
            let outages = &mut self.local.lock().outages;
            let mut detector = outages.remove(name).unwrap_or_default();
            detector.observe(outcomes, now);
            if exists && !detector.is_idle() {
                outages.insert(name.clone(), detector);
            }
        }
    }

    /// Publishes this node's problems if they have changed.
    pub(super) fn report_local_problems(&self) {
        let queues = self.merged_queues();
        let disks = self.disks();
        let outliers = self.outlier_problems();
        let fencing = self.fencing_problems();
        let causes = [self.docker_problem(), self.upgrade_problem()];
        let unparsable = self.unparsable_components();
        let second_writers = second_writers::problems(&self.agent);
        let mut local = self.local.lock();
        let node = self.context.name.as_str();
        let now = self.context.clock.now();

        // A cause comes before its effects, because the list may be cut.
        let mut found: Vec<_> = causes.into_iter().flatten().collect();
        found.extend(second_writers);
        found.extend(local.find(node, queues, disks, now));
        for (name, detector) in &local.outages {
            if let Some((kind, since, text)) = detector.problem(node) {
                found.push(problem(kind, name.as_str(), since, text));
            }
        }

        found.extend(fencing);
        for (source, reason) in self.tcp_problems.lock().iter() {
            let kind = ProblemKind::Listener;
            let text = format!("Node {node}: {reason}.");
            found.push(problem(kind, source.as_str(), now.wall, text));
        }
        found.extend(outliers);
        for name in unparsable {
            let text = format!("Node {node}: {}.", EditError::Unreadable(name.clone()));
            let kind = ProblemKind::Unavailable;
            found.push(problem(kind, name.as_str(), now.wall, text));
        }
        self.context.catalog.endpoint_sets.for_each(|set| {
            if let Some(reason) = set.failed_check.lock().as_ref() {
                let text = format!("An instance on node {node} keeps running: {reason}.");
                let name = set.component.as_str();
                found.push(problem(
                    ProblemKind::Unhealthy,
                    name,
                    now.wall,
                    reason.reworded(text),
                ));
            }
        });

        // A source has one problem of a kind, however many of its queues have it.
        let mut keys = BTreeSet::new();
        found.retain(|problem| keys.insert((problem.kind, problem.subject.clone())));
        let is_refresh_due = now.mono.since(local.reported_at) >= TEXT_REFRESH_INTERVAL;
        found.truncate(PROBLEMS_MAX);

        // A known problem keeps its start, and its text changes only when a refresh is due.
        let mut opened = Vec::new();
        for problem in &mut found {
            problem.text = shortened(&problem.text, TEXT_MAX);
            let is_same = |known: &&LocalProblem| {
                (known.kind, &known.subject) == (problem.kind, &problem.subject)
            };
            match local.reported.iter().find(is_same) {
                Some(known) if is_refresh_due => problem.since = known.since,
                Some(known) => problem.clone_from(known),
                None => opened.push(problem.clone()),
            }
        }

        if found == local.reported {
            return;
        }

        let problems = found.clone();
        let change = Box::new(move |info: &mut NodeInfo| info.problems = problems);
        let message = Message::UpdateInfo(change);
        // If the node task is too busy, the next call tries again.
        if self.agent.messages.try_send(message).is_ok() {
            local.reported = found;
            local.reported_at = now.mono;
            opened.iter().for_each(|problem| self.log_opened(problem));
        }
    }

    fn docker_problem(&self) -> Option<LocalProblem> {
        let view = &self.context.view;
        if !view.status().nodes.get(&view.me())?.is_runtime_lost {
            return None;
        }

        let text = "The node can neither start nor stop containers. On it, check `systemctl status docker`.";
        let node = self.context.name.as_str();
        Some(problem(
            ProblemKind::Docker,
            node,
            Clock::wall(),
            text.to_owned(),
        ))
    }

    fn upgrade_problem(&self) -> Option<LocalProblem> {
        let definitions = self.context.catalog.read();
        let unreadable = definitions.unreadable_rows();
        let labels: Vec<_> = unreadable.map(|key| rows::label(&key)).collect();
        if labels.is_empty() {
            return None;
        }

        let text = format!(
            "It cannot read what another version of Maelstrom has written: {}. If that version is newer, upgrade the node.",
            labels.join(", ")
        );
        let node = self.context.name.as_str();
        Some(problem(ProblemKind::Upgrade, node, Clock::wall(), text))
    }

    /// The components that do not run here, because this version has no definition of them.
    fn unparsable_components(&self) -> Vec<ComponentName> {
        let definitions = self.context.catalog.read();
        let unreadable = definitions.unreadable();
        unreadable
            .filter(|name| definitions.component(name).is_none())
            .cloned()
            .collect()
    }

    fn outlier_problems(&self) -> Vec<LocalProblem> {
        let mut outliers = Vec::new();
        self.context
            .catalog
            .endpoint_sets
            .for_each(|set| outliers.extend_from_slice(&set.outliers()));

        let mut texts = BTreeMap::<ComponentName, Vec<String>>::new();
        for outlier in outliers {
            let node = self.context.cluster.name(outlier.node);
            let text = format!(
                "Instance {} on node {node} has a much higher error rate than the other instances.",
                outlier.instance
            );
            texts
                .entry(outlier.instance.component())
                .or_default()
                .push(text);
        }

        let kind = ProblemKind::Outlier;
        let now = Clock::wall();
        texts
            .iter()
            .map(|(name, texts)| problem(kind, name.as_str(), now, texts.join(" ")))
            .collect()
    }

    /// Reports this node's closed boot fence and its diverged volume copies.
    fn fencing_problems(&self) -> Vec<LocalProblem> {
        let me = self.context.view.me();
        let node = &self.context.name;
        let own = |kind, text| problem(kind, node.as_str(), Clock::wall(), text);
        let volumes = self
            .context
            .view
            .status()
            .nodes
            .get(&me)
            .map(|info| info.volumes.clone());

        let definitions = self.context.catalog.read();
        let mut problems = Vec::new();
        if self.context.view.boot_fence() == BootFence::Fenced
            && (definitions.node_bindings.by_node().contains_key(&me)
                || !definitions.volume_claims.on(me).is_empty())
        {
            let text = format!(
                "The node will not start components with volumes until it has synced with a majority of \
                 nodes, because its volumes may have been restored elsewhere. Start the other nodes. \
                 If they are permanently lost and no volume was restored, run `maelctl node unfence {node}`."
            );
            problems.push(own(ProblemKind::Fenced, text));
        }

        // The voters of a lease include those that were removed since, which may only be cut off.
        let live = self.context.cluster.live_nodes();
        let leases = self.context.view.leases();
        let fenced: Vec<_> = leases
            .iter()
            .filter(|(_, lease)| !is_majority(&live, &lease.voters))
            .map(|(project, _)| project.as_str())
            .collect();
        if !fenced.is_empty() {
            let text = format!(
                "Without a majority, the node stops the projects that may fail over, and cannot wake \
                 them: {}. Start the other nodes. If they are lost, make sure that they are powered \
                 off, or those projects run twice, and run `maelctl node unfence {node}`.",
                fenced.join(", ")
            );
            problems.push(own(ProblemKind::Fenced, text));
        }

        // A copy that is still under a lease may yet turn out to be merely stale.
        let diverged: Vec<_> = volumes
            .into_iter()
            .flatten()
            .filter(|volume| {
                let last = definitions.volume_moves.get(volume);
                last.is_some_and(|last| last.diverged.contains(&me))
                    && !leases.values().any(|lease| lease.volumes.contains(volume))
            })
            .collect();
        if let Some(first) = diverged.first() {
            let describe = |volumes: &[String]| {
                format!(
                    "This node's diverged copy of volume {} may contain writes missing from the volume \
                     restored on another node. On this node, `docker volume inspect {first}` shows its \
                     directory. Copy what you need, then delete it with `maelctl volume rm {} --on {node}`.",
                    volumes.join(", "),
                    volumes.join(" ")
                )
            };

            // The command must not be cut. The other volumes are named once these are gone.
            let mut texts = (1..=diverged.len())
                .rev()
                .map(|count| describe(&diverged[..count]));
            let text = texts.find(|text| text.len() <= TEXT_MAX);
            let text = text.unwrap_or_else(|| describe(&diverged[..1]));
            problems.push(own(ProblemKind::DivergedVolume, text));
        }
        problems
    }

    /// Logs a newly opened problem if it concerns an outage or fencing.
    fn log_opened(&self, problem: &LocalProblem) {
        let kind = problem.kind;
        let name = problem.subject.clone();
        let log = &self.context.event_log;
        let text = problem.text.trim_end_matches('.');
        if kind == ProblemKind::Errors {
            let component = name.parse().ok();
            let subject = Subject::Component(name);
            log.note(EventKind::Errors, subject, component.as_ref(), text);
        } else if matches!(kind, ProblemKind::Fenced | ProblemKind::DivergedVolume) {
            tracing::warn!(%kind, detail = problem.text, "this node is fenced or its copy of a volume has diverged from the active copy");
            log.note(EventKind::Fenced, Subject::Node(name), None, text);
        }
    }

    /// The median clock offset from a few peers, or `None` if none responded.
    pub(crate) async fn clock_skew(&self) -> Option<i64> {
        let members = self.context.cluster.members.load_full();
        let live = members.all.iter().filter(|member| member.state.is_live());
        let seen = live
            .map(|member| member.peer.node)
            .filter(|node| members.peers.contains_key(node));
        let offsets = seen.take(CLOCK_PEERS).map(|node| self.clock_offset(node));
        let mut offsets: Vec<i64> = futures_util::future::join_all(offsets)
            .await
            .into_iter()
            .flatten()
            .collect();

        offsets.sort_by_key(|offset| offset.unsigned_abs());
        offsets.get(offsets.len().saturating_sub(1) / 2).copied()
    }

    /// Measures this node's clock offset from a peer, in milliseconds. Positive if ahead.
    async fn clock_offset(&self, node: NodeId) -> Option<i64> {
        let sent_at = Clock::wall().0;
        let theirs = i64::try_from(self.context.cluster.call(node, &GetTime).await.ok()?.0).ok()?;
        // Discard round trips of a second or more: this process may have stalled, which would
        // distort the offset.
        let took = Clock::wall()
            .0
            .checked_sub(sent_at)
            .filter(|took| *took < 1000)?;
        Some(
            i64::try_from(sent_at + took / 2)
                .ok()?
                .saturating_sub(theirs),
        )
    }
}

/// Periodically measures clock skew against a few peers. In a two-node cluster, both nodes report
/// the skew.
pub(super) async fn check_clock(monitor: Arc<Monitor>, stop: CancellationToken) {
    let mut delay = CLOCK_INTERVAL / 6;
    while stop
        .run_until_cancelled(tokio::time::sleep(delay))
        .await
        .is_some()
    {
        delay = CLOCK_INTERVAL;
        let skew = monitor.clock_skew().await;
        monitor.local.lock().clock_ms =
            skew.filter(|offset| offset.saturating_abs() > CLOCK_TOLERANCE_MS);
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_admin::api::ByteUsage;

    use super::*;

    #[test]
    fn backlog_problem_opens_when_not_shrinking_and_resolves_when_nearly_empty() {
        let mut watch = QueueHealthTracker::default();
        let mut fills = |second, waiting| {
            let queue = QueueSummary {
                waiting,
                ..QueueSummary::default()
            };
            !watch
                .observe("jobs", &queue, Mono(0).after(Duration::from_secs(second)))
                .is_empty()
        };
        let burst = [(0, 0), (100, 900), (130, 500), (160, 200), (190, 0)];
        assert_eq!(
            burst.map(|(second, waiting)| fills(second, waiting)),
            [false; 5]
        );
        let flood = [(200, 100), (230, 300), (240, 300), (270, 200), (300, 50)];
        assert_eq!(
            flood.map(|(second, waiting)| fills(second, waiting)),
            [false, false, true, true, false]
        );
    }

    #[test]
    fn a_run_is_a_problem_only_once_it_has_outlived_its_message() {
        let problems = |orphans| {
            let queue = QueueSummary {
                in_flight: 10,
                oldest_ms: 36_000_000,
                orphans,
                ..QueueSummary::default()
            };
            QueueHealthTracker::default().observe("jobs", &queue, Mono(0))
        };
        assert_eq!(problems(0), []);
        assert!(problems(1)[0].1.text.contains("maelctl stop"));
    }

    #[test]
    fn a_disk_is_nearly_full_below_a_tenth_and_ten_gibibytes() {
        let is_full = |used: u64, total: u64| {
            let disk = ByteUsage {
                used: used << 30,
                total: total << 30,
            };
            let disks = Disks {
                data: Some(disk),
                docker: None,
            };
            !LocalProblems::default()
                .find("n1", BTreeMap::new(), disks, Now::default())
                .is_empty()
        };
        assert_eq!(
            [
                is_full(37, 40),
                is_full(35, 40),
                is_full(950, 1000),
                is_full(995, 1000)
            ],
            [true, false, false, true]
        );
    }
}
