//! Cached summaries of component revisions and schedule runs for monitoring. They are read several
//! times a second, so rows are reparsed only on change.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_admin::api::{RunSummary, ScheduleSummary};
use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_base::time::{Wall, millis};
use maelstrom_crdt::Version;
use maelstrom_cron::FireTimes;
use maelstrom_cron::history::{FinishedAttempt, RunHistory, Status};
use maelstrom_model::Source;
use maelstrom_model::alert::ProblemKind;
use maelstrom_model::source::{Cron, Trigger};
use maelstrom_registry::rows::{Definitions, Entry};

/// A run counts as missed if it has not succeeded within this grace period plus twice its usual
/// duration.
const GRACE: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct SummaryCache {
    revisions: BTreeMap<ComponentName, RevisionNumbers>,
    schedules: BTreeMap<SourceName, CachedSchedule>,
}

#[derive(Debug)]
pub(super) struct RevisionNumbers {
    /// Cache key: the row versions and the settings fingerprint.
    key: ((Version, Option<Version>), Option<String>),
    /// The fingerprint of the current revision.
    pub(super) current: String,
    numbers: BTreeMap<String, u32>,
}

impl RevisionNumbers {
    /// The revision number for a fingerprint; 0 if it is no longer in the history.
    pub(super) fn number_of(&self, fingerprint: &str) -> u32 {
        self.numbers.get(fingerprint).copied().unwrap_or_default()
    }
}

#[derive(Debug)]
pub(super) struct CachedSchedule {
    /// Cache key: the source version, the run history version and whether the schedule is
    /// suspended.
    key: (Version, Option<Version>, bool),
    pub(super) summary: ScheduleSummary,
    /// The schedule's problem: its kind, start time (possibly in the future) and description.
    pub(super) problem: Option<(ProblemKind, Wall, String)>,
    /// The first scheduled time that no node is known to have started or skipped.
    pub(super) undecided: Option<Wall>,
    /// The times at which the runs that have not ended were due, in order.
    pub(super) open: Vec<Wall>,
}

/// The problem of a run that has long waited for those before it. `open` are the times at which the runs of
/// `job` were due, of which `max` can be active at once.
pub(super) fn waiting_run(
    open: &[Wall],
    job: &str,
    max: u32,
    now: Wall,
) -> Option<(ProblemKind, Wall, String)> {
    let due = *open.get(max as usize)?;
    let since = due.after(GRACE);
    let text = format!(
        "The run that was due at {due} waits for an earlier one to end, because at most {max} may be \
         active. If that one hangs, find it with `maelctl ps {job}`, and stop it with `maelctl stop INSTANCE`."
    );
    (since <= now).then_some((ProblemKind::MissingRun, since, text))
}

impl SummaryCache {
    pub(super) fn revisions(
        &mut self,
        definitions: &Definitions,
        name: &ComponentName,
    ) -> Option<&RevisionNumbers> {
        let component = &definitions.component(name)?.value;
        let key = (
            definitions.versions(name)?,
            definitions.settings.mark(component),
        );
        if self
            .revisions
            .get(name)
            .is_none_or(|known| known.key != key)
        {
            let all = definitions.revisions(name)?;
            let known = RevisionNumbers {
                key,
                current: definitions.fingerprint(component),
                numbers: all
                    .iter()
                    .map(|revision| (revision.fingerprint.clone(), revision.number))
                    .collect(),
            };
            self.revisions.insert(name.clone(), known);
        }
        self.revisions.get(name)
    }

