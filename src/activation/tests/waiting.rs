//! Tests for how queued events trigger starts and thaws and are resolved.

use super::*;

#[test]
fn events_of_a_job_that_get_no_instance_here_go_where_the_plan_has_room() {
    let mut world = World::new(|component| component.kind = Kind::Job);
    (1..=4).for_each(|ticket| world.wait(ticket));
    assert_eq!((world.starts().len(), world.forwards().len()), (1, 0));
    world.fact(Fact::SetTarget(NodeTarget {
        count: 2,
        placed_total: 4,
        permits_elsewhere: 3,
        ..NodeTarget::default()
    }));
    assert_eq!((world.starts().len(), world.forwards().len()), (1, 2));
}

#[test]
fn a_thousand_cold_events_start_one_instance_and_all_get_a_permit() {
    let mut world = World::new(|c| {
        c.concurrency = std::num::NonZeroU32::new(1000).expect("not zero");
        c.concurrency_target = std::num::NonZeroU32::new(700).expect("not zero");
        c.max_instances = std::num::NonZeroU32::MIN;
    });
    for ticket in 0..1000 {
        world.wait(ticket);
    }
    let started = world.starts();
    assert_eq!(started.len(), 1);
    world.up(&started[0]);
    let grants = world.grants();
    assert_eq!(grants.len(), 1000);
    assert!(
        grants.iter().map(|(ticket, _)| *ticket).eq(0..1000),
        "first in, first out"
    );
    assert_eq!(grants[0].1.in_flight(), 1000);
    assert!(world.starts().is_empty());
}

#[test]
fn the_first_instance_has_a_processor_until_it_is_ready_and_then_a_moment_to_serve_everybody() {
    let mut world = World::new(|_| {});
    for ticket in 0..25 {
        world.wait(ticket);
    }
    let first = world.starts().pop().expect("a start");
    world.free_starts = 1;
    world.target(2, 0);
    world.pass(Duration::from_millis(500));
    assert!(world.starts().is_empty());
    world.up(&first);
    world.free_starts = 2;
    world.pass(Duration::from_millis(49));
    assert!(world.starts().is_empty());
    world.pass(Duration::from_millis(1));
    assert_eq!(world.starts().len(), 1, "a tenth of its start is over");
}

