//! Decides whether a new revision is healthy or must be rolled back.
//!
//! A revision is judged once, while its rollout is in progress: its instances must start, and its
//! error rate during the bake time must not be clearly above that of its predecessor. A healthy
//! revision is never rolled back automatically.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_model::Component;
use maelstrom_model::bake::BakeReport;
use maelstrom_model::reason::Reason;
use maelstrom_model::units::format_duration;

use crate::release::MIN_READY_TIME;
use crate::revisions::{ChangeReason, Outcome, Revision, Revisions};

/// Time after which the rollout of a component that is scaled to zero is done, unless an instance
/// has been requested. Commands that wait for a rollout request one at once.
pub const START_WINDOW: Duration = Duration::from_secs(10);

/// Failed starts after which a revision fails; one or two may be transient. With restart backoff, a
/// process that exits immediately reaches this in about a second.
pub const FAILED_STARTS_MAX: u32 = 3;

/// Hint appended when a failed revision differs from a working one only in its settings.
const SETTINGS_ADVICE: &str =
    "; this definition worked before, so check for changed settings with `maelctl cfg ls`";

/// Observed startup state of the current revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StartupObservation {
    /// Time since the revision's first instance or failed start.
    pub elapsed: Duration,
    /// Time since the revision's first instance or failed start, or since an instance was last
    /// ready.
    pub tried: Duration,
    /// How long an instance of the revision has been ready since the last old one stopped serving;
    /// `None` if no instance is ready.
    pub ready: Option<Duration>,
    /// Failed starts across all nodes.
    pub failures: u32,
    /// Whether an instance has failed a health check in a way that waiting longer cannot fix.
    pub is_unhealthy: bool,
    /// Error of the last failed start.
    pub problem: Option<Reason>,
    /// The fingerprints of the instances currently serving.
    pub serving: BTreeSet<String>,
}

/// The outcome to record for the current revision, and any rollback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutDecision {
    pub outcome: Outcome,
    /// The rollback target.
    pub back_to: Option<u32>,
}

/// Evaluates revision `number` of `component`, which has been current for `age`. Returns `None` if
/// there is nothing new to record. `bake` is `None` while the report of a node is missing. `is_other`
/// tests whether a revision differs from this one in more than settings, which a rollback does not
/// restore.
pub fn decide(
    component: &Component,
    all: &Revisions,
    (number, age): (u32, Duration),
    observed: &StartupObservation,
    bake: Option<&BakeReport>,
    is_other: impl FnOnce(&Revision) -> bool,
) -> Option<RolloutDecision> {
    let rollout = component.rollout;
    let is_in_progress = component.min_instances > 0
        || !observed.serving.is_empty()
        || age < START_WINDOW + observed.elapsed;
    let may_roll_back = is_in_progress && rollout.rollback != Some(false);
    let is_baking = is_in_progress && all.get(number)?.is_pending() && component.has_bake_time();

    let verdict = evaluate_revision(all, number, observed, rollout.deadline, may_roll_back);
    let (mut problem, back_to, outcome): (_, _, fn(Reason) -> Outcome) = match verdict {
        StartupVerdict::Settled => return None,
        StartupVerdict::Failed { problem, back_to } => (problem, back_to, Outcome::failed),
        _ if is_baking && let Some(problem) = bake_problem(bake?, observed, rollout.deadline) => {
            let good = all.good_before(number, &observed.serving);
            let back_to = if may_roll_back {
                good.map(|good| good.number)
            } else {
                None
            };
            (problem.into(), back_to, |it| Outcome::Errors {
                problem: it.text,
            })
        }
        StartupVerdict::Pending => return None,
        StartupVerdict::Healthy => {
            let is_done = !is_baking || has_baked(bake?, observed, rollout.bake_time);
            return is_done.then_some(RolloutDecision {
                outcome: Outcome::Healthy,
                back_to: None,
            });
        }
    };

    let is_setting = match back_to.and_then(|to| all.get(to)) {
        Some(good) => !is_other(good),
        // A settings change must be the cause if there is only one revision and instances started
        // earlier are still serving.
        None => all.iter().count() == 1 && !observed.serving.is_empty(),
    };
    if is_setting {
        problem.text.push_str(SETTINGS_ADVICE);
    }

    Some(RolloutDecision {
        outcome: outcome(problem),
        back_to: if is_setting { None } else { back_to },
    })
}

/// The reason why a revision fails its bake, if it does.
fn bake_problem(
    bake: &BakeReport,
    observed: &StartupObservation,
    deadline: Duration,
) -> Option<String> {
    let new = bake.new;
    let old = bake.old;
    if bake.is_failing() {
        return Some(format!(
            "{} of {} requests failed (5xx or no response), compared with {} of {} before the change",
            new.failed, new.requests, old.failed, old.requests
        ));
    }
    let is_hung = new.requests > 0 && new.answered == 0 && observed.ready >= Some(deadline);
    is_hung.then(|| format!("answered no request within {}", format_duration(deadline)))
}

