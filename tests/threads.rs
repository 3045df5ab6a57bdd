//! Model-checks `src/activation/endpoints/permits.rs` with loom, under every interleaving and stale
//! read that the memory model allows.
//!
//! A mutant with no-op fences must fail.

#[path = "../src/activation/endpoints/permits.rs"]
#[allow(dead_code, unreachable_pub, reason = "these tests use a part of it")]
mod permits;

use std::cell::Cell;
use std::sync::Arc;

use loom::thread;
use maelstrom_activation::endpoints;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;

use permits::{Endpoint, EndpointSet};

std::thread_local! {
    /// Whether fences take effect. Thread-local, because loom runs all threads of a model on the
    /// test's thread.
    static HAS_FENCES: Cell<bool> = const { Cell::new(true) };
}

/// Replaces `std::sync::atomic` in `permits`.
mod atomic {
    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

    pub(crate) fn fence(order: Ordering) {
        if super::HAS_FENCES.get() {
            loom::sync::atomic::fence(order);
        }
    }
}

/// A component with one instance, which has `limit` permits.
fn component(limit: u32) -> (Arc<EndpointSet>, Arc<Endpoint>) {
    let name: ComponentName = "api".parse().expect("a name");
    let instance = InstanceId::new(&name, 1);
    let address = ([127, 0, 0, 1], 80).into();
    let endpoint = Arc::new(Endpoint::new(instance, address, limit, Mono(0)));
    let endpoints = EndpointSet::new(name);
    endpoints.set_live(vec![Arc::clone(&endpoint)]);
    (Arc::new(endpoints), endpoint)
}

/// Runs two closures concurrently and returns their results.
fn race(first: impl FnOnce() -> bool + 'static, other: impl FnOnce() -> bool) -> (bool, bool) {
    let spawned = thread::spawn(first);
    let other = other();
    (spawned.join().expect("no panic"), other)
}

#[test]
fn the_last_permit_goes_to_exactly_one_of_two_events() {
    loom::model(|| {
        let (endpoints, endpoint) = component(2);
        assert!(endpoint.try_acquire());
        let (new, returning) = race(
            move || endpoints.try_acquire(0).is_some(),
            || endpoint.try_acquire_sticky(),
        );
        assert_ne!(new, returning);
        assert_eq!(endpoint.in_flight(), 2);
    });
}

#[test]
fn a_released_permit_is_given_once_at_most() {
    loom::model(|| {
        let (endpoints, endpoint) = component(1);
        assert!(endpoint.try_acquire());
        let (first, second) = race(
            move || endpoints.try_acquire(0).is_some(),
            || {
                endpoint.release(Mono(1));
                endpoint.try_acquire()
            },
        );
        assert_ne!(first, second);
        assert_eq!(endpoint.in_flight(), 1);
    });
}

#[test]
fn an_idle_instance_is_either_closed_or_gives_a_permit() {
    loom::model(|| {
        let (endpoints, endpoint) = component(1);
        let (has_permit, is_closed) = race(
            move || endpoints.try_acquire(0).is_some(),
            || endpoint.close_if_idle(),
        );
        assert_ne!(has_permit, is_closed);
    });
}

fn connect_while_closing() {
    let (_, endpoint) = component(1);
    let shared = Arc::clone(&endpoint);
    let (is_connected, is_closed) =
        race(move || shared.try_connect(1), || endpoint.close_if_idle());
    assert!(!(is_connected && is_closed), "closed with a connection");
    assert_eq!(endpoint.is_closed(), is_closed);
    assert_eq!(endpoint.connections(), u32::from(is_connected));
}

#[test]
fn an_instance_with_a_connection_is_never_closed_as_idle() {
    loom::model(connect_while_closing);
}

#[test]
#[should_panic(expected = "closed with a connection")]
fn without_fences_an_instance_with_a_connection_is_closed() {
    HAS_FENCES.set(false);
    loom::model(connect_while_closing);
}

/// Races the release of a `Permit` against an `Activation` enqueueing a waiter.
fn release_while_queueing() {
    let (endpoints, endpoint) = component(1);
    assert!(endpoint.try_acquire());
    let shared = Arc::clone(&endpoints);
    let release = move || {
        endpoint.release(Mono(1));
        shared.waiting() > 0
    };
    let (is_reported, is_granted) = race(release, || {
        endpoints.set_waiting(1);
        endpoints.acquire_waiting(0, false).is_some()
    });
    assert!(is_reported || is_granted, "waits beside a free permit");
}

#[test]
fn a_waiting_event_never_misses_a_released_permit() {
    loom::model(release_while_queueing);
}

#[test]
#[should_panic(expected = "waits beside a free permit")]
fn without_fences_a_waiting_event_misses_a_released_permit() {
    HAS_FENCES.set(false);
    loom::model(release_while_queueing);
}