    /// Refreshes and returns the summaries of all schedules.
    pub(super) fn schedules(
        &mut self,
        definitions: &Definitions,
        now: Wall,
    ) -> &BTreeMap<SourceName, CachedSchedule> {
        let mut before = std::mem::take(&mut self.schedules);
        for entry in definitions.sources.values() {
            let Source {
                name,
                trigger: Trigger::Cron(cron),
                component,
                enabled,
                ..
            } = &*entry.value
            else {
                continue;
            };

            let is_suspended = !enabled || definitions.overrides.of(component).is_stopped;
            let key = (entry.version, definitions.runs.version(name), is_suspended);
            let known = before.remove(name);
            // Runs that fell due while the schedule was suspended do not count as missed.
            let has_resumed = known
                .as_ref()
                .is_some_and(|known| known.key.2 && !is_suspended);

            let is_valid = |known: &CachedSchedule| {
                known.key == key && known.summary.next.is_none_or(|next| next > now.0)
            };
            let schedule = known.filter(is_valid).unwrap_or_else(|| {
                let mut history = definitions.run_history(name).unwrap_or_default();
                history.since = history.since.max(if has_resumed { now } else { Wall(0) });
                CachedSchedule::of(entry, cron, &history, key, now)
            });
            self.schedules.insert(name.clone(), schedule);
        }
        &self.schedules
    }

    pub(super) fn forget_removed(&mut self, definitions: &Definitions) {
        self.revisions
            .retain(|name, _| definitions.versions(name).is_some());
    }
}

impl CachedSchedule {
    fn of(
        entry: &Entry<Source>,
        cron: &Cron,
        history: &RunHistory,
        key: (Version, Option<Version>, bool),
        now: Wall,
    ) -> Self {
        let times = if key.2 {
            None
        } else {
            FireTimes::new(cron).ok()
        };

        let ended = history.ended().iter().map(|run| RunSummary {
            id: run.id().to_string(),
            planned: run.id().planned.0,
            took_ms: millis(took(run)),
            status: run.outcome.status().into(),
        });
        let open = history.open().iter().map(|run| RunSummary {
            id: run.id().to_string(),
            planned: run.id().planned.0,
            took_ms: 0,
            status: run.state().into(),
        });
        let last_ok = history
            .ended()
            .iter()
            .rfind(|run| run.outcome.status == Status::Ok);

        let summary = ScheduleSummary {
            component: entry.value.component.to_string(),
            schedule: cron.expression.clone(),
            zone: cron.timezone.clone(),
            next: times
                .as_ref()
                .and_then(|times| times.after(now))
                .map(|next| next.0),
            last_ok: last_ok.map(|run| run.id().planned.0),
            problem: failed(history).map(|run| run.outcome.describe(run.id(), run.attempt)),
            runs: ended.chain(open).collect(),
        };
        let undecided = times.as_ref().and_then(|it| it.after(history.floor()));
        let problem = times.and_then(|times| problem(&times, cron, history));
        let mut open: Vec<_> = history.open().iter().map(|run| run.due).collect();
        open.sort();
        Self {
            open,
            key,
            summary,
            problem,
            undecided,
        }
    }
}

fn took(run: &FinishedAttempt) -> Duration {
    run.held
        .map_or(Duration::ZERO, |(_, began)| run.at.since(began))
}

/// The last executed run, if it failed with no retries left.
fn failed(history: &RunHistory) -> Option<&FinishedAttempt> {
    let is_retried =
        |run: &FinishedAttempt| history.open().iter().any(|open| open.id() == run.id());
    let mut runs = history.ended().iter().filter(|run| !is_retried(run));
    let last = runs.rfind(|run| {
        matches!(
            run.outcome.status,
            Status::Ok | Status::Failed | Status::Lost
        )
    })?;
    (last.outcome.status != Status::Ok && !last.outcome.is_stopped).then_some(last)
}

