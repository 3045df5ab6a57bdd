//! Tests for failed starts and for crashed or unresponsive instances.

use std::collections::BTreeSet;

use maelstrom_model::component::HealthPolicy;
use maelstrom_model::reason::{ProgramOutput, Reason};

use super::*;

#[test]
fn failed_start_rejects_queued_events_with_reason_and_log_tail() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    harness.wait(2);
    let id = harness.starts().pop().expect("a start");
    let log = vec!["no such file: config.json".to_owned()];
    harness.handle_input(ActivationInput::Exited {
        id: id.clone(),
        how: "exited with code 3".into(),
        is_success: false,
        log: log.clone(),
    });
    let rejections = harness.rejections();
    assert_eq!(rejections.len(), 2);
    match &rejections[0].1 {
        Failure::NotStarted {
            reason, log: lines, ..
        } => {
            assert!(reason.contains("exited with code 3"), "{reason}");
            assert_eq!(*lines, log);
        }
        other => panic!("{other}"),
    }
    harness.handle_input(ActivationInput::StartFailed {
        id,
        phase: Phase::Ready,
        reason: "late".into(),
        log: Vec::new(),
    });
    assert!(harness.rejections().is_empty(), "a ticket is answered once");
}

#[test]
fn never_ready_instance_is_stopped_and_its_exit_keeps_the_error() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    let id = harness.starts().pop().expect("a start");
    harness.handle_input(ActivationInput::Started(
        id.clone(),
        ([127, 0, 0, 1], 1).into(),
        "1".into(),
    ));
    let reason = "nothing accepts connections".to_owned();
    harness.handle_input(ActivationInput::StartFailed {
        id: id.clone(),
        phase: Phase::Ready,
        reason: reason.into(),
        log: Vec::new(),
    });
    assert!(
        matches!(&harness.rejections()[..], [(1, Failure::NotStarted { reason, .. })] if reason.contains("accepts"))
    );
    assert_eq!(harness.stops(), std::slice::from_ref(&id));
    harness.handle_input(ActivationInput::Exited {
        id,
        how: "killed by signal 15".into(),
        is_success: false,
        log: Vec::new(),
    });
    assert!(
        harness
            .activation
            .problem()
            .is_some_and(|problem| problem.reason.text.contains("accepts"))
    );
    assert!(harness.states().is_empty());
}

#[test]
fn repeated_start_failures_back_off_and_fail_fast() {
    let mut harness = Harness::new(|_| {});
    let mut failures = 0;
    for round in 0..8 {
        harness.wait(round);
        for id in harness.starts() {
            failures += 1;
            let reason = "no such image".to_owned();
            harness.handle_input(ActivationInput::StartFailed {
                id,
                phase: Phase::Pull,
                reason: reason.into(),
                log: Vec::new(),
            });
        }
        harness.pass(Duration::from_millis(300));
    }
    assert!((2..=5).contains(&failures), "{failures} starts in 2.4 s");
    assert!(harness.rejections().len() >= 7);
    harness.pass(Duration::from_secs(40));
    harness.wait(99);
    assert_eq!(harness.starts().len(), 1, "tried again after the wait");
}

#[test]
fn runtime_outage_backs_off_without_counting_against_definition() {
    let mut harness = Harness::new(|_| {});
    let mut tries = 0;
    for round in 0..8 {
        harness.wait(round);
        for id in harness.starts() {
            tries += 1;
            harness.handle_input(ActivationInput::NoRuntime(
                id,
                Phase::Start,
                "Docker does not answer".to_owned(),
            ));
        }
        harness.pass(Duration::from_millis(300));
    }
    assert!((2..=5).contains(&tries), "{tries} starts in 2.4 s");
    assert_eq!(harness.activation.failures(), 0);
    assert!(
        harness
            .activation
            .problem()
            .is_some_and(|problem| problem.reason.text.contains("Docker"))
    );
}

/// Fails the pull of the next instance, as on a node that is cut off from its registry.
fn fail_next_start(harness: &mut Harness) {
    let id = harness.starts().pop().expect("a start");
    harness.handle_input(ActivationInput::StartFailed {
        id,
        phase: Phase::Pull,
        reason: "not found".into(),
        log: Vec::new(),
    });
}

