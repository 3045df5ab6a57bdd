//! Tick-by-tick tests of the scheduling policy.

use std::collections::BTreeSet;

use maelstrom_base::id::NodeId;
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use serde_json::{Value, json};

use super::*;
use crate::history::RunKey;

const A: NodeIncarnation = NodeIncarnation {
    node: NodeId(1),
    incarnation: 1,
};
const B: NodeIncarnation = NodeIncarnation {
    node: NodeId(2),
    incarnation: 1,
};

/// Noon on an arbitrary day, in Unix milliseconds.
const NOON: u64 = 1_790_000_000_000 / 86_400_000 * 86_400_000 + 12 * 3_600_000;

fn rules(doc: Value) -> SchedulePolicy {
    let mut cron = json!({"schedule": "* * * * *", "path": "/"});
    cron.as_object_mut()
        .expect("an object")
        .extend(doc.as_object().cloned().unwrap_or_default());
    let name: SourceName = "s".parse().expect("a name");
    let source = Source::parse(&name, &json!({"component": "c", "cron": cron})).expect("a source");
    let Trigger::Cron(cron) = source.trigger else {
        panic!("a schedule")
    };
    SchedulePolicy::new(&name, &cron).expect("rules")
}

/// A simulated node with its policy, run history and clock.
struct Fixture {
    rules: SchedulePolicy,
    history: RunHistory,
    kind: Kind,
    me: NodeIncarnation,
    mine: BTreeSet<RunKey>,
    gone: Vec<NodeIncarnation>,
    now: u64,
}

impl Fixture {
    /// Starts at noon, with a schedule that was defined then.
    fn new(doc: Value) -> Self {
        let history = RunHistory::starting_at(Wall(NOON));
        Self {
            rules: rules(doc),
            history,
            kind: Kind::Service,
            me: A,
            mine: BTreeSet::new(),
            gone: Vec::new(),
            now: NOON,
        }
    }

    /// Ticks at `second` seconds after noon and returns the scheduled seconds of the fired runs.
    fn tick(&mut self, second: u64) -> Vec<u64> {
        self.now = NOON + second * 1000;
        let is_lost = |run: &Run| match run.held {
            Some((holder, _)) if holder == self.me => !self.mine.contains(&run.key()),
            held => held.is_some_and(|(holder, _)| self.gone.contains(&holder)),
        };
        let now = Wall(self.now);
        let tick_result = self.rules.tick(&mut self.history, now, self.me, &is_lost);
        self.mine.extend(tick_result.fire.iter().map(Run::key));
        tick_result
            .fire
            .iter()
            .map(|run| (run.id().planned.0 - NOON) / 1000)
            .collect()
    }

    fn end(&mut self, planned: u64, status: Status) {
        let id = RunId {
            planned: Wall(NOON + planned * 1000),
            is_manual: false,
        };
        let run = self.history.run(id).cloned().expect("an open run");
        self.mine.remove(&run.key());
        let outcome = Outcome {
            status,
            http: None,
            instance: None,
            problem: None,
            output: None,
            is_stopped: false,
        };
        let now = Wall(self.now);
        let kind = self.kind;
        self.rules
            .end(&mut self.history, &run, now, outcome, kind, u64::MAX);
    }

    /// Finished attempts by scheduled second.
    fn ended(&self) -> Vec<(u64, u32, Status)> {
        let shown = |ended: &crate::history::FinishedAttempt| {
            (
                (ended.id().planned.0 - NOON) / 1000,
                ended.attempt,
                ended.outcome.status,
            )
        };
        self.history.ended().iter().map(shown).collect()
    }

    /// Fails over to another node with the same history.
    fn moves_to(&mut self, holder: NodeIncarnation) {
        self.me = holder;
        self.mine.clear();
    }
}

#[test]
fn scheduled_time_fires_once_and_new_schedule_does_not_catch_up() {
    let mut fixture = Fixture::new(json!({"missed": "all"}));
    assert_eq!(fixture.tick(0), [0; 0]);
    assert_eq!(fixture.tick(59), [0; 0]);
    assert_eq!(fixture.tick(60), [60]);
    assert_eq!(fixture.tick(61), [0; 0]);
    fixture.end(60, Status::Ok);
    fixture.moves_to(B);
    assert_eq!(fixture.tick(62), [0; 0]);
    assert_eq!(fixture.tick(120), [120]);
    assert_eq!(fixture.ended(), [(60, 1, Status::Ok)]);
}

