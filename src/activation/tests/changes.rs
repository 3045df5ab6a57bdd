//! Tests for updating and removing a definition.

use super::*;

#[test]
fn update_starts_new_instance_before_stopping_old() {
    let (mut harness, old) = Harness::warm(|_| {});
    let held = harness
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    let new = harness.starts().pop().expect("a start");
    assert!(
        harness
            .activation
            .endpoints()
            .try_acquire(0)
            .is_some_and(|endpoint| endpoint.instance == old),
        "the old one serves on"
    );
    harness.up(&new);
    let endpoint = harness
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    assert_eq!(endpoint.instance, new);
    assert!(harness.stops().is_empty(), "it still holds two events");
    held.release(harness.now.mono);
    held.release(harness.now.mono);
    harness.handle_input(ActivationInput::PermitReleased);
    assert_eq!(harness.stops(), [old]);
}

#[test]
fn draining_requests_do_not_thaw_new_instance() {
    let (mut harness, _) = Harness::warm(|_| {});
    let held = harness
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    let soon = Duration::from_secs(2);
    harness.handle_input(ActivationInput::Define(
        component(|c| c.freeze_after = Some(soon)),
        "v2".into(),
    ));
    let new = harness.starts().pop().expect("a start");
    harness.up(&new);
    harness.pass(soon * 2);
    assert!(harness.freezes(), "{:?}", harness.out);
    harness.out.clear();
    harness.handle_input(ActivationInput::Frozen(new, Ok(())));
    harness.pass(soon);
    assert!(!harness.thaws(), "{:?}", harness.out);
    assert_eq!(held.in_flight(), 1);
}

#[test]
fn a_changed_definition_that_does_not_start_leaves_the_old_instance_serving() {
    let (mut harness, old) = Harness::warm(|_| {});
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    for _ in 0..5 {
        for id in harness.starts() {
            let reason = "no such image".to_owned();
            harness.handle_input(ActivationInput::StartFailed {
                id,
                phase: Phase::Pull,
                reason: reason.into(),
                log: Vec::new(),
            });
        }
        harness.pass(Duration::from_secs(3));
    }
    assert!(
        harness
            .activation
            .endpoints()
            .try_acquire(0)
            .is_some_and(|endpoint| endpoint.instance == old)
    );
    assert!(harness.activation.problem().is_some());
}

#[test]
fn with_stop_first_two_instances_never_run_at_once() {
    let (mut harness, old) = Harness::warm(|_| {});
    harness.handle_input(ActivationInput::Define(
        component(|c| c.update_order = UpdateOrder::StopFirst),
        "v2".into(),
    ));
    assert!(harness.starts().is_empty());
    assert_eq!(harness.stops(), std::slice::from_ref(&old));
    harness.wait(5);
    assert!(harness.starts().is_empty(), "the old one is not gone yet");
    harness.handle_input(ActivationInput::Stopped(old, Ok(())));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn removed_component_rejects_queued_events_and_cleans_up() {
    let (mut harness, id) = Harness::warm(|c| c.concurrency = Some(std::num::NonZeroU32::MIN));
    harness.handle_input(ActivationInput::Remove);
    assert_eq!(harness.stops(), std::slice::from_ref(&id));
    harness.wait(3);
    assert!(matches!(
        harness.rejections()[..],
        [(3, Failure::NoComponent(_))]
    ));
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert!(harness.activation.is_gone());
}

#[test]
fn old_instance_keeps_open_connections_while_new_clients_use_new_one() {
    let (mut harness, old) = Harness::warm(|_| {});
    let endpoints = Arc::clone(harness.activation.endpoints());
    let endpoint = endpoints.find(&old).expect("it is ready");
    assert!(endpoint.try_connect(10));
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    harness.target(1, 0);
    let new = harness.starts().pop().expect("a successor");
    harness.up(&new);
    assert_eq!(harness.states().len(), 2);
    assert!(harness.stops().is_empty() && !endpoint.try_connect(10));
    let granted = endpoints.try_acquire(0).expect("the new one is free");
    assert_eq!(granted.instance, new);
    let again = endpoints
        .find(&old)
        .filter(|endpoint| endpoint.try_acquire_sticky());
    again
        .expect("its page comes back")
        .release(harness.now.mono);
    endpoint.disconnect(harness.now.mono);
    harness.handle_input(ActivationInput::PermitReleased);
    assert_eq!(harness.stops(), std::slice::from_ref(&old));
    assert!(endpoints.find(&old).is_none());
}

#[test]
fn old_instances_go_one_by_one_as_new_ones_take_over() {
    let (mut harness, old) = harness_with_instances(3, |_| {});
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    let new = harness.starts();
    assert!(new.len() == 3 && harness.stops().is_empty());
    for (index, id) in new.iter().enumerate() {
        harness.up(id);
        let stopped = harness.stops();
        assert!(
            stopped.len() == 1 && old.contains(&stopped[0]),
            "{index}: {stopped:?}"
        );
    }
}

#[test]
fn idle_old_instance_stops_and_does_not_count_as_current() {
    let (mut harness, old) = harness_with_instances(1, |component| {
        component.idle_timeout = Some(Duration::from_secs(5))
    });
    harness.pass(Duration::from_secs(6));
    assert!(harness.stops().is_empty(), "it is wanted");
    harness.handle_input(ActivationInput::Define(
        component(|new| new.idle_timeout = Some(Duration::from_secs(5))),
        "v2".into(),
    ));
    assert_eq!(harness.starts().len(), 1);
    harness.target(0, 0);
    assert_eq!(harness.stops(), old);
}

#[test]
fn held_rollout_keeps_old_instances_and_starts_none() {
    let (mut harness, old) = harness_with_instances(2, |_| {});
    let target = NodeTarget {
        count: 2,
        placed_total: 4,
        keep_old: true,
        ..NodeTarget::default()
    };
    harness.handle_input(ActivationInput::SetTarget(target));
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    assert!(harness.starts().is_empty() && harness.stops().is_empty());
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        keep_old: false,
        ..target
    }));
    assert_eq!((harness.starts().len(), old.len()), (2, 2));
}

