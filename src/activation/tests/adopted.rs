//! Tests for jobs and for instances adopted from a previous daemon.

use super::*;

#[test]
fn an_adopted_instance_answers_instead_of_a_new_one() {
    let mut world = World::new(|_| {});
    let name: ComponentName = "api".parse().expect("a name");
    let id = InstanceId::new(&name, 9);
    let address = ([127, 0, 0, 1], 5).into();
    world.fact(Fact::Found {
        id: id.clone(),
        fingerprint: "v1".into(),
        address,
        handle: "77".into(),
        frozen: false,
        used_until: Mono(0),
    });
    world.wait(1);
    assert!(world.starts().is_empty());
    world.fact(Fact::Ready(id.clone()));
    assert_eq!(
        world
            .grants()
            .pop()
            .map(|(_, endpoint)| endpoint.instance.clone()),
        Some(id)
    );
}

#[test]
fn a_node_to_which_all_events_for_a_job_come_soon_takes_the_share_of_the_others() {
    let mut world = World::new(|component| {
        component.kind = Kind::Job;
        component.concurrency = std::num::NonZeroU32::MIN;
    });
    world.fact(Fact::SetTarget(NodeTarget {
        count: 1,
        placed_total: 4,
        ..NodeTarget::default()
    }));
    (0..9).for_each(|ticket| world.wait(ticket));
    assert_eq!(world.starts().len(), 1);
    world.now.mono = world.now.mono.after(Duration::from_secs(1));
    world.fact(Fact::Tick);
    world.fact(Fact::Tick);
    assert_eq!(world.starts().len(), 3);
}

#[test]
fn one_event_for_a_job_starts_one_instance_even_if_the_plan_still_counts_an_ended_one() {
    let mut world = World::new(|component| {
        component.kind = Kind::Job;
        component.concurrency = std::num::NonZeroU32::MIN;
    });
    world.fact(Fact::SetTarget(NodeTarget {
        count: 2,
        placed_total: 2,
        ..NodeTarget::default()
    }));
    world.wait(1);
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn an_adopted_job_gets_an_event_only_if_it_says_that_it_has_none() {
    let mut world = World::new(|component| {
        component.kind = Kind::Job;
        component.max_instances = std::num::NonZeroU32::MIN;
    });
    let name: ComponentName = "api".parse().expect("a name");
    let id = InstanceId::new(&name, 9);
    world.fact(Fact::Found {
        id: id.clone(),
        fingerprint: "v1".into(),
        address: ([127, 0, 0, 1], 5).into(),
        handle: "77".into(),
        frozen: false,
        used_until: Mono(0),
    });
    world.wait(1);
    assert!(world.starts().is_empty() && world.grants().is_empty());
    world.fact(Fact::Ready(id.clone()));
    let granted = world.grants().pop();
    assert_eq!(
        granted.map(|(_, endpoint)| endpoint.instance.clone()),
        Some(id)
    );
}

#[test]
fn an_adopted_job_without_an_event_is_stopped_if_its_definition_is_old() {
    let mut world = World::new(|component| component.kind = Kind::Job);
    let id = InstanceId::new(&"api".parse().expect("a name"), 9);
    world.fact(Fact::Found {
        id: id.clone(),
        fingerprint: "v0".into(),
        address: ([127, 0, 0, 1], 5).into(),
        handle: "77".into(),
        frozen: false,
        used_until: Mono(0),
    });
    assert!(world.stops().is_empty(), "it may have one");
    world.fact(Fact::Ready(id.clone()));
    assert_eq!(world.stops(), [id]);
}
