//! Atomic permit counters for an instance and for a component's set of instances.
//!
//! Two places use the store-buffering (Dekker) pattern: each of two threads stores to one atomic,
//! then loads the other. A fence between store and load on both sides ensures that at least one
//! thread sees the other's store. `tests/threads.rs` model-checks this file with loom.

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_model::reason::Reason;
use maelstrom_observe::metrics::paths::PathMeter;
use maelstrom_observe::metrics::{Meter, MetricCounters};
use maelstrom_observe::outcomes::OutcomeTracker;
use maelstrom_observe::outliers::{Outlier, PassiveHealth, Sample};
use parking_lot::Mutex;

use super::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};
use crate::endpoints::{Limiter, RecentLosses, Usage};

/// Timestamps of an instance's start phases, used to break down cold-start latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StartTimings {
    /// When the start was requested.
    pub asked: Mono,
    /// When the image became available.
    pub pulled: Mono,
    /// When the instance started running.
    pub started: Mono,
    /// When the instance became ready.
    pub ready: Mono,
}

impl StartTimings {
    /// Timings whose phases all end at `now`.
    pub fn at(now: Mono) -> Self {
        Self {
            asked: now,
            pulled: now,
            started: now,
            ready: now,
        }
    }
}

/// The bit in the permit counter that marks an instance as closed.
const CLOSED: u32 = 1 << 31;

/// The bit that marks an instance as accepting only existing sticky sessions.
const RETIRING: u32 = 1 << 30;

const LIMIT_MAX: u32 = RETIRING - 1;

