//! Tests for updating and removing a definition.

use super::*;

#[test]
fn update_starts_new_instance_before_stopping_old() {
    let (mut world, old) = Harness::warm(|_| {});
    let held = world
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    let new = world.starts().pop().expect("a start");
    assert!(
        world
            .activation
            .endpoints()
            .try_acquire(0)
            .is_some_and(|endpoint| endpoint.instance == old),
        "the old one serves on"
    );
    world.up(&new);
    let endpoint = world
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    assert_eq!(endpoint.instance, new);
    assert!(world.stops().is_empty(), "it still holds two events");
    held.release(world.now.mono);
    held.release(world.now.mono);
    world.handle_input(ActivationInput::PermitReleased);
    assert_eq!(world.stops(), [old]);
}

#[test]
fn draining_requests_do_not_thaw_new_instance() {
    let (mut world, _) = Harness::warm(|_| {});
    let held = world
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    let soon = Duration::from_secs(2);
    world.handle_input(ActivationInput::Define(
        component(|c| c.freeze_after = Some(soon)),
        "v2".into(),
    ));
    let new = world.starts().pop().expect("a start");
    world.up(&new);
    world.pass(soon * 2);
    assert!(world.freezes(), "{:?}", world.out);
    world.out.clear();
    world.handle_input(ActivationInput::Frozen(new, Ok(())));
    world.pass(soon);
    assert!(!world.thaws(), "{:?}", world.out);
    assert_eq!(held.in_flight(), 1);
}

#[test]
fn a_changed_definition_that_does_not_start_leaves_the_old_instance_serving() {
    let (mut world, old) = Harness::warm(|_| {});
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    for _ in 0..5 {
        for id in world.starts() {
            let reason = "no such image".to_owned();
            world.handle_input(ActivationInput::StartFailed {
                id,
                phase: Phase::Pull,
                reason,
                log: Vec::new(),
            });
        }
        world.pass(Duration::from_secs(3));
    }
    assert!(
        world
            .activation
            .endpoints()
            .try_acquire(0)
            .is_some_and(|endpoint| endpoint.instance == old)
    );
    assert!(world.activation.problem().is_some());
}

