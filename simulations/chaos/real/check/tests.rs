//! Synthetic histories: for each property, one that violates it and a similar one that does not.

use super::super::fixtures::{
    delete, ends, fault, fire, message, ok, quiet, request, sample, silence, write,
};
use super::super::history::{Alert, ClientOutcome, CronFiring, History, Message, Probe, Write};
use super::{PROPERTIES, check};

/// Returns the deduplicated names of the properties that `history` violates.
fn violated(history: &History) -> Vec<&'static str> {
    let mut names: Vec<_> = check(history)
        .into_iter()
        .map(|violation| violation.property)
        .collect();
    names.dedup();
    names
}

fn assert_no_violations(history: &History) {
    assert_eq!(check(history), []);
}

/// A history in which two thirds of the probes of `api` fail for `seconds`, starting at 20 s.
fn outage(seconds: u64) -> History {
    let probes = (0..200).map(|second| Probe {
        at_ms: second * 1000,
        component: "api".to_owned(),
        is_success: second % 3 == 0 || !(20..20 + seconds).contains(&second),
    });
    History {
        probes: probes.collect(),
        ..quiet()
    }
}

#[test]
fn an_outage_needs_a_timely_problem_and_a_firing_alert_for_its_component() {
    assert_no_violations(&outage(50));
    assert_eq!(
        violated(&outage(60)),
        ["an outage of 60 s opens a problem and delivers an alert"]
    );
    let passes = |problem_ms: u64, alerts: &[(u64, &str, bool)]| {
        let mut history = outage(150);
        history.problems.insert("api".to_owned(), vec![problem_ms]);
        history
            .alerts
            .extend(alerts.iter().map(|&(at_ms, component, is_firing)| Alert {
                at_ms,
                component: component.to_owned(),
                kind: "errors".to_owned(),
                is_firing,
            }));
        check(&history).is_empty()
    };
    assert!(passes(40_000, &[(50_000, "api", true)]));
    assert!(passes(40_000, &[(1_000, "api", true)]));
    assert!(!passes(
        40_000,
        &[(1_000, "api", true), (2_000, "api", false)]
    ));
    assert!(!passes(40_000, &[(50_000, "other", true)]));
    assert!(!passes(40_000, &[(150_000, "api", true)]));
    assert!(!passes(1_000, &[(50_000, "api", true)]));
    assert!(!passes(150_000, &[(50_000, "api", true)]));
}

#[test]
fn an_acknowledged_write_that_no_node_has_is_lost() {
    let writes = vec![
        write(100, "component api", "v1", ok("")),
        write(200, "component api", "v2", ok("")),
    ];
    let mut history = History {
        writes,
        ends: ends(["v1", "v1", "v1"]),
        ..quiet()
    };
    assert_eq!(violated(&history), ["an acknowledged write is never lost"]);
    assert!(
        check(&history)[0]
            .text
            .contains("`component api` is v1 on one, two, three in the end, and should be v2, written by one at 0.2 s")
    );
    history.ends = ends(["v2", "v2", "v2"]);
    assert_no_violations(&history);
}

#[test]
fn final_value_may_be_concurrent_or_indeterminate_but_not_rejected() {
    let writes = vec![
        write(100, "component api", "v1", ok("")),
        write(105, "component api", "beside", ok("")),
        write(300, "component api", "unanswered", silence()),
        write(
            400,
            "component api",
            "refused",
            ClientOutcome::Status(409, String::new()),
        ),
    ];
    for (value, is_possible) in [
        ("v1", true),
        ("beside", true),
        ("unanswered", true),
        ("refused", false),
        ("", false),
    ] {
        let history = History {
            writes: writes.clone(),
            ends: ends([value; 3]),
            ..quiet()
        };
        assert_eq!(check(&history).is_empty(), is_possible, "{value}");
    }
}

#[test]
fn a_write_to_a_paused_node_may_take_effect_when_it_resumes_but_not_later() {
    let faults = vec![fault("SIGSTOP", &[0], 150, 10_000)];
    let writes = vec![
        write(200, "component api", "v1", silence()),
        write(5_000, "component api", "v2", ok("")),
    ];
    let mut history = History {
        faults,
        writes,
        ends: ends(["v1", "v1", "v1"]),
        ..quiet()
    };
    assert_no_violations(&history);
    history
        .writes
        .push(write(12_000, "component api", "v3", ok("")));
    assert_eq!(violated(&history), ["an acknowledged write is never lost"]);
}

