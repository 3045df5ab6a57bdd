//! Canary analysis: decides from all nodes' bake reports whether to roll back a new revision.
//!
//! Error rates are compared with the old revision, not a fixed threshold. An application with a
//! steady error rate can therefore be released, and an outage that affects both revisions causes no
//! rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use super::evaluate::{RolloutDecision, SETTINGS_ADVICE};
use super::revisions::{ChangeReason, Outcome, Revision, Revisions};
use crate::model::bake::{
    BAKE_RESPONSES, BakeReport, BakeStage, ErrorBaseline, MIN_FAILING_CLIENTS, RECENT_RESPONSES,
    ResponseCounts, is_error_rate_elevated, is_error_rate_significant,
};
use crate::model::component::RolloutStrategy;

/// Number of failures among the old revision's recent responses that indicates an outage.
const OUTAGE_THRESHOLD: u64 = 3;

/// Number of requests that fail on the new revision but succeed on the standby before the new
/// revision counts as faulty, regardless of client count.
const STANDBY_SUCCESS_THRESHOLD: u64 = 5;

/// Number of failures without any success after which a single client proves a revision faulty,
/// provided that the old revision ended with at least as many consecutive successes.
const CONSECUTIVE_FAILURES: u64 = 10;

/// How long a deploy waits for the verdict on a revision that fails some requests.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a deploy waits for the verdict on a revision that fails all requests. Outlasts the
/// start of [`BakeStage::Long`], which forces a verdict.
const OUTAGE_VERDICT_TIMEOUT: Duration = Duration::from_secs(330);

/// Bake reports aggregated across all nodes.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct BakeAnalysis {
    /// All responses, including those during warm-up.
    pub all: ResponseCounts,
    /// Responses that count toward the rollback decision. Excludes nodes that are still warming up,
    /// unless no request has succeeded.
    counted: ResponseCounts,
    /// Baseline error ratio: the fraction that the old revision would have failed.
    baseline_ratio: f64,
    /// Whether the old revision's most recent responses all succeeded.
    was_healthy: bool,
    stage: BakeStage,
    /// Fingerprints of earlier revisions whose responses mostly succeeded.
    working_fingerprints: BTreeSet<String>,
}

