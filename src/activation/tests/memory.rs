//! Tests for insufficient memory.

use super::*;

#[test]
fn first_instance_needs_reservation_and_later_ones_observed_usage() {
    const MIB: u64 = 1 << 20;
    let mut world = Harness::new(|c| c.memory_reserve = 128 * MIB);
    world.free = 800 * MIB;
    world.wait(1);
    let first = world.starts().pop().expect("the first one");
    world.up(&first);
    for memory in [700, 330, 340].map(|mib| mib * MIB) {
        let processor = Duration::ZERO;
        world.handle_input(ActivationInput::UsageSampled(
            first.clone(),
            ResourceUsage { processor, memory },
        ));
    }
    world.target(6, 0);
    assert_eq!(world.starts().len(), 2, "330 MiB each, without the peak");
    assert!(
        world
            .activation
            .waits_for(world.now.mono)
            .is_some_and(|text| text.contains("330"))
    );
    world.handle_input(ActivationInput::Define(component(|_| {}), "v2".into()));
    assert!(
        !world.starts().is_empty(),
        "nothing is known of the new version"
    );
}

#[test]
fn old_instance_stops_first_without_memory_for_both() {
    let (mut world, old) = several(1, |c| c.memory_reserve = 100);
    world.free = 50;
    world.handle_input(ActivationInput::Define(
        component(|c| c.memory_reserve = 100),
        "v2".into(),
    ));
    assert!(world.starts().is_empty());
    assert_eq!(world.activation.missing_memory(), Some(100));
    world.handle_input(ActivationInput::InsufficientMemory {
        left: 50,
        capacity: 150,
    });
    assert_eq!(world.stops(), old);
    world.free = 150;
    world.handle_input(ActivationInput::Stopped(old[0].clone(), Ok(())));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn insufficient_memory_rejects_events_as_forwardable() {
    let mut world = Harness::new(|c| c.memory_reserve = 100);
    world.free = 50;
    world.wait(1);
    assert!(world.starts().is_empty() && world.rejections().is_empty());
    world.handle_input(ActivationInput::InsufficientMemory {
        left: 50,
        capacity: 50,
    });
    assert!(matches!(
        &world.rejections()[..],
        [(1, Failure::NoRoom { .. })]
    ));
}
