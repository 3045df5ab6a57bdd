//! Run history of one schedule: the decision watermark, open runs and recent outcomes. Stored as
//! one registry row, written by the schedule's owner.
//!
//! Concurrent versions merge without undoing decisions or losing results. Scheduling logic is in
//! `runs`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_base::wire::known_entries;
use serde::{Deserialize, Serialize};

use super::claim::CLOCK_TOLERANCE;

/// Finished attempts retained, separately for successes and other outcomes: nearly a day of an
/// hourly job, yet small enough to replicate on every run.
pub const HISTORY_LIMIT: usize = 20;

/// Total output retained across all runs, in bytes, preferring the newest. Keeps a row below 20
/// KiB.
const OUTPUT_TOTAL: usize = 8 * 1024;

/// Output retained per run, in bytes.
pub const OUTPUT_MAX: usize = 1024;

/// Maximum length of a failure reason, in characters.
const PROBLEM_MAX: usize = 400;

/// The longest row in bytes. The registry allows 64 KiB for one value, and keeps up to eight
/// siblings of it.
const BYTES_MAX: usize = 48 * 1024;

/// Maximum open runs, including pending ones. Further runs are skipped.
pub const OPEN_MAX: usize = 64;

/// Identifies an attempt of a run: the run, and the number of the attempt.
pub type RunKey = (RunId, u32);

/// Identifies a run by its scheduled time, or its request time if manual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId {
    pub planned: Wall,
    /// Whether the run was triggered manually.
    pub is_manual: bool,
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_manual { "-manual" } else { "" };
        write!(f, "{}{suffix}", self.planned)
    }
}

/// The trigger of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RunCause))]
pub enum RunTrigger {
    /// The scheduled time arrived.
    Schedule,
    /// Triggered manually.
    Manual,
    /// The scheduled time was missed because no node could fire it.
    CatchUp,
    /// The previous attempt failed or was lost.
    Retry,
}

/// Final status of an attempt. Order matters: the greater value wins a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Status {
    /// The executing node was lost; the component may have handled the request.
    Lost,
    /// The run was never started.
    Skipped,
    /// Canceled in favor of a later run.
    Replaced,
    /// The component timed out or returned a non-2xx status.
    Failed,
    /// The component returned a 2xx status.
    Ok,
}

/// One incarnation of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeIncarnation {
    pub node: NodeId,
    /// The process start time, which increases with every restart.
    pub incarnation: u64,
}

/// A pending or in-progress run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    planned: Wall,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_manual: bool,
    /// Attempt number, starting at 1.
    pub attempt: u32,
    /// The trigger of this attempt.
    pub cause: RunTrigger,
    /// Earliest start time.
    pub due: Wall,
    /// Executing node and start time; `None` while pending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<(NodeIncarnation, Wall)>,
    /// Whether the run was adopted: another node sent the request, and the current holder only
    /// awaits the result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_taken_over: bool,
}

impl Run {
    /// Whether a node has claimed the attempt yet.
    pub fn state(&self) -> RunState {
        self.held.map_or(RunState::Waiting, |_| RunState::Running)
    }

    /// A run that waits until `due`.
    pub fn new(id: RunId, cause: RunTrigger, due: Wall) -> Self {
        let RunId { planned, is_manual } = id;
        Self {
            planned,
            is_manual,
            attempt: 1,
            cause,
            due,
            held: None,
            is_taken_over: false,
        }
    }

    pub fn id(&self) -> RunId {
        RunId {
            planned: self.planned,
            is_manual: self.is_manual,
        }
    }

    /// Identifies an attempt.
    pub fn key(&self) -> RunKey {
        (self.id(), self.attempt)
    }

    /// Merge precedence of concurrent versions of a run; the greater rank wins. If two nodes hold
    /// the same attempt, the later holder wins, since the earlier holder probably stalled before
    /// sending the request.
    fn rank(&self) -> (u32, bool, Option<(Wall, NodeIncarnation)>, Wall, RunTrigger) {
        (
            self.attempt,
            self.is_taken_over,
            self.held.map(|(holder, since)| (since, holder)),
            self.due,
            self.cause,
        )
    }
}

