//! Tests that a strict singleton never has two instances at once and never runs without a lease.

use super::*;

/// Creates a harness with a running strict singleton that holds a five-second lease.
fn strict() -> (Harness, InstanceId) {
    let mut harness = Harness::new(strictly);
    harness.target(1, 0);
    assert!(
        harness.starts().is_empty() && harness.claims() == [true],
        "it asks first"
    );
    harness.handle_input(ActivationInput::LeaseExtended(
        harness.now.mono.after(Duration::from_secs(5)),
    ));
    let id = harness.starts().pop().expect("a start");
    harness.up(&id);
    (harness, id)
}

fn strictly(component: &mut Component) {
    component.singleton = maelstrom_model::component::Singleton::Strict;
    component.max_instances = std::num::NonZeroU32::MIN;
    component.update_order = UpdateOrder::StopFirst;
}

impl Harness {
    fn claims(&mut self) -> Vec<bool> {
        let claims = self
            .out
            .iter()
            .filter_map(|effect| match effect {
                Effect::RequestLease(is_claimed) => Some(*is_claimed),
                _ => None,
            })
            .collect();
        self.out
            .retain(|effect| !matches!(effect, Effect::RequestLease(_)));
        claims
    }
}

#[test]
fn event_alone_starts_no_strict_singleton_and_is_rejected_without_quorum() {
    let mut harness = Harness::new(strictly);
    harness.wait(1);
    harness.handle_input(ActivationInput::LeaseExtended(
        harness.now.mono.after(Duration::from_secs(5)),
    ));
    assert!(
        harness.starts().is_empty() && harness.claims().is_empty(),
        "the plan has no place for it here"
    );
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        lacks_majority: true,
        ..NodeTarget::default()
    }));
    let refused = harness.rejections();
    assert!(
        matches!(&refused[..], [(1, Failure::Nowhere { reason, .. })] if reason.contains("has no quorum"))
    );
    harness.wait(2);
    assert_eq!(harness.rejections().len(), 1, "and so does who comes later");
}

#[test]
fn lease_expiry_stops_busy_singleton_and_lease_is_requested_until_exit() {
    let (mut harness, id) = strict();
    harness.wait(1);
    assert_eq!(harness.grants().len(), 1, "it has an event");
    harness.pass(Duration::from_secs(4));
    harness.handle_input(ActivationInput::LeaseExtended(
        harness.now.mono.after(Duration::from_secs(5)),
    ));
    harness.pass(Duration::from_secs(4));
    assert!(harness.stops().is_empty(), "it was renewed");
    harness.pass(Duration::from_secs(2));
    let grace = harness.out.iter().find_map(|effect| match effect {
        Effect::Stop(stopped, component) if *stopped == id => Some(component.stop_grace()),
        _ => None,
    });
    assert_eq!(grace, Some(Duration::from_secs(3)), "its own would be ten");
    assert!(
        harness
            .notes
            .iter()
            .any(|note| note.contains("lost the quorum")),
        "{:?}",
        harness.notes
    );
    assert!(harness.claims().is_empty() && harness.starts().is_empty());
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert!(harness.starts().is_empty(), "still without consent");
    harness.handle_input(ActivationInput::LeaseExtended(
        harness.now.mono.after(Duration::from_secs(5)),
    ));
    assert_eq!(harness.starts().len(), 1);
}

#[test]
fn strict_singleton_stops_before_moving_to_another_node() {
    let (mut harness, id) = strict();
    harness.handle_input(ActivationInput::SetTarget(NodeTarget {
        placed_total: 1,
        ..NodeTarget::default()
    }));
    assert_eq!(
        (harness.stops(), harness.claims()),
        (vec![id.clone()], vec![]),
        "nothing serves elsewhere yet"
    );
    harness.handle_input(ActivationInput::Stopped(id, Ok(())));
    assert_eq!(harness.claims(), [false], "now another may have it");
}