#[test]
fn write_order_is_not_checked_under_clock_skew() {
    let writes = vec![
        write(200, "component api", "v1", ok("")),
        write(5_000, "component api", "v2", ok("")),
    ];
    let mut history = History {
        writes,
        ends: ends(["v1", "v1", "v1"]),
        ..quiet()
    };
    assert_eq!(violated(&history), ["an acknowledged write is never lost"]);
    history.faults = vec![fault("clock ahead", &[0], 100, 1_000)];
    assert_no_violations(&history);
    // Long after the clock shift, ordering is checked again.
    history.writes[1] = write(45_000, "component api", "v2", ok(""));
    assert_eq!(violated(&history), ["an acknowledged write is never lost"]);
}

#[test]
fn after_a_clock_shift_missed_runs_are_excused_for_a_while_but_lost_writes_are_not() {
    let faults = vec![fault("clock shift", &[0], 44_000, 49_000)];
    let mut history = History {
        faults,
        fires: vec![fire(false, 55, false)],
        ..quiet()
    };
    assert_no_violations(&history);
    history.length_ms = 100_000;
    history.fires = vec![fire(false, 80, false)];
    assert_eq!(violated(&history).len(), 2);
    history.fires.clear();
    history.writes = vec![
        write(200, "component api", "v1", ok("")),
        write(45_000, "component api", "v2", ok("")),
    ];
    history.ends = ends(["v2", "v1", "v1"]);
    assert_eq!(
        violated(&history),
        [
            "an acknowledged write is never lost",
            "all nodes hold the same in the end"
        ]
    );
}

#[test]
fn writes_at_two_nodes_have_an_order_only_when_they_are_half_a_second_apart() {
    let at = |at_ms| {
        let second = Write {
            node: 1,
            ..write(at_ms, "component api", "v2", ok(""))
        };
        let writes = vec![write(200, "component api", "v1", ok("")), second];
        History {
            writes,
            ends: ends(["v1", "v1", "v1"]),
            ..quiet()
        }
    };
    assert_no_violations(&at(700));
    assert_eq!(violated(&at(800)), ["an acknowledged write is never lost"]);
}

#[test]
fn a_deleted_key_that_came_back_is_reported() {
    let writes = vec![
        write(100, "component api", "v1", ok("")),
        delete(200, "component api"),
    ];
    let mut history = History {
        writes,
        ends: ends(["v1", "v1", "v1"]),
        ..quiet()
    };
    assert_eq!(violated(&history), ["what was deleted stays deleted"]);
    history.ends = ends(["", "", ""]);
    assert_no_violations(&history);
    history
        .writes
        .push(write(300, "component api", "v2", ok("")));
    history.ends = ends(["v2", "v2", "v2"]);
    assert_no_violations(&history);
}

#[test]
fn nodes_with_different_values_are_reported_even_if_each_value_is_possible() {
    let writes = vec![
        write(100, "component api", "v1", ok("")),
        write(105, "component api", "v2", ok("")),
    ];
    let mut history = History {
        writes,
        ends: ends(["v1", "v1", "v2"]),
        ..quiet()
    };
    assert_eq!(violated(&history), ["all nodes hold the same in the end"]);
    assert!(
        check(&history)[0]
            .text
            .contains("v1 on one, two; v2 on three")
    );
    history.ends = ends(["v2", "v2", "v2"]);
    assert_no_violations(&history);
}

#[test]
fn a_request_may_fail_during_a_fault_and_shortly_after_and_at_no_other_time() {
    let at = |due_ms| History {
        faults: vec![fault("kill -9", &[1], 10_000, 12_000)],
        requests: vec![request(
            "GET",
            due_ms,
            ClientOutcome::Status(502, String::new()),
            0,
        )],
        ..quiet()
    };
    assert_eq!(
        violated(&at(9_000)),
        ["no request fails while nothing is broken"]
    );
    assert_no_violations(&at(9_995));
    assert_no_violations(&at(16_000));
    assert_eq!(
        violated(&at(17_001)),
        ["no request fails while nothing is broken"]
    );
}