/// The result of an attempt. Everything but the status may be unknown.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outcome {
    pub status: Status,
    /// The HTTP status of the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<u16>,
    /// The instance that responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// Human-readable failure reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The tail of the response body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
    /// An operator ended the attempt, so the run is not tried again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
}

impl Outcome {
    /// An outcome with only a status and the reason for it.
    pub fn with_problem(status: Status, problem: impl Into<String>) -> Self {
        let problem = problem.into().chars().take(PROBLEM_MAX).collect();
        Self {
            status,
            http: None,
            instance: None,
            problem: Some(problem),
            output: None,
            is_stopped: false,
        }
    }

    /// Describes the outcome in a sentence.
    pub fn describe(&self, id: RunId, attempt: u32) -> String {
        let problem = self.problem.as_deref().unwrap_or("unknown reason");
        format!("run {id}, attempt {attempt}, {}: {problem}", self.status())
    }

    /// The status in one word.
    pub fn status(&self) -> RunState {
        match self.status {
            _ if self.is_stopped => RunState::Stopped,
            Status::Lost => RunState::Lost,
            Status::Skipped => RunState::Skipped,
            Status::Replaced => RunState::Replaced,
            Status::Failed => RunState::Failed,
            Status::Ok => RunState::Ok,
        }
    }
}

/// The state of an attempt as users see it: `stopped` if an operator ended it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RunState {
    Waiting,
    Running,
    Stopped,
    Lost,
    Skipped,
    Replaced,
    Failed,
    Ok,
}

/// A finished attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedAttempt {
    planned: Wall,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_manual: bool,
    /// Attempt number, starting at 1.
    pub attempt: u32,
    /// The trigger of this attempt.
    pub cause: RunTrigger,
    /// Executing node and start time; `None` if never started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<(NodeIncarnation, Wall)>,
    /// Time at which the outcome was recorded.
    pub at: Wall,
    #[serde(flatten)]
    pub outcome: Outcome,
}

impl FinishedAttempt {
    pub(crate) fn new(run: &Run, at: Wall, outcome: Outcome) -> Self {
        let Run {
            planned,
            is_manual,
            attempt,
            cause,
            held,
            ..
        } = *run;
        Self {
            planned,
            is_manual,
            attempt,
            cause,
            held,
            at,
            outcome,
        }
    }

    pub fn id(&self) -> RunId {
        RunId {
            planned: self.planned,
            is_manual: self.is_manual,
        }
    }

    fn is_ok(&self) -> bool {
        self.outcome.status == Status::Ok
    }
}

/// The state of one schedule.
///
/// Invariant: there is at most one open run for an id, and open runs are sorted by id; ended
/// attempts are sorted by (id, attempt).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RunHistory {
    /// Time the schedule was created, changed or resumed. Scheduled times up to it are ignored.
    #[serde(default)]
    pub since: Wall,
    /// Watermark: all runs scheduled up to this time are open, finished or skipped.
    #[serde(default)]
    pub decided: Wall,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    open: Vec<Run>,
    #[serde(default, deserialize_with = "known_entries")]
    ended: Vec<FinishedAttempt>,
}

