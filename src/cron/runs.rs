//! Scheduling policy: due and missed times, overlap, retries and lost runs.
//!
//! All state is in the [`RunHistory`], so any node can take over. Each tick updates it from the current
//! time and peer liveness, and returns the runs to fire once the update is durable. Nodes that have
//! seen the history decide each scheduled time exactly once, regardless of their clocks.

use std::collections::VecDeque;
use std::time::Duration;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::SourceName;
use maelstrom_base::time::{Backoff, Wall, millis};
use maelstrom_model::component::Kind;
use maelstrom_model::source::{CatchUpPolicy, Cron, DeliveryGuarantee, OverlapPolicy};
use maelstrom_model::validation::ValueError;

use super::claim::CLOCK_TOLERANCE;
use super::history::{
    HISTORY_LIMIT, NodeIncarnation, OPEN_MAX, Outcome, Run, RunHistory, RunId, RunTrigger, Status,
};
use super::times::FireTimes;
use super::turn;

/// Maximum delay for a run to count as on time. Covers a failover: 1-2 s of failure detection plus
/// a vote.
const ON_TIME_TOLERANCE: Duration = Duration::from_secs(5);

/// How long a manual run may wait for a node to fire it.
pub const MANUAL_WAIT: Duration = Duration::from_secs(60);

/// How often to check whether the nodes that hold runs are still alive.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Retry backoff.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Initial window, in milliseconds, of the exponential search for missed times. Contains at most 60
/// scheduled times.
const SEARCH_STEP: u64 = 60_000;

/// Scheduling policy of one cron source.
#[derive(Debug, Clone)]
pub struct SchedulePolicy {
    times: FireTimes,
    overlap: OverlapPolicy,
    missed: CatchUpPolicy,
    start_deadline: Duration,
    shift: Duration,
    retries: Option<u32>,
    delivery: DeliveryGuarantee,
}

/// Result of a scheduler tick.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TickResult {
    /// Runs to start, in order, once the history is durable.
    pub fire: Vec<Run>,
    /// Message describing newly lost runs, if any.
    pub lost: Option<String>,
    /// Deadline for the next tick. Any history change also requires one.
    pub next: Option<Wall>,
}

impl SchedulePolicy {
    /// Builds the scheduling policy from a cron source's definition.
    ///
    /// # Errors
    /// This version does not support the expression or time zone.
    pub fn new(source: &SourceName, cron: &Cron) -> Result<Self, ValueError> {
        let spread = millis(cron.jitter);
        let shift = (u128::from(hash64(source.as_str().as_bytes())) * u128::from(spread)) >> 64;
        Ok(Self {
            times: FireTimes::new(cron)?,
            overlap: cron.overlap,
            missed: cron.missed,
            start_deadline: cron.start_deadline,
            shift: Duration::from_millis(u64::try_from(shift).unwrap_or(spread)),
            retries: cron.retries,
            delivery: cron.delivery,
        })
    }

    /// Whether a run must not start twice.
    pub(super) fn is_at_most_once(&self) -> bool {
        self.delivery == DeliveryGuarantee::AtMostOnce
    }

    /// Whether a failure of this attempt is retried. `kind` is the component's kind.
    pub(crate) fn will_retry(&self, run: &Run, kind: Kind) -> bool {
        let default_retries = kind.default_retries();
        !self.is_at_most_once() && run.attempt <= self.retries.unwrap_or(default_retries)
    }

    pub fn times(&self) -> &FireTimes {
        &self.times
    }

    /// Returns the latest timestamp that a valid history may contain.
    fn horizon(&self, now: Wall) -> Wall {
        let second = self
            .times
            .following(now)
            .nth(1)
            .map(|second| Wall(second.0.saturating_sub(1)));
        second.unwrap_or_default().max(now.after(CLOCK_TOLERANCE))
    }

    /// Discards state written while a clock was ahead.
    fn undo_clock_error(&self, history: &mut RunHistory, now: Wall) {
        if history.newest() > now.after(CLOCK_TOLERANCE) {
            history.forget_beyond(
                self.horizon(now),
                now,
                now.after(BACKOFF.most + CLOCK_TOLERANCE),
                !self.is_at_most_once(),
            );
        }
    }

