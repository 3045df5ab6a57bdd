//! Permits: how many events may be handed to each instance at one moment. Shared by the core that
//! opens and closes instances and by the data plane that uses them, so it consists of atomics and
//! takes no lock on the warm path.
//!
//! Does no IO, reads no clock, and knows nothing of HTTP.

mod grace;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;

use crate::id::{ComponentName, InstanceId};
use crate::planted::{self, Bug};
use crate::time::Mono;

pub use grace::Grace;

/// When an instance passed each step of its start: what the event of a cold start waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StartTimings {
    /// The start was decided.
    pub asked: Mono,
    /// The image was available.
    pub pulled: Mono,
    /// The instance was running.
    pub started: Mono,
    /// The instance was ready.
    pub ready: Mono,
}

/// The bit in the permit counter that marks an instance as closed.
const CLOSED: u32 = 1 << 31;

/// The bit that marks an instance which takes only clients that have been there before.
const RETIRING: u32 = 1 << 30;

const LIMIT_MAX: u32 = RETIRING - 1;

/// The permits of one live instance.
///
/// Invariant: at most `limit` permits are held at any moment, and none is given while the instance
/// is closed.
#[derive(Debug)]
pub struct Endpoint {
    pub instance: InstanceId,
    pub address: SocketAddr,
    pub timings: StartTimings,
    /// The hard concurrency limit.
    limit: AtomicU32,
    /// The number of permits held, [`CLOSED`] and [`RETIRING`].
    state: AtomicU32,
    /// Open WebSockets and event streams. They hold no permit.
    connections: AtomicU32,
    served: AtomicU64,
    last_release: AtomicU64,
    held_until: AtomicU64,
    disconnects_now: AtomicBool,
    is_given_up: AtomicBool,
    is_draining: AtomicBool,
    is_taken: AtomicBool,
    is_ended: AtomicBool,
}

impl Endpoint {
    /// The endpoint of an instance that has just become ready.
    pub fn new(instance: InstanceId, address: SocketAddr, limit: u32, now: Mono) -> Self {
        Self::with_timings(
            instance,
            address,
            limit,
            StartTimings {
                asked: now,
                pulled: now,
                started: now,
                ready: now,
            },
        )
    }

    /// The same, with the steps of the start.
    pub fn with_timings(
        instance: InstanceId,
        address: SocketAddr,
        limit: u32,
        timings: StartTimings,
    ) -> Self {
        let now = timings.ready;
        Self {
            instance,
            address,
            timings,
            limit: AtomicU32::new(limit.clamp(1, LIMIT_MAX)),
            state: AtomicU32::new(0),
            connections: AtomicU32::new(0),
            served: AtomicU64::new(0),
            last_release: AtomicU64::new(now.0),
            held_until: AtomicU64::new(0),
            disconnects_now: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            is_taken: AtomicBool::new(false),
            is_ended: AtomicBool::new(false),
        }
    }

    /// The endpoint of a job that was running before this daemon started.
    pub fn of_running_job(instance: InstanceId, address: SocketAddr, now: Mono) -> Self {
        let endpoint = Self::new(instance, address, 1, now);
        endpoint.try_acquire();
        endpoint.take();
        endpoint
    }

    /// Acquires a permit if one is free and the instance takes new clients.
    pub fn try_acquire(&self) -> bool {
        self.acquire_unless(CLOSED | RETIRING)
            || (planted::is(Bug::RetiringIgnored) && self.try_acquire_again())
    }

    /// The same for a client that has been at this instance before.
    pub fn try_acquire_again(&self) -> bool {
        self.acquire_unless(CLOSED)
    }

    fn acquire_unless(&self, marks: u32) -> bool {
        self.state
            .fetch_update(Ordering::AcqRel, Ordering::Relaxed, |state| {
                (state & marks == 0 && state & !RETIRING < self.limit()).then_some(state + 1)
            })
            .is_ok()
    }

    /// The hard concurrency limit.
    pub fn limit(&self) -> u32 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Changes the limit; permits already held beyond it stay valid.
    pub fn set_limit(&self, limit: u32) {
        self.limit
            .store(limit.clamp(1, LIMIT_MAX), Ordering::Relaxed);
    }

    /// The job of this instance gets its only event. Its permit stays in use until the instance
    /// ends, even if nobody waits for the answer any more.
    pub fn take(&self) {
        self.is_taken.store(true, Ordering::Release);
    }