impl RunHistory {
    /// Creates the history of a schedule created at `since`.
    pub fn starting_at(since: Wall) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }

    /// Reads a row; `None` if this release cannot read it.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let read: Self = serde_json::from_slice(bytes).ok()?;
        Some(Self::merge([read]))
    }

    /// Encodes a row; drops the oldest ended runs until it is short enough.
    pub fn encode(&self) -> Vec<u8> {
        let mut kept = self.clone();
        loop {
            // Serializing strings and integers cannot fail.
            let bytes = serde_json::to_vec(&kept).unwrap_or_default();
            if bytes.len() <= BYTES_MAX || kept.ended.is_empty() {
                return bytes;
            }
            kept.ended.remove(0);
        }
    }

    /// Returns the time up to which all scheduled runs have been handled or are ignored.
    pub fn floor(&self) -> Wall {
        self.since.max(self.decided)
    }

    /// Returns the latest timestamp in the history.
    pub(super) fn newest(&self) -> Wall {
        let open = self.open.iter().map(|run| run.planned.max(run.due));
        let ended = self.ended.iter().map(|ended| ended.planned.max(ended.at));
        open.chain(ended)
            .max()
            .unwrap_or_default()
            .max(self.floor())
    }

    /// Discards state written while a clock was ahead: runs and watermarks beyond `horizon`, and
    /// retry delays beyond `latest`. If `may_repeat`, the watermark rewinds to the last known run
    /// so that missed runs are caught up. Otherwise it moves to the latest time that a node with a
    /// correct clock may have fired.
    pub(super) fn forget_beyond(
        &mut self,
        horizon: Wall,
        now: Wall,
        latest: Wall,
        may_repeat: bool,
    ) {
        let latest_now = now.after(CLOCK_TOLERANCE);
        // Keep future-dated results only for runs that actually started.
        self.ended.retain(|ended| {
            ended.planned <= horizon && (ended.at <= latest_now || ended.held.is_some())
        });
        for ended in self.ended.iter_mut().filter(|run| run.at > latest_now) {
            ended.at = now;
        }

        // Drop future-dated runs along with their results, or a merge with a stale replica would
        // reopen them forever.
        self.open.retain(|run| {
            let is_from_future = run.held.is_some_and(|(_, since)| since > latest_now);
            let is_kept = run.is_manual || run.held.is_some();
            run.planned <= horizon || (is_kept && !is_from_future)
        });
        for run in self
            .open
            .iter_mut()
            .filter(|run| run.held.is_none() && run.due > latest && run.due > horizon)
        {
            run.due = now;
        }

        if self.since > horizon {
            self.since = now;
        }

        if self.decided > horizon && !may_repeat {
            self.decided = now.after(CLOCK_TOLERANCE);
        } else if self.decided > horizon {
            let planned = self
                .open
                .iter()
                .filter(|run| !run.is_manual)
                .map(|run| run.planned);
            let ended = self
                .ended
                .iter()
                .filter(|ended| !ended.is_manual)
                .map(|ended| ended.planned);
            self.decided = planned
                .chain(ended)
                .filter(|planned| *planned <= now)
                .max()
                .unwrap_or(now);
        }
    }

    /// Open runs, ordered by scheduled time.
    pub fn open(&self) -> &[Run] {
        &self.open
    }

    /// Finished attempts, ordered by scheduled time.
    pub fn ended(&self) -> &[FinishedAttempt] {
        &self.ended
    }

    /// The unfinished run with this ID.
    pub fn run(&self, id: RunId) -> Option<&Run> {
        self.open.iter().find(|run| run.id() == id)
    }

    /// Whether an attempt of this run succeeded.
    pub fn is_done(&self, id: RunId) -> bool {
        self.ended
            .iter()
            .any(|ended| ended.id() == id && ended.is_ok())
    }

    /// Whether this attempt is obsolete because another attempt or run replaced it, or an attempt
    /// succeeded. An attempt marked as lost is not obsolete: its node may have been briefly
    /// partitioned and will record the real result. Neither is an attempt whose result another node
    /// also awaits.
    pub(crate) fn is_superseded(&self, run: &Run) -> bool {
        let replaced = |ended: &FinishedAttempt| {
            (ended.id(), ended.attempt, ended.outcome.status)
                == (run.id(), run.attempt, Status::Replaced)
        };
        let by = |run: &Run| run.held.map(|(by, _)| by);
        self.run(run.id()).is_some_and(|open| {
            let is_other = by(open) != by(run) && !open.is_taken_over;
            open.attempt > run.attempt || is_other
        }) || self.is_done(run.id())
            || self.ended.iter().any(replaced)
    }

    /// Whether this attempt or a later one has finished, with any outcome.
    pub(crate) fn has_ended(&self, run: &Run) -> bool {
        self.ended
            .iter()
            .any(|ended| ended.id() == run.id() && ended.attempt >= run.attempt)
    }

    /// Adds a run, or replaces the previous attempt of it.
    pub fn set(&mut self, run: Run) {
        match self.open.binary_search_by_key(&run.id(), Run::id) {
            Ok(at) => self.open[at] = run,
            Err(at) => self.open.insert(at, run),
        }
    }

    /// Records an attempt's outcome. The run stays open if it has another unfinished attempt.
    pub fn end(&mut self, run: &Run, at: Wall, outcome: Outcome) {
        self.open.retain(|open| open.key() != run.key());
        self.ended.push(FinishedAttempt::new(run, at, outcome));
        self.prune();
    }

    /// Removes an open run that completed according to another replica.
    pub(crate) fn drop_run(&mut self, id: RunId) {
        self.open.retain(|open| open.id() != id);
    }

    /// Merges concurrent versions.
    pub fn merge(versions: impl IntoIterator<Item = Self>) -> Self {
        let mut versions = versions.into_iter();
        let mut all = versions.next().unwrap_or_default();
        all.prune();
        for copy in versions {
            all = all.join(copy);
        }
        all
    }

    fn join(self, other: Self) -> Self {
        let open = |a: &Self, b: &Self| -> Vec<Run> {
            a.open
                .iter()
                .filter(|run| b.run(run.id()).is_some() || !b.has_closed(run.id()))
                .cloned()
                .collect()
        };
        let mut runs: BTreeMap<RunId, Run> = BTreeMap::new();
        for run in open(&self, &other).into_iter().chain(open(&other, &self)) {
            match runs.get_mut(&run.id()) {
                Some(known) if run.rank() > known.rank() => *known = run,
                Some(_) => {}
                None => drop(runs.insert(run.id(), run)),
            }
        }

        let ended: Vec<FinishedAttempt> = self.ended.into_iter().chain(other.ended).collect();
        // Collect the finished attempts before pruning, because even the oldest results close open
        // runs.
        let closed: BTreeSet<RunKey> = ended.iter().map(|run| (run.id(), run.attempt)).collect();
        let is_closed = |run: &Run| {
            let mut later = closed.range(run.key()..=(run.id(), u32::MAX));
            later.next().is_some()
        };

        let mut all = Self {
            since: self.since.max(other.since),
            decided: self.decided.max(other.decided),
            open: runs.into_values().filter(|run| !is_closed(run)).collect(),
            ended,
        };
        all.prune();
        all
    }

    /// Whether a run finished so long ago that its result was pruned.
    pub(crate) fn is_forgotten(&self, id: RunId) -> bool {
        self.run(id).is_none() && self.has_closed(id)
    }

    /// Whether this replica has closed a run and pruned its result.
    fn has_closed(&self, id: RunId) -> bool {
        !id.is_manual && self.decided >= id.planned && !self.remembers(id.planned)
    }

    /// Whether a run at this scheduled time would still be within the retention window.
    fn remembers(&self, planned: Wall) -> bool {
        [true, false].into_iter().all(|is_ok| {
            let mut kept = self
                .ended
                .iter()
                .filter(|ended| ended.is_ok() == is_ok && !ended.is_manual);
            let oldest = kept.next().map(|ended| ended.planned);
            kept.count() + 1 < HISTORY_LIMIT || oldest.is_none_or(|oldest| planned >= oldest)
        })
    }

    /// Sorts the finished attempts and enforces the retention limits.
    fn prune(&mut self) {
        // Sort each attempt's highest-precedence outcome first, so that deduplication keeps it.
        self.ended.sort_by(|a, b| {
            (a.id(), a.attempt, Reverse(&a.outcome), a.at, a.held).cmp(&(
                b.id(),
                b.attempt,
                Reverse(&b.outcome),
                b.at,
                b.held,
            ))
        });
        self.ended.dedup_by_key(|ended| (ended.id(), ended.attempt));

        let mut counts: BTreeMap<(bool, bool), usize> = BTreeMap::new();
        let mut output = 0;
        let mut kept = Vec::new();
        for mut ended in std::mem::take(&mut self.ended).into_iter().rev() {
            let count = counts.entry((ended.is_ok(), ended.is_manual)).or_default();
            *count += 1;
            if *count > HISTORY_LIMIT {
                continue;
            }
            output += ended.outcome.output.as_ref().map_or(0, String::len);
            if output > OUTPUT_TOTAL {
                ended.outcome.output = None;
            }
            kept.push(ended);
        }
        kept.reverse();
        self.ended = kept;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const A: NodeIncarnation = NodeIncarnation {
        node: NodeId(1),
        incarnation: 1,
    };

    fn id(second: u64) -> RunId {
        RunId {
            planned: Wall(second * 1000),
            is_manual: false,
        }
    }

    fn outcome(status: Status) -> Outcome {
        Outcome {
            status,
            http: None,
            instance: None,
            problem: None,
            output: None,
            is_stopped: false,
        }
    }

    /// Schedules, starts and completes one run per second in the range.
    fn ran(history: &mut RunHistory, seconds: std::ops::Range<u64>, status: Status) {
        for second in seconds {
            let run = Run {
                held: Some((A, Wall(0))),
                ..Run::new(id(second), RunTrigger::Schedule, Wall(0))
            };
            history.decided = Wall(second * 1000);
            history.set(run.clone());
            history.end(&run, Wall(second * 1000 + 1), outcome(status));
        }
    }

    #[test]
    fn future_dated_finished_run_is_not_reopened() {
        let now = Wall(1_000_000);
        let future = Wall(900_000_000);
        let of = |second: u64| Run {
            held: Some((A, future)),
            ..Run::new(id(second), RunTrigger::CatchUp, future)
        };
        let mut started_at = RunHistory::starting_at(Wall(5));
        started_at.decided = future;
        started_at.set(of(899_000));
        started_at.set(of(900));
        let mut ended = started_at.clone();
        ended.end(&of(899_000), future, outcome(Status::Ok));
        ended.end(&of(900), future, outcome(Status::Ok));
        for history in [&mut started_at, &mut ended] {
            history.forget_beyond(now, now, now, true);
        }
        let merged = RunHistory::merge([started_at, ended]);
        assert_eq!(merged.open(), [], "one is forgotten, one has a result");
        assert_eq!(merged.ended().len(), 1);
        assert_eq!(merged.ended()[0].at, now);
    }

    #[test]
    fn merge_closes_run_before_pruning_its_result() {
        let mut there = RunHistory::starting_at(Wall(5));
        ran(&mut there, 2..22, Status::Ok);
        there.set(Run::new(id(1), RunTrigger::Schedule, Wall(0)));
        let mut here = RunHistory::starting_at(Wall(5));
        ran(&mut here, 1..2, Status::Ok);
        for versions in [[there.clone(), here.clone()], [here, there]] {
            assert_eq!(RunHistory::merge(versions).open(), []);
        }
    }

    #[test]
    fn the_last_twenty_of_each_kind_are_kept_and_a_row_stays_small() {
        let mut history = RunHistory::starting_at(Wall(5));
        ran(&mut history, 0..100, Status::Ok);
        ran(&mut history, 100..125, Status::Failed);
        assert_eq!(history.ended().len(), 2 * HISTORY_LIMIT);
        assert_eq!(history.ended()[0].id(), id(80));
        let text = "x".repeat(OUTPUT_MAX);
        for ended in &mut history.ended {
            ended.outcome.output = Some(text.clone());
            ended.outcome.problem = Some("\u{1}".repeat(500));
        }
        history.prune();
        assert_eq!(
            history
                .ended()
                .iter()
                .filter(|ended| ended.outcome.output.is_some())
                .count(),
            8
        );
        let bytes = history.encode();
        assert!(bytes.len() <= BYTES_MAX, "{}", bytes.len());
        let read = RunHistory::parse(&bytes).expect("a ledger");
        assert_eq!(
            (read.since, read.decided, read.ended().last()),
            (Wall(5), Wall(124_000), history.ended().last())
        );
    }

    #[test]
    fn merge_closes_run_whose_result_was_pruned() {
        let mut stale = RunHistory::starting_at(Wall(0));
        stale.decided = Wall(1000);
        stale.set(Run {
            held: Some((A, Wall(0))),
            ..Run::new(id(1), RunTrigger::Schedule, Wall(1000))
        });
        let mut fresh = stale.clone();
        let run = fresh.run(id(1)).cloned().expect("open");
        fresh.end(&run, Wall(2000), outcome(Status::Ok));
        assert_eq!(RunHistory::merge([stale.clone(), fresh.clone()]).open(), []);
        ran(&mut fresh, 2..60, Status::Ok);
        assert!(!fresh.is_done(id(1)));
        assert_eq!(RunHistory::merge([stale.clone(), fresh]).open(), []);
        // A replica that never saw the run does not close it.
        assert_eq!(
            RunHistory::merge([stale.clone(), RunHistory::starting_at(Wall(0))]).open(),
            stale.open()
        );
        // A replica with a later watermark does not close the run if it would still retain the
        // run's outcome.
        let mut other = RunHistory::starting_at(Wall(0));
        ran(&mut other, 2..4, Status::Ok);
        assert_eq!(
            RunHistory::merge([stale.clone(), other]).open(),
            stale.open()
        );
    }

    #[test]
    fn better_outcome_wins_and_later_attempt_stays_open() {
        let mut a = RunHistory::starting_at(Wall(0));
        let run = Run {
            held: Some((A, Wall(0))),
            ..Run::new(id(1), RunTrigger::Schedule, Wall(1000))
        };
        a.decided = Wall(1000);
        a.set(run.clone());
        let mut b = a.clone();
        a.end(&run, Wall(3000), outcome(Status::Lost));
        a.set(Run {
            attempt: 2,
            ..Run::new(id(1), RunTrigger::Retry, Wall(3000))
        });
        b.end(&run, Wall(2000), outcome(Status::Ok));
        let both = RunHistory::merge([a, b]);
        assert!(both.is_done(id(1)));
        assert_eq!(both.ended().len(), 1);
        assert_eq!(
            both.open()
                .iter()
                .map(|run| run.attempt)
                .collect::<Vec<_>>(),
            [2]
        );
    }

    #[test]
    fn attempt_marked_lost_continues_until_superseded() {
        let mut history = RunHistory::starting_at(Wall(0));
        let run = Run {
            held: Some((A, Wall(0))),
            ..Run::new(id(1), RunTrigger::Schedule, Wall(1000))
        };
        history.set(run.clone());
        assert!(!history.is_superseded(&run));
        let mut replaced = history.clone();
        let mut again = history.clone();
        let mut done = history.clone();
        history.end(&run, Wall(2000), outcome(Status::Lost));
        assert!(!history.is_superseded(&run));
        replaced.end(&run, Wall(2000), outcome(Status::Replaced));
        again.end(&run, Wall(2000), outcome(Status::Lost));
        again.set(Run {
            attempt: 2,
            ..Run::new(id(1), RunTrigger::Retry, Wall(2000))
        });
        done.end(
            &Run {
                attempt: 2,
                ..run.clone()
            },
            Wall(2000),
            outcome(Status::Ok),
        );
        for history in [replaced, again, done] {
            assert!(history.is_superseded(&run), "{history:?}");
        }
    }

    fn any_history() -> impl Strategy<Value = RunHistory> {
        let status = prop::sample::select(vec![
            Status::Lost,
            Status::Skipped,
            Status::Failed,
            Status::Ok,
        ]);
        let step = (
            0u64..40,
            1u32..4,
            any::<bool>(),
            any::<bool>(),
            prop::option::of(status),
            0u64..9,
        );
        (prop::collection::vec(step, 0..60), 0u64..9).prop_map(|(steps, since)| {
            let mut history = RunHistory::starting_at(Wall(since));
            for (second, attempt, is_manual, is_held, status, at) in steps {
                let id = RunId {
                    planned: Wall(second * 1000),
                    is_manual,
                };
                let held = is_held.then_some((
                    NodeIncarnation {
                        node: NodeId(at % 3),
                        incarnation: at,
                    },
                    Wall(at),
                ));
                let run = Run {
                    attempt,
                    held,
                    ..Run::new(id, RunTrigger::Schedule, Wall(at))
                };
                history.decided = history.decided.max(Wall(second * 1000));
                match status {
                    Some(status) => history.end(&run, Wall(at), outcome(status)),
                    None => history.set(run),
                }
            }
            RunHistory::merge([history])
        })
    }

    proptest! {
        #[test]
        fn merge_is_commutative_and_idempotent(a in any_history(), b in any_history()) {
            let both = RunHistory::merge([a.clone(), b.clone()]);
            prop_assert_eq!(&both, &RunHistory::merge([b.clone(), a.clone()]));
            prop_assert_eq!(&RunHistory::merge([both.clone(), both.clone()]), &both);
            prop_assert_eq!(RunHistory::parse(&both.encode()), Some(both.clone()));
            prop_assert!(both.decided >= a.decided.max(b.decided));
        }
    }
}