    /// Advances the schedule to `now`. The caller must persist the updated history before firing
    /// runs; an unchanged history means that there is nothing to fire. `is_lost` reports whether
    /// the node executing a run is gone.
    pub(crate) fn tick(
        &self,
        history: &mut RunHistory,
        now: Wall,
        me: NodeIncarnation,
        is_lost: &dyn Fn(&Run) -> bool,
    ) -> TickResult {
        self.undo_clock_error(history, now);
        let lost = self.end_lost_runs(history, now, is_lost);
        self.open_due_runs(history, now);
        let fire = self.start_runs(history, now, me, |_| true);
        TickResult {
            fire,
            lost,
            next: self.next_tick(history, now, me),
        }
    }

    /// Like [`Self::tick`], while the schedule is left to another side of a partition. Starts only what
    /// an operator has asked for, which that side does not know of.
    pub(crate) fn tick_held(
        &self,
        history: &mut RunHistory,
        now: Wall,
        me: NodeIncarnation,
    ) -> TickResult {
        TickResult {
            fire: self.start_runs(history, now, me, |run| run.cause == RunTrigger::Manual),
            lost: None,
            next: Some(now.after(turn::POLL_INTERVAL)),
        }
    }

    /// Records the outcome of a local attempt and schedules a retry if it failed or was lost.
    /// `kind` is the component's kind; `random` is the backoff jitter as a fraction of 2^64.
    pub(crate) fn end(
        &self,
        history: &mut RunHistory,
        run: &Run,
        now: Wall,
        outcome: Outcome,
        kind: Kind,
        random: u64,
    ) {
        // Retry only if this attempt is still open: another node may have abandoned it and started
        // the next attempt.
        let is_open = history
            .run(run.id())
            .is_some_and(|open| open.key() == run.key());
        let may_repeat = is_open && !self.is_at_most_once();

        let status = outcome.status;
        let is_stopped = outcome.is_stopped;
        history.end(run, now, outcome);

        let is_tried_again = !is_stopped && self.will_retry(run, kind);
        if may_repeat && status == Status::Failed && is_tried_again {
            let delay = BACKOFF.pause(run.attempt, random);
            history.set(next_attempt(run, now.after(delay)));
        } else if may_repeat && status == Status::Lost {
            self.repeat_lost(history, run, now);
        }
    }

    /// Adopts runs whose sender is gone but whose job may still be running. The caller must recover
    /// their results.
    pub(super) fn take_over(
        &self,
        history: &mut RunHistory,
        me: NodeIncarnation,
        is_lost: &dyn Fn(&Run) -> bool,
    ) -> Vec<Run> {
        let is_elsewhere = |run: &&Run| run.held.is_some_and(|(holder, _)| holder != me);
        let open = history.open().iter().filter(is_elsewhere);
        let mut taken: Vec<Run> = open.filter(|run| is_lost(run)).cloned().collect();

        for run in &mut taken {
            run.held = run.held.map(|(_, since)| (me, since));
            run.is_taken_over = true;
            history.set(run.clone());
        }
        taken
    }

    /// Marks runs whose sender is gone as lost. Returns a message to report.
    fn end_lost_runs(
        &self,
        history: &mut RunHistory,
        now: Wall,
        is_lost: &dyn Fn(&Run) -> bool,
    ) -> Option<String> {
        let open = history.open().iter();
        let lost: Vec<Run> = open
            .filter(|run| run.held.is_some() && is_lost(run))
            .cloned()
            .collect();

        let outcome =
            Outcome::with_problem(Status::Lost, "the node that triggered the run is down");
        for run in &lost {
            history.end(run, now, outcome.clone());
            if !self.is_at_most_once() {
                self.repeat_lost(history, run, now);
            }
        }

        let first = lost.first()?;
        let text = outcome.describe(first.id(), first.attempt);
        Some(match lost.len() - 1 {
            0 => text,
            more => format!("{text}; additional runs lost: {more}"),
        })
    }

    /// Retries a lost run regardless of the retry limit, unless its start deadline has passed.
    fn repeat_lost(&self, history: &mut RunHistory, run: &Run, now: Wall) {
        let latest = self.shift.saturating_add(self.start_deadline);
        if now > run.id().planned.after(latest) || history.is_done(run.id()) {
            return;
        }

        let delay = match self.overlap {
            OverlapPolicy::Allow | OverlapPolicy::Replace => Duration::ZERO,
            // Wait out the old job's termination grace period to avoid overlap.
            OverlapPolicy::Forbid | OverlapPolicy::Queue => Kind::Job.end_grace(),
        };
        history.set(next_attempt(run, now.after(delay)));
    }

