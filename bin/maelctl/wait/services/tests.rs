use serde_json::{Value, json};

use super::*;

/// The steps for polls at the given seconds. The service has a minimum of one, unless a poll has another.
fn steps(goal: Goal, is_changed: bool, polls: &[(u64, Value)]) -> Vec<Step> {
    #[expect(clippy::disallowed_methods, reason = "only differences matter")]
    let began = Instant::now();
    let mut service = Awaited::new("web", goal, is_changed, false);

    let steps = polls.iter().map(|(second, fields)| {
        let mut view = json!({
            "name": "web", "state": "rolling", "message": "", "healthy": false, "nodes": [], "min": 1,
        });
        maelstrom_model::component::merge(&mut view, fields);
        let view = serde_json::from_value(view).expect("a rollout");
        service.step(&view, began + Duration::from_secs(*second))
    });
    steps.collect()
}

fn starting() -> Value {
    json!({"phase": "starting", "coming": 1})
}

fn ready() -> Value {
    json!({"phase": "ready", "ready": 1})
}

fn failing(failures: u32) -> Value {
    json!({"phase": "failing", "failures": failures, "problem": "it exits"})
}

#[test]
fn a_new_instance_is_watched_from_when_it_is_ready() {
    let polls = [(0, starting()), (5, ready()), (7, ready()), (8, ready())];
    assert_eq!(
        steps(Goal::Start, true, &polls),
        [Step::Wait, Step::Watch, Step::Watch, Step::Done]
    );
}

#[test]
fn a_worker_that_has_stayed_up_is_not_watched_again() {
    let by_uptime = |mut poll: Value| {
        poll["ready_by_uptime"] = true.into();
        poll
    };
    let last = |second| {
        let polls = [(0, by_uptime(starting())), (second, by_uptime(ready()))];
        steps(Goal::Restart, true, &polls).pop()
    };

    assert_eq!(last(5), Some(Step::Done));
    assert_eq!(last(1), Some(Step::Watch), "it has only opened its port");
}

#[test]
fn a_service_that_was_running_is_not_watched() {
    assert_eq!(steps(Goal::Start, false, &[(0, ready())]), [Step::Done]);
}

#[test]
fn a_crash_during_the_watch_begins_it_again_and_three_end_the_wait() {
    let polls = [(0, ready()), (1, failing(1)), (4, ready()), (5, failing(3))];
    let failure = Step::Fail("fails to start: it exits".to_owned());
    assert_eq!(
        steps(Goal::Start, true, &polls),
        [Step::Watch, Step::Wait, Step::Watch, failure]
    );
}

#[test]
fn a_service_may_crash_for_a_while_on_restored_data() {
    let polls = [(0, starting()), (2, failing(3)), (20, failing(5))];
    assert!(matches!(
        steps(Goal::Recover, true, &polls)[..],
        [Step::Wait, Step::Wait, Step::Fail(_)]
    ));
}

#[test]
fn failures_from_before_the_command_do_not_end_the_wait() {
    let polls = [(0, failing(7)), (1, failing(7))];
    assert_eq!(steps(Goal::Start, false, &polls), [Step::Wait, Step::Wait]);
}

#[test]
fn only_scaling_is_content_without_an_instance() {
    let idle = || (0, json!({"phase": "idle", "min": 0, "state": "done"}));
    for (goal, expected) in [
        (Goal::Scale, Step::Done),
        (Goal::Start, Step::StartInstance),
        (Goal::Rollout, Step::StartInstance),
    ] {
        assert_eq!(steps(goal, true, &[idle()]), [expected], "{goal:?}");
    }
}

#[test]
fn scaling_down_waits_for_the_surplus_to_exit() {
    let polls = [
        (0, json!({"phase": "ready", "ready": 1, "surplus": 2})),
        (1, ready()),
    ];
    assert_eq!(steps(Goal::Scale, false, &polls), [Step::Wait, Step::Done]);
}

#[test]
fn a_rollout_ends_with_its_verdict() {
    for verdict in [
        json!({"phase": "ready", "ready": 1, "state": "done", "healthy": true}),
        json!({"phase": "starting", "state": "rolled-back"}),
    ] {
        let polls = [(0, ready()), (9, ready()), (10, verdict)];
        assert_eq!(
            steps(Goal::Rollout, true, &polls),
            [Step::Wait, Step::Wait, Step::Done]
        );
    }
}

#[test]
fn a_rollout_has_failed_if_its_worker_has_exited_with_an_error_for_good() {
    for (phase, expected) in [("failed", true), ("completed", false), ("stopped", false)] {
        let view = json!({
            "name": "web", "state": "stopped", "phase": phase, "message": "", "healthy": false, "nodes": [],
        });
        let view = serde_json::from_value(view).expect("a rollout");
        assert_eq!(has_failed(&view), expected, "{phase}");
    }
}
