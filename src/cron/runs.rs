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
        let fire = self.start_runs(history, now, me);
        TickResult {
            fire,
            lost,
            next: self.next_tick(history, now, me),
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
        let due = |from: Wall| {
            self.times
                .following(from)
                .take_while(move |planned| *planned <= last)
        };
        if due(floor).next().is_none() {
            return;
        }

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
        let chosen = loop {
            let from = Wall(last.0.saturating_sub(span).max(oldest));
            let mut found: VecDeque<Wall> = VecDeque::new();
            for planned in due(from) {
                found.push_back(planned);
                if found.len() > limit {
                    found.pop_front();
                }
            }
            if found.len() >= limit || from.0 <= oldest {
                break found;
            }
            span = span.saturating_mul(2);
        };

        let first = chosen.front().copied();
        let skipped = due(floor)
            .next()
            .filter(|planned| first.is_none_or(|first| *planned < first));
        if let Some(skipped) = skipped {
            let until = first.map_or(last, |first| Wall(first.0 - 1));
            let id = RunId {
                planned: skipped,
                is_manual: false,
            };
            let problem = format!("scheduled runs from {skipped} to {until} were missed");
            let run = Run::new(id, RunTrigger::CatchUp, skipped);
            history.end(&run, now, Outcome::with_problem(Status::Skipped, problem));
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
            let run = Run::new(
                RunId {
                    planned,
                    is_manual: false,
                },
                cause,
                planned.after(self.shift),
            );

            let has_started = history.run(run.id()).is_some() || history.is_done(run.id());
            if has_started {
                // Skip a run that was already fired early, by a node whose clock was ahead.
                continue;
            }
            if history.open().len() < OPEN_MAX {
                history.set(run);
            } else {
                let problem = format!("too many unfinished runs (the limit is {OPEN_MAX})");
                history.end(&run, now, Outcome::with_problem(Status::Skipped, problem));
            }
        }

        history.decided = history.decided.max(last);
    }

    /// Starts eligible pending runs.
    fn start_runs(&self, history: &mut RunHistory, now: Wall, me: NodeIncarnation) -> Vec<Run> {
        // Drop runs for which another attempt succeeded across a network partition. A node still
        // executing such a run abandons it without recording an outcome.
        let done: Vec<RunId> = history
            .open()
            .iter()
            .map(Run::id)
            .filter(|id| history.is_done(*id))
            .collect();
        done.into_iter().for_each(|id| history.drop_run(id));

        let mut fire = Vec::new();
        let mut waits = false;
        let due = history
            .open()
            .iter()
            .filter(|run| run.held.is_none() && run.due <= now);
        for mut run in due.cloned().collect::<Vec<_>>() {
            let id = run.id();
            if id.is_manual
                && run.attempt == 1
                && now
                    > self
                        .free_since(history, now)
                        .max(id.planned)
                        .after(MANUAL_WAIT)
            {
                history.end(
                    &run,
                    now,
                    Outcome::with_problem(
                        Status::Skipped,
                        "timed out waiting for a node to start the run",
                    ),
                );
                continue;
            }
            // Skip a retry that missed its start deadline because the schedule was paused or all
            // nodes were down.
            if run.cause == RunTrigger::Retry && now > run.due.after(self.start_deadline) {
                let problem = "the retry missed the start deadline";
                history.end(&run, now, Outcome::with_problem(Status::Skipped, problem));
                continue;
            }

            let others: Vec<Run> = history
                .open()
                .iter()
                .filter(|other| other.held.is_some() && other.id() != id)
                .cloned()
                .collect();
            if let Some(other) = others.first() {
                match self.overlap {
                    OverlapPolicy::Allow => {}
                    OverlapPolicy::Forbid => {
                        let problem = format!("previous run {} has not finished", other.id());
                        history.end(&run, now, Outcome::with_problem(Status::Skipped, problem));
                        continue;
                    }
                    OverlapPolicy::Replace
                        if others.iter().any(|other| other.id().planned > id.planned) =>
                    {
                        history.end(
                            &run,
                            now,
                            Outcome::with_problem(Status::Replaced, "replaced by a later run"),
                        );
                        continue;
                    }
                    OverlapPolicy::Replace => {
                        for other in &others {
                            fire.retain(|run: &Run| run.id() != other.id());
                            let problem = format!("replaced by run {id}");
                            history.end(
                                other,
                                now,
                                Outcome::with_problem(Status::Replaced, problem),
                            );
                        }
                    }
                    OverlapPolicy::Queue if waits => {
                        let problem = format!(
                            "previous run {} has not finished, and another run is already queued",
                            other.id()
                        );
                        history.end(&run, now, Outcome::with_problem(Status::Skipped, problem));
                        continue;
                    }
                    OverlapPolicy::Queue => {
                        waits = true;
                        continue;
                    }
                }
            }

            run.held = Some((me, now));
            history.set(run.clone());
            fire.push(run);
        }
        fire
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
