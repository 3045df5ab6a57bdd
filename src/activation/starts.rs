//! How the last starts of one component went, and when the next one may begin.

use std::time::Duration;

use super::Problem;
use crate::base::id::ComponentName;
use crate::base::rng::Rng;
use crate::base::time::Mono;
use crate::model::failure::Failure;

/// The pause before the start that follows a failed one; doubles with each failure. The first is
/// short enough for an event that already waits again.
const BACKOFF_FIRST: Duration = Duration::from_millis(250);

/// The longest pause between two starts, so that a repaired image is noticed within half a minute
/// without help.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The same for a service that ended with code 0 before it was ready. It is a command that has done
/// its work, and each start would do the work again.
const ENDED_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct Starts {
    /// Failed starts in a row.
    failures: u32,
    /// Those failures that a missing runtime caused, not the definition.
    runtime_failures: u32,
    /// No start before this moment.
    next_try: Mono,
    problem: Option<Problem>,
    /// The definition of the last instance that became ready, and how long its start took.
    last: Option<(String, Duration)>,
}

impl Starts {
    /// An instance of the definition with this fingerprint became ready.
    pub(super) fn succeeded(&mut self, fingerprint: String, took: Duration) {
        self.last = Some((fingerprint, took));
        self.problem = None;
    }

    /// A start failed, or an instance ended too soon: the next start waits.
    pub(super) fn failed(&mut self, problem: Problem, now: Mono, rng: &mut Rng) {
        let pause = BACKOFF_MAX.min(BACKOFF_FIRST * 2_u32.saturating_pow(self.failures.min(16)));
        // Plus or minus a quarter, so that components that one cause broke do not start in step.
        let jitter = pause / 4 * u32::try_from(rng.below(201)).unwrap_or(100) / 100;
        self.failures = self.failures.saturating_add(1);
        self.next_try = now.after(pause - pause / 4 + jitter);
        self.problem = Some(problem);
    }

    /// The last failure says nothing about the definition, because the runtime was not available.
    pub(super) fn blame_runtime(&mut self) {
        self.runtime_failures = self.runtime_failures.saturating_add(1);
    }

    /// The last failure was a command that ended with code 0.
    pub(super) fn pause_after_success(&mut self, now: Mono) {
        self.next_try = now.after(ENDED_PAUSE);
    }

    /// Something keeps a start from ending, which may still succeed.
    pub(super) fn hindered(&mut self, problem: Problem) {
        self.problem = Some(problem);
    }

    pub(super) fn reset_failures(&mut self) {
        (self.failures, self.runtime_failures) = (0, 0);
    }

    /// A new definition is tried at once.
    pub(super) fn redefined(&mut self) {
        self.reset_failures();
        (self.next_try, self.problem) = (Mono(0), None);
    }

    /// The failures in a row that the definition caused.
    pub(super) fn failures(&self) -> u32 {
        self.failures.saturating_sub(self.runtime_failures)
    }

    pub(super) fn next_try(&self) -> Mono {
        self.next_try
    }

    pub(super) fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref()
    }

    /// How long the last successful start took, if it was one of another definition than this.
    pub(super) fn took_before(&self, fingerprint: &str) -> Option<Duration> {
        let (last, took) = self.last.as_ref()?;
        (last != fingerprint).then_some(*took)
    }

    /// The problem as the answer to an event.
    pub(super) fn failure(&self, component: &ComponentName, now: Mono) -> Option<Failure> {
        self.problem().map(|problem| Failure::NotStarted {
            component: component.clone(),
            phase: problem.phase,
            reason: problem.reason.clone(),
            log: problem.log.clone(),
            retry_after: self.next_try.since(now),
        })
    }

    /// What the next start waits for, in words.
    pub(super) fn waits_for(&self, now: Mono) -> Option<String> {
        let Problem { phase, reason, .. } = self.problem().filter(|_| self.next_try > now)?;
        let wait = self.next_try.since(now).as_millis();
        Some(format!(
            "{wait} ms after a failed start (phase {phase}): {reason}"
        ))
    }
}
