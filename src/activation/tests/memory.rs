//! Tests for insufficient memory.

use super::*;

#[test]
fn first_instance_needs_reservation_and_later_ones_observed_usage() {
    const MIB: u64 = 1 << 20;
    let mut harness = Harness::new(|c| c.memory_reserve = 128 * MIB);
    harness.free = 800 * MIB;
    harness.wait(1);
    let first = harness.starts().pop().expect("the first one");
    harness.up(&first);
    for memory in [700, 330, 340].map(|mib| mib * MIB) {
        let processor = Duration::ZERO;
        harness.handle_input(ActivationInput::UsageSampled(
            first.clone(),
            ResourceUsage { processor, memory },
        ));
    }
    harness.target(6, 0);
    assert_eq!(harness.starts().len(), 2, "330 MiB each, without the peak");
    assert!(
        harness
            .activation
            .waits_for(harness.now.mono)
            .is_some_and(|text| text.contains("330"))
    );
    harness.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    assert!(
        !harness.starts().is_empty(),
        "nothing is known of the new version"
    );
}

#[test]
fn old_instance_stops_first_without_memory_for_both() {
    let (mut harness, old) = harness_with_instances(1, |c| c.memory_reserve = 100);
    harness.free = 50;
    harness.handle_input(ActivationInput::Define(
        component(|c| c.memory_reserve = 100),
        "v2".into(),
    ));
    assert!(harness.starts().is_empty());
    assert_eq!(harness.activation.missing_memory(), Some(100));
    harness.handle_input(ActivationInput::InsufficientMemory {
        left: 50,
        capacity: 150,
    });
    assert_eq!(harness.stops(), old);
    harness.free = 150;
    harness.handle_input(ActivationInput::Stopped(old[0].clone(), Ok(())));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn insufficient_memory_rejects_events_as_forwardable() {
    let mut harness = Harness::new(|c| c.memory_reserve = 100);
    harness.free = 50;
    harness.wait(1);
    assert!(harness.starts().is_empty() && harness.rejections().is_empty());
    harness.handle_input(ActivationInput::InsufficientMemory {
        left: 50,
        capacity: 50,
    });
    assert!(matches!(
        &harness.rejections()[..],
        [(1, Failure::NoRoom { .. })]
    ));
}

#[test]
fn events_of_a_bound_component_wait_for_memory_until_their_deadline() {
    let mut harness = Harness::new(|c| {
        let home = serde_json::json!({"node": maelstrom_base::id::NodeId(7), "name": "n7"});
        c.home = Some(Arc::new(serde_json::from_value(home).expect("a home")));
        c.memory_reserve = 100;
    });
    harness.free = 50;
    harness.wait(1);
    harness.handle_input(ActivationInput::InsufficientMemory {
        left: 50,
        capacity: 150,
    });
    assert!(harness.rejections().is_empty());

    harness.pass(Duration::from_secs(30));
    harness.wait(2);
    harness.pass(Duration::from_secs(31));
    assert!(matches!(
        &harness.rejections()[..],
        [(1, Failure::NoRoom { .. })]
    ));

    harness.free = 150;
    harness.handle_input(ActivationInput::Tick);
    let id = harness.starts().pop().expect("a start");
    harness.up(&id);
    assert!(matches!(&harness.grants()[..], [(2, _)]));
}