fn served_by_a_peer(count: u32) -> ActivationInput {
    ActivationInput::SetTarget(NodeTarget {
        count,
        warm: count,
        placed_total: count + 1,
        serving_elsewhere: 1,
        ..NodeTarget::default()
    })
}

#[test]
fn failed_start_is_forgotten_once_a_peer_serves_in_its_place() {
    let mut harness = Harness::new(|c| c.min_instances = 1);
    harness.target(1, 1);
    fail_next_start(&mut harness);

    harness.handle_input(served_by_a_peer(0));
    assert!(harness.activation.problem().is_some(), "it backs off");
    harness.pass(Duration::from_secs(1));

    assert_eq!(harness.activation.problem(), None);
    assert!(harness.starts().is_empty());
}

#[test]
fn failed_scale_up_is_forgotten_once_the_load_drops() {
    let (mut harness, _) = Harness::warm(|c| c.min_instances = 1);
    harness.pass(Duration::from_secs(1));
    harness.target(2, 1);
    fail_next_start(&mut harness);

    harness.target(1, 1);
    harness.pass(Duration::from_secs(1));

    assert_eq!(harness.activation.problem(), None);
}

#[test]
fn failed_start_is_reported_while_its_replica_is_missing() {
    let mut harness = Harness::new(|c| c.min_instances = 2);
    harness.handle_input(served_by_a_peer(1));
    fail_next_start(&mut harness);

    harness.pass(Duration::from_secs(1));

    assert!(harness.activation.problem().is_some());
}

#[test]
fn failed_start_is_reported_while_only_the_old_definition_serves() {
    let (mut harness, _) = Harness::warm(|_| {});
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    fail_next_start(&mut harness);

    harness.handle_input(served_by_a_peer(0));
    harness.pass(Duration::from_secs(1));

    assert!(harness.activation.problem().is_some());
}

#[test]
fn failed_start_is_reported_while_nothing_serves() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    fail_next_start(&mut harness);

    harness.pass(Duration::from_secs(3600));

    assert!(harness.activation.problem().is_some());
}

#[test]
fn blocked_start_is_reported_but_not_counted_as_failure() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    let id = harness.starts().pop().expect("a start");
    let address = ([127, 0, 0, 1], 1).into();
    harness.handle_input(ActivationInput::Started(id.clone(), address, "1".into()));
    let reason = "the program listens on port 8000".to_owned();
    harness.handle_input(ActivationInput::NotReady(
        id.clone(),
        reason.as_str().into(),
    ));
    let problem = harness
        .activation
        .problem()
        .map(|problem| problem.reason.to_string());
    assert_eq!((problem, harness.activation.failures()), (Some(reason), 0));
    harness.handle_input(ActivationInput::Ready(id));
    assert_eq!(harness.activation.problem(), None);
}

#[test]
fn superseded_start_rejects_no_events() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    let id = harness.starts().pop().expect("a start");
    harness.handle_input(ActivationInput::Stopped(id.clone(), Ok(())));
    assert!(harness.rejections().is_empty());
    let again = harness.starts();
    assert!(again.len() == 1 && again[0] != id);
    assert_eq!(harness.activation.failures(), 0);
}

#[test]
fn unreachable_instance_fails_fast() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    let id = harness.starts().pop().expect("a start");
    let address = ([127, 0, 0, 1], 1).into();
    harness.handle_input(ActivationInput::Started(id.clone(), address, "1".into()));
    let reason = "the program listens inside its container".to_owned();
    harness.handle_input(ActivationInput::Unreachable(id.clone(), reason.clone()));
    harness.wait(2);
    let is_told = |failure: &Failure| matches!(failure, Failure::NotStarted { reason: told, .. } if *told == reason);
    let refused = harness.rejections();
    assert_eq!(refused.len(), 2);
    assert!(refused.iter().all(|(_, failure)| is_told(failure)));
    // An unreachable instance can still become ready, like a database after first-time
    // initialization.
    harness.handle_input(ActivationInput::Ready(id));
    harness.wait(3);
    assert!(harness.rejections().is_empty());
}