/// Whether a revision that is not failing has been observed for long enough.
fn has_baked(bake: &BakeReport, observed: &StartupObservation, bake_time: Duration) -> bool {
    let has_traffic = bake.new.requests > 0 || bake.old.requests > 0;
    let is_unanswered = bake.new.requests > 0 && bake.new.answered == 0;
    !has_traffic || (!is_unanswered && observed.ready >= Some(bake_time))
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum StartupVerdict {
    /// The revision's outcome has already been recorded.
    Settled,
    /// The outcome is still pending.
    Pending,
    Healthy,
    Failed {
        problem: Reason,
        /// The rollback target, if rollbacks are enabled and an earlier revision worked.
        back_to: Option<u32>,
    },
}

/// Evaluates the current revision, `number`. A failed undo or rollback is not rolled back, because
/// that would redeploy the rejected revision.
fn evaluate_revision(
    all: &Revisions,
    number: u32,
    observed: &StartupObservation,
    deadline: Duration,
    may_roll_back: bool,
) -> StartupVerdict {
    let Some(revision) = all.get(number) else {
        return StartupVerdict::Pending;
    };
    if revision.is_settled() {
        return StartupVerdict::Settled;
    }

    if let Some(ready) = observed.ready {
        return if ready >= MIN_READY_TIME {
            StartupVerdict::Healthy
        } else {
            StartupVerdict::Pending
        };
    }
    if revision.has_failed() {
        return StartupVerdict::Settled;
    }

    let (reason, output) = observed
        .problem
        .clone()
        .map(|it| (it.text, it.output))
        .unzip();
    let text = if observed.failures >= FAILED_STARTS_MAX {
        format!(
            "{} start attempts failed: {}",
            observed.failures,
            reason.unwrap_or_else(|| "unknown reason".to_owned())
        )
    } else if observed.is_unhealthy {
        format!("unhealthy: {}", reason.unwrap_or_default())
    } else if observed.tried >= deadline {
        let late = format!("not ready within {}", format_duration(deadline));
        reason.map_or_else(|| late.clone(), |reason| format!("{late}: {reason}"))
    } else {
        return StartupVerdict::Pending;
    };

    let can_roll_back = may_roll_back && revision.why == ChangeReason::Put;
    let back_to = if can_roll_back {
        all.good_before(number, &observed.serving)
            .map(|good| good.number)
    } else {
        None
    };
    let problem = Reason::new(text, output.unwrap_or_default());
    StartupVerdict::Failed { problem, back_to }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::time::Wall;
    use serde_json::json;

    use super::*;
    use crate::Outcome;

    const DEADLINE: Duration = Duration::from_secs(60);

    /// A history of two revisions, the first of which served successfully.
    fn two() -> Revisions {
        let mut all = Revisions::first("a".into(), Wall(1));
        all.mark(1, Outcome::Healthy);
        all.push(
            ("a", &json!({})),
            "b".into(),
            Wall(2),
            ChangeReason::Put,
            json!({}),
        );
        all
    }

    fn observed(tried: u64, ready: Option<u64>, failures: u32) -> StartupObservation {
        let problem = (failures > 0).then(|| "exited with code 1".into());
        let tried = Duration::from_secs(tried);
        let ready = ready.map(Duration::from_secs);
        StartupObservation {
            elapsed: tried,
            tried,
            ready,
            failures,
            is_unhealthy: false,
            problem,
            serving: BTreeSet::new(),
        }
    }

    fn verdict(all: &Revisions, number: u32, observed: &StartupObservation) -> StartupVerdict {
        evaluate_revision(all, number, observed, DEADLINE, true)
    }

    /// The decision about revision 2 of a service, with (requests, answered, failed) so far.
    fn bake(all: &Revisions, ready: u64, counts: (u64, u64, u64)) -> Option<RolloutDecision> {
        let doc = json!({"image": "a", "min": 1});
        let component = Component::parse(&"api".parse().expect("a name"), &doc).expect("valid");
        let (requests, answered, failed) = counts;
        let report = BakeReport {
            new: maelstrom_model::bake::RequestCounts {
                requests,
                answered,
                failed,
            },
            ..BakeReport::default()
        };
        let revision = (2, Duration::ZERO);
        let observed = observed(ready, Some(ready), 0);
        decide(&component, all, revision, &observed, Some(&report), |_| {
            true
        })
    }

    #[test]
    fn a_revision_bakes_only_with_requests_and_must_answer_one() {
        let outcome = |ready, counts| bake(&two(), ready, counts).map(|decision| decision.outcome);
        assert_eq!(outcome(5, (0, 0, 0)), Some(Outcome::Healthy));
        assert_eq!(outcome(14, (9, 9, 4)), None);
        assert_eq!(outcome(15, (9, 9, 4)), Some(Outcome::Healthy));
        assert_eq!(outcome(60, (3, 0, 0)), None);
        assert!(matches!(
            outcome(600, (3, 0, 0)),
            Some(Outcome::Errors { .. })
        ));
    }

    #[test]
    fn errors_roll_back_only_until_the_rollout_is_done() {
        let mut all = two();
        assert_eq!(bake(&all, 1, (9, 9, 5)).expect("failed").back_to, Some(1));
        all.mark(2, Outcome::Healthy);
        assert_eq!(bake(&all, 16, (900, 900, 900)), None);
    }

    #[test]
    fn revision_is_pending_until_ready_long_enough() {
        assert_eq!(
            verdict(&two(), 2, &observed(5, None, 0)),
            StartupVerdict::Pending
        );
        assert_eq!(
            verdict(&two(), 2, &observed(15, Some(2), 0)),
            StartupVerdict::Pending
        );
        assert_eq!(
            verdict(&two(), 2, &observed(15, Some(3), 2)),
            StartupVerdict::Healthy
        );
        assert_eq!(
            verdict(&two(), 1, &observed(999, None, 9)),
            StartupVerdict::Settled,
            "it worked once: that is another matter"
        );
    }

    #[test]
    fn three_failed_starts_or_the_deadline_trigger_rollback() {
        assert_eq!(
            verdict(&two(), 2, &observed(1, None, 2)),
            StartupVerdict::Pending
        );
        let problem = "3 start attempts failed: exited with code 1".into();
        assert_eq!(
            verdict(&two(), 2, &observed(1, None, 3)),
            StartupVerdict::Failed {
                problem,
                back_to: Some(1)
            }
        );
        let problem = "not ready within 1m".into();
        assert_eq!(
            verdict(&two(), 2, &observed(60, None, 0)),
            StartupVerdict::Failed {
                problem,
                back_to: Some(1)
            }
        );
        let problem = "not ready within 1m: exited with code 1".into();
        assert_eq!(
            verdict(&two(), 2, &observed(60, None, 1)),
            StartupVerdict::Failed {
                problem,
                back_to: Some(1)
            }
        );
    }

    #[test]
    fn an_unhealthy_instance_fails_its_revision_at_once() {
        let unhealthy = StartupObservation {
            is_unhealthy: true,
            ..observed(1, None, 0)
        };
        let verdict = verdict(&two(), 2, &unhealthy);
        assert!(
            matches!(
                verdict,
                StartupVerdict::Failed {
                    back_to: Some(1),
                    ..
                }
            ),
            "{verdict:?}"
        );
    }

    #[test]
    fn no_rollback_without_a_target_or_when_disabled() {
        let mut all = two();
        let failed = |verdict: StartupVerdict| match verdict {
            StartupVerdict::Failed { back_to, .. } => back_to,
            other @ (StartupVerdict::Settled
            | StartupVerdict::Pending
            | StartupVerdict::Healthy) => panic!("{other:?}"),
        };
        assert_eq!(
            failed(evaluate_revision(
                &all,
                2,
                &observed(1, None, 3),
                DEADLINE,
                false
            )),
            None
        );
        let alone = Revisions::first("a".into(), Wall(1));
        assert_eq!(failed(verdict(&alone, 1, &observed(1, None, 3))), None);
        let back = ChangeReason::Rollback {
            of: 2,
            to: 1,
            problem: "x".into(),
            output: Default::default(),
        };
        all.push(("b", &json!({})), "a".into(), Wall(3), back, json!({}));
        assert_eq!(
            failed(verdict(&all, 3, &observed(1, None, 3))),
            None,
            "a rollback is not rolled back"
        );
    }

    #[test]
    fn failed_undo_does_not_restore_the_rejected_revision() {
        let mut all = two();
        all.mark(2, Outcome::Healthy);
        let undo = ChangeReason::Undo { to: 1 };
        all.push(("b", &json!({})), "a".into(), Wall(3), undo, json!({}));
        let verdict = verdict(&all, 3, &observed(1, None, 3));
        assert!(
            matches!(verdict, StartupVerdict::Failed { back_to: None, .. }),
            "{verdict:?}"
        );
    }

    #[test]
    fn currently_serving_revision_is_a_rollback_target() {
        let mut all = Revisions::first("a".into(), Wall(1));
        all.push(
            ("a", &json!({})),
            "b".into(),
            Wall(2),
            ChangeReason::Put,
            json!({}),
        );
        let back_to = |observed: &StartupObservation| match verdict(&all, 2, observed) {
            StartupVerdict::Failed { back_to, .. } => back_to,
            other @ (StartupVerdict::Settled
            | StartupVerdict::Pending
            | StartupVerdict::Healthy) => panic!("{other:?}"),
        };
        let failed = observed(1, None, 3);
        assert_eq!(back_to(&failed), None);
        assert_eq!(
            back_to(&StartupObservation {
                serving: ["a".to_owned()].into(),
                ..failed
            }),
            Some(1)
        );
    }

    #[test]
    fn failure_is_reported_once_and_recovery_is_healthy() {
        let mut all = two();
        all.mark(2, Outcome::failed("x"));
        assert_eq!(
            verdict(&all, 2, &observed(99, None, 9)),
            StartupVerdict::Settled
        );
        assert_eq!(
            verdict(&all, 2, &observed(99, Some(10), 9)),
            StartupVerdict::Healthy
        );
    }
}
