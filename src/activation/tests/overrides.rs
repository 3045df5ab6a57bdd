//! Tests that operator overrides take precedence over keep-alive heuristics.

use maelstrom_model::overrides::OperatorOverrides;

use super::*;

/// Builds a `Define` input with new operator overrides.
fn define_with_overrides(harness: &Harness, overrides: OperatorOverrides) -> ActivationInput {
    let mut component = Component::clone(harness.activation.component());
    component.overrides = overrides;
    let fingerprint = harness.activation.fingerprint().to_owned();
    ActivationInput::Define(Arc::new(component), fingerprint)
}

/// Reports a usage sample in which the instance saturates one CPU while serving no request.
fn busy(harness: &mut Harness, id: &InstanceId) {
    let usage = ResourceUsage {
        processor: Duration::from_nanos(harness.now.mono.0),
        memory: 1,
    };
    harness.handle_input(ActivationInput::UsageSampled(id.clone(), usage));
}

#[test]
fn stopped_component_terminates_despite_cpu_activity_and_stays_stopped() {
    let (mut harness, id) = Harness::warm(|c| c.min_instances = 1);
    harness.target(1, 1);
    busy(&mut harness, &id);
    harness.handle_input(define_with_overrides(
        &harness,
        OperatorOverrides::default().stop(true),
    ));
    assert_eq!(harness.stops(), std::slice::from_ref(&id));
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    harness.wait(7);
    let rejections = harness.rejections();
    assert!(
        matches!(&rejections[..], [(7, Failure::Stopped(_))]),
        "{rejections:?}"
    );
    // No instance starts, even though the placement plan does not reflect the stop yet.
    harness.pass(Duration::from_secs(5));
    assert_eq!((harness.starts(), harness.states()), (vec![], vec![]));
    harness.handle_input(define_with_overrides(
        &harness,
        OperatorOverrides::default(),
    ));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn an_outdated_plan_starts_no_worker_that_was_scaled_to_0() {
    let (mut harness, id) = Harness::warm(|c| (c.kind, c.min_instances) = (Kind::Worker, 1));
    let mut component = Component::clone(harness.activation.component());
    component.min_instances = 0;
    component.overrides = OperatorOverrides::default().end(harness.now.wall);
    let fingerprint = harness.activation.fingerprint().to_owned();
    harness.handle_input(ActivationInput::Define(Arc::new(component), fingerprint));
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    // Set a target as if the component's instance were migrating here from another node.
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        count: 1,
        placed_total: 1,
        serving_elsewhere: 1,
        ..NodeTarget::default()
    }));
    harness.pass(Duration::from_secs(10));
    assert_eq!(harness.starts(), []);
}

#[test]
fn operator_stop_drains_for_at_most_a_minute() {
    let (mut harness, id) = Harness::warm(|c| c.request_timeout = Duration::from_secs(900));
    let endpoint = harness.activation.endpoints().try_acquire(0).expect("free");
    endpoint.hold_until(harness.now.mono.after(Duration::from_secs(3600)));
    harness.handle_input(define_with_overrides(
        &harness,
        OperatorOverrides::default().stop(true),
    ));
    harness.pass(Duration::from_secs(59));
    assert_eq!(harness.stops(), []);
    harness.pass(Duration::from_secs(2));
    assert_eq!(harness.stops(), [id]);
    assert!(endpoint.is_ended(), "a run that it had is not repeated");
}

#[test]
fn scale_to_zero_terminates_instances_until_next_event() {
    let (mut harness, id) = Harness::warm(|c| c.min_instances = 1);
    harness.target(1, 1);
    busy(&mut harness, &id);
    let mut component = Component::clone(harness.activation.component());
    component.min_instances = 0;
    component.overrides = component.overrides.end(Wall(5));
    harness.handle_input(ActivationInput::Define(Arc::new(component), "v1".into()));
    assert_eq!(harness.stops(), std::slice::from_ref(&id));
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    // The placement plan still reflects the demand of the last 30 s.
    harness.target(1, 0);
    harness.pass(Duration::from_secs(30));
    assert_eq!(harness.starts(), []);
    harness.wait(7);
    let next = harness.starts();
    assert_eq!(next.len(), 1);
    harness.up(&next[0]);
    // Redelivering the same override has no effect.
    harness.handle_input(define_with_overrides(
        &harness,
        harness.activation.component().overrides,
    ));
    assert_eq!(harness.states(), [InstanceState::Ready]);
}

