//! Upstream connection pool: per instance and worker, a LIFO stack of idle HTTP/1.1 connections and
//! as many multiplexed HTTP/2 connections as its streams need.
//!
//! A worker takes another's idle connection before it opens a new one. An instance thus never has more
//! connections than it had concurrent requests, which servers with a thread per connection rely on.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use http::HeaderValue;
use hyper::client::conn::http2;
use hyper_util::rt::TokioIo;
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Mono;
use maelstrom_io::{telemetry, workers};
use parking_lot::Mutex;

use crate::body::Payload;
use crate::upstream::{ConnectError, Upstream, UpstreamAddress};
use crate::upstream_tls::{self, MaybeTlsStream};

/// Maximum idle time for connection reuse. gunicorn closes idle connections after 2 s, Node.js and
/// uvicorn after 5 s. A request that races with the close fails with an unknown outcome.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// An instance, one of its ports (`None` is the main port), and the server name if TLS is used.
type PoolKey = (InstanceId, Option<u16>, Option<HeaderValue>);

/// All connections to instances.
///
/// The map of instances is immutable and copied when an instance is first used or removed. So a
/// request only takes the lock of its own shard, for a push or a pop.
#[derive(Debug)]
pub struct Pool {
    instances: ArcSwap<BTreeMap<PoolKey, Arc<InstancePool>>>,
    /// Maximum idle connections per instance and worker.
    capacity: usize,
}

/// The idle connections of one instance.
#[derive(Debug)]
pub(crate) struct InstancePool {
    capacity: usize,
    shards: Box<[Shard]>,
    /// How long a connection may be idle, in nanoseconds: [`IDLE_MAX`], or less if the instance
    /// closes idle connections sooner.
    idle_max: AtomicU64,
    /// The number of live [`PoolPauseGuard`] guards. While there are any, no connection is kept idle.
    guards: AtomicUsize,
    /// Whether the instance has served a connection while another one was idle.
    is_parallel: AtomicBool,
}

/// The connections of one worker, on their own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard {
    state: Mutex<PoolState>,
    shared: tokio::sync::Mutex<Vec<Arc<SharedConnection>>>,
}

/// An HTTP/2 connection. The pool holds one reference to it, and each of its streams another.
#[derive(Debug)]
pub(crate) struct SharedConnection {
    pub(crate) sender: http2::SendRequest<Payload>,
    /// Only this half knows the instance's stream limit. Its task owns it.
    driver: Weak<Mutex<http2::Connection<TokioIo<MaybeTlsStream>, Payload, Http2Executor>>>,
}

impl SharedConnection {
    fn streams(self: &Arc<Self>) -> usize {
        Arc::strong_count(self) - 1
    }

    fn has_room(self: &Arc<Self>) -> bool {
        let driver = self.driver.upgrade();
        driver.is_some_and(|driver| self.streams() < driver.lock().current_max_send_streams())
    }
}

#[derive(Debug, Default)]
struct PoolState {
    /// Idle connections, reused in LIFO order so that surplus ones expire.
    idle: Vec<IdleConnection>,
    /// Sweep counter, used to age idle connections without reading the clock.
    sweep: u64,
    /// Set once the instance is gone; returned connections are dropped.
    closed: bool,
}

#[derive(Debug)]
struct IdleConnection {
    upstream: Box<Upstream>,
    since: u64,
}

