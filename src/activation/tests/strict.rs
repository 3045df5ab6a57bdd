//! Tests that a strict singleton never has two instances at once and never runs without a lease.

use super::*;

/// Creates a harness with a running strict singleton that holds a five-second lease.
fn strict() -> (Harness, InstanceId) {
    let mut world = Harness::new(strictly);
    world.target(1, 0);
    assert!(
        world.starts().is_empty() && world.claims() == [true],
        "it asks first"
    );
    world.handle_input(ActivationInput::LeaseExtended(
        world.now.mono.after(Duration::from_secs(5)),
    ));
    let id = world.starts().pop().expect("a start");
    world.up(&id);
    (world, id)
}

fn strictly(component: &mut Component) {
    component.singleton = crate::model::component::Singleton::Strict;
    component.max_instances = std::num::NonZeroU32::MIN;
    component.restart_order = RestartOrder::StopFirst;
}

impl Harness {
    fn claims(&mut self) -> Vec<bool> {
        let claims = self.out.iter().filter_map(|effect| match effect {
            Effect::RequestLease(is_claimed) => Some(*is_claimed),
            _ => None,
        });
        let claims = claims.collect();
        self.out
            .retain(|effect| !matches!(effect, Effect::RequestLease(_)));
        claims
    }
}

#[test]
fn event_alone_starts_no_strict_singleton_and_is_rejected_without_quorum() {
    let mut world = Harness::new(strictly);
    world.wait(1);
    world.handle_input(ActivationInput::LeaseExtended(
        world.now.mono.after(Duration::from_secs(5)),
    ));
    assert!(
        world.starts().is_empty() && world.claims().is_empty(),
        "the plan has no place for it here"
    );
    world.handle_input(ActivationInput::SetTarget(NodeTarget {
        lacks_majority: true,
        ..NodeTarget::default()
    }));
    let refused = world.rejections();
    assert!(
        matches!(&refused[..], [(1, Failure::Nowhere { reason, .. })] if reason.contains("half of the nodes"))
    );
    world.wait(2);
    assert_eq!(world.rejections().len(), 1, "and so does who comes later");
}

#[test]
fn lease_expiry_stops_busy_singleton_and_lease_is_requested_until_exit() {
    let (mut world, id) = strict();
    world.wait(1);
    assert_eq!(world.grants().len(), 1, "it has an event");
    world.pass(Duration::from_secs(4));
    world.handle_input(ActivationInput::LeaseExtended(
        world.now.mono.after(Duration::from_secs(5)),
    ));
    world.pass(Duration::from_secs(4));
    assert!(world.stops().is_empty(), "it was renewed");
    world.pass(Duration::from_secs(2));
    let grace = world.out.iter().find_map(|effect| match effect {
        Effect::Stop(stopped, component) if *stopped == id => Some(component.stop_grace()),
        _ => None,
    });
    assert_eq!(grace, Some(Duration::from_secs(3)), "its own would be ten");
    assert!(
        world
            .notes
            .iter()
            .any(|note| note.contains("more than half of the nodes")),
        "{:?}",
        world.notes
    );
    assert!(world.claims().is_empty() && world.starts().is_empty());
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert!(world.starts().is_empty(), "still without consent");
    world.handle_input(ActivationInput::LeaseExtended(
        world.now.mono.after(Duration::from_secs(5)),
    ));
    assert_eq!(world.starts().len(), 1);
}

#[test]
fn strict_singleton_stops_before_moving_to_another_node() {
    let (mut world, id) = strict();
    world.handle_input(ActivationInput::SetTarget(NodeTarget {
        placed_total: 1,
        ..NodeTarget::default()
    }));
    assert_eq!(
        (world.stops(), world.claims()),
        (vec![id.clone()], vec![]),
        "nothing serves elsewhere yet"
    );
    world.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert_eq!(world.claims(), [false], "now another may have it");
}