    /// Opens or skips a run for each due scheduled time.
    fn open_due_runs(&self, history: &mut RunHistory, now: Wall) {
        let floor = history.floor();
        let last = earlier(now, self.shift);
        let Some(oldest) = self.times_between(floor, last).next() else {
            return;
        };

        // One entry stands for all the times that are not caught up.
        let chosen = self.times_to_run(floor, last);
        let first = chosen.front().copied();
        if first.is_none_or(|first| oldest < first) {
            let until = first.map_or(last, |first| Wall(first.0 - 1));
            let id = RunId {
                planned: oldest,
                is_manual: false,
            };
            let problem = format!("scheduled runs from {oldest} to {until} were missed");
            skip(
                history,
                &Run::new(id, RunTrigger::CatchUp, oldest),
                now,
                problem,
            );
        }

        let newest = chosen.back().copied();
        for planned in chosen {
            let is_on_time =
                Some(planned) == newest && now <= planned.after(self.shift + ON_TIME_TOLERANCE);
            let cause = if is_on_time {
                RunTrigger::Schedule
            } else {
                RunTrigger::CatchUp
            };
            let id = RunId {
                planned,
                is_manual: false,
            };
            open_run(history, Run::new(id, cause, planned.after(self.shift)), now);
        }

        history.decided = history.decided.max(last);
    }

    /// The scheduled times after `from`, up to and including `last`.
    fn times_between(&self, from: Wall, last: Wall) -> impl Iterator<Item = Wall> {
        self.times
            .following(from)
            .take_while(move |planned| *planned <= last)
    }

    /// The times after `floor` and up to `last` that the catch-up policy runs, oldest first.
    fn times_to_run(&self, floor: Wall, last: Wall) -> VecDeque<Wall> {
        let limit = match self.missed {
            CatchUpPolicy::None | CatchUpPolicy::Latest => 1,
            CatchUpPolicy::All(limit) => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        let late = if self.missed == CatchUpPolicy::None {
            ON_TIME_TOLERANCE
        } else {
            self.start_deadline
        };

        // Ignore scheduled times past the start deadline. Many times may remain and only the latest
        // are needed, so search backward in growing windows.
        let oldest = earlier(last, late).0.saturating_sub(1).max(floor.0);
        let mut span = SEARCH_STEP;
        loop {
            let from = Wall(last.0.saturating_sub(span).max(oldest));
            let mut found: VecDeque<Wall> = VecDeque::new();
            for planned in self.times_between(from, last) {
                found.push_back(planned);
                if found.len() > limit {
                    found.pop_front();
                }
            }
            if found.len() >= limit || from.0 <= oldest {
                return found;
            }
            span = span.saturating_mul(2);
        }
    }

    /// Starts the pending runs that are due and `is_wanted`.
    fn start_runs(
        &self,
        history: &mut RunHistory,
        now: Wall,
        me: NodeIncarnation,
        is_wanted: fn(&Run) -> bool,
    ) -> Vec<Run> {
        // Drop runs for which another attempt succeeded across a network partition. A node still
        // executing such a run abandons it without recording an outcome.
        let open = history.open().iter().map(Run::id);
        let done: Vec<RunId> = open.filter(|id| history.is_done(*id)).collect();
        for id in done {
            history.drop_run(id);
        }

        let mut fire = Vec::new();
        let mut has_queued = false;
        let due = history
            .open()
            .iter()
            .filter(|run| run.held.is_none() && run.due <= now && is_wanted(run));
        for mut run in due.cloned().collect::<Vec<_>>() {
            if let Some(problem) = self.overdue_reason(history, &run, now) {
                skip(history, &run, now, problem);
            } else if self.resolve_overlap(history, &run, now, &mut fire, &mut has_queued) {
                run.held = Some((me, now));
                history.set(run.clone());
                fire.push(run);
            }
        }
        fire
    }

    /// Why it is too late to start a pending run, if it is.
    fn overdue_reason(&self, history: &RunHistory, run: &Run, now: Wall) -> Option<&'static str> {
        let id = run.id();
        if id.is_manual && run.attempt == 1 {
            let waits_since = self.free_since(history, now).max(id.planned);
            if now > waits_since.after(MANUAL_WAIT) {
                return Some("timed out waiting for a node to start the run");
            }
        }

        // A retry misses its start deadline if the schedule was paused or all nodes were down.
        if run.cause == RunTrigger::Retry && now > run.due.after(self.start_deadline) {
            return Some("the retry missed the start deadline");
        }
        None
    }