    /// The event did not reach the job, which can take another one.
    pub fn give_back(&self) {
        self.is_taken.store(false, Ordering::Release);
    }

    /// An operator has ended the instance. The event that it has is not given to another one.
    pub fn end(&self) {
        self.is_ended.store(true, Ordering::Release);
    }

    /// Whether [`Self::end`] was called.
    pub fn is_ended(&self) -> bool {
        self.is_ended.load(Ordering::Acquire)
    }

    /// Releases one permit. Must follow each successful [`Endpoint::try_acquire`] exactly once.
    pub fn release(&self, now: Mono) {
        self.last_release.fetch_max(now.0, Ordering::AcqRel);
        self.served.fetch_add(1, Ordering::Relaxed);
        if self.is_taken.load(Ordering::Acquire) {
            return;
        }
        let before = self.state.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(
            before & !(CLOSED | RETIRING) > 0,
            "a permit was released that nobody held"
        );
    }

    /// Opens a WebSocket or an event stream, which needs no permit, if fewer than `limit` are open
    /// and the instance is.
    pub fn try_connect(&self, limit: u32) -> bool {
        let open = |count| (count < limit).then_some(count + 1);
        let is_free = self
            .connections
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, open)
            .is_ok();
        // Whoever closes an idle instance looks for connections afterwards.
        if is_free && self.is_ending() {
            self.connections.fetch_sub(1, Ordering::SeqCst);
            return false;
        }
        is_free
    }

    /// A long connection has ended. Must follow each successful [`Endpoint::try_connect`] once.
    pub fn disconnect(&self, now: Mono) {
        self.last_release.fetch_max(now.0, Ordering::AcqRel);
        self.connections.fetch_sub(1, Ordering::SeqCst);
    }

    /// Open WebSockets and event streams.
    pub fn connections(&self) -> u32 {
        self.connections.load(Ordering::SeqCst) * u32::from(!planted::is(Bug::ConnectionsUncounted))
    }

    /// Closes the instance if nobody uses it. Returns true if it was idle and is closed now.
    pub fn close_if_idle(&self) -> bool {
        if self.connections() > 0 {
            return false;
        }
        let close = |state| (state & !RETIRING == 0).then_some(CLOSED);
        let is_closed = self
            .state
            .fetch_update(Ordering::SeqCst, Ordering::Relaxed, close)
            .is_ok();
        // One may have been opened meanwhile.
        if is_closed && self.connections() > 0 {
            self.open();
            return false;
        }
        is_closed
    }

    /// Takes only clients that have been there before, for as long as one of them is connected: their
    /// pages need this instance. No new connections.
    pub fn drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.set_retiring(true);
    }

    /// Whether open connections are to end soon.
    pub fn is_ending(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst) || self.is_closed()
    }

    /// Gives no new permits; those already held stay valid.
    pub fn close(&self) {
        self.state.fetch_or(CLOSED, Ordering::AcqRel);
    }

    /// The same, and its open connections end at once, so that all clients move together.
    pub fn close_and_disconnect(&self) {
        self.disconnects_now.store(true, Ordering::Release);
        self.close();
    }

    /// The same for an instance that is replaced because its health checks fail. It may never answer its
    /// requests, so the proxy sends those that can be repeated to another instance.
    pub fn give_up(&self) {
        self.is_given_up.store(true, Ordering::Release);
        self.close_and_disconnect();
    }

    /// Whether [`Self::give_up`] was called.
    pub fn is_given_up(&self) -> bool {
        self.is_given_up.load(Ordering::Acquire)
    }

    /// Whether its open connections end at once.
    pub fn disconnects_now(&self) -> bool {
        self.disconnects_now.load(Ordering::Acquire)
    }

    /// Opens the instance again.
    pub fn open(&self) {
        self.disconnects_now.store(false, Ordering::Release);
        self.state.fetch_and(!CLOSED, Ordering::AcqRel);
    }

    /// Sets whether the instance takes only clients that have been there before.
    pub fn set_retiring(&self, is_retiring: bool) {
        if is_retiring == self.is_retiring() {
            return;
        }
        if is_retiring {
            self.state.fetch_or(RETIRING, Ordering::AcqRel);
        } else {
            self.state.fetch_and(!RETIRING, Ordering::AcqRel);
        }
    }

    /// Whether it takes only clients that have been there before.
    pub fn is_retiring(&self) -> bool {
        self.state.load(Ordering::Acquire) & RETIRING != 0
    }

    /// Whether new permits are refused.
    pub fn is_closed(&self) -> bool {
        self.state.load(Ordering::SeqCst) & CLOSED != 0
    }

    /// The number of permits held.
    pub fn in_flight(&self) -> u32 {
        self.state.load(Ordering::Acquire) & !(CLOSED | RETIRING)
    }

    /// How many permits were released since the start.
    pub fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    /// Requests without a permit use the instance until then: its idle time begins at `end`.
    pub fn use_until(&self, end: Mono) {
        self.last_release.fetch_max(end.0, Ordering::AcqRel);
    }

    /// A permit may be held until `end`, which is later than the component's request timeout
    /// allows.
    pub fn hold_until(&self, end: Mono) {
        self.held_until.fetch_max(end.0, Ordering::AcqRel);
    }

    /// The latest `end` given to [`Endpoint::hold_until`]; 0 if there was none.
    pub fn held_until(&self) -> Mono {
        Mono(self.held_until.load(Ordering::Acquire))
    }

    /// When the last permit was released, or the instance became ready.
    pub fn last_release(&self) -> Mono {
        Mono(self.last_release.load(Ordering::Acquire))
    }
}