/// The permits of one live instance.
///
/// Invariant: at most `limit` permits are held at any moment, and none is given while the instance
/// is closed.
///
/// # Examples
/// ```
/// use maelstrom_activation::endpoints::Endpoint;
/// use maelstrom_base::{id::InstanceId, time::Mono};
///
/// let instance = InstanceId::new(&"web".parse()?, 1);
/// let endpoint = Endpoint::new(instance, "127.0.0.1:8080".parse()?, 1, Mono(0));
/// assert!(endpoint.try_acquire());
/// assert!(!endpoint.try_acquire(), "the concurrency limit is 1");
/// endpoint.release(Mono(1));
/// assert!(endpoint.try_acquire());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Endpoint {
    pub instance: InstanceId,
    pub address: SocketAddr,
    /// The fingerprint of the definition that the instance runs.
    pub version: String,
    /// Whether a supervisor listens at the address. The component's kind may have changed since.
    pub is_supervised: bool,
    pub timings: StartTimings,
    /// Metrics of the instance's revision.
    pub meter: Arc<Meter>,
    pub health: PassiveHealth,
    pub limiter: Mutex<Limiter>,
    /// The hard concurrency limit.
    limit: AtomicU32,
    /// The number of permits held, packed with the [`CLOSED`] and [`RETIRING`] flag bits.
    state: AtomicU32,
    /// Open WebSockets and event streams. They hold no permit.
    connections: AtomicU32,
    served: AtomicU64,
    retained: AtomicU64,
    last_position: AtomicU32,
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
        Self::with_timings(instance, address, limit, StartTimings::at(now))
    }

    /// Like `new`, with explicit start timings.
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
            version: String::new(),
            is_supervised: false,
            timings,
            meter: Arc::default(),
            health: PassiveHealth::default(),
            limiter: Mutex::default(),
            limit: AtomicU32::new(limit.clamp(1, LIMIT_MAX)),
            state: AtomicU32::new(0),
            connections: AtomicU32::new(0),
            served: AtomicU64::new(0),
            retained: AtomicU64::new(0),
            last_position: AtomicU32::new(0),
            last_release: AtomicU64::new(now.0),
            held_until: AtomicU64::new(0),
            disconnects_now: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            is_taken: AtomicBool::new(false),
            is_ended: AtomicBool::new(false),
        }
    }

    /// Sets the meter that this endpoint records metrics to.
    #[must_use]
    pub(crate) fn with_meter(self, meter: Arc<Meter>) -> Self {
        Self { meter, ..self }
    }

    /// The endpoint of a job that was running before this daemon started.
    pub(crate) fn of_running_job(instance: InstanceId, address: SocketAddr, now: Mono) -> Self {
        let mut endpoint = Self::new(instance, address, 1, now);
        endpoint.is_supervised = true;
        endpoint.try_acquire();
        endpoint.take();
        endpoint
    }

    /// Acquires a permit if one is free and the instance takes new clients.
    pub fn try_acquire(&self) -> bool {
        let is_acquired = self.health.is_available() && self.acquire_unless(CLOSED | RETIRING);
        if is_acquired {
            self.health.selected();
        }
        is_acquired
    }

    /// Returns the [`Sample::concurrency`] of a request that is about to be sent. Permits that were
    /// granted in a batch get consecutive values, since only earlier requests are ahead of each.
    pub fn next_position(&self) -> u32 {
        let position = self
            .in_flight()
            .min(self.last_position.load(Ordering::Relaxed) + 1);
        self.last_position.store(position, Ordering::Relaxed);
        position
    }

    /// Feeds a request that still holds its permit to the adaptive limit. `served` is the value of
    /// [`Self::served`] when it was sent. Drops the sample instead of waiting for the lock.
    /// Returns whether the limit has changed, which the activation then applies.
    pub fn record_latency(&self, sample: &Sample, served: u64) -> bool {
        self.limiter.try_lock().is_some_and(|mut limiter| {
            let before = limiter.limit();
            let completed = u32::try_from(self.served().wrapping_sub(served)).unwrap_or(u32::MAX);
            limiter.record(sample, completed, self.in_flight());
            limiter.limit() != before
        })
    }

    /// Acquires a permit for an existing sticky session, even if the instance is retiring.
    pub fn try_acquire_sticky(&self) -> bool {
        self.acquire_unless(CLOSED)
    }

    fn acquire_unless(&self, flags: u32) -> bool {
        self.state
            .fetch_update(Ordering::AcqRel, Ordering::Relaxed, |state| {
                (state & flags == 0 && state & !RETIRING < self.limit()).then_some(state + 1)
            })
            .is_ok()
    }

    /// The hard concurrency limit.
    pub fn limit(&self) -> u32 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Changes the limit; permits already held beyond it stay valid.
    pub(crate) fn set_limit(&self, limit: u32) {
        self.limit
            .store(limit.clamp(1, LIMIT_MAX), Ordering::Relaxed);
    }

    /// Claims this job instance for its single event. The permit stays held until the instance
    /// exits, even if the caller stops waiting for the response.
    pub fn take(&self) {
        self.is_taken.store(true, Ordering::Release);
    }

    /// Releases the claim on a job instance whose event was never delivered, so it can accept
    /// another.
    pub fn release_claim(&self) {
        self.is_taken.store(false, Ordering::Release);
    }

    /// Marks the instance as terminated by an operator. Its in-flight event is not retried
    /// elsewhere.
    pub(crate) fn end(&self) {
        self.is_ended.store(true, Ordering::Release);
    }

    /// Whether [`Self::end`] was called.
    pub fn is_ended(&self) -> bool {
        self.is_ended.load(Ordering::Acquire)
    }

    /// Makes a held permit outlast its next [`Self::release`], so that it must be released twice.
    pub fn retain(&self) {
        self.state.fetch_add(1, Ordering::AcqRel);
        self.retained.fetch_add(1, Ordering::Relaxed);
    }

    /// Releases one permit. Must follow each successful [`Endpoint::try_acquire`] exactly once.
    pub fn release(&self, now: Mono) {
        self.last_release.fetch_max(now.0, Ordering::AcqRel);
        self.served.fetch_add(1, Ordering::Relaxed);
        if self.is_taken.load(Ordering::Acquire) {
            return;
        }

        let before = self.state.fetch_sub(1, Ordering::AcqRel);
        // The caller checks for queued events next; pairs with the fence in `set_waiting`.
        fence(Ordering::SeqCst);
        debug_assert!(
            before & !(CLOSED | RETIRING) > 0,
            "released a permit that was not held"
        );
    }

    /// Registers a WebSocket or event stream, which needs no permit. Fails if `limit` connections
    /// are open or the instance is draining or closed.
    pub fn try_connect(&self, limit: u32) -> bool {
        let open = |count| (count < limit).then_some(count + 1);
        let is_free = self
            .connections
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, open)
            .is_ok();

        // Pairs with the fence in `close_if_idle`, which rechecks connections after closing.
        fence(Ordering::SeqCst);
        if is_free && self.is_ending() {
            self.connections.fetch_sub(1, Ordering::SeqCst);
            return false;
        }
        is_free
    }

    /// Unregisters a long-lived connection. Call exactly once per successful
    /// [`Endpoint::try_connect`].
    pub fn disconnect(&self, now: Mono) {
        self.last_release.fetch_max(now.0, Ordering::AcqRel);
        self.connections.fetch_sub(1, Ordering::SeqCst);
    }

    /// Open WebSockets and event streams.
    pub fn connections(&self) -> u32 {
        self.connections.load(Ordering::SeqCst)
    }

    /// Closes the instance if it is idle, and returns whether it did.
    pub fn close_if_idle(&self) -> bool {
        if self.connections() > 0 {
            return false;
        }

        let close = |state| (state & !RETIRING == 0).then_some(CLOSED);
        let is_closed = self
            .state
            .fetch_update(Ordering::SeqCst, Ordering::Relaxed, close)
            .is_ok();

        // A connection may have been opened meanwhile; pairs with the fence in `try_connect`.
        fence(Ordering::SeqCst);
        if is_closed && self.connections() > 0 {
            self.open();
            return false;
        }
        is_closed
    }

    /// Starts draining. The instance accepts no new connections, but keeps serving its sticky
    /// sessions while any connection is open, because those sessions depend on it.
    pub(crate) fn drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.set_retiring(true);
    }

    /// Whether the instance is draining or closed, so its connections will close soon.
    pub fn is_ending(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst) || self.is_closed()
    }

    /// Stops granting permits. Permits already held stay valid.
    pub fn close(&self) {
        self.state.fetch_or(CLOSED, Ordering::AcqRel);
    }

    /// Closes the instance and drops its connections immediately, so all clients migrate together.
    pub fn close_and_disconnect(&self) {
        self.disconnects_now.store(true, Ordering::Release);
        self.close();
    }

    /// Closes and disconnects an unhealthy instance that is being replaced. It may never respond,
    /// so the proxy resends its retryable requests to another instance.
    pub fn give_up(&self) {
        self.is_given_up.store(true, Ordering::Release);
        self.close_and_disconnect();
    }

    /// Whether [`Self::give_up`] was called.
    pub fn is_given_up(&self) -> bool {
        self.is_given_up.load(Ordering::Acquire)
    }

    /// Whether open connections must close immediately.
    pub(crate) fn disconnects_now(&self) -> bool {
        self.disconnects_now.load(Ordering::Acquire)
    }

    /// Reopens the instance for new permits.
    pub fn open(&self) {
        self.disconnects_now.store(false, Ordering::Release);
        self.state.fetch_and(!CLOSED, Ordering::AcqRel);
    }

    /// Sets whether the instance accepts only existing sticky sessions.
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

    /// Whether the instance accepts only existing sticky sessions.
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

    /// Total number of permits released.
    pub fn served(&self) -> u64 {
        let releases = self.served.load(Ordering::Relaxed);
        releases.saturating_sub(self.retained.load(Ordering::Relaxed))
    }

    /// Defers the start of the idle timer to `end`, for requests that hold no permit.
    pub(crate) fn use_until(&self, end: Mono) {
        self.last_release.fetch_max(end.0, Ordering::AcqRel);
    }

    /// Allows a permit to be held until `end`, beyond the component's request timeout.
    pub fn hold_until(&self, end: Mono) {
        self.held_until.fetch_max(end.0, Ordering::AcqRel);
    }

    /// The latest `end` given to [`Endpoint::hold_until`]; 0 if there was none.
    pub(crate) fn held_until(&self) -> Mono {
        Mono(self.held_until.load(Ordering::Acquire))
    }

    /// When the last permit was released, or the instance became ready.
    pub fn last_release(&self) -> Mono {
        Mono(self.last_release.load(Ordering::Acquire))
    }
}