#[test]
fn catch_up_follows_missed_policy() {
    for (missed, fired) in [
        ("none", vec![]),
        ("latest", vec![600]),
        ("all:3", vec![480, 540, 600]),
        ("all", vec![60, 120, 180, 240, 300, 360, 420, 480, 540, 600]),
    ] {
        let mut fixture = Fixture::new(json!({"missed": missed}));
        assert_eq!(fixture.tick(630), fired, "{missed}");
        let skipped = fixture
            .ended()
            .iter()
            .filter(|(_, _, status)| *status == Status::Skipped)
            .count();
        assert_eq!(skipped, usize::from(missed != "all"), "{missed}");
        assert_eq!(fixture.tick(631), [0; 0], "{missed}");
    }
    // A run is still on time after another node took over.
    assert_eq!(Fixture::new(json!({"missed": "none"})).tick(604), [600]);
    // Missed runs older than the start deadline are not caught up.
    assert_eq!(
        Fixture::new(json!({"missed": "all", "start_deadline": "2m"})).tick(630),
        [540, 600]
    );
    let mut daily = Fixture::new(json!({"schedule": "0 13 * * *"}));
    assert_eq!(daily.tick(7201), [0; 0]);
    assert_eq!(daily.ended(), [(3600, 1, Status::Skipped)]);
}

#[test]
fn catch_up_after_long_outage_is_bounded() {
    let mut fixture = Fixture::new(
        json!({"schedule": "* * * * * *", "missed": "all:7", "start_deadline": "168h"}),
    );
    assert_eq!(fixture.tick(300 * 3600).len(), 7);
    assert_eq!(fixture.history.ended().len(), 1);
    // Runs beyond the limit on open runs are skipped individually.
    let mut fixture = Fixture::new(json!({"schedule": "* * * * * *", "missed": "all"}));
    assert_eq!(fixture.tick(3000).len(), OPEN_MAX);
}

#[test]
fn clock_jumps_neither_duplicate_nor_block_runs() {
    let mut fixture = Fixture::new(json!({"missed": "all:5"}));
    assert_eq!(fixture.tick(60), [60]);
    assert_eq!(fixture.tick(0), [0; 0]);
    assert_eq!(fixture.tick(60), [0; 0]);
    // The clock briefly jumps an hour ahead; runs fired during the jump do not count.
    assert_eq!(fixture.tick(3600).len(), 5);
    assert_eq!(fixture.tick(120), [120]);
    assert_eq!(fixture.tick(3660), [3420, 3480, 3540, 3600, 3660]);
}

#[test]
fn overlap_policy_is_cluster_wide() {
    let mut allow = Fixture::new(json!({}));
    assert_eq!((allow.tick(60), allow.tick(120)), (vec![60], vec![120]));

    let mut forbid = Fixture::new(json!({"overlap": "forbid"}));
    assert_eq!(forbid.tick(60), [60]);
    forbid.moves_to(B);
    assert_eq!(forbid.tick(120), [0; 0]);
    assert_eq!(forbid.ended(), [(120, 1, Status::Skipped)]);
    // The other node died. Its run is marked lost, is retried once its job has had time to exit,
    // and blocks other runs until it completes.
    forbid.gone.push(A);
    assert_eq!(
        (forbid.tick(130), forbid.tick(140), forbid.tick(141)),
        (vec![], vec![], vec![60])
    );
    assert_eq!(
        forbid.ended(),
        [(60, 1, Status::Lost), (120, 1, Status::Skipped)]
    );
    forbid.end(60, Status::Ok);
    assert_eq!(forbid.tick(180), [180]);

    let mut replace = Fixture::new(json!({"overlap": "replace"}));
    assert_eq!((replace.tick(60), replace.tick(120)), (vec![60], vec![120]));
    assert_eq!(replace.ended(), [(60, 1, Status::Replaced)]);

    let mut again = Fixture::new(json!({"overlap": "replace", "retries": 3}));
    assert_eq!(again.tick(60), [60]);
    again.now += 59_500;
    again.end(60, Status::Failed);
    assert_eq!(
        (again.tick(120), again.tick(121)),
        (vec![120], vec![]),
        "what is tried again replaces nothing later"
    );

    let mut queue = Fixture::new(json!({"overlap": "queue"}));
    assert_eq!(
        (queue.tick(60), queue.tick(120), queue.tick(180)),
        (vec![60], vec![], vec![])
    );
    assert_eq!(queue.ended(), [(180, 1, Status::Skipped)]);
    queue.end(60, Status::Ok);
    assert_eq!(queue.tick(200), [120]);
}