#[test]
fn new_definition_waits_for_updated_plan() {
    let (mut harness, _) = harness_with_instances(1, |_| {});
    let of = |fingerprint: &str| maelstrom_base::hash::hash64(fingerprint.as_bytes());
    let target = NodeTarget {
        count: 1,
        placed_total: 1,
        fingerprint_hash: of("v1"),
        ..NodeTarget::default()
    };
    harness.handle_input(ActivationInput::SetTarget(target));
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    assert!(harness.starts().is_empty() && harness.stops().is_empty());
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        fingerprint_hash: of("v2"),
        ..target
    }));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn exclusive_instance_never_starts_while_another_is_stopping() {
    let (mut harness, old) = Harness::warm(|c| c.update_order = UpdateOrder::StopFirst);
    let of = |fingerprint: &str| maelstrom_base::hash::hash64(fingerprint.as_bytes()).max(1);
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        count: 1,
        placed_total: 1,
        fingerprint_hash: of("v1"),
        ..NodeTarget::default()
    }));
    harness.handle_input(ActivationInput::Suspect(old.clone()));
    for _ in 0..3 {
        harness.handle_input(ActivationInput::Checked(
            old.clone(),
            Err("no answer".into()),
        ));
    }
    assert_eq!(
        harness.stops(),
        std::slice::from_ref(&old),
        "it is sick and goes"
    );
    harness.handle_input(ActivationInput::Define(
        component(|c| c.update_order = UpdateOrder::StopFirst),
        "v2".into(),
    ));
    assert!(harness.starts().is_empty(), "the old one is not gone yet");
    harness.handle_input(ActivationInput::Stopped(old, Ok(())));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn a_new_revision_is_compared_with_the_last_minute_of_the_old_one() {
    use maelstrom_observe::outliers::Outcome;
    let (mut harness, _) = Harness::warm(|c| c.freeze_after = None);
    let old = harness.activation.endpoints().meter("v1");
    (0..500).for_each(|_| old.record_outcome(Outcome::Failure));
    for _ in 0..7 {
        harness.pass(Duration::from_secs(10));
        harness.handle_input(ActivationInput::Tick);
    }
    (0..30).for_each(|_| old.record_outcome(Outcome::Success));
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    let new = harness.activation.endpoints().meter("v2");
    (0..5).for_each(|_| new.record_outcome(Outcome::Failure));
    let report = harness.activation.bake_report().expect("a report");
    assert_eq!((report.old.requests, report.old.failed), (30, 0));
    assert!(report.is_failing());
}

#[test]
fn replicas_that_share_a_volume_are_replaced_one_at_a_time() {
    let doc = serde_json::json!({"image": "a", "volumes": ["media:/media"], "min": 3});
    let replicas = |c: &mut Component| *c = Component::parse(&c.name, &doc).expect("valid");
    let (mut harness, _) = harness_with_instances(3, replicas);
    harness.handle_input(ActivationInput::Define(component(replicas), "v2".into()));
    for _ in 0..3 {
        assert!(harness.stops().is_empty());
        let [new] = <[_; 1]>::try_from(harness.starts()).expect("one start");
        harness.up(&new);
        let [old] = <[_; 1]>::try_from(harness.stops()).expect("one stop");
        harness.handle_input(ActivationInput::Stopped(old, Ok(())));
    }
    assert!(harness.starts().is_empty());
}

#[test]
fn a_hard_coded_port_limits_processes_but_not_containers_to_one_per_node() {
    for (workload, starts) in [("command", 0), ("image", 1)] {
        let doc = serde_json::json!({workload: "a"});
        let (mut harness, id) =
            Harness::warm(|c| *c = Component::parse(&c.name, &doc).expect("valid"));
        let detected = ([127, 0, 0, 1], 8000).into();
        harness.handle_input(ActivationInput::AddressChanged(id, detected));
        harness.target(2, 2);
        assert_eq!(harness.starts().len(), starts, "{workload}");
    }
}