    /// Applies the overlap policy to a due run, and returns whether it may start. Runs that it replaces
    /// are removed from `fire`. `has_queued` tracks whether a run already waits for its turn.
    fn resolve_overlap(
        &self,
        history: &mut RunHistory,
        run: &Run,
        now: Wall,
        fire: &mut Vec<Run>,
        has_queued: &mut bool,
    ) -> bool {
        let id = run.id();
        let others: Vec<Run> = history
            .open()
            .iter()
            .filter(|other| other.held.is_some() && other.id() != id)
            .cloned()
            .collect();
        let Some(previous) = others.first().map(Run::id) else {
            return true;
        };

        match self.overlap {
            OverlapPolicy::Allow => return true,
            OverlapPolicy::Forbid => {
                let problem = format!("previous run {previous} has not finished");
                skip(history, run, now, problem);
            }
            OverlapPolicy::Replace
                if others.iter().any(|other| other.id().planned > id.planned) =>
            {
                let outcome = Outcome::with_problem(Status::Replaced, "replaced by a later run");
                history.end(run, now, outcome);
            }
            OverlapPolicy::Replace => {
                for other in &others {
                    fire.retain(|run| run.id() != other.id());
                    let problem = format!("replaced by run {id}");
                    history.end(other, now, Outcome::with_problem(Status::Replaced, problem));
                }
                return true;
            }
            OverlapPolicy::Queue if *has_queued => {
                let problem = format!(
                    "previous run {previous} has not finished, and another run is already queued"
                );
                skip(history, run, now, problem);
            }
            OverlapPolicy::Queue => *has_queued = true,
        }
        false
    }

    /// Returns the time at which queued runs became unblocked.
    fn free_since(&self, history: &RunHistory, now: Wall) -> Wall {
        if self.overlap != OverlapPolicy::Queue {
            return Wall(0);
        }
        if history.open().iter().any(|run| run.held.is_some()) {
            return now;
        }
        history
            .ended()
            .iter()
            .filter(|ended| ended.held.is_some())
            .map(|ended| ended.at)
            .max()
            .unwrap_or_default()
    }

    fn next_tick(&self, history: &RunHistory, now: Wall, me: NodeIncarnation) -> Option<Wall> {
        let planned = self
            .times
            .after(history.floor())
            .map(|planned| planned.after(self.shift));
        let waiting = history
            .open()
            .iter()
            .filter(|run| run.held.is_none() && run.due > now)
            .map(|run| run.due);
        let elsewhere = history
            .open()
            .iter()
            .any(|run| run.held.is_some_and(|(holder, _)| holder != me));
        let holder_check = elsewhere.then(|| now.after(HOLDER_CHECK_INTERVAL));
        planned.into_iter().chain(waiting).chain(holder_check).min()
    }
}

/// Whether another manual run is allowed. At most half of `HISTORY_LIMIT` are accepted per
/// `MANUAL_WAIT`, so that no run is pruned from the history while it could still start twice.
pub fn may_request_run(history: &RunHistory, now: Wall) -> bool {
    let since = earlier(now, MANUAL_WAIT);
    let open = history.open().iter().map(Run::id);
    let recent = open.chain(
        history
            .ended()
            .iter()
            .map(super::history::FinishedAttempt::id),
    );
    recent
        .filter(|id| id.is_manual && id.planned >= since)
        .count()
        < HISTORY_LIMIT / 2
}

/// Adds a scheduled run to the history, or skips it if too many are open.
fn open_run(history: &mut RunHistory, run: Run, now: Wall) {
    // A node whose clock was ahead may have fired the run early.
    if history.run(run.id()).is_some() || history.is_done(run.id()) {
        return;
    }

    if history.open().len() < OPEN_MAX {
        history.set(run);
    } else {
        let problem = format!("too many unfinished runs (the limit is {OPEN_MAX})");
        skip(history, &run, now, problem);
    }
}

fn skip(history: &mut RunHistory, run: &Run, now: Wall, problem: impl Into<String>) {
    history.end(run, now, Outcome::with_problem(Status::Skipped, problem));
}

fn next_attempt(run: &Run, due: Wall) -> Run {
    let mut next = Run::new(run.id(), RunTrigger::Retry, due);
    next.attempt = run.attempt.saturating_add(1);
    next
}

fn earlier(instant: Wall, time: Duration) -> Wall {
    Wall(instant.0.saturating_sub(millis(time)))
}

#[cfg(test)]
mod tests;
