//! What all servers have in common: how they accept connections, and how those end when the server
//! stops or is replaced.
//!
//! A server makes its [`Connections`], and gives [`Server::spawn`] a future that calls
//! [`Connections::accept`], drops the listener, and calls [`Connections::drain`]. A connection that is idle
//! ends itself at [`Connections::lingered`]. `admin::server::serve` is a short example.
//!
//! Knows nothing of what is sent on the connections.

mod quota;
mod slots;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::base::telemetry;
pub use quota::{Client, Share, Taken};
pub use slots::{ActiveRequest, Seat, Seats, Usage};

/// The pause after the system refused a connection (no file descriptors, no memory): long enough not
/// to spin, short enough to go unnoticed once the cause is gone.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How a server treats its connections.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The name of the server in the log.
    pub name: &'static str,
    /// The most open connections of each socket; more wait in the system's backlog.
    pub connections: usize,
    /// How long an idle connection stays open when connections must end: a request may be on its way.
    pub linger: Duration,
    /// How long connections may go on after the server has stopped accepting.
    pub drain: Duration,
}

/// The connections of one server.
#[derive(Debug)]
pub struct Connections {
    limits: Limits,
    /// Cancelled when no more connections are accepted.
    stop: CancellationToken,
    /// Cancelled when connections must end: after their next response, or when idle.
    closing: CancellationToken,
    /// Connections accepted before `closing` was cancelled, and those accepted after.
    early: TaskTracker,
    late: TaskTracker,
    /// Cancelled to end what has not drained in time.
    kill: CancellationToken,
    has_successor: AtomicBool,
}

impl Connections {
    /// `stop`: cancelled when the server accepts no more connections. Then they begin to end, if they
    /// have not before.
    pub fn new(limits: Limits, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            limits,
            closing: stop.child_token(),
            stop,
            early: TaskTracker::new(),
            late: TaskTracker::new(),
            kill: CancellationToken::new(),
            has_successor: AtomicBool::new(false),
        })
    }

    /// Until the stop, takes connections from `next` while there is room, and serves each with `serve`.
    pub async fn accept<S, A, F>(&self, mut next: impl FnMut() -> A, serve: impl Fn(S) -> F)
    where
        A: Future<Output = io::Result<S>>,
        F: Future<Output = ()> + Send + 'static,
    {
        let room = Arc::new(Semaphore::new(self.limits.connections));
        loop {
            // The semaphore is never closed.
            let accepted = async { (Arc::clone(&room).acquire_owned().await, next().await) };
            match self.stop.run_until_cancelled(accepted).await {
                Some((place, Ok(stream))) => {
                    let connection = serve(stream);
                    self.serve(async move {
                        let _place = place;
                        connection.await;
                    });
                }
                Some((_, Err(error))) => {
                    tracing::warn!(%error, server = self.limits.name, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
                None => return,
            }
        }
    }

    /// Serves a connection in a task of its own, also if there is no room.
    pub fn serve(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let tracker = if self.closing.is_cancelled() {
            &self.late
        } else {
            &self.early
        };
        // Boxed, because it is large and would be copied several times on its way to a task.
        let (kill, connection) = (self.kill.clone(), Box::pin(connection));
        let served = async move {
            kill.run_until_cancelled(connection).await;
        };
        telemetry::spawn("connection", tracker.track_future(served));
    }

    /// Cancelled when connections must end.
    pub fn closing(&self) -> &CancellationToken {
        &self.closing
    }

    /// Waits until connections must end, and requests that were on their way have had time to arrive.
    pub async fn lingered(&self) {
        self.closing.cancelled().await;
        tokio::time::sleep(self.limits.linger).await;
    }

    /// Whether another process accepts the connections that wait at the stop.
    pub fn has_successor(&self) -> bool {
        self.has_successor.load(Ordering::Acquire)
    }

    /// After the stop, waits until all connections have ended, and then for `rest`. At the drain timeout
    /// it cuts the connections off, and returns false.
    pub async fn drain(&self, rest: impl Future<Output = ()>) -> bool {
        self.stop.cancelled().await;
        let ended = async {
            self.ended().await;
            rest.await;
        };
        let is_drained = tokio::time::timeout(self.limits.drain, ended).await.is_ok();
        if !is_drained {
            let (server, open) = (self.limits.name, self.early.len() + self.late.len());
            tracing::info!(server, open, "closing connections that did not end in time");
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
    /// Runs a server in a task of its own.
    pub fn spawn(
        connections: Arc<Connections>,
        run: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let task = telemetry::spawn_critical(connections.limits.name, run);
        Self { connections, task }
    }

    /// Prepares the stop when another process shares the sockets and will take over. From now on each
    /// response is the last on its connection, and idle connections are closed. New connections are
    /// accepted until the stop. Returns when the open ones have had the time for that.
    pub async fn close_connections(&self) {
        self.connections
            .has_successor
            .store(true, Ordering::Release);
        self.connections.closing.cancel();
        self.connections.lingered().await;
    }

    /// Withdraws the announcement of a successor that [`Self::close_connections`] has made.
    pub fn forget_successor(&self) {
        self.connections
            .has_successor
            .store(false, Ordering::Release);
    }

    /// Waits until the connections have ended that were open at [`Self::close_connections`].
    pub async fn early_ended(&self) {
        self.connections.early.close();
        self.connections.early.wait().await;
    }

    /// Waits until the server has drained after its stop.
    pub async fn drained(&mut self) {
        if !self.task.is_finished()
            && let Err(error) = (&mut self.task).await
        {
            tracing::error!(%error, "the {} failed", self.connections.limits.name);
        }
    }
}