impl BakeAnalysis {
    pub fn of<'a>(reports: impl Iterator<Item = &'a BakeReport>) -> Self {
        let (mut this, mut baseline) = (Self::default(), ErrorBaseline::default());
        for report in reports {
            add(&mut this.all, &report.tally);
            if report.stage > BakeStage::WarmUp {
                add(&mut this.counted, &report.tally);
            }
            baseline.answers = baseline.answers.saturating_add(report.usual.answers);
            baseline.failed = baseline.failed.saturating_add(report.usual.failed);
            baseline.last_failed = baseline.last_failed.max(report.usual.last_failed);
            if report.usual.answers > report.usual.failed.saturating_mul(2) {
                this.working_fingerprints.insert(report.before.clone());
            }
            this.stage = this.stage.max(report.stage);
        }
        if this.all.good == 0 {
            this.counted = this.all.clone();
        }
        let share = |part: u64, whole: u64, is_meaningful| {
            if is_meaningful {
                part as f64 / whole as f64
            } else {
                0.0
            }
        };
        // Infer an outage from the old revision's last responses only while there are few standby
        // retries, which are the better indicator.
        let is_outage =
            baseline.last_failed >= OUTAGE_THRESHOLD && this.all.asked < STANDBY_SUCCESS_THRESHOLD;
        let before = share(baseline.last_failed, RECENT_RESPONSES, is_outage);
        let now = share(this.all.failed_too, this.all.asked, this.all.asked > 0);
        this.was_healthy = baseline.answers >= CONSECUTIVE_FAILURES && baseline.last_failed == 0;
        let standby_works = this.all.asked >= STANDBY_SUCCESS_THRESHOLD && this.all.failed_too == 0;
        let mut usual = baseline.share();
        if this.all.good == 0 && (this.was_healthy || standby_works) {
            // Earlier errors do not excuse a total failure if the old revision works now.
            usual = usual.min(ErrorBaseline::default().share());
        }
        this.baseline_ratio = usual.max(before).max(now);
        if baseline.answers == 0 && this.all.asked == 0 && this.all.good > 0 {
            // Without a baseline (e.g. after a restart), tolerate any error rate: the old revision
            // may have failed just as often.
            this.baseline_ratio = 1.0;
        }
        this
    }

    /// Whether the error rate is elevated enough that a rollback may follow.
    pub fn is_in_doubt(&self) -> bool {
        self.all.awaits_standby()
            || is_error_rate_elevated(self.all.failed, self.all.responses(), self.baseline_ratio)
    }

    /// Whether a deploy should keep waiting for the bake verdict, `age` after the first response.
    /// The wait is bounded, because a few failures under low traffic never produce a verdict.
    pub fn awaits_verdict(&self, age: Duration) -> bool {
        let is_outage = self.all.good == 0
            && is_error_rate_significant(
                self.all.failed,
                self.all.responses(),
                self.baseline_ratio,
            );
        let timeout = if is_outage {
            OUTAGE_VERDICT_TIMEOUT
        } else {
            VERDICT_TIMEOUT
        };
        self.is_in_doubt() && age < timeout
    }

    /// Whether the revision has failed its bake.
    pub fn is_bad(&self) -> bool {
        let tally = &self.counted;
        let enough = if self.was_healthy {
            CONSECUTIVE_FAILURES
        } else {
            BAKE_RESPONSES
        };
        let is_total_failure =
            tally.good == 0 && (tally.failed >= enough || self.stage >= BakeStage::Long);
        let is_proven = tally.asked.saturating_sub(tally.failed_too) >= STANDBY_SUCCESS_THRESHOLD
            || tally.clients.len() >= MIN_FAILING_CLIENTS;
        (is_total_failure || is_proven)
            && is_error_rate_significant(tally.failed, tally.responses(), self.baseline_ratio)
    }

    /// Whether the bake has conclusively passed or failed.
    pub fn is_decisive(&self) -> bool {
        self.is_bad() || self.has_passed()
    }

    fn has_passed(&self) -> bool {
        self.stage == BakeStage::Over && !self.is_in_doubt()
    }

    /// Evaluates revision `number`, which has been current for `age`. Returns `None` if there is
    /// nothing new to record. See [`super::decide`] for `is_other`.
    pub fn decide(
        &self,
        all: &Revisions,
        (number, age): (u32, Duration),
        rollout: RolloutStrategy,
        is_other: impl FnOnce(&Revision) -> bool,
    ) -> Option<RolloutDecision> {
        let revision = all.get(number).filter(|_| all.is_baking(number, age))?;
        if !self.is_bad() {
            let outcome = self.has_passed().then_some(Outcome::Proven)?;
            return Some(RolloutDecision {
                outcome,
                back_to: None,
            });
        }
        let ResponseCounts {
            failed,
            asked,
            failed_too,
            ..
        } = self.counted;
        let mut problem = format!(
            "{failed} of {} requests failed (5xx or no response)",
            self.counted.responses()
        );
        if asked > 0 {
            let rescued = asked.saturating_sub(failed_too);
            problem.push_str(&format!(
                ", and {rescued} of {asked} retries on the previous revision succeeded"
            ));
        }
        // As the rollback target, prefer a revision whose responses mostly succeeded over one
        // marked healthy. Jobs and short-lived revisions are never marked healthy, and a healthy
        // revision may still have failed its requests.
        let mut good = all
            .newest_before(number, &self.working_fingerprints)
            .or_else(|| all.good_before(number, &BTreeSet::new()))
            .filter(|_| rollout.rollback);
        if revision.why != ChangeReason::Put {
            problem.push_str("; the errors persist after the rollback");
            good = None;
        } else if good.is_some_and(|good| !is_other(good)) {
            problem.push_str(SETTINGS_ADVICE);
            good = None;
        }
        Some(RolloutDecision {
            outcome: Outcome::Errors { problem },
            back_to: good.map(|good| good.number),
        })
    }
}