/// All open instances of one component, as the data plane sees them.
#[derive(Debug)]
pub struct EndpointSet {
    pub component: ComponentName,
    live: ArcSwap<Vec<Arc<Endpoint>>>,
    waiting: AtomicU32,
}

impl EndpointSet {
    /// A set without live instances.
    pub fn new(component: ComponentName) -> Self {
        Self {
            component,
            live: ArcSwap::from_pointee(Vec::new()),
            waiting: AtomicU32::new(0),
        }
    }

    /// Replaces the list of live instances. Only for the core that owns them.
    pub fn set_live(&self, live: Vec<Arc<Endpoint>>) {
        self.live.store(Arc::new(live));
    }

    /// The live instances at this moment.
    pub fn live(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.live.load_full()
    }

    /// Sets how many events wait in the queue. While any does, [`EndpointSet::try_acquire`] gives
    /// no permit, so that no new event overtakes the queue.
    pub fn set_waiting(&self, waiting: u32) {
        self.waiting.store(waiting, Ordering::SeqCst);
    }

    /// How many events wait.
    pub fn waiting(&self) -> u32 {
        self.waiting.load(Ordering::SeqCst)
    }

    /// Acquires a permit on the warm path: from the less loaded of two instances drawn with
    /// `random`, else from any that has one free. `None` if all are full or closed, if none is
    /// live, or if other events already wait.
    pub fn try_acquire(&self, random: u64) -> Option<Arc<Endpoint>> {
        if self.waiting() > 0 {
            return None;
        }
        self.acquire_any(random)
    }

    /// The live instance with this id.
    pub fn find(&self, instance: &InstanceId) -> Option<Arc<Endpoint>> {
        let live = self.live.load();
        let found = live.iter().find(|endpoint| endpoint.instance == *instance);
        found.map(Arc::clone)
    }

    /// Acquires a permit of the instance that a client had before. With `connections`, the client opens
    /// a WebSocket, of which an instance may have so many. Also returns whether the client got such a
    /// connection instead of a permit.
    pub fn try_return(
        &self,
        instance: &InstanceId,
        connections: Option<u32>,
    ) -> Option<(Arc<Endpoint>, bool)> {
        let endpoint = self.find(instance)?;
        let is_connection = connections.is_some_and(|limit| endpoint.try_connect(limit));
        let has_permit = is_connection || (self.waiting() == 0 && endpoint.try_acquire_again());
        has_permit.then_some((endpoint, is_connection))
    }

    /// Opens the WebSocket of a new client at the instance that has the fewest, if that has fewer than
    /// `limit` and is not in `avoid`.
    pub fn try_connect(&self, avoid: &[InstanceId], limit: u32) -> Option<Arc<Endpoint>> {
        let live = self.live.load();
        let usable = live
            .iter()
            .filter(|endpoint| !endpoint.is_retiring() && !avoid.contains(&endpoint.instance));
        let endpoint = usable.min_by_key(|endpoint| endpoint.connections())?;
        endpoint.try_connect(limit).then(|| Arc::clone(endpoint))
    }

    /// Like [`EndpointSet::try_acquire`], but for the queue itself. An event waits on this node if
    /// no other one takes it, so an instance that takes no new clients is better than none.
    pub fn acquire_waiting(&self, random: u64) -> Option<Arc<Endpoint>> {
        self.acquire_any(random).or_else(|| {
            let live = self.live.load();
            let mut live = live.iter().filter(|endpoint| !endpoint.is_ending());
            let found = live.find(|endpoint| endpoint.try_acquire_again());
            found.map(Arc::clone)
        })
    }