/// The data plane's view of a component's open instances.
#[derive(Debug)]
pub struct EndpointSet {
    pub component: ComponentName,
    live: ArcSwap<Vec<Arc<Endpoint>>>,
    waiting: AtomicU32,
    meters: Mutex<Vec<Arc<Meter>>>,
    /// Outcomes of the client requests that entered the cluster on this node.
    pub outcomes: OutcomeTracker,
    /// Decides the order of the queue.
    pub losses: RecentLosses,
    /// Per-path metrics of the requests that entered the cluster at this node.
    pub paths: PathMeter,
    /// Why an instance fails its health checks, if that does not get it replaced.
    pub failed_check: Mutex<Option<Reason>>,
    /// The instances that take TCP connections although they are not ready. Empty while any node has
    /// a ready one.
    pub starting: Mutex<Vec<(InstanceId, SocketAddr)>>,
    /// Maintained only for a component that sleeps with its project.
    pub usage: Usage,
    /// Whether other nodes have ready instances.
    has_peers: AtomicBool,
    is_held: AtomicBool,
    outliers: ArcSwap<Vec<Outlier>>,
}

impl EndpointSet {
    /// A set without live instances.
    pub fn new(component: ComponentName) -> Self {
        Self {
            component,
            live: ArcSwap::from_pointee(Vec::new()),
            waiting: AtomicU32::new(0),
            meters: Mutex::default(),
            outcomes: OutcomeTracker::default(),
            losses: RecentLosses::default(),
            paths: PathMeter::default(),
            failed_check: Mutex::default(),
            starting: Mutex::default(),
            usage: Usage::default(),
            has_peers: AtomicBool::new(false),
            is_held: AtomicBool::new(false),
            outliers: ArcSwap::default(),
        }
    }

