//! Per-instance concurrency permits. Shared between the activation, which opens and closes
//! instances, and the data plane. Lock-free on the warm path.
//!
//! Performs no IO, reads no clock and is independent of HTTP.

mod grace;
mod limiter;
mod losses;
mod permits;
mod usage;

use std::collections::BTreeMap;
use std::sync::{Arc, atomic};

pub use grace::GracePeriod;
pub use limiter::Limiter;
pub use losses::RecentLosses;
use maelstrom_base::id::ComponentName;
use parking_lot::Mutex;
pub use permits::{Endpoint, EndpointSet, StartTimings};
pub use usage::{Usage, UsageSample, Use};

/// Lazily created endpoint sets, one per component, shared by the activation and the router.
///
/// A set outlives its component, because in-flight requests may use it and the component may be
/// recreated. This costs about 300 bytes per component name for the life of the process.
#[derive(Debug, Default)]
pub struct EndpointSets(Mutex<BTreeMap<ComponentName, Arc<EndpointSet>>>);

impl EndpointSets {
    /// Returns the component's set, creating it if needed.
    pub fn get(&self, component: &ComponentName) -> Arc<EndpointSet> {
        let mut endpoint_sets = self.0.lock();
        if let Some(endpoints) = endpoint_sets.get(component) {
            return Arc::clone(endpoints);
        }
        let endpoints = Arc::new(EndpointSet::new(component.clone()));
        endpoint_sets.insert(component.clone(), Arc::clone(&endpoints));
        endpoints
    }

    /// Calls `each` with the set of every component.
    pub fn for_each(&self, each: impl FnMut(&Arc<EndpointSet>)) {
        let endpoint_sets = self.0.lock();
        endpoint_sets.values().for_each(each);
    }

    /// Number of queued events across all components.
    pub fn waiting(&self) -> u32 {
        let endpoint_sets = self.0.lock();
        endpoint_sets
            .values()
            .fold(0, |sum, endpoints| sum.saturating_add(endpoints.waiting()))
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::InstanceId;
    use maelstrom_base::time::Mono;

    use super::*;

    fn endpoint(limit: u32) -> Endpoint {
        let component: ComponentName = "api".parse().expect("a name");
        Endpoint::new(
            InstanceId::new(&component, 7),
            ([127, 0, 0, 1], 80).into(),
            limit,
            Mono(0),
        )
    }

    #[test]
    fn permits_never_exceed_limit() {
        let endpoint = endpoint(2);
        assert!(endpoint.try_acquire() && endpoint.try_acquire() && !endpoint.try_acquire());
        endpoint.release(Mono(5));
        assert!(endpoint.try_acquire());
        assert_eq!(
            (
                endpoint.in_flight(),
                endpoint.served(),
                endpoint.last_release()
            ),
            (2, 1, Mono(5))
        );
    }

    #[test]
    fn busy_instance_is_not_closed_and_closed_instance_grants_no_permits() {
        let endpoint = endpoint(2);
        assert!(endpoint.try_acquire());
        assert!(!endpoint.close_if_idle());
        endpoint.release(Mono(1));
        assert!(endpoint.close_if_idle());
        assert!(!endpoint.try_acquire());
        endpoint.open();
        assert!(endpoint.try_acquire());
    }

    #[test]
    fn a_permit_held_while_the_instance_closes_is_still_released() {
        let endpoint = endpoint(1);
        assert!(endpoint.try_acquire());
        endpoint.close();
        assert_eq!(endpoint.in_flight(), 1);
        endpoint.release(Mono(2));
        assert!(endpoint.is_closed() && endpoint.in_flight() == 0);
    }

    #[test]
    fn an_open_connection_takes_no_permit_and_keeps_the_instance() {
        let endpoint = endpoint(1);
        assert!(endpoint.try_connect(1) && !endpoint.try_connect(1));
        assert!(!endpoint.close_if_idle() && !endpoint.is_closed());
        assert!(endpoint.try_acquire(), "requests are answered beside it");
        assert_eq!((endpoint.in_flight(), endpoint.connections()), (1, 1));
        endpoint.release(Mono(5));
        endpoint.disconnect(Mono(6));
        assert_eq!(endpoint.last_release(), Mono(6));
        assert!(endpoint.close_if_idle() && !endpoint.try_connect(1));
    }

    #[test]
    fn retiring_instance_accepts_only_sticky_clients() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        let endpoint = Arc::new(endpoint(2));
        endpoints.set_live(vec![Arc::clone(&endpoint)]);
        endpoint.set_retiring(true);
        assert!(endpoints.try_acquire(0).is_none() && endpoint.try_acquire_sticky());
        assert!(
            endpoints.acquire_waiting(0, false).is_some(),
            "there is no other"
        );
        assert!(!endpoint.try_acquire_sticky(), "two at once is the limit");
        assert_eq!((endpoint.in_flight(), endpoint.close_if_idle()), (2, false));
        endpoint.release(Mono(1));
        endpoint.set_retiring(false);
        assert!(endpoints.try_acquire(0).is_some());
        endpoint.release(Mono(2));
        endpoint.release(Mono(2));
        endpoint.set_retiring(true);
        assert!(endpoint.close_if_idle() && !endpoint.try_acquire_sticky());
    }

    #[test]
    fn draining_instance_serves_only_sticky_clients_while_connected() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        let endpoint = Arc::new(endpoint(2));
        endpoints.set_live(vec![Arc::clone(&endpoint)]);
        assert!(endpoint.try_connect(9));
        endpoint.drain();
        assert!(endpoint.is_ending() && !endpoint.is_closed() && !endpoint.try_connect(9));
        assert!(endpoints.acquire_waiting(0, false).is_none() && endpoint.try_acquire_sticky());
        endpoint.release(Mono(1));
        endpoint.disconnect(Mono(1));
        assert!(endpoint.close_if_idle() && !endpoint.try_acquire_sticky());
    }

    #[test]
    fn a_job_takes_one_event_and_is_in_use_until_it_ends() {
        let endpoint = endpoint(1);
        assert!(endpoint.try_acquire());
        endpoint.release(Mono(1));
        assert!(endpoint.try_acquire(), "its first event never came");
        endpoint.take();
        endpoint.release(Mono(2));
        assert!(!endpoint.try_acquire() && !endpoint.close_if_idle());
        assert_eq!(endpoint.in_flight(), 1);
    }

    #[test]
    fn the_less_loaded_of_two_instances_is_chosen() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        let one = Arc::new(endpoint(10));
        let two = Arc::new(endpoint(10));
        for _ in 0..5 {
            assert!(one.try_acquire());
        }
        endpoints.set_live(vec![Arc::clone(&one), Arc::clone(&two)]);
        for random in 0..5 {
            assert!(endpoints.try_acquire(random).is_some());
        }
        assert_eq!((one.in_flight(), two.in_flight()), (5, 5));
    }

    #[test]
    fn new_events_do_not_bypass_queue() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        endpoints.set_live(vec![Arc::new(endpoint(1))]);
        endpoints.set_waiting(1);
        assert!(endpoints.try_acquire(0).is_none());
        assert!(endpoints.acquire_waiting(0, false).is_some());
    }
}
