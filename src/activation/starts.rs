//! Tracks a component's start failures and applies exponential backoff.

use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_model::failure::Failure;

use super::StartFailureDetails;

/// Initial backoff after a failed start; doubles with each failure. Short enough for a queued event
/// to wait it out.
const BACKOFF_FIRST: Duration = Duration::from_millis(250);

/// Delay before a deferred start, in which the last reports of the previous run arrive.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum backoff, so a fixed image is picked up automatically within half a minute.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Backoff for a service that exited with code 0 before becoming ready. It is a one-shot command,
/// and each restart would repeat its work.
const CLEAN_EXIT_BACKOFF: Duration = Duration::from_secs(3600);

/// Pause after an instance has completed, so that the placement plan can drop its replica.
const COMPLETION_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct StartBackoff {
    /// Consecutive failed starts.
    failures: u32,
    /// The subset of `failures` caused by an unavailable runtime.
    runtime_failures: u32,
    /// Whether a start was deferred since an instance last worked.
    has_deferred: bool,
    /// Earliest time of the next start.
    next_try: Mono,
    problem: Option<StartFailureDetails>,
    /// Whether an instance of the current definition has become ready, or has run without doing so
    /// until it was given up.
    pub(super) has_run: bool,
}

impl StartBackoff {
    /// Stops reporting the last failed start. It still counts toward the next backoff.
    pub(super) fn clear_problem(&mut self) {
        self.problem = None;
    }

    /// Records a failed start or early exit, and backs off.
    pub(super) fn failed(&mut self, problem: StartFailureDetails, now: Mono, rng: &mut Rng) {
        let backoff = BACKOFF_MAX.min(BACKOFF_FIRST * 2_u32.saturating_pow(self.failures.min(16)));
        // ±25% jitter, so components that failed for a common cause do not retry in lockstep.
        let jitter = backoff / 4 * u32::try_from(rng.below(201)).unwrap_or(100) / 100;
        self.failures = self.failures.saturating_add(1);
        self.next_try = now.after(backoff - backoff / 4 + jitter);
        self.problem = Some(problem);
    }

    /// Waits for [`Self::retry`] without counting a failure. The limit is for a dependency that in turn
    /// waits for this component.
    pub(super) fn defer(&mut self, now: Mono) {
        self.has_deferred = true;
        self.problem = None;
        self.next_try = now.after(BACKOFF_MAX);
    }

    pub(super) fn retry(&mut self, now: Mono) {
        self.next_try = self.next_try.min(now.after(RETRY_DELAY));
    }

    /// Whether the last start has failed.
    pub(super) fn is_failing(&self) -> bool {
        self.failures() > 0 && self.problem.is_some()
    }

    pub(super) fn has_retried(&self) -> bool {
        self.failures() > 0 || self.has_deferred
    }

    /// Attributes the last failure to an unavailable runtime instead of the definition.
    pub(super) fn blame_runtime(&mut self) {
        self.runtime_failures = self.runtime_failures.saturating_add(1);
    }

    /// Applies the long backoff for a command that exited with code 0.
    pub(super) fn pause_after_success(&mut self, now: Mono) {
        self.next_try = now.after(CLEAN_EXIT_BACKOFF);
    }

    /// Forgets earlier failures, and keeps an outdated plan from replacing a completed instance.
    pub(super) fn completed(&mut self, now: Mono) {
        self.redefined();
        self.next_try = now.after(COMPLETION_PAUSE);
    }

    /// Records why starts are blocked or have failed, without counting a failure.
    pub(super) fn set_problem(&mut self, problem: StartFailureDetails) {
        self.problem = Some(problem);
    }

    pub(super) fn reset_failures(&mut self) {
        self.failures = 0;
        self.runtime_failures = 0;
        self.has_deferred = false;
    }

    /// Resets the backoff so a new definition is tried immediately.
    pub(super) fn redefined(&mut self) {
        self.reset_failures();
        self.next_try = Mono(0);
        self.problem = None;
    }

    /// Consecutive failures attributed to the definition.
    pub(super) fn failures(&self) -> u32 {
        self.failures.saturating_sub(self.runtime_failures)
    }

    pub(super) fn next_try(&self) -> Mono {
        self.next_try
    }

    pub(super) fn problem(&self) -> Option<&StartFailureDetails> {
        self.problem.as_ref()
    }

    /// Converts the last start problem into an error for a rejected event.
    pub(super) fn failure(&self, component: &ComponentName, now: Mono) -> Option<Failure> {
        self.problem().map(|problem| Failure::NotStarted {
            component: component.clone(),
            phase: problem.phase,
            reason: problem.reason.text.clone(),
            log: problem.all_output(),
            retry_after: self.next_try.since(now),
        })
    }

    /// Describes the current backoff, if any.
    pub(super) fn waits_for(&self, now: Mono) -> Option<String> {
        if self.next_try <= now {
            return None;
        }
        let StartFailureDetails { phase, reason, .. } = self.problem()?;
        let wait = self.next_try.since(now).as_millis();
        Some(format!(
            "the restart backoff to expire ({wait} ms remaining); the last start failed in phase `{phase}`: {reason}"
        ))
    }
}