    fn acquire_any(&self, random: u64) -> Option<Arc<Endpoint>> {
        let live = self.live.load();
        let count = live.len();
        if count == 0 {
            return None;
        }
        let first = (random & 0xffff_ffff) as usize % count;
        if count > 1 {
            // A second, different choice; the instance with fewer permits held is tried first.
            let second = (first + 1 + (random >> 32) as usize % (count - 1)) % count;
            let (better, worse) = if live[second].in_flight() < live[first].in_flight() {
                (second, first)
            } else {
                (first, second)
            };
            for index in [better, worse] {
                if live[index].try_acquire() {
                    return Some(Arc::clone(&live[index]));
                }
            }
        }
        (0..count)
            .map(|step| &live[(first + step) % count])
            .find(|endpoint| endpoint.try_acquire())
            .map(Arc::clone)
    }
}

/// The endpoint sets of all components, created on first use. The core that opens instances and the
/// router that shows them to the data plane share one set per component.
///
/// A set is kept when its component is removed: a request that is under way uses it, and the
/// component may come back. That costs about 200 bytes for each name that this process has ever
/// seen.
#[derive(Debug, Default)]
pub struct EndpointSets(Mutex<BTreeMap<ComponentName, Arc<EndpointSet>>>);

impl EndpointSets {
    /// The set of this component.
    pub fn get(&self, component: &ComponentName) -> Arc<EndpointSet> {
        let mut endpoint_sets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(endpoints) = endpoint_sets.get(component) {
            return Arc::clone(endpoints);
        }
        let endpoints = Arc::new(EndpointSet::new(component.clone()));
        endpoint_sets.insert(component.clone(), Arc::clone(&endpoints));
        endpoints
    }

    /// How many events wait for an instance, over all components.
    pub fn waiting(&self) -> u32 {
        let endpoint_sets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        endpoint_sets
            .values()
            .fold(0, |sum, endpoints| sum.saturating_add(endpoints.waiting()))
    }
}

#[cfg(test)]
mod tests {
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
    fn no_more_permits_are_given_than_the_limit() {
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
    fn an_instance_in_use_is_not_closed_as_idle_and_a_closed_one_gives_nothing() {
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
    fn a_retiring_instance_takes_only_those_who_have_been_there() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        let endpoint = Arc::new(endpoint(2));
        endpoints.set_live(vec![Arc::clone(&endpoint)]);
        endpoint.set_retiring(true);
        assert!(endpoints.try_acquire(0).is_none() && endpoint.try_acquire_again());
        assert!(endpoints.acquire_waiting(0).is_some(), "there is no other");
        assert!(!endpoint.try_acquire_again(), "two at once is the limit");
        assert_eq!((endpoint.in_flight(), endpoint.close_if_idle()), (2, false));
        endpoint.release(Mono(1));
        endpoint.set_retiring(false);
        assert!(endpoints.try_acquire(0).is_some());
        endpoint.release(Mono(2));
        endpoint.release(Mono(2));
        endpoint.set_retiring(true);
        assert!(endpoint.close_if_idle() && !endpoint.try_acquire_again());
    }

    #[test]
    fn while_pages_are_connected_a_draining_instance_serves_them_and_nobody_else() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        let endpoint = Arc::new(endpoint(2));
        endpoints.set_live(vec![Arc::clone(&endpoint)]);
        assert!(endpoint.try_connect(9));
        endpoint.drain();
        assert!(endpoint.is_ending() && !endpoint.is_closed() && !endpoint.try_connect(9));
        assert!(endpoints.acquire_waiting(0).is_none() && endpoint.try_acquire_again());
        endpoint.release(Mono(1));
        endpoint.disconnect(Mono(1));
        assert!(endpoint.close_if_idle() && !endpoint.try_acquire_again());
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
        let (one, two) = (Arc::new(endpoint(10)), Arc::new(endpoint(10)));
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
    fn nobody_overtakes_the_queue() {
        let endpoints = EndpointSet::new("api".parse().expect("a name"));
        endpoints.set_live(vec![Arc::new(endpoint(1))]);
        endpoints.set_waiting(1);
        assert!(endpoints.try_acquire(0).is_none());
        assert!(endpoints.acquire_waiting(0).is_some());
    }
}