#[test]
fn terminated_job_of_any_revision_stops_immediately_without_retry() {
    for removed in [true, false] {
        let (mut harness, id) = Harness::warm(|c| {
            c.kind = Kind::Job;
            c.request_timeout = Duration::from_secs(365 * 24 * 3600);
        });
        let endpoint = harness.activation.endpoints().try_acquire(0).expect("free");
        endpoint.take();
        let component = Arc::clone(harness.activation.component());
        harness.handle_input(ActivationInput::Define(component, "v2".into()));
        harness.pass(Duration::from_secs(1));
        // A node drain lets the job run to completion.
        harness.handle_input(ActivationInput::SetTarget(NodeTarget {
            draining: true,
            ..NodeTarget::default()
        }));
        assert_eq!(harness.stops(), []);
        let endpoints = Arc::clone(harness.activation.endpoints());
        let can_be_asked = || endpoints.find(&endpoint.instance).is_some();
        assert!(can_be_asked(), "somebody may wait for its result");
        harness.handle_input(if removed {
            ActivationInput::Remove
        } else {
            ActivationInput::Terminate(id.clone())
        });
        assert_eq!(harness.stops(), std::slice::from_ref(&id));
        assert!(endpoint.is_ended() && can_be_asked(), "until it has ended");
        harness.handle_input(ActivationInput::Exited {
            id,
            how: "was killed".to_owned(),
            is_success: false,
            log: Vec::new(),
        });
        assert!(!can_be_asked());
        assert!(harness.notes.iter().any(|note| note.contains("stopped: ")));
        assert!(!harness.notes.iter().any(|note| note.contains("the job")));
    }
}

#[test]
fn terminated_instance_is_replaced_only_to_meet_minimum() {
    for min in [0, 1] {
        let (mut harness, id) = Harness::warm(|c| c.min_instances = min);
        harness.target(1, min);
        harness.handle_input(ActivationInput::Terminate(id.clone()));
        assert_eq!(harness.stops(), std::slice::from_ref(&id));
        harness.handle_input(ActivationInput::Stopped(id, Ok(())));
        assert_eq!(harness.starts().len(), min as usize);
    }
}

#[test]
fn planned_instance_starts_after_operator_stop_cooldown() {
    let (mut harness, id) = Harness::warm(|_| {});
    harness.target(1, 0);
    harness.handle_input(ActivationInput::Terminate(id.clone()));
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    harness.pass(Duration::from_secs(59));
    assert_eq!(harness.starts(), []);
    harness.pass(Duration::from_secs(2));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn restore_resets_the_start_backoff() {
    let mut harness = Harness::new(|c| c.min_instances = 1);
    harness.target(1, 1);
    let id = harness.starts().pop().expect("a start");
    harness.handle_input(ActivationInput::StartFailed {
        id,
        phase: Phase::Start,
        reason: "volume data is missing".into(),
        log: Vec::new(),
    });
    assert!(harness.starts().is_empty());
    harness.handle_input(ActivationInput::ResetBackoff);
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn completed_instance_is_not_replaced_until_the_component_is_started() {
    let (mut harness, id) = Harness::warm(|c| c.min_instances = 1);
    harness.target(1, 1);
    harness.handle_input(ActivationInput::Completed(id));
    harness.pass(Duration::from_secs(2));
    assert!(harness.activation.problem().is_none());
    let completed = OperatorOverrides {
        completed: 1,
        ..OperatorOverrides::default().stop(true)
    };
    harness.handle_input(define_with_overrides(&harness, completed));
    assert_eq!((harness.starts(), harness.states()), (vec![], vec![]));
    harness.handle_input(define_with_overrides(
        &harness,
        OperatorOverrides::default(),
    ));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn a_component_that_stops_sleeping_starts_whether_its_plan_or_its_definition_comes_first() {
    let define = |more: serde_json::Value| {
        let mut doc = serde_json::json!({"image": "app", "min": 1});
        maelstrom_model::component::merge(&mut doc, &more);
        let component = Component::parse(&"shop-web".parse().expect("a name"), &doc);
        ActivationInput::Define(Arc::new(component.expect("valid")), "v".to_owned())
    };

    for is_planned_first in [false, true] {
        let mut harness = Harness::new(|_| {});
        let sleep = serde_json::json!({"project": "shop", "sleep_after": "1m"});
        harness.handle_input(define(sleep));
        harness.handle_input(ActivationInput::SetGate(GateState {
            order: GateOrder::Stop,
            failure: None,
        }));

        if is_planned_first {
            harness.target(1, 1);
        }
        harness.handle_input(define(serde_json::json!({})));
        if !is_planned_first {
            harness.target(1, 1);
        }
        assert_eq!(harness.starts().len(), 1, "{is_planned_first}");
    }
}