impl Pool {
    /// An empty pool that keeps up to `capacity` idle connections per instance and worker.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            instances: ArcSwap::default(),
            capacity,
        }
    }

    pub(crate) fn instance(
        &self,
        instance: &InstanceId,
        port: Option<u16>,
        tls: Option<&HeaderValue>,
    ) -> Arc<InstancePool> {
        let instance = &(instance.clone(), port, tls.cloned());
        if let Some(pool) = self.instances.load().get(instance) {
            return Arc::clone(pool);
        }

        let fresh = Arc::new(InstancePool {
            capacity: self.capacity,
            shards: (0..workers::count().max(1))
                .map(|_| Shard::default())
                .collect(),
            idle_max: AtomicU64::new(nanos(IDLE_MAX)),
            guards: AtomicUsize::new(0),
            is_parallel: AtomicBool::new(false),
        });

        self.instances.rcu(|instances| {
            let mut instances = BTreeMap::clone(instances);
            instances
                .entry(instance.clone())
                .or_insert_with(|| Arc::clone(&fresh));
            instances
        });
        self.instances
            .load()
            .get(instance)
            .map_or(fresh, Arc::clone)
    }

    /// Closes the idle connections of an instance that is gone. Connections in use are closed when
    /// their response ends.
    pub fn forget(&self, instance: &InstanceId) {
        self.remove(|key| key.0 == *instance);
    }

    fn remove(&self, which: impl Fn(&PoolKey) -> bool) {
        let before = self.instances.rcu(|instances| {
            let mut instances = BTreeMap::clone(instances);
            instances.retain(|key, _| !which(key));
            instances
        });
        for (key, pool) in before.iter() {
            if which(key) {
                pool.shards.iter().for_each(Shard::close);
            }
        }
    }

    /// Closes an instance's idle connections and disables pooling until the guard is dropped. On
    /// servers that handle connections serially, an idle one blocks all others.
    #[must_use]
    pub fn pause(&self, instance: &InstanceId) -> Option<PoolPauseGuard> {
        let main = (instance.clone(), None, None);
        self.instances.load().get(&main).map(InstancePool::pause)
    }

    /// Closes connections that have been idle since before the last sweep, and removes instances
    /// without connections. Call it once per idle timeout: a connection is then closed after one to
    /// two of them.
    pub fn sweep(&self) {
        let instances = self.instances.load_full();
        let empty: Vec<&PoolKey> = instances
            .iter()
            .filter(|(_, pool)| pool.sweep())
            .map(|(id, _)| id)
            .collect();
        for key in empty {
            self.remove(|other| other == key);
        }
    }

    /// The number of idle connections of all instances.
    pub fn idle(&self) -> usize {
        self.instances.load().values().map(|pool| pool.idle()).sum()
    }
}

/// Guard that disables connection pooling for an instance until dropped. See [`Pool::pause`].
#[derive(Debug)]
pub struct PoolPauseGuard(Arc<InstancePool>);

