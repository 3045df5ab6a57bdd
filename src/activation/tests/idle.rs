//! Tests for freezing, thawing and stopping idle instances.

use super::*;

#[test]
fn an_unused_instance_freezes_then_stops() {
    let (mut harness, id) = Harness::warm(|_| {});
    harness.pass(Duration::from_secs(29));
    assert_eq!(harness.states(), [InstanceState::Ready]);
    harness.handle_input(ActivationInput::Checked(id.clone(), Ok(())));
    harness.pass(Duration::from_secs(2));
    assert!(harness.freezes(), "{:?}", harness.out);
    assert!(
        harness.activation.endpoints().try_acquire(0).is_none(),
        "closed before it freezes"
    );
    harness.handle_input(ActivationInput::Frozen(id.clone(), Ok(())));
    harness.pass(Duration::from_secs(260));
    assert!(harness.stops().is_empty());
    harness.pass(Duration::from_secs(15));
    assert_eq!(harness.stops(), std::slice::from_ref(&id));
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert!(harness.states().is_empty());
    assert_eq!(
        harness.activation.poll_timeout(),
        None,
        "a cold component needs no timer"
    );
}

#[test]
fn an_event_thaws_a_frozen_instance_rather_than_starting_another() {
    let (mut harness, id) = Harness::warm(|_| {});
    harness.pass(Duration::from_secs(31));
    harness.handle_input(ActivationInput::Frozen(id.clone(), Ok(())));
    harness.wait(7);
    assert!(harness.starts().is_empty());
    assert!(harness.thaws());
    harness.handle_input(ActivationInput::Thawed(id, Ok(())));
    assert_eq!(harness.grants().len(), 1);
}

#[test]
fn frozen_instance_thaws_to_take_over_from_remote_instance() {
    let (mut harness, id) = Harness::warm(|_| {});
    harness.target(1, 0);
    harness.pass(Duration::from_secs(31));
    harness.handle_input(ActivationInput::Frozen(id.clone(), Ok(())));
    harness.out.clear();
    // Another node serves the old definition until the local instance is ready.
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        count: 1,
        placed_total: 1,
        serving_elsewhere: 1,
        ..NodeTarget::default()
    }));
    assert!(harness.thaws(), "{:?}", harness.out);
    harness.handle_input(ActivationInput::Thawed(id, Ok(())));
    harness.out.clear();
    harness.pass(Duration::from_secs(60));
    assert_eq!(
        harness.states(),
        [InstanceState::Ready],
        "it stays awake until the other is gone"
    );
    harness.target(1, 0);
    harness.pass(Duration::from_secs(31));
    assert!(harness.freezes(), "{:?}", harness.out);
}

#[test]
fn event_arriving_during_freeze_is_served_by_same_instance() {
    let (mut harness, id) = Harness::warm(|_| {});
    harness.pass(Duration::from_secs(31));
    harness.wait(7);
    harness.handle_input(ActivationInput::Frozen(id.clone(), Ok(())));
    assert!(harness.thaws());
    harness.handle_input(ActivationInput::Thawed(id, Ok(())));
    assert_eq!(harness.grants().len(), 1);
    assert!(harness.starts().is_empty());
}

#[test]
fn an_open_stream_keeps_its_instance_warm() {
    let (mut harness, id) = Harness::warm(|_| {});
    let endpoint = harness
        .activation
        .endpoints()
        .try_acquire(0)
        .expect("a permit");
    for _ in 0..100 {
        harness.pass(Duration::from_secs(10));
        harness.handle_input(ActivationInput::Checked(id.clone(), Ok(())));
    }
    assert_eq!(harness.states(), [InstanceState::Ready]);
    endpoint.release(harness.now.mono);
    harness.handle_input(ActivationInput::PermitReleased);
    harness.pass(Duration::from_secs(31));
    assert!(harness.freezes());
}

#[test]
fn needed_instance_is_not_refrozen_repeatedly() {
    let mut harness = Harness::new(|c| {
        c.concurrency = std::num::NonZeroU32::new(10);
        c.concurrency_target = std::num::NonZeroU32::new(2).expect("not zero");
    });
    harness.target(2, 2);
    let ids = harness.starts();
    ids.iter().for_each(|id| harness.up(id));
    harness.target(2, 0);
    // Put all remaining in-flight events on a single instance.
    let claimed: Vec<_> = (0..6)
        .map(|_| {
            harness
                .activation
                .endpoints()
                .try_acquire(0)
                .expect("a permit")
        })
        .collect();
    let (held, over): (Vec<_>, Vec<_>) = claimed
        .into_iter()
        .partition(|endpoint| endpoint.instance == ids[0]);
    over.iter()
        .for_each(|endpoint| endpoint.release(harness.now.mono));
    assert_eq!(held.len(), 3);
    for _ in 0..10 {
        harness.pass(Duration::from_secs(31));
        let frozen = harness
            .out
            .iter()
            .filter(|effect| matches!(effect, Effect::Freeze(_)))
            .count();
        assert_eq!(frozen, 0, "three events at a target of two need both");
    }
    held.iter()
        .for_each(|endpoint| endpoint.release(harness.now.mono));
}