#[test]
fn with_stop_first_two_instances_never_run_at_once() {
    let (mut world, old) = Harness::warm(|_| {});
    world.handle_input(ActivationInput::Define(
        component(|c| c.restart_order = RestartOrder::StopFirst),
        "v2".into(),
    ));
    assert!(world.starts().is_empty());
    assert_eq!(world.stops(), std::slice::from_ref(&old));
    world.wait(5);
    assert!(world.starts().is_empty(), "the old one is not gone yet");
    world.handle_input(ActivationInput::Stopped(old, Ok(())));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn removed_component_rejects_queued_events_and_cleans_up() {
    let (mut world, id) = Harness::warm(|c| c.concurrency = std::num::NonZeroU32::MIN);
    world.handle_input(ActivationInput::Remove);
    assert_eq!(world.stops(), std::slice::from_ref(&id));
    world.wait(3);
    assert!(matches!(
        world.rejections()[..],
        [(3, Failure::NoComponent(_))]
    ));
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert!(world.activation.is_gone());
}

#[test]
fn old_instance_keeps_open_connections_while_new_clients_use_new_one() {
    let (mut world, old) = Harness::warm(|_| {});
    let endpoints = Arc::clone(world.activation.endpoints());
    let endpoint = endpoints.find(&old).expect("it is ready");
    assert!(endpoint.try_connect(10));
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    world.target(1, 0);
    let new = world.starts().pop().expect("a successor");
    world.up(&new);
    assert_eq!(world.states().len(), 2);
    assert!(world.stops().is_empty() && !endpoint.try_connect(10));
    let granted = endpoints.try_acquire(0).expect("the new one is free");
    assert_eq!(granted.instance, new);
    let again = endpoints.find(&old).filter(|one| one.try_acquire_sticky());
    again.expect("its page comes back").release(world.now.mono);
    endpoint.disconnect(world.now.mono);
    world.handle_input(ActivationInput::PermitReleased);
    assert_eq!(world.stops(), std::slice::from_ref(&old));
    assert!(endpoints.find(&old).is_none());
}

#[test]
fn old_instances_go_one_by_one_as_new_ones_take_over() {
    let (mut world, old) = several(3, |_| {});
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    let new = world.starts();
    assert!(new.len() == 3 && world.stops().is_empty());
    for (index, id) in new.iter().enumerate() {
        world.up(id);
        let stopped = world.stops();
        assert!(
            stopped.len() == 1 && old.contains(&stopped[0]),
            "{index}: {stopped:?}"
        );
    }
}

#[test]
fn idle_old_instance_stops_and_does_not_count_as_current() {
    let (mut world, old) = several(1, |component| {
        component.idle_timeout = Duration::from_secs(5)
    });
    world.pass(Duration::from_secs(6));
    assert!(world.stops().is_empty(), "it is wanted");
    world.handle_input(ActivationInput::Define(
        component(|new| new.idle_timeout = Duration::from_secs(5)),
        "v2".into(),
    ));
    assert_eq!(world.starts().len(), 1);
    world.target(0, 0);
    assert_eq!(world.stops(), old);
}

#[test]
fn held_rollout_keeps_old_instances_and_starts_none() {
    let (mut world, old) = several(2, |_| {});
    let target = NodeTarget {
        count: 2,
        placed_total: 4,
        keep_old: true,
        ..NodeTarget::default()
    };
    world.handle_input(ActivationInput::SetTarget(target));
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    assert!(world.starts().is_empty() && world.stops().is_empty());
    world.handle_input(ActivationInput::SetTarget(NodeTarget {
        keep_old: false,
        ..target
    }));
    assert_eq!((world.starts().len(), old.len()), (2, 2));
}

#[test]
fn new_definition_waits_for_updated_plan() {
    let (mut world, _) = several(1, |_| {});
    let of = |fingerprint: &str| crate::base::hash::hash64(fingerprint.as_bytes());
    let target = NodeTarget {
        count: 1,
        placed_total: 1,
        fingerprint_hash: of("v1"),
        ..NodeTarget::default()
    };
    world.handle_input(ActivationInput::SetTarget(target));
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    assert!(world.starts().is_empty() && world.stops().is_empty());
    world.handle_input(ActivationInput::SetTarget(NodeTarget {
        fingerprint_hash: of("v2"),
        ..target
    }));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn exclusive_instance_never_starts_while_another_is_stopping() {
    let (mut world, old) = Harness::warm(|c| c.restart_order = RestartOrder::StopFirst);
    let of = |fingerprint: &str| crate::base::hash::hash64(fingerprint.as_bytes()).max(1);
    world.handle_input(ActivationInput::SetTarget(NodeTarget {
        count: 1,
        placed_total: 1,
        fingerprint_hash: of("v1"),
        ..NodeTarget::default()
    }));
    world.handle_input(ActivationInput::Suspect(old.clone()));
    for _ in 0..3 {
        world.handle_input(ActivationInput::Checked(
            old.clone(),
            Err(EffectError("no answer".into())),
        ));
    }
    assert_eq!(
        world.stops(),
        std::slice::from_ref(&old),
        "it is sick and goes"
    );
    world.handle_input(ActivationInput::Define(
        component(|c| c.restart_order = RestartOrder::StopFirst),
        "v2".into(),
    ));
    assert!(world.starts().is_empty(), "the old one is not gone yet");
    world.handle_input(ActivationInput::Stopped(old, Ok(())));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn an_old_instance_becomes_the_standby_unless_it_is_frozen() {
    for is_frozen in [false, true] {
        let (mut world, old) = Harness::warm(|_| {});
        world
            .activation
            .endpoints()
            .meter("v1")
            .record_client_traffic();
        if is_frozen {
            world.pass(Duration::from_secs(31));
            assert!(world.freezes());
        }
        world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
        world.wait(1);
        let new = world.starts().pop().expect("a start");
        world.up(&new);
        assert_eq!(
            world.activation.trial.is_standby(&old),
            !is_frozen,
            "{:?}",
            world.notes
        );
    }
}
