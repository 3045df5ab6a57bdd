//! Accept loop and graceful shutdown shared by all servers. Protocol-agnostic.
//!
//! A server creates its [`Connections`] and passes [`Server::spawn`] a future that calls
//! [`Connections::accept`], drops the listener, and calls [`Connections::drain`]. Idle connections
//! close themselves when [`Connections::lingered`] resolves. See `admin::server::serve` for an
//! example.

mod admission;
mod descriptors;
mod quota;
mod slots;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::Clock;
use crate::wake::poll_on_wake;
use crate::{telemetry, workers};
pub use admission::{Admission, Admitted, SLOT_BYTES};
pub use descriptors::{DescriptorClass, proxied_connections_max};
pub use quota::{ClientKey, Quota, QuotaPermit};
pub use slots::{ActiveRequest, ConnectionActivity, ConnectionSlot, ConnectionSlots};

/// Backoff after a failed `accept` (out of file descriptors or memory). Avoids spinning while
/// recovering promptly.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Backs off after a failed `accept`. Logs once per minute, because clients can cause the failure.
pub async fn accept_failed(server: &str, error: io::Error) {
    static LOGGED_MINUTE: AtomicU64 = AtomicU64::new(0);
    let minute = Clock::wall().0 / 60_000;
    if LOGGED_MINUTE.swap(minute, Ordering::Relaxed) != minute {
        tracing::warn!(%error, server, "cannot accept an incoming connection");
    }
    tokio::time::sleep(ACCEPT_BACKOFF).await;
}

/// Connection limits and shutdown timeouts of a server.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The name of the server in the log.
    pub name: &'static str,
    /// Maximum open connections per socket. Others wait in the listen backlog.
    pub connections: usize,
    /// Time an idle connection stays open during shutdown, in case a request is in transit.
    pub linger: Duration,
    /// Drain timeout, measured from when the server stops accepting.
    pub drain: Duration,
}

/// The connections of one server.
#[derive(Debug)]
pub struct Connections {
    limits: Limits,
    is_data_plane: bool,
    /// Cancelled when no more connections are accepted.
    stop: CancellationToken,
    /// Cancelled to close connections gracefully: after their next response, or when idle.
    closing: CancellationToken,
    /// `early` tracks the connections accepted before graceful shutdown began, and `late` those
    /// accepted afterward.
    early: TaskTracker,
    late: TaskTracker,
    /// Cancelled to abort the connections remaining at the drain timeout.
    kill: CancellationToken,
    has_successor: AtomicBool,
}

impl Connections {
    /// Creates the connection tracker of a server. Canceling `stop` ends the accept loop and begins
    /// graceful shutdown, if it has not begun already.
    pub fn new(limits: Limits, stop: CancellationToken) -> Arc<Self> {
        Self::build(limits, stop, false)
    }

    /// As [`Self::new`], for a server whose connections run on the [`workers`].
    pub fn data_plane(limits: Limits, stop: CancellationToken) -> Arc<Self> {
        Self::build(limits, stop, true)
    }

    fn build(limits: Limits, stop: CancellationToken, is_data_plane: bool) -> Arc<Self> {
        Arc::new(Self {
            limits,
            is_data_plane,
            closing: stop.child_token(),
            stop,
            early: TaskTracker::new(),
            late: TaskTracker::new(),
            kill: CancellationToken::new(),
            has_successor: AtomicBool::new(false),
        })
    }

    /// Accepts connections from `next`, up to the connection limit, and spawns `serve` for each.
    /// Runs until stopped.
    pub async fn accept<S, A, F>(&self, mut next: impl FnMut() -> A, serve: impl Fn(S) -> F)
    where
        A: Future<Output = io::Result<S>>,
        F: Future<Output = ()> + Send + 'static,
    {
        let semaphore = Arc::new(Semaphore::new(self.limits.connections));
        loop {
            // Acquiring a permit cannot fail, because the semaphore is never closed.
            let accepted = async { (Arc::clone(&semaphore).acquire_owned().await, next().await) };
            match self.stop.run_until_cancelled(accepted).await {
                Some((permit, Ok(stream))) => {
                    let connection = serve(stream);
                    self.serve(async move {
                        let _permit = permit;
                        connection.await;
                    });
                }
                Some((_, Err(error))) => accept_failed(self.limits.name, error).await,
                None => return,
            }
        }
    }

    /// Spawns a connection task, bypassing the connection limit.
    pub fn serve(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let tracker = if self.closing.is_cancelled() {
            &self.late
        } else {
            &self.early
        };

        // Boxed to avoid copying the large future several times while spawning it.
        let kill = self.kill.clone();
        let connection = Box::pin(connection);
        let served = async move {
            tokio::select! {
                biased;
                () = poll_on_wake(kill.cancelled()) => {}
                () = connection => {}
            }
        };

        let served = tracker.track_future(served);
        if self.is_data_plane {
            workers::spawn("connection", served);
        } else {
            telemetry::spawn("connection", served);
        }
    }

    /// Returns the token that is canceled when graceful shutdown begins.
    pub fn closing(&self) -> &CancellationToken {
        &self.closing
    }

    /// Waits for graceful shutdown to begin, then for the linger period.
    pub async fn lingered(&self) {
        self.closing.cancelled().await;
        tokio::time::sleep(self.limits.linger).await;
    }

    /// Whether another process takes over the listen backlog on shutdown.
    pub fn has_successor(&self) -> bool {
        self.has_successor.load(Ordering::Acquire)
    }

    /// Waits for the stop signal, then for all connections to close, then for `rest`. On drain
    /// timeout, aborts the connections and returns false.
    pub async fn drain(&self, rest: impl Future<Output = ()>) -> bool {
        self.stop.cancelled().await;
        let ended = async {
            self.ended().await;
            rest.await;
        };
        let is_drained = tokio::time::timeout(self.limits.drain, ended).await.is_ok();

        if !is_drained {
            let server = self.limits.name;
            let open = self.early.len() + self.late.len();
            tracing::info!(
                server,
                open,
                "drain timeout exceeded; closing the remaining connections"
            );
            self.kill.cancel();
            self.ended().await;
        }
        is_drained
    }

    async fn ended(&self) {
        for tracker in [&self.early, &self.late] {
            tracker.close();
            tracker.wait().await;
        }
    }
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    connections: Arc<Connections>,
    task: JoinHandle<()>,
}

impl Server {
    /// Spawns a server on its own task.
    pub fn spawn(
        connections: Arc<Connections>,
        run: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let task = telemetry::spawn_critical(connections.limits.name, run);
        Self { connections, task }
    }

    /// Prepares a handover to another process that shares the sockets: disables keep-alive and
    /// closes idle connections. New connections are still accepted until the stop. Returns after
    /// the linger period.
    pub async fn close_connections(&self) {
        self.connections
            .has_successor
            .store(true, Ordering::Release);
        self.connections.closing.cancel();
        self.connections.lingered().await;
    }

    /// Records that no other process will take over the sockets after all, clearing the flag set by
    /// [`Self::close_connections`].
    pub fn forget_successor(&self) {
        self.connections
            .has_successor
            .store(false, Ordering::Release);
    }

    /// Waits for the connections that predate [`Self::close_connections`] to close.
    pub async fn old_connections_closed(&self) {
        self.connections.early.close();
        self.connections.early.wait().await;
    }

    /// Waits until the stopped server has drained.
    pub async fn drained(&mut self) {
        if !self.task.is_finished()
            && let Err(error) = (&mut self.task).await
        {
            tracing::error!(%error, "the {} failed", self.connections.limits.name);
        }
    }
}