#[test]
fn healthy_instance_resets_failure_count() {
    let mut harness = Harness::new(|_| {});
    harness.wait(1);
    let id = harness.starts().pop().expect("a start");
    let reason = "no such image".to_owned();
    harness.handle_input(ActivationInput::StartFailed {
        id,
        phase: Phase::Pull,
        reason: reason.into(),
        log: Vec::new(),
    });
    assert_eq!(harness.activation.failures(), 1);
    harness.pass(Duration::from_secs(1));
    harness.wait(2);
    let id = harness.starts().pop().expect("another start");
    harness.handle_input(ActivationInput::Started(
        id.clone(),
        ([127, 0, 0, 1], 1).into(),
        "1".into(),
    ));
    harness.handle_input(ActivationInput::Ready(id.clone()));
    harness.pass(Duration::from_secs(11));
    harness.handle_input(ActivationInput::Exited {
        id,
        how: "exited with code 1".into(),
        is_success: false,
        log: Vec::new(),
    });
    assert_eq!(harness.activation.failures(), 0);
}

#[test]
fn an_early_crash_counts_once_whether_its_checks_or_its_exit_are_seen_first() {
    let (mut harness, id) = Harness::warm(|_| {});
    for _ in 0..3 {
        let refused = "connection refused".into();
        harness.handle_input(ActivationInput::Checked(id.clone(), Err(refused)));
    }
    assert_eq!(harness.activation.failures(), 1);
    assert!(harness.starts().is_empty(), "the replacement backs off");
    harness.handle_input(ActivationInput::Exited {
        id,
        how: "exited with code 3".into(),
        is_success: false,
        log: Vec::new(),
    });
    assert_eq!(harness.activation.failures(), 1);
}

#[test]
fn an_instance_that_never_passed_its_check_serves_as_unhealthy_until_it_does() {
    let mut harness = Harness::new(|c| c.health.policy = HealthPolicy::Report);
    harness.wait(1);
    let id = harness.starts().pop().expect("a start");
    let address = ([127, 0, 0, 1], 8000).into();
    harness.handle_input(ActivationInput::Started(id.clone(), address, String::new()));
    let is_failing = |harness: &Harness| harness.activation.instances[&id].is_failing();

    harness.handle_input(ActivationInput::ReadyButFailing(
        id.clone(),
        "no login".into(),
    ));
    assert_eq!(harness.activation.instances[&id].state, State::Ready);
    assert!(is_failing(&harness));

    harness.handle_input(ActivationInput::Checked(id.clone(), Ok(())));
    assert!(!is_failing(&harness));
}

#[test]
fn the_output_of_a_check_is_kept_beside_every_text() {
    let (mut harness, id) = Harness::warm(|_| {});
    let output = ProgramOutput::new(["hunter2"]);
    for _ in 0..3 {
        let reason = Reason::new("exited with code 1", output.clone());
        harness.handle_input(ActivationInput::Checked(id.clone(), Err(reason)));
    }

    let problem = harness.activation.problem().expect("a failed start");
    assert_eq!(problem.last_output(), output);
    assert!(!problem.reason.text.contains("hunter2"));
}

#[test]
fn a_failing_check_never_removes_the_last_instance_without_a_replacement() {
    let (mut harness, unhealthy) = Harness::warm(|c| c.max_instances = std::num::NonZeroU32::MIN);
    harness.pass(Duration::from_secs(11));
    for _ in 0..3 {
        harness.handle_input(ActivationInput::Checked(
            unhealthy.clone(),
            Err("GET / answered 500".into()),
        ));
    }
    let new = harness.starts().pop().expect("a replacement");
    assert!(
        harness
            .activation
            .endpoints()
            .try_acquire(0)
            .is_some_and(|endpoint| {
                endpoint.release(Mono(0));
                endpoint.instance == unhealthy
            })
    );
    harness.handle_input(ActivationInput::StartFailed {
        id: new,
        phase: Phase::Ready,
        reason: "500".into(),
        log: Vec::new(),
    });
    assert!(
        !harness.stops().contains(&unhealthy),
        "no replacement, so it stays"
    );
    harness.pass(Duration::from_secs(5));
    let new = harness.starts().pop().expect("another try");
    harness.up(&new);
    assert_eq!(harness.stops(), [unhealthy]);
}

