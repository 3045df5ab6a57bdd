//! The HTTP load of all tests, benchmarks and chaos runs. It shares no code with the daemon.
//!
//! A [`Client`] says what is sent and how, and a [`Load`] when. Every request is recorded, and none
//! is retried. Closed-loop load sends a client's next request after each response. Open-loop load
//! sends at fixed times and measures latency from the scheduled time, avoiding coordinated omission.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test and benchmark uses its part, in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

#[path = "load/connection.rs"]
mod connection;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::cluster::Cluster;
use super::cluster::daemon::{TEST_TIMEOUT, http_request};
pub use connection::{Connection, HttpResponse, IngressPool};

/// Timeout of a request on a persistent connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum failure messages in a [`ClosedLoopResult`]. All failures are counted.
const FAILURE_REASONS_MAX: usize = 20;

/// Minimum number of responses to wait for, both before and after a test changes the cluster.
const MIN_RESPONSES: usize = 20;

/// A probe without a complete response after this time has failed, even if its client keeps waiting.
const PROBE_DEADLINE: Duration = Duration::from_secs(5);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub struct RequestResult {
    pub id: u64,
    /// Index of the client's address that accepted the connection, if any.
    pub entrance: Option<usize>,
    /// Scheduled send time.
    pub planned: Instant,
    pub done: Instant,
    pub response: Result<HttpResponse, String>,
}

impl RequestResult {
    fn unanswered(id: u64, planned: Instant) -> Self {
        Self {
            id,
            entrance: None,
            planned,
            done: planned,
            response: Err("no answer in time".to_owned()),
        }
    }

    /// The status, which is 0 without a response.
    pub fn status(&self) -> u16 {
        self.response.as_ref().map_or(0, |response| response.status)
    }

    /// The body of a 200, or the failure reason.
    pub fn result(&self) -> Result<&str, String> {
        match &self.response {
            Ok(response) if response.status == 200 => Ok(&response.body),
            Ok(response) => Err(format!("{} {}", response.status, response.body.trim())),
            Err(reason) => Err(reason.clone()),
        }
    }

    pub fn latency_ms(&self) -> f64 {
        (self.done - self.planned).as_secs_f64() * 1e3
    }
}

/// Where a client gets the connection for a request.
enum Connections {
    New(Vec<SocketAddr>),
    Persistent(SocketAddr, Mutex<Option<Connection>>),
    Balanced(Arc<IngressPool>),
}

pub struct Client {
    connections: Connections,
    /// Builds the raw request for a request ID.
    request: Box<dyn Fn(u64) -> String + Send + Sync>,
    /// Time after which the client disconnects.
    timeout: Duration,
    /// The requests left in a closed loop. Clients may share them.
    quota: Arc<AtomicU64>,
}

impl Client {
    /// Connects anew for each request, round robin, and waits until the server closes the
    /// connection. A refused or reset connection is a failure.
    pub fn new(
        ingresses: &[SocketAddr],
        request: impl Fn(u64) -> String + Send + Sync + 'static,
    ) -> Self {
        Self {
            connections: Connections::New(ingresses.to_vec()),
            request: Box::new(request),
            timeout: Duration::MAX,
            quota: Arc::new(AtomicU64::new(u64::MAX)),
        }
    }

    /// Uses persistent connections like a load balancer, which skips addresses that refuse them.
    pub fn balanced(pool: &Arc<IngressPool>, request: fn(u64) -> String) -> Self {
        Self {
            connections: Connections::Balanced(Arc::clone(pool)),
            timeout: REQUEST_TIMEOUT,
            ..Self::new(&[], request)
        }
    }

    async fn connect(&self, id: u64) -> Result<(usize, Connection), String> {
        let (index, address, idle) = match &self.connections {
            Connections::New(ingresses) => {
                let index = id as usize % ingresses.len();
                (index, ingresses[index], None)
            }
            Connections::Persistent(address, idle) => (0, *address, lock(idle).take()),
            Connections::Balanced(pool) => return pool.connect(id).await,
        };
        let connection = match idle {
            Some(connection) => Ok(connection),
            None => Connection::open(address).await,
        };
        let connection = connection.map_err(|error| format!("connecting: {error}"))?;
        Ok((index, connection))
    }

    async fn exchange(
        &self,
        id: u64,
        entrance: &mut Option<usize>,
    ) -> Result<HttpResponse, String> {
        let (index, mut connection) = self.connect(id).await?;
        *entrance = Some(index);
        let request = (self.request)(id);
        connection.write(request.as_bytes()).await?;
        if matches!(self.connections, Connections::New(_)) {
            return connection.read_until_closed().await;
        }
        let response = connection.read_response().await?;
        if !response.head.contains("connection: close") {
            match &self.connections {
                Connections::New(_) => {}
                Connections::Persistent(_, idle) => *lock(idle) = Some(connection),
                Connections::Balanced(pool) => pool.give_back(index, connection),
            }
        }
        Ok(response)
    }

