//! Tests that operator overrides take precedence over keep-alive heuristics.

use super::*;
use crate::model::orders::Orders;

/// Builds a `Define` input with new operator overrides.
fn ordered(world: &World, orders: Orders) -> Fact {
    let mut component = Component::clone(world.activation.component());
    component.orders = orders;
    let fingerprint = world.activation.fingerprint().to_owned();
    Fact::Define(Arc::new(component), fingerprint)
}

/// Reports full use of one CPU without a request.
fn busy(world: &mut World, id: &InstanceId) {
    let usage = Usage {
        processor: Duration::from_nanos(world.now.mono.0),
        memory: 1,
    };
    world.fact(Fact::Used(id.clone(), usage));
}

#[test]
fn a_stopped_component_ends_even_if_it_computes_and_nothing_starts_it_until_it_is_started() {
    let (mut world, id) = World::warm(|c| c.min_instances = 1);
    world.target(1, 1);
    busy(&mut world, &id);
    world.fact(ordered(&world, Orders::default().stop(true)));
    assert_eq!(world.stops(), std::slice::from_ref(&id));
    world.fact(Fact::Stopped(id, Ok(())));
    world.wait(7);
    let refusals = world.refusals();
    assert!(
        matches!(&refusals[..], [(7, Failure::Stopped(_))]),
        "{refusals:?}"
    );
    // The placement plan is updated shortly afterwards.
    world.pass(Duration::from_secs(5));
    assert_eq!((world.starts(), world.states()), (vec![], vec![]));
    world.fact(ordered(&world, Orders::default()));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn an_outdated_plan_starts_no_worker_that_was_scaled_to_0() {
    let (mut world, id) = World::warm(|c| (c.kind, c.min_instances) = (Kind::Worker, 1));
    let mut component = Component::clone(world.activation.component());
    (component.min_instances, component.orders) = (0, Orders::default().end(world.now.wall));
    let fingerprint = world.activation.fingerprint().to_owned();
    world.fact(Fact::Define(Arc::new(component), fingerprint));
    world.fact(Fact::Stopped(id, Ok(())));
    // As if its instance were moving here from another node.
    world.fact(Fact::SetTarget(NodeTarget {
        count: 1,
        placed_total: 1,
        serving_elsewhere: 1,
        ..NodeTarget::default()
    }));
    world.pass(Duration::from_secs(10));
    assert_eq!(world.starts(), []);
}

#[test]
fn requests_under_way_have_a_minute_and_a_hanging_one_keeps_nothing_alive() {
    let (mut world, id) = World::warm(|c| c.request_timeout = Duration::from_secs(900));
    let endpoint = world.activation.endpoints().try_acquire(0).expect("free");
    endpoint.hold_until(world.now.mono.after(Duration::from_secs(3600)));
    world.fact(ordered(&world, Orders::default().stop(true)));
    world.pass(Duration::from_secs(59));
    assert_eq!(world.stops(), []);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.stops(), [id]);
    assert!(endpoint.is_ended(), "a run that it had is not repeated");
}

#[test]
fn scaled_to_zero_what_runs_ends_and_only_an_event_starts_the_next_one() {
    let (mut world, id) = World::warm(|c| c.min_instances = 1);
    world.target(1, 1);
    busy(&mut world, &id);
    let mut component = Component::clone(world.activation.component());
    component.min_instances = 0;
    component.orders = component.orders.end(Wall(5));
    world.fact(Fact::Define(Arc::new(component), "v1".into()));
    assert_eq!(world.stops(), std::slice::from_ref(&id));
    world.fact(Fact::Stopped(id, Ok(())));
    // The placement plan still reflects the demand of the last 30 s.
    world.target(1, 0);
    world.pass(Duration::from_secs(30));
    assert_eq!(world.starts(), []);
    world.wait(7);
    let next = world.starts();
    assert_eq!(next.len(), 1);
    world.up(&next[0]);
    // Redelivering the same override has no effect.
    world.fact(ordered(&world, world.activation.component().orders));
    assert_eq!(world.states(), [InstanceState::Ready]);
}

#[test]
fn a_job_ends_at_once_whatever_revision_it_is_of_and_its_event_is_not_tried_again() {
    for removed in [true, false] {
        let (mut world, id) = World::warm(|c| {
            c.kind = Kind::Job;
            c.request_timeout = Duration::from_secs(365 * 24 * 3600);
        });
        let endpoint = world.activation.endpoints().try_acquire(0).expect("free");
        endpoint.take();
        let component = Arc::clone(world.activation.component());
        world.fact(Fact::Define(component, "v2".into()));
        world.pass(Duration::from_secs(1));
        // A node drain lets the job run to completion.
        world.fact(Fact::SetTarget(NodeTarget {
            draining: true,
            ..NodeTarget::default()
        }));
        assert_eq!(world.stops(), []);
        let endpoints = Arc::clone(world.activation.endpoints());
        let can_be_asked = || endpoints.find(&endpoint.instance).is_some();
        assert!(can_be_asked(), "somebody may wait for its result");
        world.fact(if removed {
            Fact::Remove
        } else {
            Fact::End(id.clone())
        });
        assert_eq!(world.stops(), std::slice::from_ref(&id));
        assert!(endpoint.is_ended() && can_be_asked(), "until it has ended");
        world.fact(Fact::Exited {
            id,
            how: "was killed".to_owned(),
            is_success: false,
            log: Vec::new(),
        });
        assert!(!can_be_asked());
        assert!(world.notes.iter().any(|note| note.contains("stopped: ")));
        assert!(!world.notes.iter().any(|note| note.contains("the job")));
    }
}

#[test]
fn one_instance_that_is_ended_gets_a_successor_only_if_a_minimum_wants_it() {
    for min in [0, 1] {
        let (mut world, id) = World::warm(|c| c.min_instances = min);
        world.target(1, min);
        world.fact(Fact::End(id.clone()));
        assert_eq!(world.stops(), std::slice::from_ref(&id));
        world.fact(Fact::Stopped(id, Ok(())));
        assert_eq!(world.starts().len(), min as usize);
    }
}

#[test]
fn an_instance_that_the_plan_still_wants_starts_when_the_pause_after_an_order_ends() {
    let (mut world, id) = World::warm(|_| {});
    world.target(1, 0);
    world.fact(Fact::End(id.clone()));
    world.fact(Fact::Stopped(id, Ok(())));
    world.pass(Duration::from_secs(59));
    assert_eq!(world.starts(), []);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.starts().len(), 1);
}