fn add(sum: &mut ResponseCounts, more: &ResponseCounts) {
    sum.good = sum.good.saturating_add(more.good);
    sum.failed = sum.failed.saturating_add(more.failed);
    sum.asked = sum.asked.saturating_add(more.asked);
    sum.pending = sum.pending.saturating_add(more.pending);
    sum.failed_too = sum.failed_too.saturating_add(more.failed_too);
    sum.clients.extend(&more.clients);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::rng::Rng;
    use crate::base::time::Wall;
    use crate::model::Component;
    use crate::observe::metrics::{Meter, RequestOrigin};

    /// A release scenario. Error rates are percentages.
    #[derive(Clone, Copy)]
    struct BakeScenario {
        /// The old revision's error rate before and during the release.
        old: (u64, u64),
        new: u64,
        clients: u64,
        has_standby: bool,
    }

    const GOOD: BakeScenario = BakeScenario {
        old: (0, 0),
        new: 0,
        clients: 50,
        has_standby: true,
    };

    /// Simulates 200 releases of 600 requests each, and counts the failed bakes.
    fn found_bad(scenario: BakeScenario) -> usize {
        let is_found = |seed: &u64| {
            let mut rng = Rng::from_seed(*seed);
            let (old, new) = (Meter::default(), Meter::default());
            let mut answer = |meter: &Meter, percent| {
                let fails = rng.below(100) < percent;
                if fails {
                    meter.tally_failure(RequestOrigin::Client(rng.below(scenario.clients)))
                } else {
                    meter.tally_success()
                }
                // Only GET requests are retried on the standby.
                if fails && scenario.has_standby && rng.below(10) < 7 {
                    meter
                        .retry_on_standby()
                        .end(rng.below(percent) >= scenario.old.1);
                }
            };
            (0..2000).for_each(|_| answer(&old, scenario.old.0));
            (0..600).any(|_| {
                answer(&new, scenario.new);
                let report = BakeReport {
                    stage: BakeStage::Counting,
                    tally: new.tally(),
                    usual: old.baseline(),
                    ..BakeReport::default()
                };
                BakeAnalysis::of([&report].into_iter()).is_bad()
            })
        };
        (0..200).filter(is_found).count()
    }

    /// Counts the failures of one client until the bake fails. `history` lists the old revision's
    /// runs of failures and successes, and `standby` is the result of every retry.
    fn failures_until_bad(history: &[(u64, u64)], good: u64, standby: Option<bool>) -> Option<u64> {
        let (old, new) = (Meter::default(), Meter::default());
        for &(failures, successes) in history {
            (0..failures).for_each(|_| old.tally_failure(RequestOrigin::Client(1)));
            (0..successes).for_each(|_| old.tally_success());
        }
        (0..good).for_each(|_| new.tally_success());
        (1..300).find(|_| {
            new.tally_failure(RequestOrigin::Client(1));
            if let Some(succeeds) = standby {
                new.retry_on_standby().end(succeeds);
            }
            let report = BakeReport {
                stage: BakeStage::Counting,
                tally: new.tally(),
                usual: old.baseline(),
                ..BakeReport::default()
            };
            BakeAnalysis::of([&report].into_iter()).is_bad()
        })
    }

    #[test]
    fn past_incidents_do_not_delay_a_rollback() {
        for history in [
            [(0, 50), (0, 50)],
            [(0, 500), (300, 20)],
            [(900, 9), (1, 60)],
        ] {
            assert_eq!(failures_until_bad(&history, 0, Some(true)), Some(6));
            assert_eq!(failures_until_bad(&history, 0, None), Some(10));
        }
        let stray_error = [(900, 200), (1, 5)];
        assert_eq!(failures_until_bad(&stray_error, 3, Some(true)), Some(6));
    }

    #[test]
    fn an_ongoing_outage_is_not_blamed_on_the_release() {
        for standby in [None, Some(false)] {
            assert_eq!(failures_until_bad(&[(900, 200), (10, 0)], 0, standby), None);
        }
        assert_eq!(failures_until_bad(&[(0, 200)], 0, Some(false)), None);
    }

    #[test]
    fn a_revision_without_a_success_is_in_doubt_while_the_standby_is_slow() {
        let report = BakeReport {
            version: "v2".to_owned(),
            stage: BakeStage::WarmUp,
            tally: ResponseCounts {
                failed: 21,
                asked: 6,
                failed_too: 6,
                pending: 6,
                ..ResponseCounts::default()
            },
            before: "v1".to_owned(),
            usual: ErrorBaseline::default(),
        };
        let analysis = BakeAnalysis::of([&report].into_iter());
        assert!(analysis.is_in_doubt() && !analysis.is_bad());
    }

    #[test]
    fn release_with_elevated_errors_fails_its_bake() {
        for (new, has_standby) in [
            (100, true),
            (100, false),
            (20, true),
            (20, false),
            (10, true),
        ] {
            assert_eq!(
                found_bad(BakeScenario {
                    new,
                    has_standby,
                    ..GOOD
                }),
                200,
                "{new} %"
            );
        }
        assert_eq!(
            found_bad(BakeScenario {
                new: 50,
                clients: 1,
                ..GOOD
            }),
            200
        );
        assert_eq!(
            found_bad(BakeScenario {
                new: 100,
                clients: 1,
                has_standby: false,
                ..GOOD
            }),
            200
        );
        assert!(
            found_bad(BakeScenario {
                old: (5, 5),
                new: 50,
                ..GOOD
            }) > 180
        );
    }

    #[test]
    fn baseline_errors_outage_or_single_client_cause_no_rollback() {
        for (percent, has_standby) in [(1, true), (1, false), (5, false), (20, true), (20, false)] {
            let scenario = BakeScenario {
                old: (percent, percent),
                new: percent,
                has_standby,
                ..GOOD
            };
            assert_eq!(found_bad(scenario), 0, "{percent} %");
        }
        assert_eq!(
            found_bad(BakeScenario {
                old: (100, 100),
                new: 100,
                has_standby: false,
                ..GOOD
            }),
            0
        );
        assert_eq!(
            found_bad(BakeScenario {
                new: 30,
                clients: 1,
                has_standby: false,
                ..GOOD
            }),
            0
        );
        assert_eq!(
            found_bad(BakeScenario {
                old: (0, 100),
                new: 100,
                ..GOOD
            }),
            0
        );
    }

    #[test]
    fn standby_overrides_baseline_and_missing_baseline_tolerates_errors() {
        let is_bad = |good, asked, (answers, failed)| {
            let tally = ResponseCounts {
                good,
                failed: 30,
                clients: [1, 2, 3].into(),
                asked,
                failed_too: 0,
                pending: 0,
            };
            let baseline = ErrorBaseline {
                answers,
                failed,
                last_failed: failed,
            };
            let report = BakeReport {
                stage: BakeStage::Counting,
                tally,
                usual: baseline,
                ..BakeReport::default()
            };
            BakeAnalysis::of([&report].into_iter()).is_bad()
        };
        assert_eq!(
            [is_bad(0, 0, (47, 7)), is_bad(0, 30, (47, 7))],
            [false, true]
        );
        assert_eq!(
            [
                is_bad(90, 0, (0, 0)),
                is_bad(90, 0, (9, 0)),
                is_bad(0, 0, (0, 0))
            ],
            [false, true, true]
        );
    }

    fn decision(
        why: ChangeReason,
        stage: BakeStage,
        good: u64,
        failed: u64,
    ) -> Option<RolloutDecision> {
        let mut all = Revisions::first("a".into(), Wall(1));
        all.mark(1, Outcome::Healthy);
        all.push(("a", &json!({})), "b".into(), Wall(2), why, json!({}));
        all.mark(2, Outcome::Healthy);
        let tally = ResponseCounts {
            good,
            failed,
            clients: [1, 2, 3].into(),
            ..ResponseCounts::default()
        };
        let baseline = ErrorBaseline {
            answers: 50,
            ..ErrorBaseline::default()
        };
        let report = BakeReport {
            stage,
            tally,
            usual: baseline,
            ..BakeReport::default()
        };
        let component = Component::parse(&"a".parse().expect("a name"), &json!({"command": "x"}));
        let rollout = component.expect("a component").rollout;
        BakeAnalysis::of([&report].into_iter()).decide(&all, (2, Duration::ZERO), rollout, |_| true)
    }

    #[test]
    fn healthy_revision_rolls_back_after_warm_up_or_if_nothing_succeeds() {
        let back_to =
            |stage, good| decision(ChangeReason::Put, stage, good, 9).map(|one| one.back_to);
        assert_eq!(back_to(BakeStage::WarmUp, 1), None);
        assert_eq!(back_to(BakeStage::WarmUp, 0), Some(Some(1)));
        assert_eq!(back_to(BakeStage::Counting, 1), Some(Some(1)));
        let passed = decision(ChangeReason::Put, BakeStage::Over, 0, 0).expect("a decision");
        assert_eq!(passed.outcome, Outcome::Proven);
    }

    #[test]
    fn rollback_is_never_rolled_back() {
        let undone =
            decision(ChangeReason::Undo { to: 1 }, BakeStage::Counting, 0, 9).expect("a decision");
        let problem =
            "9 of 9 requests failed (5xx or no response); the errors persist after the rollback"
                .to_owned();
        assert_eq!(
            (undone.outcome, undone.back_to),
            (Outcome::Errors { problem }, None)
        );
    }

    #[test]
    fn a_deploy_waits_longer_for_a_revision_that_fails_everything_but_never_forever() {
        for (good, failed, expected) in [
            (9, 0, [false, false, false]),
            (0, 1, [true, false, false]),
            (0, 9, [true, true, false]),
        ] {
            let report = BakeReport {
                tally: ResponseCounts {
                    good,
                    failed,
                    ..ResponseCounts::default()
                },
                ..BakeReport::default()
            };
            let evidence = BakeAnalysis::of([&report].into_iter());
            let waits = [1, 100, 400].map(|age| evidence.awaits_verdict(Duration::from_secs(age)));
            assert_eq!(waits, expected, "{good} good, {failed} failed");
        }
    }
}