    async fn send(&self, id: u64, planned: Instant) -> RequestResult {
        let mut result = RequestResult::unanswered(id, planned);
        let exchange = self.exchange(id, &mut result.entrance);
        let outcome = tokio::time::timeout(self.timeout, exchange).await;
        if let Ok(response) = outcome {
            result.response = response;
        }
        result.done = Instant::now();
        result
    }

    fn take_from_quota(&self) -> bool {
        let less = |left: u64| left.checked_sub(1);
        self.quota
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less)
            .is_ok()
    }
}

#[derive(Default)]
struct Progress {
    results: Mutex<Vec<RequestResult>>,
    next_id: AtomicU64,
    is_over: AtomicBool,
}

/// Load on a thread of its own. Dropping it abandons the requests in flight.
pub struct Load {
    progress: Arc<Progress>,
    thread: std::thread::JoinHandle<()>,
    _abort: oneshot::Sender<()>,
}

impl Load {
    /// Each client pauses after each of its requests. IDs count up from 0, across the clients.
    pub fn closed_loop(clients: impl IntoIterator<Item = Client>, pause: Duration) -> Self {
        let run = move |client: Client, progress: Arc<Progress>| async move {
            while !progress.is_over.load(Ordering::Relaxed) && client.take_from_quota() {
                let id = progress.next_id.fetch_add(1, Ordering::Relaxed);
                let result = client.send(id, Instant::now()).await;
                lock(&progress.results).push(result);
                // A timer would take a millisecond. Yielding lets the other clients run even if
                // this one never has to wait.
                if pause.is_zero() {
                    tokio::task::yield_now().await;
                } else {
                    tokio::time::sleep(pause).await;
                }
            }
        };
        let progress = Arc::<Progress>::default();
        let clients = clients.into_iter();
        let loops: Vec<_> = clients
            .map(|client| run(client, Arc::clone(&progress)))
            .collect();
        Self::start(progress, async move {
            loops.into_iter().collect::<JoinSet<_>>().join_all().await;
        })
    }

    /// Sends a request every `interval`. IDs count up from `first`. A request is among the results,
    /// as a failure, from the moment that it is sent.
    pub fn open_loop(client: Client, interval: Duration, first: u64) -> Self {
        let client = Arc::new(client);
        let progress = Arc::<Progress>::default();
        Self::start(Arc::clone(&progress), async move {
            let started_at = Instant::now();
            let mut requests = JoinSet::new();
            for number in 0_u32.. {
                let id = first + u64::from(number);
                let planned = started_at + interval * number;
                tokio::time::sleep_until(planned.into()).await;
                if progress.is_over.load(Ordering::Relaxed) {
                    break;
                }
                lock(&progress.results).push(RequestResult::unanswered(id, planned));
                let client = Arc::clone(&client);
                let progress = Arc::clone(&progress);
                requests.spawn(async move {
                    let result = client.send(id, planned).await;
                    lock(&progress.results)[number as usize] = result;
                });
            }
            requests.join_all().await;
        })
    }

    fn start(progress: Arc<Progress>, driver: impl Future<Output = ()> + Send + 'static) -> Self {
        let (abort, aborted) = oneshot::channel::<()>();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(async {
                tokio::select! { () = driver => {}, _ = aborted => {} }
            });
        });
        Self {
            progress,
            thread,
            _abort: abort,
        }
    }

    /// The results so far. The load stalls until the guard is dropped.
    pub fn results(&self) -> MutexGuard<'_, Vec<RequestResult>> {
        lock(&self.progress.results)
    }

    /// Stops sending, and awaits the outstanding responses.
    pub fn end(self) -> Vec<RequestResult> {
        self.progress.is_over.store(true, Ordering::Relaxed);
        self.join()
    }

    fn join(self) -> Vec<RequestResult> {
        self.thread.join().expect("the load runs");
        std::mem::take(&mut *lock(&self.progress.results))
    }
}

// ---- configurations ----

