//! The rules of readiness as tables. The main port is 80, and the start timeout is 60 s.

use serde_json::{Value, json};

use super::Check::{Accepts, Listens, Reopens, Runs, StaysUp, UpstreamAnswers};
use super::*;

const PASSES: Check = passes(0);

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn passes(interval: u64) -> Check {
    Check::Passes {
        interval: seconds(interval),
    }
}

fn serves(undeclared_after: u64, declared_after: Option<u64>) -> Check {
    Check::Serves(Substitutes {
        undeclared_after: seconds(undeclared_after),
        declared_after: declared_after.map(seconds),
    })
}

/// The first start of a new revision, after a run with these open ports.
fn release(recorded: &[u16]) -> Facts {
    Facts {
        is_new_revision: true,
        is_new_version: true,
        ..again(recorded)
    }
}

/// A later start of the same version.
fn again(recorded: &[u16]) -> Facts {
    Facts {
        main_port: 80,
        recorded: recorded.iter().copied().collect(),
        ..Facts::default()
    }
}

/// Checks a Compose service that has `fields`.
#[track_caller]
fn check(fields: &Value, facts: &Facts, expected: &[Check]) {
    let mut doc = json!({"image": "app", "min": 1, "port_variable": false, "start_timeout": "60s"});
    for (field, value) in fields.as_object().unwrap() {
        doc[field] = value.clone();
    }
    let component = Component::parse(&"p-app".parse().unwrap(), &doc).unwrap();
    assert_eq!(checks(&component, facts), expected, "{fields} {facts:?}");
}

#[test]
fn a_server_must_answer_in_the_most_specific_way_that_it_offers() {
    let first = || serves(3, None);
    for (fields, expected) in [
        (json!({}), vec![first(), Accepts, PASSES, UpstreamAnswers]),
        (
            json!({"health": {"command": "up"}}),
            vec![first(), Accepts, PASSES],
        ),
        (json!({"health": {"path": "/up"}}), vec![first(), PASSES]),
        (json!({"kind": "job", "min": 0}), vec![first(), PASSES]),
        (json!({"kind": "function"}), vec![first(), PASSES]),
    ] {
        check(&fields, &release(&[]), &expected);
    }
}

#[test]
fn another_port_stands_in_late_for_one_that_has_served_and_never_for_a_moving_url() {
    let moving = Facts {
        takes_over_url: true,
        ..release(&[])
    };
    for (facts, first) in [
        (release(&[]), serves(3, Some(8))),
        (release(&[80]), serves(3, Some(8))),
        (again(&[80]), serves(30, Some(30))),
        (again(&[81]), serves(3, Some(0))),
        (moving, serves(3, None)),
    ] {
        let expected = [first, Accepts, PASSES, UpstreamAnswers];
        check(&json!({"port": 80, "expose": [81]}), &facts, &expected);
    }
}

#[test]
fn a_declared_port_may_stay_closed() {
    for (facts, first) in [
        (release(&[]), vec![Listens(seconds(8)), Runs]),
        (release(&[80]), vec![Listens(seconds(30)), Runs]),
        (again(&[]), vec![Listens(seconds(8)), Runs]),
        (again(&[80]), vec![Reopens([80].into())]),
    ] {
        let expected = [first, vec![Accepts, PASSES, UpstreamAnswers]].concat();
        check(&json!({"expose": [80]}), &facts, &expected);
    }
}

#[test]
fn a_declared_port_must_open_for_requests_calls_and_databases() {
    let routed = Facts {
        gets_requests: true,
        ..release(&[])
    };
    for (fields, facts) in [
        (json!({"expose": [80]}), routed),
        (json!({"expose": [80], "min": 0}), release(&[])),
        (json!({"expose": [80], "image": "postgres"}), release(&[])),
    ] {
        let expected = [serves(3, None), Accepts, PASSES, UpstreamAnswers];
        check(&fields, &facts, &expected);
    }
}

#[test]
fn a_worker_stays_up_unless_it_has_a_check_or_a_port_to_reopen() {
    let worker = json!({"kind": "worker"});
    let stays_up = [StaysUp(seconds(5)), Runs, PASSES];
    check(&worker, &release(&[]), &stays_up);
    check(&worker, &release(&[5432]), &stays_up);
    check(&worker, &again(&[]), &stays_up);
    check(&worker, &again(&[5432]), &[Reopens([5432].into()), PASSES]);

    let checked = json!({"kind": "worker", "health": {"command": "up"}});
    check(&checked, &release(&[]), &[PASSES]);
}

#[test]
fn a_wake_waits_for_every_port_that_opens_by_itself_and_for_no_uptime() {
    let worker = json!({"kind": "worker", "project": "p", "sleep_after": "1m"});
    check(&worker, &again(&[]), &[PASSES]);
    check(&worker, &release(&[]), &[StaysUp(seconds(5)), Runs, PASSES]);

    let facts = Facts {
        on_demand: [82].into(),
        ..again(&[80, 81, 82])
    };
    check(
        &json!({"project": "p", "sleep_after": "1m", "health": {"path": "/"}}),
        &facts,
        &[serves(30, None), Reopens([81].into()), PASSES],
    );
}

#[test]
fn a_new_version_that_others_rely_on_is_checked_at_the_pace_of_docker() {
    let awaited = |facts| Facts {
        is_health_awaited: true,
        image_interval: seconds(7),
        ..facts
    };
    let health = |interval| json!({"command": "up", "interval": interval});

    let database = json!({"kind": "worker", "health": health("4s")});
    check(&database, &awaited(release(&[])), &[passes(4)]);
    check(&database, &awaited(again(&[])), &[PASSES]);

    let rare = json!({"expose": [80], "health": health("1h")});
    check(&rare, &release(&[]), &[Accepts, passes(30)]);

    let by_image = [StaysUp(seconds(5)), Runs, passes(7)];
    check(
        &json!({"kind": "worker"}),
        &awaited(release(&[])),
        &by_image,
    );
}