impl Drop for PoolPauseGuard {
    fn drop(&mut self) {
        self.0.guards.fetch_sub(1, Ordering::AcqRel);
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Shard {
    fn check_out(&self, now: Mono, idle_max: Duration) -> Option<Box<Upstream>> {
        let mut state = self.state.lock();
        let found = state.idle.pop()?.upstream;
        if now.since(found.responded_at) <= idle_max {
            return Some(found);
        }

        // This is the most recently used connection, so all others have expired too.
        let old = std::mem::take(&mut state.idle);
        drop(state);
        drop((found, old));
        None
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let idle = std::mem::take(&mut state.idle);
        drop(state);
        drop(idle);

        if let Ok(mut shared) = self.shared.try_lock() {
            shared.clear();
        }
    }

    /// Closes expired connections. Returns whether the shard is empty.
    fn sweep(&self) -> bool {
        let mut state = self.state.lock();
        let now = state.sweep;
        state.sweep += 1;
        let old = state
            .idle
            .iter()
            .take_while(|waiting| waiting.since < now)
            .count();
        let old: Vec<IdleConnection> = state.idle.drain(..old).collect();
        let empty = state.idle.is_empty();
        drop(state);
        drop(old);

        let Ok(mut shared) = self.shared.try_lock() else {
            return false;
        };
        shared.retain(|connection| !connection.sender.is_closed());
        while shared.len() > 1 && shared.pop_if(|last| last.streams() == 0).is_some() {}
        empty && shared.is_empty()
    }
}

impl InstancePool {
    /// Takes an idle connection that the instance has probably not closed yet.
    pub(crate) fn check_out(&self, now: Mono) -> Option<Box<Upstream>> {
        let idle_max = Duration::from_nanos(self.idle_max.load(Ordering::Relaxed));
        let (before, from_own) = self.shards.split_at(self.shard_index());
        from_own
            .iter()
            .chain(before)
            .find_map(|shard| shard.check_out(now, idle_max))
    }

    /// Threads of the control plane use the first shard.
    fn shard_index(&self) -> usize {
        workers::current()
            .filter(|index| *index < self.shards.len())
            .unwrap_or(0)
    }

    fn shard(&self) -> &Shard {
        &self.shards[self.shard_index()]
    }

    fn idle(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.state.lock().idle.len())
            .sum()
    }

    /// Records the instance's observed or advertised keep-alive timeout. Connections are reused for
    /// up to half of it.
    pub(crate) fn record_keep_alive(&self, idle_time: Duration) {
        self.idle_max
            .fetch_min(nanos(idle_time / 2), Ordering::Relaxed);
    }

    /// Closes idle connections and disables pooling until the guard is dropped. See
    /// [`Pool::pause`].
    pub(crate) fn pause(self: &Arc<Self>) -> PoolPauseGuard {
        self.guards.fetch_add(1, Ordering::AcqRel);
        for shard in &self.shards {
            let idle = std::mem::take(&mut shard.state.lock().idle);
            drop(idle);
        }
        PoolPauseGuard(Arc::clone(self))
    }

    /// Whether the instance may handle connections serially; assumed until disproven.
    pub(crate) fn may_be_serial(&self) -> bool {
        !self.is_parallel.load(Ordering::Relaxed)
    }

    /// Call when a new connection gets a response. Marks the instance as able to serve connections
    /// concurrently if another connection is open and idle.
    pub(crate) fn detect_parallelism(&self) {
        if self.may_be_serial() && self.idle() > 0 {
            self.is_parallel.store(true, Ordering::Relaxed);
        }
    }

    /// Returns a connection to the pool if it is reusable.
    pub(crate) fn check_in(&self, mut upstream: Box<Upstream>) {
        if !upstream.settle() {
            return;
        }

        let mut state = self.shard().state.lock();
        // Checked under the lock, or a concurrent pause could miss this connection.
        let is_paused = self.guards.load(Ordering::Acquire) > 0;
        if !is_paused && !state.closed && state.idle.len() < self.capacity {
            let since = state.sweep;
            state.idle.push(IdleConnection { upstream, since });
        }
    }

    /// Closes expired connections. Returns whether the pool is empty and unused.
    fn sweep(self: &Arc<Self>) -> bool {
        let in_use = self.shards.iter().filter(|shard| !shard.sweep()).count();
        // A strong count of 1 means that only the map holds this pool; the sweep does not clone the
        // map's entries.
        in_use == 0 && Arc::strong_count(self) == 1
    }

    /// Reserves a stream of an HTTP/2 connection, which is opened if all others are full.
    pub(crate) async fn shared(
        &self,
        to: UpstreamAddress,
        tls: Option<&HeaderValue>,
        limit: Duration,
    ) -> Result<Arc<SharedConnection>, ConnectError> {
        let mut shared = self.shard().shared.lock().await;
        if let Some(connection) = shared.iter().find(|connection| connection.has_room()) {
            return Ok(Arc::clone(connection));
        }

        let stream = upstream_tls::connect(to, tls, "h2", limit).await?;
        let address = to.address();
        let (sender, connection) = http2::Builder::new(Http2Executor)
            // Until the instance has stated its limit, it might refuse a second stream.
            .initial_max_send_streams(1)
            .initial_stream_window_size(FLOW_CONTROL_WINDOWS.0)
            .initial_connection_window_size(FLOW_CONTROL_WINDOWS.1)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| ConnectError::Handshake(address, error))?;

        let connection = Arc::new(Mutex::new(connection));
        let driver = Arc::downgrade(&connection);
        telemetry::spawn("upstream http2", async move {
            if let Err(error) = poll_fn(|cx| Pin::new(&mut *connection.lock()).poll(cx)).await {
                tracing::debug!(%address, %error, "HTTP/2 connection to an instance closed");
            }
        });

        let connection = Arc::new(SharedConnection { sender, driver });
        shared.push(Arc::clone(&connection));
        Ok(connection)
    }
}

/// HTTP/2 flow control windows in bytes, per stream and per connection. The connection window is
/// larger so that one stalled client cannot block other streams.
const FLOW_CONTROL_WINDOWS: (u32, u32) = (1 << 20, 64 << 20);

/// Runs the background tasks of HTTP/2 connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Http2Executor;

impl<F> hyper::rt::Executor<F> for Http2Executor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        telemetry::spawn("http2", future);
    }
}
