//! Tests for insufficient memory.

use super::*;

#[test]
fn further_instances_need_the_memory_that_the_others_use_and_the_first_only_what_it_reserves() {
    const MIB: u64 = 1 << 20;
    let mut world = World::new(|c| c.memory_reserve = 128 * MIB);
    world.free = 800 * MIB;
    world.wait(1);
    let first = world.starts().pop().expect("the first one");
    world.up(&first);
    for memory in [700, 330, 340].map(|mib| mib * MIB) {
        let processor = Duration::ZERO;
        world.fact(Fact::Used(first.clone(), Usage { processor, memory }));
    }
    world.target(6, 0);
    assert_eq!(world.starts().len(), 2, "330 MiB each, without the peak");
    assert!(
        world
            .activation
            .waits_for(world.now.mono)
            .is_some_and(|text| text.contains("330"))
    );
    world.fact(Fact::Define(component(|_| {}), "v2".into()));
    assert!(
        !world.starts().is_empty(),
        "nothing is known of the new version"
    );
}

#[test]
fn without_memory_for_both_an_old_instance_makes_room_for_its_successor() {
    let (mut world, old) = several(1, |c| c.memory_reserve = 100);
    world.free = 50;
    world.fact(Fact::Define(
        component(|c| c.memory_reserve = 100),
        "v2".into(),
    ));
    assert!(world.starts().is_empty());
    assert_eq!(world.activation.missing_memory(), Some(100));
    world.fact(Fact::NoRoom {
        left: 50,
        capacity: 150,
    });
    assert_eq!(world.stops(), old);
    world.free = 150;
    world.fact(Fact::Stopped(old[0].clone(), Ok(())));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn events_for_which_there_is_no_memory_are_refused_and_may_be_forwarded() {
    let mut world = World::new(|c| c.memory_reserve = 100);
    world.free = 50;
    world.wait(1);
    assert!(world.starts().is_empty() && world.refusals().is_empty());
    world.fact(Fact::NoRoom {
        left: 50,
        capacity: 50,
    });
    assert!(matches!(
        &world.refusals()[..],
        [(1, Failure::NoRoom { .. })]
    ));
}