#[test]
fn a_first_instance_that_waits_for_something_else_holds_no_other_one_back() {
    let mut world = World::new(|_| {});
    world.wait(0);
    assert_eq!(world.starts().len(), 1);
    world.free_starts = 1;
    world.target(2, 0);
    world.pass(START_SHARE);
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn the_first_instance_of_a_node_has_no_processor_to_itself_while_other_nodes_serve() {
    let mut world = World::new(|_| {});
    world.free_starts = 2;
    world.fact(Fact::SetTarget(NodeTarget {
        count: 3,
        placed_total: 4,
        serving_elsewhere: 1,
        ..NodeTarget::default()
    }));
    assert_eq!(world.starts().len(), 2);
}

#[test]
fn an_event_starts_one_instance_at_once_and_the_plan_the_others() {
    let mut world = World::new(|_| {});
    for ticket in 0..25 {
        world.wait(ticket);
    }
    assert_eq!(world.starts().len(), 1);
    world.target(3, 0);
    assert_eq!(world.starts().len(), 2);
    world.target(3, 0);
    assert!(world.starts().is_empty(), "a share is absolute");
}

#[test]
fn events_beyond_the_concurrency_wait_and_follow_as_permits_are_released() {
    let (mut world, _) = World::warm(|c| {
        c.concurrency = std::num::NonZeroU32::MIN;
        c.concurrency_target = std::num::NonZeroU32::MIN;
        c.max_instances = std::num::NonZeroU32::MIN;
    });
    world.wait(1);
    world.wait(2);
    let first = world.grants();
    assert_eq!(first.len(), 1);
    assert!(
        world.activation.endpoints().try_acquire(0).is_none(),
        "nobody overtakes ticket 2"
    );
    first[0].1.release(world.now.mono);
    world.fact(Fact::Freed);
    assert_eq!(
        world
            .grants()
            .iter()
            .map(|(ticket, _)| *ticket)
            .collect::<Vec<_>>(),
        [2]
    );
}

#[test]
fn an_event_past_its_deadline_is_refused_with_the_phase_in_which_the_time_went() {
    let mut world = World::new(|_| {});
    world.wait(1);
    let id = world.starts().pop().expect("a start");
    world.fact(Fact::Pulling(id));
    world.pass(Duration::from_secs(61));
    assert!(matches!(
        world.refusals()[..],
        [(
            1,
            Failure::Deadline {
                phase: Phase::Pull,
                ..
            }
        )]
    ));
    assert!(
        world.starts().is_empty(),
        "the start goes on, nobody asks for a second"
    );
}

#[test]
fn where_no_further_instance_may_start_the_default_limit_holds_nobody_back_for_long() {
    let at_most_one = |c: &mut Component| c.max_instances = std::num::NonZeroU32::MIN;
    for (limit, granted) in [(80, 200), (79, 79)] {
        let (mut world, _) = World::warm(|c| {
            at_most_one(c);
            c.concurrency = std::num::NonZeroU32::new(limit).expect("not zero");
        });
        (0..200).for_each(|ticket| world.wait(ticket));
        world.pass(Duration::from_secs(2));
        assert_eq!(world.grants().len(), granted, "{limit}");
    }
}

#[test]
fn events_that_could_be_taken_elsewhere_at_once_look_for_their_way_again() {
    let (mut world, _) = World::warm(|_| {});
    (0..40).for_each(|ticket| world.wait(ticket));
    let waiting = world.activation.waiting();
    world.fact(Fact::SetTarget(NodeTarget {
        permits_elsewhere: 7,
        ..NodeTarget::default()
    }));
    assert_eq!(world.forwards().len(), 7);
    world.fact(Fact::Tick);
    assert!(
        world.forwards().is_empty(),
        "no more are on their way at one moment"
    );
    world.fact(Fact::ForwardEnded);
    assert_eq!(
        (world.forwards().len(), world.activation.waiting()),
        (1, waiting - 8)
    );
}

#[test]
fn an_event_starts_nothing_where_the_component_has_all_it_may_have_elsewhere() {
    let mut world = World::new(|_| {});
    world.fact(Fact::SetTarget(NodeTarget {
        placed_total: 1,
        serving_elsewhere: 1,
        full_elsewhere: true,
        ..NodeTarget::default()
    }));
    world.wait(1);
    assert!(world.starts().is_empty());
    assert_eq!(world.forwards(), [1]);
}

#[test]
fn what_was_started_for_an_event_without_another_way_is_kept_for_the_next_ones_while_others_serve()
{
    let target = |serving_elsewhere| {
        Fact::SetTarget(NodeTarget {
            placed_total: 1,
            serving_elsewhere,
            ..NodeTarget::default()
        })
    };
    // Instances on other nodes when the event arrives and soon after, whether the event must stay
    // here, and how many instances are left after 25 s.
    for (before, after, stays, kept) in [
        (1, 1, false, 0),
        (1, 1, true, 1),
        (0, 0, true, 0),
        (1, 0, true, 0),
    ] {
        let mut world = World::new(|_| {});
        world.fact(target(before));
        let (since, deadline) = (
            world.now.mono,
            world.now.mono.after(Duration::from_secs(60)),
        );
        world.fact(Fact::Wait(Waiter {
            ticket: 1,
            since,
            deadline,
            bytes: 1,
            must_not_forward: stays,
            is_internal: false,
            client: None,
            waits_for_memory: false,
            instance: None,
        }));
        let id = world.starts().pop().expect("a start");
        world.up(&id);
        let (_, endpoint) = world.grants().pop().expect("a permit");
        endpoint.release(world.now.mono);
        world.fact(target(after));
        // The planned instance is ready.
        world.fact(target(1));
        world.pass(Duration::from_secs(25));
        assert_eq!(
            world.activation.instance_count() - world.stops().len(),
            kept,
            "{before} {after} {stays}"
        );
        world.pass(Duration::from_secs(10));
        assert_eq!(
            world.stops().len(),
            kept,
            "the network is well again, or it is started anew"
        );
    }
}

#[test]
fn draining_refuses_who_waits_and_starts_nothing() {
    let mut world = World::new(|_| {});
    world.wait(1);
    world.starts();
    world.fact(Fact::Drain);
    world.wait(2);
    assert_eq!(world.refusals().len(), 2);
    assert!(world.starts().is_empty());
}