#[test]
fn warm_minimum_starts_without_demand_and_never_freezes() {
    let mut harness = Harness::new(|c| c.min_instances = 2);
    harness.target(2, 2);
    let ids = harness.starts();
    assert_eq!(ids.len(), 2);
    for id in &ids {
        harness.up(id);
    }
    for _ in 0..100 {
        harness.pass(Duration::from_secs(10));
        for id in &ids {
            harness.handle_input(ActivationInput::Checked(id.clone(), Ok(())));
        }
    }
    assert_eq!(
        harness.states(),
        [InstanceState::Ready, InstanceState::Ready]
    );
}

#[test]
fn cpu_activity_defers_idle_stop_for_up_to_a_day() {
    let seconds = Duration::from_secs;
    let (mut harness, ids) = harness_with_instances(1, |component| {
        component.freeze_after = None;
        component.idle_timeout = Some(seconds(60));
    });
    harness.target(0, 0);
    let mut spent = seconds(0);
    let mut stopped_after = None;
    for step in 1..20_000_u32 {
        harness.pass(seconds(10));
        spent += seconds(if step < 30 { 2 } else { 0 });
        let usage = ResourceUsage {
            processor: spent,
            memory: 1,
        };
        harness.handle_input(ActivationInput::UsageSampled(ids[0].clone(), usage));
        if harness.stops().contains(&ids[0]) {
            stopped_after = Some(step);
            break;
        }
    }
    assert_eq!(stopped_after, Some(35), "a minute after its last work");
    let kept = harness
        .notes
        .iter()
        .filter(|note| note.contains("still using CPU"));
    assert_eq!(kept.count(), 1);
}

#[test]
fn instances_beyond_the_target_stop_only_when_they_are_not_needed_and_the_least_busy_first() {
    let (mut harness, ids) = harness_with_instances(3, |_| {});
    let busy = harness
        .activation
        .endpoints()
        .live()
        .iter()
        .find(|endpoint| endpoint.instance == ids[1])
        .cloned()
        .expect("it is live");
    assert!(busy.try_acquire());
    // The component is rescheduled to another node, which has no serving instance yet.
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        placed_total: 3,
        ..NodeTarget::default()
    }));
    assert!(harness.stops().is_empty(), "{:?}", harness.states());
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        placed_total: 3,
        serving_elsewhere: 2,
        ..NodeTarget::default()
    }));
    let stopped = harness.stops();
    assert!(
        stopped.len() == 2 && !stopped.contains(&ids[1]),
        "{stopped:?}"
    );
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        placed_total: 3,
        serving_elsewhere: 3,
        ..NodeTarget::default()
    }));
    assert!(harness.stops().is_empty(), "it has an event");
    busy.release(harness.now.mono);
    harness.handle_input(ActivationInput::PermitReleased);
    assert_eq!(harness.stops(), [ids[1].clone()]);
}

#[test]
fn unplanned_instance_stays_until_idle_timeout_unless_node_drains() {
    let (mut harness, ids) = harness_with_instances(2, |c| c.freeze_after = None);
    harness.target(0, 0);
    harness.pass(Duration::from_secs(299));
    assert!(harness.stops().is_empty());
    harness.pass(Duration::from_secs(2));
    assert_eq!(harness.stops().len(), 2);
    let (mut harness, _) = harness_with_instances(2, |_| {});
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        draining: true,
        ..NodeTarget::default()
    }));
    assert_eq!(harness.stops().len(), ids.len());
}

#[test]
fn only_the_last_instance_of_a_function_stays_for_two_hours_and_is_evicted_last() {
    for is_last_elsewhere in [false, true] {
        let (mut harness, _) = harness_with_instances(3, |component| {
            component.idle_timeout = None;
            component.freeze_after = None;
        });
        harness.handle_input(ActivationInput::SetTarget(NodeTarget {
            is_last_elsewhere,
            ..NodeTarget::default()
        }));
        let evictable = harness.activation.evictable(true);
        let is_last: Vec<_> = evictable.iter().map(|(rank, ..)| rank.is_last).collect();
        assert_eq!(is_last, [false, false, !is_last_elsewhere]);
        harness.pass(Duration::from_secs(301));
        let kept = usize::from(!is_last_elsewhere);
        assert_eq!(harness.stops().len(), 3 - kept);
        harness.pass(Duration::from_mins(114));
        assert_eq!(harness.stops().len(), 0);
        harness.pass(Duration::from_mins(1));
        assert_eq!(harness.stops().len(), kept);
    }
}

#[test]
fn the_demand_of_a_past_burst_does_not_restart_an_evicted_instance() {
    let (mut harness, ids) = harness_with_instances(3, |_| {});
    let other = "other".parse().expect("a name");
    harness.handle_input(ActivationInput::Evict(ids[0].clone(), other));
    harness.handle_input(ActivationInput::Stopped(ids[0].clone(), Ok(())));
    // The autoscaler remembers demand for up to 35 s.
    harness.pass(Duration::from_secs(35));
    assert_eq!(harness.starts(), []);
}