fn problem(
    times: &FireTimes,
    cron: &Cron,
    history: &RunHistory,
) -> Option<(ProblemKind, Wall, String)> {
    if let Some(run) = failed(history) {
        let reason = run.outcome.problem.as_deref().unwrap_or("unknown error");
        return Some((
            ProblemKind::FailedRun,
            run.at,
            format!("Run {}: {reason}.", run.id()),
        ));
    }

    let is_done =
        |run: &&FinishedAttempt| run.outcome.status == Status::Ok || run.outcome.is_stopped;
    let usual = history.ended().iter().filter(is_done).map(took).max();
    if usual.is_none() && history.open().iter().any(|run| run.held.is_some()) {
        // Do not report the first run as missed while it is running, because its usual duration is
        // not known yet.
        return None;
    }

    // Runs skipped during a long run do not count as missed.
    let last = history
        .ended()
        .iter()
        .filter(is_done)
        .map(|run| run.at)
        .max();
    let from = last.unwrap_or_default().max(history.since);
    let planned = times.after(Some(from).filter(|from| from.0 > 0)?)?;
    let due = planned.after(GRACE + cron.jitter + usual.unwrap_or_default() * 2);
    Some((
        ProblemKind::MissingRun,
        due,
        format!("A run was due at {planned}, but no run has succeeded since then."),
    ))
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_observe::metrics::blocks::{HOUR_MS, MINUTE_MS};
    use serde_json::json;

    use super::*;

    /// Returns the problem detected for an hourly schedule and its start minute. Each run is (hour,
    /// attempt, status), with no status if unfinished, and takes two minutes.
    fn problem_of(runs: &[(u64, u32, &str)]) -> Option<(ProblemKind, u64)> {
        let doc = json!({"component": "backup", "cron": {"schedule": "0 * * * *"}});
        let source = Source::parse(&"nightly".parse().expect("a name"), &doc).expect("a source");
        let Trigger::Cron(cron) = &source.trigger else {
            panic!("a schedule");
        };
        let run = |(hour, attempt, status): &(u64, u32, &str)| {
            let planned = hour * HOUR_MS;
            json!({"planned": planned, "attempt": attempt, "cause": "schedule", "due": planned, "status": status,
                   "held": [{"node": NodeId(1), "incarnation": 1}, planned], "at": planned + 2 * MINUTE_MS})
        };
        let (open, ended): (Vec<_>, Vec<_>) =
            runs.iter().map(run).partition(|run| run["status"] == "");
        let history = serde_json::from_value(json!({"since": 1, "open": open, "ended": ended}))
            .expect("a ledger");
        let (kind, since, _) = problem(&FireTimes::new(cron).expect("times"), cron, &history)?;
        Some((kind, since.0 / MINUTE_MS))
    }

    #[test]
    fn a_run_is_missing_five_minutes_and_twice_its_usual_duration_after_its_time() {
        assert_eq!(problem_of(&[]), Some((ProblemKind::MissingRun, 65)));
        assert_eq!(problem_of(&[(1, 1, "")]), None);
        assert_eq!(
            problem_of(&[(1, 1, "ok"), (2, 1, "skipped")]),
            Some((ProblemKind::MissingRun, 129))
        );
    }

    #[test]
    fn a_run_that_waits_for_five_minutes_behind_others_is_a_problem() {
        let open = [Wall(0), Wall(HOUR_MS)];
        let is_problem =
            |max, minute| waiting_run(&open, "sync", max, Wall(minute * MINUTE_MS)).is_some();
        assert!(is_problem(1, 65));
        assert!(!is_problem(1, 64) && !is_problem(2, 600));
    }

    #[test]
    fn a_run_has_failed_when_no_attempt_is_left_and_until_a_later_one_succeeds() {
        let kind = |runs: &[(u64, u32, &str)]| problem_of(runs).map(|(kind, _)| kind);
        assert_eq!(
            kind(&[(1, 1, "ok"), (2, 1, "failed"), (2, 2, "")]),
            Some(ProblemKind::MissingRun)
        );
        assert_eq!(
            kind(&[(2, 1, "failed"), (2, 2, "failed"), (3, 1, "")]),
            Some(ProblemKind::FailedRun)
        );
        assert_eq!(
            kind(&[(2, 1, "failed"), (3, 1, "ok")]),
            Some(ProblemKind::MissingRun)
        );
    }
}