#[test]
fn failed_run_retries_with_backoff_and_same_id() {
    let mut fixture = Fixture::new(json!({"retries": 2}));
    assert_eq!(fixture.tick(60), [60]);
    fixture.end(60, Status::Failed);
    assert_eq!(fixture.tick(60), [0; 0]);
    assert_eq!(fixture.tick(61), [60]);
    fixture.end(60, Status::Failed);
    assert_eq!((fixture.tick(62), fixture.tick(63)), (vec![], vec![60]));
    fixture.end(60, Status::Failed);
    assert_eq!(fixture.tick(119), [0; 0]);
    assert_eq!(
        fixture.ended(),
        [
            (60, 1, Status::Failed),
            (60, 2, Status::Failed),
            (60, 3, Status::Failed)
        ]
    );
}

#[test]
fn function_run_is_attempted_three_times_by_default() {
    for (doc, kind, attempts) in [
        (json!({}), Kind::Function, 3),
        (json!({"retries": 0}), Kind::Function, 1),
        (json!({"delivery": "at-most-once"}), Kind::Function, 1),
        (json!({}), Kind::Job, 1),
    ] {
        let mut fixture = Fixture::new(doc);
        fixture.kind = kind;
        let ticks = [60, 61, 63, 67, 75].map(|second| {
            let fired = !fixture.tick(second).is_empty();
            if fired {
                fixture.end(60, Status::Failed);
            }
            fired
        });
        let fired = ticks.iter().filter(|fired| **fired).count();
        assert_eq!(fired, attempts, "{kind:?}");
    }
}

#[test]
fn pending_retry_expires_during_long_pause() {
    let mut fixture =
        Fixture::new(json!({"schedule": "0 12 * * *", "retries": 2, "start_deadline": "10m"}));
    assert_eq!(fixture.tick(86_400), [86_400]);
    fixture.end(86_400, Status::Failed);
    assert_eq!(fixture.tick(86_400 + 700), [0; 0]);
    let ended = [(86_400, 1, Status::Failed), (86_400, 2, Status::Skipped)];
    assert_eq!(fixture.ended(), ended);
}

#[test]
fn lost_run_is_retried_unless_at_most_once() {
    for (delivery, fired) in [("at-least-once", vec![60]), ("at-most-once", vec![])] {
        let mut fixture = Fixture::new(json!({"delivery": delivery}));
        assert_eq!(fixture.tick(60), [60]);
        fixture.moves_to(B);
        assert_eq!(fixture.tick(61), [0; 0], "{delivery}: it may be alive");
        fixture.gone.push(A);
        assert_eq!(fixture.tick(62), fired, "{delivery}");
        assert_eq!(fixture.ended(), [(60, 1, Status::Lost)], "{delivery}");
        assert_eq!(fixture.tick(63), [0; 0], "{delivery}");
    }
    // A run held by an earlier incarnation of the same node also counts as lost.
    let mut fixture = Fixture::new(json!({}));
    assert_eq!(fixture.tick(60), [60]);
    fixture.moves_to(NodeIncarnation {
        incarnation: 2,
        ..A
    });
    fixture.gone.push(A);
    assert_eq!(fixture.tick(61), [60]);
}

#[test]
fn lost_run_is_retried_despite_zero_retries() {
    for (delivery, fired) in [("at-least-once", vec![60]), ("at-most-once", vec![])] {
        let mut fixture = Fixture::new(json!({"delivery": delivery}));
        assert_eq!(fixture.tick(60), [60]);
        fixture.end(60, Status::Lost);
        assert_eq!(fixture.tick(61), fired, "{delivery}");
        assert_eq!(fixture.ended(), [(60, 1, Status::Lost)], "{delivery}");
    }
}

#[test]
fn jitter_shifts_start_but_not_run_id() {
    let mut fixture = Fixture::new(json!({"jitter": "50s"}));
    let shift = fixture.rules.shift.as_secs() + 1;
    assert!((1..=50).contains(&shift));
    assert_eq!(
        (fixture.tick(60 + shift - 2), fixture.tick(60 + shift)),
        (vec![], vec![60])
    );
}