#[test]
fn a_graceful_restart_may_fail_requests_only_at_the_restarted_node() {
    let failed = |kind, node| History {
        faults: vec![fault(kind, &[node], 10_000, 12_000)],
        requests: vec![request(
            "GET",
            11_000,
            ClientOutcome::Status(502, String::new()),
            0,
        )],
        ..quiet()
    };
    assert_no_violations(&failed("kill -9", 1));
    assert_no_violations(&failed("restart", 0));
    assert_eq!(
        violated(&failed("restart", 1)),
        ["a node that is stopped in order costs no request"]
    );
}

#[test]
fn cut_link_may_fail_requests_until_relayed() {
    let failed = |due_ms| History {
        faults: vec![fault("cut link", &[0, 1], 10_000, 40_000)],
        requests: vec![request(
            "GET",
            due_ms,
            ClientOutcome::Status(503, String::new()),
            0,
        )],
        ..quiet()
    };
    assert_no_violations(&failed(15_000));
    assert_eq!(
        violated(&failed(25_000)),
        ["a cut link between two nodes costs no request once there is another way"]
    );
}

#[test]
fn response_without_handler_record_is_reported() {
    let with = |handled| History {
        requests: vec![request("GET", 5, ok("v1"), handled)],
        ..quiet()
    };
    assert_eq!(
        violated(&with(0)),
        ["what is answered with 2xx was handled"]
    );
    assert_no_violations(&with(1));
}

#[test]
fn post_is_never_retried_and_get_at_most_once() {
    let broken = |method, handled| History {
        faults: vec![fault("kill -9", &[1], 0, 60_000)],
        requests: vec![request(method, 5, silence(), handled)],
        ..quiet()
    };
    assert_no_violations(&broken("POST", 1));
    assert_eq!(
        violated(&broken("POST", 2)),
        ["a POST is handled once at most"]
    );
    assert_no_violations(&broken("GET", 2));
    assert_eq!(
        violated(&broken("GET", 3)),
        ["a GET is handled twice at most"]
    );
}

#[test]
fn replaced_version_may_serve_until_change_propagates() {
    let writes = vec![
        write(100, "component api", "v1", ok("")),
        write(200, "component api", "v2", ok("")),
    ];
    let at = |due_ms, version| History {
        writes: writes.clone(),
        requests: vec![request("GET", due_ms, ok(version), 1)],
        ..quiet()
    };
    assert_no_violations(&at(15_000, "v1"));
    assert_no_violations(&at(50_000, "v2"));
    assert_eq!(
        violated(&at(50_000, "v1")),
        ["no version answers long after it was replaced"]
    );
    let cut_off = History {
        faults: vec![fault("partition halves", &[0], 9_000, 40_000)],
        ..at(50_000, "v1")
    };
    assert_no_violations(&cut_off);
}

#[test]
fn an_at_most_once_schedule_may_skip_runs_under_a_fault_but_never_fires_twice() {
    let faults = vec![fault("partition halves", &[0], 0, 60_000)];
    let mut history = History {
        faults,
        fires: vec![fire(true, 20, false), fire(true, 21, true)],
        ..quiet()
    };
    assert_no_violations(&history);
    history.fires.push(fire(true, 21, true));
    assert_eq!(
        violated(&history),
        ["an at-most-once schedule fires nothing twice"]
    );
}

#[test]
fn an_at_least_once_schedule_may_fire_twice_under_a_fault_but_skips_nothing() {
    let faults = vec![fault("partition halves", &[0], 0, 60_000)];
    let mut history = History {
        faults,
        fires: vec![fire(false, 20, true), fire(false, 20, true)],
        ..quiet()
    };
    assert_no_violations(&history);
    history.fires.push(fire(false, 21, false));
    assert_eq!(
        violated(&history),
        ["an at-least-once schedule leaves nothing out"]
    );
}

#[test]
fn without_faults_a_schedule_fires_each_time_once() {
    let with = |fires: &[CronFiring]| History {
        fires: fires.to_vec(),
        ..quiet()
    };
    assert_no_violations(&with(&[fire(true, 20, true), fire(false, 20, true)][..1]));
    let once = "a schedule fires exactly once while nothing is broken";
    assert_eq!(violated(&with(&[fire(true, 20, false)])), [once]);
    assert_eq!(
        violated(&with(&[fire(false, 20, true), fire(false, 20, true)])),
        [once]
    );
}

