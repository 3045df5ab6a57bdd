//! Tests for session affinity.

use super::*;

/// Sets up two idle instances, the second one frozen.
fn one_frozen_of_two() -> (Harness, [InstanceId; 2]) {
    let (mut harness, ids) = harness_with_instances(2, |_| {});
    let [first, second] = ids.try_into().expect("two");
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        count: 2,
        warm: 1,
        placed_total: 2,
        ..NodeTarget::default()
    }));
    harness.pass(Duration::from_secs(31));
    let frozen = |effect: &Effect| match effect {
        Effect::Freeze(id) => Some(id.clone()),
        _ => None,
    };
    let id = harness.out.iter().find_map(frozen).expect("one is frozen");
    harness.handle_input(ActivationInput::Frozen(id.clone(), Ok(())));
    harness.out.clear();
    let other = if id == first { second } else { first };
    (harness, [other, id])
}

#[test]
fn sticky_client_returns_to_frozen_instance_despite_free_one() {
    let (mut harness, [_, frozen]) = one_frozen_of_two();
    harness.wait_for(1, &frozen);
    assert!(harness.grants().is_empty());
    harness.handle_input(ActivationInput::Thawed(frozen.clone(), Ok(())));
    let grants = harness.grants();
    assert_eq!(grants[0].1.instance, frozen);
    harness.wait_for(2, &"api-gone0000".parse().expect("an id"));
    assert_eq!(harness.forwards(), [2], "its instance is gone");
}

#[test]
fn a_client_whose_instance_is_full_takes_another_one_after_ten_seconds() {
    let (mut harness, ids) = harness_with_instances(2, |_| {});
    let full = harness
        .activation
        .endpoints()
        .find(&ids[0])
        .expect("it is ready");
    while full.try_acquire() {}
    harness.wait_for(1, &ids[0]);
    harness.pass(Duration::from_secs(9));
    assert!(harness.grants().is_empty());
    harness.pass(Duration::from_secs(2));
    let grants = harness.grants();
    assert_eq!((grants[0].0, &grants[0].1.instance), (1, &ids[1]));
}

#[test]
fn surplus_instance_retires_until_last_connection_closes() {
    let (mut harness, ids) = harness_with_instances(2, |_| {});
    let endpoints = Arc::clone(harness.activation.endpoints());
    for id in &ids {
        let endpoint = endpoints.find(id).expect("it is ready");
        assert!(endpoint.try_connect(10));
    }
    harness.target(1, 0);
    assert!(harness.stops().is_empty());
    let live = endpoints.live();
    let retiring: Vec<_> = live
        .iter()
        .filter(|endpoint| endpoint.is_retiring())
        .collect();
    assert_eq!(retiring.len(), 1);
    assert!(!retiring[0].try_acquire() && retiring[0].try_acquire_sticky());
    retiring[0].release(harness.now.mono);
    retiring[0].disconnect(harness.now.mono);
    harness.handle_input(ActivationInput::PermitReleased);
    assert_eq!(harness.stops(), [retiring[0].instance.clone()]);
}

#[test]
fn surplus_instance_finishes_a_long_upload_unless_a_release_waits() {
    let (mut harness, ids) = harness_with_instances(2, |_| {});
    let endpoints = Arc::clone(harness.activation.endpoints());
    for id in &ids {
        assert!(endpoints.find(id).expect("it is ready").try_acquire());
    }
    harness.target(1, 1);
    harness.pass(Duration::from_secs(3600));
    assert_eq!(harness.stops(), []);

    let component = Arc::clone(harness.activation.component());
    harness.handle_input(ActivationInput::Define(component, "next".to_owned()));
    harness.pass(Duration::from_secs(600));
    assert_eq!(harness.stops().len(), 1);
}