#[test]
fn stuck_instance_does_not_block_its_replacement() {
    for (is_busy, waits) in [(false, 30), (true, 60)] {
        let (mut harness, stuck) =
            Harness::warm(|component| component.update_order = UpdateOrder::StopFirst);
        let endpoint = harness
            .activation
            .endpoints()
            .try_acquire(0)
            .expect("a permit");
        harness.pass(Duration::from_secs(20));
        let processor = Duration::from_secs(if is_busy { 15 } else { 0 });
        let usage = ResourceUsage {
            processor,
            memory: 0,
        };
        harness.handle_input(ActivationInput::UsageSampled(stuck.clone(), usage));
        assert!(!endpoint.is_given_up());
        for _ in 0..3 {
            harness.handle_input(ActivationInput::Checked(
                stuck.clone(),
                Err("no answer".into()),
            ));
        }
        assert!(endpoint.is_given_up() && endpoint.is_closed());
        harness.pass(Duration::from_secs(waits - 1));
        assert!(harness.stops().is_empty(), "it has a request");
        harness.pass(Duration::from_secs(2));
        assert_eq!(harness.stops(), std::slice::from_ref(&stuck));
        assert!(harness.starts().is_empty(), "never two at once");
        harness.handle_input(ActivationInput::Stopped(stuck, Ok(())));
        harness.wait(1);
        assert_eq!(harness.starts().len(), 1);
    }
}

#[test]
fn an_unhealthy_instance_gets_new_events_only_if_there_is_no_other() {
    let (harness, ids) = &mut harness_with_instances(2, |_| {});
    let fail = |harness: &mut Harness, id: &InstanceId| {
        for _ in 0..3 {
            harness.handle_input(ActivationInput::Checked(
                id.clone(),
                Err("no answer".into()),
            ));
        }
    };
    let used = |harness: &Harness| {
        let mut used = BTreeSet::new();
        for random in 0..20 {
            let endpoint = harness
                .activation
                .endpoints()
                .acquire_waiting(random, false)
                .expect("a permit");
            endpoint.release(Mono(0));
            used.insert(endpoint.instance.clone());
        }
        used
    };
    fail(harness, &ids[0]);
    assert_eq!(used(harness), [ids[1].clone()].into());
    fail(harness, &ids[1]);
    assert_eq!(used(harness), ids.iter().cloned().collect());
}

#[test]
fn a_failed_start_does_not_count_against_the_next_definition() {
    let failures: [fn(InstanceId) -> ActivationInput; 3] = [
        |id| ActivationInput::StartFailed {
            id,
            phase: Phase::Ready,
            reason: "it does not listen".into(),
            log: Vec::new(),
        },
        |id| ActivationInput::Exited {
            id,
            how: "exited with code 3".into(),
            is_success: false,
            log: Vec::new(),
        },
        |id| ActivationInput::Unhealthy(id, "its check cannot run".into()),
    ];

    for failure in failures {
        // The old start goes on if it is not yet this node's turn in the rollout.
        for keep_old in [false, true] {
            let mut harness = Harness::new(|_| {});
            harness.handle_input(ActivationInput::SetTarget(NodeTarget {
                count: 1,
                placed_total: 1,
                keep_old,
                ..NodeTarget::default()
            }));
            let old = harness.starts().pop().expect("a start");
            harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));

            harness.handle_input(failure(old));
            assert_eq!(harness.activation.problem(), None);
            assert_eq!(harness.activation.failures(), 0);
        }
    }
}

#[test]
fn an_early_crash_does_not_count_against_the_next_definition() {
    let (mut harness, old) = Harness::warm(|_| {});
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));

    harness.handle_input(ActivationInput::Exited {
        id: old,
        how: "exited with code 3".into(),
        is_success: false,
        log: Vec::new(),
    });
    assert_eq!(harness.activation.problem(), None);
    assert_eq!(harness.activation.failures(), 0);
}
