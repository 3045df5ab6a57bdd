//! Tests that operator overrides take precedence over keep-alive heuristics.

use super::*;
use crate::model::overrides::OperatorOverrides;

/// Builds a `Define` input with new operator overrides.
fn ordered(world: &Harness, overrides: OperatorOverrides) -> ActivationInput {
    let mut component = Component::clone(world.activation.component());
    component.overrides = overrides;
    let fingerprint = world.activation.fingerprint().to_owned();
    ActivationInput::Define(Arc::new(component), fingerprint)
}

/// Reports a usage sample in which the instance saturates one CPU while serving no request.
fn busy(world: &mut Harness, id: &InstanceId) {
    let usage = ResourceUsage {
        processor: Duration::from_nanos(world.now.mono.0),
        memory: 1,
    };
    world.handle_input(ActivationInput::UsageSampled(id.clone(), usage));
}

#[test]
fn stopped_component_terminates_despite_cpu_activity_and_stays_stopped() {
    let (mut world, id) = Harness::warm(|c| c.min_instances = 1);
    world.target(1, 1);
    busy(&mut world, &id);
    world.handle_input(ordered(&world, OperatorOverrides::default().stop(true)));
    assert_eq!(world.stops(), std::slice::from_ref(&id));
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    world.wait(7);
    let refusals = world.rejections();
    assert!(
        matches!(&refusals[..], [(7, Failure::Stopped(_))]),
        "{refusals:?}"
    );
    // No instance starts, even though the placement plan does not reflect the stop yet.
    world.pass(Duration::from_secs(5));
    assert_eq!((world.starts(), world.states()), (vec![], vec![]));
    world.handle_input(ordered(&world, OperatorOverrides::default()));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn an_outdated_plan_starts_no_worker_that_was_scaled_to_0() {
    let (mut world, id) = Harness::warm(|c| (c.kind, c.min_instances) = (Kind::Worker, 1));
    let mut component = Component::clone(world.activation.component());
    (component.min_instances, component.overrides) =
        (0, OperatorOverrides::default().end(world.now.wall));
    let fingerprint = world.activation.fingerprint().to_owned();
    world.handle_input(ActivationInput::Define(Arc::new(component), fingerprint));
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    // Set a target as if the component's instance were migrating here from another node.
    world.handle_input(ActivationInput::SetTarget(NodeTarget {
        count: 1,
        placed_total: 1,
        serving_elsewhere: 1,
        ..NodeTarget::default()
    }));
    world.pass(Duration::from_secs(10));
    assert_eq!(world.starts(), []);
}

#[test]
fn operator_stop_drains_for_at_most_a_minute() {
    let (mut world, id) = Harness::warm(|c| c.request_timeout = Duration::from_secs(900));
    let endpoint = world.activation.endpoints().try_acquire(0).expect("free");
    endpoint.hold_until(world.now.mono.after(Duration::from_secs(3600)));
    world.handle_input(ordered(&world, OperatorOverrides::default().stop(true)));
    world.pass(Duration::from_secs(59));
    assert_eq!(world.stops(), []);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.stops(), [id]);
    assert!(endpoint.is_ended(), "a run that it had is not repeated");
}

#[test]
fn scale_to_zero_terminates_instances_until_next_event() {
    let (mut world, id) = Harness::warm(|c| c.min_instances = 1);
    world.target(1, 1);
    busy(&mut world, &id);
    let mut component = Component::clone(world.activation.component());
    component.min_instances = 0;
    component.overrides = component.overrides.end(Wall(5));
    world.handle_input(ActivationInput::Define(Arc::new(component), "v1".into()));
    assert_eq!(world.stops(), std::slice::from_ref(&id));
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    // The placement plan still reflects the demand of the last 30 s.
    world.target(1, 0);
    world.pass(Duration::from_secs(30));
    assert_eq!(world.starts(), []);
    world.wait(7);
    let next = world.starts();
    assert_eq!(next.len(), 1);
    world.up(&next[0]);
    // Redelivering the same override has no effect.
    world.handle_input(ordered(&world, world.activation.component().overrides));
    assert_eq!(world.states(), [InstanceState::Ready]);
}

#[test]
fn terminated_job_of_any_revision_stops_immediately_without_retry() {
    for removed in [true, false] {
        let (mut world, id) = Harness::warm(|c| {
            c.kind = Kind::Job;
            c.request_timeout = Duration::from_secs(365 * 24 * 3600);
        });
        let endpoint = world.activation.endpoints().try_acquire(0).expect("free");
        endpoint.take();
        let component = Arc::clone(world.activation.component());
        world.handle_input(ActivationInput::Define(component, "v2".into()));
        world.pass(Duration::from_secs(1));
        // A node drain lets the job run to completion.
        world.handle_input(ActivationInput::SetTarget(NodeTarget {
            draining: true,
            ..NodeTarget::default()
        }));
        assert_eq!(world.stops(), []);
        let endpoints = Arc::clone(world.activation.endpoints());
        let can_be_asked = || endpoints.find(&endpoint.instance).is_some();
        assert!(can_be_asked(), "somebody may wait for its result");
        world.handle_input(if removed {
            ActivationInput::Remove
        } else {
            ActivationInput::Terminate(id.clone())
        });
        assert_eq!(world.stops(), std::slice::from_ref(&id));
        assert!(endpoint.is_ended() && can_be_asked(), "until it has ended");
        world.handle_input(ActivationInput::Exited {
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
fn terminated_instance_is_replaced_only_to_meet_minimum() {
    for min in [0, 1] {
        let (mut world, id) = Harness::warm(|c| c.min_instances = min);
        world.target(1, min);
        world.handle_input(ActivationInput::Terminate(id.clone()));
        assert_eq!(world.stops(), std::slice::from_ref(&id));
        world.handle_input(ActivationInput::Stopped(id, Ok(())));
        assert_eq!(world.starts().len(), min as usize);
    }
}

#[test]
fn planned_instance_starts_after_operator_stop_cooldown() {
    let (mut world, id) = Harness::warm(|_| {});
    world.target(1, 0);
    world.handle_input(ActivationInput::Terminate(id.clone()));
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    world.pass(Duration::from_secs(59));
    assert_eq!(world.starts(), []);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.starts().len(), 1);
}