#[test]
fn a_message_succeeds_or_becomes_a_dead_letter() {
    let left = |left: Option<&str>| {
        let message = Message {
            left: left.map(str::to_owned),
            ..message(1, &[(200, false)])
        };
        History {
            messages: vec![message],
            ..quiet()
        }
    };
    assert_eq!(
        violated(&left(None)),
        ["a message is handled well or is a dead letter"]
    );
    assert_eq!(
        violated(&left(Some("jobs.fifo"))),
        ["a message is handled well or is a dead letter"]
    );
    assert_no_violations(&left(Some("dead.fifo")));
    assert_no_violations(&History {
        messages: vec![message(1, &[(200, false), (900, true)])],
        ..quiet()
    });
}

#[test]
fn redelivery_requires_a_fault() {
    let mut history = History {
        messages: vec![message(1, &[(200, true), (900, true)])],
        ..quiet()
    };
    assert_eq!(
        violated(&history),
        ["a message is handled well only once while nothing is broken"]
    );
    history.faults = vec![fault("kill -9", &[0], 250, 600)];
    assert_no_violations(&history);
}

#[test]
fn a_later_message_of_a_group_waits_for_the_one_before() {
    let with = |first: &[(u64, bool)], second: &[(u64, bool)]| History {
        messages: vec![message(2, second), message(1, first)],
        ..quiet()
    };
    assert_no_violations(&with(&[(300, false), (400, true)], &[(500, true)]));
    let order = "messages of a FIFO group keep their order";
    assert_eq!(
        violated(&with(&[(300, false), (600, true)], &[(500, true)])),
        [order]
    );
    let mut buried = with(&[(300, false)], &[(500, true)]);
    buried.messages[1].left = Some("dead.fifo".to_owned());
    assert_no_violations(&buried);
}

#[test]
fn a_node_may_be_seen_dead_for_a_while_after_a_fault_and_not_for_long() {
    let faults = vec![fault("SIGSTOP", &[2], 1_000, 10_000)];
    let samples = vec![sample(20_000, &[2, 2, 3]), sample(40_000, &[3, 3, 3])];
    let mut history = History {
        faults,
        samples,
        ..quiet()
    };
    assert_no_violations(&history);
    history.samples.insert(1, sample(30_000, &[2, 3, 3]));
    assert_eq!(
        violated(&history),
        ["no node is seen dead long after the last fault"]
    );
}

#[test]
fn only_faulted_nodes_may_appear_dead() {
    let seen = |kind, alive: &[u32]| History {
        faults: vec![fault(kind, &[2], 1_000, 10_000)],
        samples: vec![sample(5_000, alive), sample(59_000, &[3, 3, 3])],
        ..quiet()
    };
    assert_no_violations(&seen("pause", &[2, 2, 1]));
    assert_no_violations(&seen("partition isolate", &[1, 2, 1]));
    assert_eq!(
        violated(&seen("pause", &[1, 2])),
        ["a broken process makes no other node look dead"]
    );
}

#[test]
fn membership_must_converge() {
    let end = |alive: &[u32]| History {
        faults: vec![fault("SIGSTOP", &[2], 1_000, 58_000)],
        samples: vec![sample(59_000, alive)],
        ..quiet()
    };
    assert_no_violations(&end(&[3, 3, 3]));
    assert_eq!(
        violated(&end(&[3, 3, 2])),
        ["all nodes see all nodes in the end"]
    );
    assert_eq!(
        violated(&end(&[3, 3])),
        ["all nodes see all nodes in the end"]
    );
}

#[test]
fn orphans_and_missing_instances_are_reported_at_the_end() {
    let wanted = |lower, upper| History {
        wanted: Some((lower, upper)),
        samples: vec![sample(9, &[3, 3, 3])],
        ..quiet()
    };
    assert_no_violations(&wanted(2, 3));
    assert_eq!(
        violated(&wanted(0, 2)),
        ["as many instances run in the end as are wanted"]
    );
    assert_eq!(
        violated(&wanted(4, 5)),
        ["as many instances run in the end as are wanted"]
    );
}

#[test]
fn harness_findings_are_violations() {
    assert_no_violations(&quiet());
    let history = History {
        found: vec!["an orphan container".to_owned()],
        ..quiet()
    };
    assert_eq!(
        check(&history)[0].to_string(),
        "the harness noticed nothing else: an orphan container"
    );
}

#[test]
fn vacuous_check_reports_zero_cases() {
    let judged = PROPERTIES
        .iter()
        .filter(|property| property.cases(&quiet()) > 0)
        .count();
    assert_eq!(
        judged, 1,
        "only what the harness noticed can be judged of an empty run"
    );
}