    /// Whether events from outside the component's project must wait, because that is being moved.
    pub fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Relaxed)
    }

    pub fn set_held(&self, is_held: bool) {
        self.is_held.store(is_held, Ordering::Relaxed);
    }

    /// Returns the metrics recorder of the revision with this fingerprint, creating it if needed.
    pub fn meter(&self, fingerprint: &str) -> Arc<Meter> {
        let mut meters = self.meters.lock();
        if let Some(known) = meters.iter().find(|meter| meter.fingerprint == fingerprint) {
            return Arc::clone(known);
        }
        let meter = Arc::new(Meter::new(fingerprint.to_owned()));
        meters.push(Arc::clone(&meter));
        meter
    }

    /// Drains all meters, and drops those that are unreferenced. Returns the sum of their counters.
    pub fn take_counters(&self) -> MetricCounters {
        let mut sums = MetricCounters::default();
        let mut meters = self.meters.lock();
        meters.retain(|meter| {
            let is_held = Arc::strong_count(meter) > 1;
            sums.add(&meter.take());
            is_held
        });
        sums
    }

    /// Replaces the list of live instances. Only the owning activation may call this.
    pub fn set_live(&self, live: Vec<Arc<Endpoint>>) {
        self.live.store(Arc::new(live));
    }

    pub(crate) fn set_has_peers(&self, has_peers: bool) {
        self.has_peers.store(has_peers, Ordering::Relaxed);
    }

    /// The least loaded instance that takes new clients, to be compared with the peers' instances.
    /// `None` if there are none to compare.
    pub fn balancing_candidate(&self) -> Option<Arc<Endpoint>> {
        if !self.has_peers.load(Ordering::Relaxed) {
            return None;
        }
        let live = self.live.load();
        let usable = live
            .iter()
            .filter(|endpoint| !endpoint.is_retiring() && endpoint.health.is_available());
        usable
            .min_by_key(|endpoint| endpoint.in_flight())
            .map(Arc::clone)
    }

    pub fn set_outliers(&self, outliers: Vec<Outlier>) {
        if **self.outliers.load() != outliers {
            self.outliers.store(Arc::new(outliers));
        }
    }

    /// The local and remote instances whose ejection this node has confirmed.
    pub fn outliers(&self) -> Arc<Vec<Outlier>> {
        self.outliers.load_full()
    }

    /// The instances that are live now.
    pub fn live(&self) -> Arc<Vec<Arc<Endpoint>>> {
        self.live.load_full()
    }

    /// Publishes the queue length. While it is nonzero, [`EndpointSet::try_acquire`] fails, so new
    /// events cannot bypass the queue.
    pub fn set_waiting(&self, waiting: u32) {
        self.waiting.store(waiting, Ordering::SeqCst);
        // The queue checks for a free permit next; pairs with the fence in `Endpoint::release`.
        fence(Ordering::SeqCst);
    }

    /// Number of queued events.
    pub fn waiting(&self) -> u32 {
        self.waiting.load(Ordering::SeqCst)
    }

    /// Number of events queued or in flight on live instances.
    pub fn events(&self) -> u32 {
        let live = self.live.load();
        let in_flight = live.iter().map(|endpoint| endpoint.in_flight());
        in_flight.fold(self.waiting(), u32::saturating_add)
    }

    /// Acquires a permit on the warm path using power of two choices, falling back to a linear
    /// scan. Returns `None` if no live instance has a free permit or events are already queued.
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

    /// Acquires a permit on a sticky session's instance. For a WebSocket, `connections` is the
    /// per-instance connection limit. The returned flag is true if a connection slot was acquired
    /// instead of a permit.
    pub fn try_return(
        &self,
        instance: &InstanceId,
        connections: Option<u32>,
    ) -> Option<(Arc<Endpoint>, bool)> {
        let endpoint = self.find(instance)?;
        let is_connection = connections.is_some_and(|limit| endpoint.try_connect(limit));
        let has_permit = is_connection || (self.waiting() == 0 && endpoint.try_acquire_sticky());
        has_permit.then_some((endpoint, is_connection))
    }

    /// Assigns a new client's WebSocket by least connections, skipping instances in `avoid`. Fails
    /// if the chosen instance is at `limit`.
    pub fn try_connect(&self, avoid: &[InstanceId], limit: u32) -> Option<Arc<Endpoint>> {
        let live = self.live.load();
        let usable = live
            .iter()
            .filter(|endpoint| !endpoint.health.is_ejected())
            .filter(|endpoint| !endpoint.is_retiring() && !avoid.contains(&endpoint.instance));
        let endpoint = usable.min_by_key(|endpoint| endpoint.connections())?;
        endpoint.try_connect(limit).then(|| Arc::clone(endpoint))
    }

    /// Like [`EndpointSet::try_acquire`], but for queued events. Falls back to retiring instances,
    /// because an event is only queued here if no other node accepts it. Ejected instances are used
    /// only if `must_serve`, since a healthy backend exists.
    pub fn acquire_waiting(&self, random: u64, must_serve: bool) -> Option<Arc<Endpoint>> {
        self.acquire_any(random).or_else(|| {
            let snapshot = self.live.load();
            let mut live = snapshot.iter().filter(|endpoint| {
                !endpoint.is_ending() && (must_serve || !endpoint.health.is_ejected())
            });
            let found = live.find(|endpoint| endpoint.try_acquire_sticky());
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
            // Power of two choices: pick a second, distinct instance and try the less loaded one
            // first.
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