#[test]
fn manual_run_starts_immediately_or_expires() {
    let mut fixture = Fixture::new(json!({}));
    let ask = |fixture: &mut Fixture, second: u64| {
        let id = RunId {
            planned: Wall(NOON + second * 1000),
            is_manual: true,
        };
        fixture
            .history
            .set(Run::new(id, RunTrigger::Manual, id.planned));
    };
    ask(&mut fixture, 10);
    assert_eq!(fixture.tick(11), [10]);
    ask(&mut fixture, 20);
    assert_eq!(fixture.tick(59), [20]);
    ask(&mut fixture, 60);
    assert_eq!(fixture.tick(121), [120]);
    let skipped: Vec<_> = fixture
        .ended()
        .into_iter()
        .filter(|ended| ended.2 == Status::Skipped)
        .collect();
    assert_eq!(skipped.len(), 2, "{skipped:?}");
    for second in 200..220 {
        ask(&mut fixture, second);
    }
    assert!(!may_request_run(&fixture.history, Wall(NOON + 220_000)));
}

#[test]
fn run_completed_across_partition_does_not_block() {
    let mut fixture = Fixture::new(json!({"overlap": "forbid"}));
    assert_eq!(fixture.tick(60), [60]);
    let mut cut_off = fixture.history.clone();
    let first = cut_off.open()[0].clone();
    // The node across the network partition marks the run as lost and retries it, then finds that
    // the first attempt succeeded.
    fixture.gone.push(A);
    fixture.moves_to(B);
    assert_eq!((fixture.tick(62), fixture.tick(73)), (vec![], vec![60]));
    let outcome = Outcome {
        status: Status::Ok,
        http: None,
        instance: None,
        problem: None,
        output: None,
        is_stopped: false,
    };
    fixture.rules.end(
        &mut cut_off,
        &first,
        Wall(NOON + 63_000),
        outcome,
        Kind::Service,
        0,
    );
    fixture.history = RunHistory::merge([fixture.history.clone(), cut_off]);
    fixture.gone.clear();
    fixture.moves_to(A);
    assert_eq!(fixture.tick(120), [120], "{:?}", fixture.history);
}

#[test]
fn queued_manual_run_waits_for_predecessor() {
    let mut fixture = Fixture::new(json!({"overlap": "queue", "schedule": "0 13 * * *"}));
    let ask = |fixture: &mut Fixture, second: u64| {
        let id = RunId {
            planned: Wall(NOON + second * 1000),
            is_manual: true,
        };
        fixture
            .history
            .set(Run::new(id, RunTrigger::Manual, id.planned));
    };
    assert_eq!(fixture.tick(3600), [3600]);
    ask(&mut fixture, 3610);
    assert_eq!((fixture.tick(3611), fixture.tick(3900)), (vec![], vec![]));
    fixture.end(3600, Status::Ok);
    assert_eq!(fixture.tick(3901), [3610]);
}

#[test]
fn future_decisions_are_discarded_after_clock_correction() {
    const DAY: u64 = 24 * 3600;
    let mut fixture = Fixture::new(json!({}));
    assert_eq!(fixture.tick(60), [60]);
    fixture.end(60, Status::Ok);
    // The clock briefly jumps thirty days ahead.
    assert_eq!(fixture.tick(30 * DAY + 5), [30 * DAY]);
    fixture.end(30 * DAY, Status::Ok);
    // Times that were missed meanwhile are caught up, and the schedule continues.
    assert_eq!(fixture.tick(125), [120]);
    fixture.end(120, Status::Ok);
    assert_eq!(fixture.tick(180), [180]);
    // A run that was fired early by less than a period is not fired again.
    let mut daily = Fixture::new(json!({"schedule": "0 13 * * *"}));
    assert_eq!(daily.tick(3600), [3600]);
    daily.end(3600, Status::Ok);
    assert_eq!(daily.tick(1800), [0; 0]);
    assert_eq!(daily.tick(3600), [0; 0]);
}

#[test]
fn schedule_resumed_with_fast_clock_fires_after_correction() {
    let mut fixture = Fixture::new(json!({}));
    fixture.history.since = Wall(NOON + 30 * 24 * 3_600_000);
    assert_eq!(fixture.tick(30), [0; 0]);
    assert_eq!(fixture.tick(60), [60]);
}