/// A minimal GET request for a persistent connection.
pub fn get(host: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

/// Result of a closed-loop run.
#[derive(Debug, Default)]
pub struct ClosedLoopResult {
    pub asked: u64,
    pub failed: u64,
    /// The first failure messages.
    pub reasons: Vec<String>,
    pub latencies_us: Vec<f64>,
    pub took: Duration,
}

/// Sends `total` requests, split evenly across `ingresses` with `connections` to each. A request
/// succeeds if it gets a 200 whose body `is_expected` accepts.
pub fn closed(
    ingresses: &[SocketAddr],
    connections: usize,
    total: u64,
    request: &str,
    is_expected: fn(&str) -> bool,
) -> ClosedLoopResult {
    let mut clients = Vec::new();
    let count = ingresses.len() as u64;
    for (index, &ingress) in ingresses.iter().enumerate() {
        let quota = total / count + u64::from((index as u64) < total % count);
        let quota = Arc::new(AtomicU64::new(quota));
        for request in vec![request.to_owned(); connections] {
            clients.push(Client {
                connections: Connections::Persistent(ingress, Mutex::default()),
                request: Box::new(move |_| request.clone()),
                timeout: REQUEST_TIMEOUT,
                quota: Arc::clone(&quota),
            });
        }
    }
    let started_at = Instant::now();
    let results = Load::closed_loop(clients, Duration::ZERO).join();
    let mut summary = ClosedLoopResult {
        asked: results.len() as u64,
        took: started_at.elapsed(),
        ..ClosedLoopResult::default()
    };
    for result in &results {
        match result.result() {
            Ok(body) if is_expected(body) => summary.latencies_us.push(result.latency_ms() * 1e3),
            Ok(body) => summary.reasons.push(format!("200 {}", body.trim())),
            Err(reason) => summary.reasons.push(reason),
        }
    }
    summary.failed = summary.reasons.len() as u64;
    summary.reasons.truncate(FAILURE_REASONS_MAX);
    summary
}

/// Sends requests to `api` while `during` runs, with one client per address. Returns the status
/// and body of each, or 0 and the reason if there was no response.
pub fn under_load(
    ingresses: &[SocketAddr],
    path: &str,
    during: impl FnOnce(),
) -> Vec<(u16, String)> {
    under_load_at("api.localhost", ingresses, path, during)
}

/// Like [`under_load`], for the route of `host`.
pub fn under_load_at(
    host: &str,
    ingresses: &[SocketAddr],
    path: &str,
    during: impl FnOnce(),
) -> Vec<(u16, String)> {
    let clients = ingresses.iter().map(|&ingress| {
        let request = http_request(&format!("GET {path}"), host, "");
        Client::new(&[ingress], move |_| request.clone())
    });
    let load = Load::closed_loop(clients, Duration::ZERO);
    let await_responses = || {
        let start = Instant::now();
        let before = load.results().len();
        while load.results().len() < before + MIN_RESPONSES {
            assert!(
                start.elapsed() < TEST_TIMEOUT,
                "{MIN_RESPONSES} answers do not come within {TEST_TIMEOUT:?}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    await_responses();
    during();
    await_responses();
    let status_and_body = |result: RequestResult| match result.response {
        Ok(response) => (response.status, response.body),
        Err(reason) => (0, reason),
    };
    load.end().into_iter().map(status_and_body).collect()
}

/// Asserts that every request was answered with 200.
pub fn all_served(cluster: &Cluster, responses: &[(u16, String)]) {
    let failed: Vec<_> = responses
        .iter()
        .filter(|(status, _)| *status != 200)
        .collect();
    assert!(
        failed.is_empty(),
        "{} of {} failed: {failed:?}\n{}",
        failed.len(),
        responses.len(),
        cluster.logs()
    );
}

/// The behavior of the simulated clients.
#[derive(Debug, Clone, Copy)]
pub struct Traffic {
    pub interval: Duration,
    /// Time after which a client disconnects.
    pub timeout: Duration,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            timeout: PROBE_DEADLINE,
        }
    }
}

/// A black-box client of `testapp`'s `/probe`. Sends requests until it is dropped.
pub struct Prober(Load);

impl Prober {
    /// Starts probing `host` through the ingresses in round-robin order.
    pub fn start(ingresses: &[SocketAddr], host: &str, traffic: Traffic) -> Self {
        let request = http_request("GET /probe", host, "");
        let mut client = Client::new(ingresses, move |_| request.clone());
        client.timeout = traffic.timeout;
        Self(Load::open_loop(client, traffic.interval, 0))
    }

    /// The send time and success of each probe whose deadline has passed, oldest first.
    pub fn results(&self) -> Vec<(Instant, bool)> {
        let is_success = |result: &RequestResult| {
            result.result().is_ok_and(|body| body.ends_with("probe ok"))
                && result.done - result.planned < PROBE_DEADLINE
        };
        let results = self.0.results();
        results
            .iter()
            .filter(|result| result.planned.elapsed() >= PROBE_DEADLINE)
            .map(|result| (result.planned, is_success(result)))
            .collect()
    }
}
