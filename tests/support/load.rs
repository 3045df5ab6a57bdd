//! Benchmark load generator: HTTP/1.1 over persistent connections, recording every result.
//!
//! Closed-loop load sends a connection's next request after each response. Open-loop load sends at
//! fixed times and measures latency from the scheduled time, avoiding coordinated omission.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each benchmark uses its part, in real time"
)]
#![allow(unreachable_pub, reason = "shared by benchmarks only")]

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use maelstrom::base::telemetry;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Per-request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum failure messages retained. All failures are counted.
const FAILURE_REASONS_MAX: usize = 20;

/// A connection with one request at a time.
pub struct Connection {
    stream: TcpStream,
    read: Vec<u8>,
}

pub struct HttpResponse {
    pub status: u16,
    pub body: String,
    /// Whether the server closes the connection after this response.
    pub closes: bool,
}

impl Connection {
    pub async fn open(address: SocketAddr) -> std::io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            read: Vec::with_capacity(4096),
        })
    }

    /// Sends a request and awaits the complete response.
    pub async fn exchange(&mut self, request: &[u8]) -> Result<HttpResponse, String> {
        let attempt = async {
            self.stream
                .write_all(request)
                .await
                .map_err(|error| format!("sending: {error}"))?;
            self.read_response().await
        };
        tokio::time::timeout(REQUEST_TIMEOUT, attempt)
            .await
            .unwrap_or_else(|_| Err("no answer in time".to_owned()))
    }

    /// Reads a response head, leaving the remainder buffered.
    pub async fn head(&mut self) -> Result<String, String> {
        loop {
            if let Some(at) = self.read.windows(4).position(|four| four == b"\r\n\r\n") {
                let rest = self.read.split_off(at + 4);
                return Ok(
                    String::from_utf8_lossy(&std::mem::replace(&mut self.read, rest))
                        .to_ascii_lowercase(),
                );
            }
            self.more().await?;
        }
    }

    /// Sends an upgrade request and returns the response head.
    pub async fn upgrade(&mut self, request: &[u8]) -> Result<String, String> {
        self.stream
            .write_all(request)
            .await
            .map_err(|error| format!("sending: {error}"))?;
        self.head().await
    }

    async fn more(&mut self) -> Result<(), String> {
        match self.stream.read_buf(&mut self.read).await {
            Ok(0) if self.read.is_empty() => {
                Err("the connection was closed before an answer".to_owned())
            }
            Ok(0) => Err("the connection was closed within an answer".to_owned()),
            Ok(_) => Ok(()),
            Err(error) => Err(format!("reading: {error}")),
        }
    }

    async fn read_response(&mut self) -> Result<HttpResponse, String> {
        let head = self.head().await?;
        let length = head
            .split("content-length: ")
            .nth(1)
            .and_then(|rest| rest.split("\r\n").next());
        let length: usize = length
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| format!("no length: {head}"))?;
        while self.read.len() < length {
            self.more().await?;
        }
        let rest = self.read.split_off(length);
        let body = String::from_utf8_lossy(&std::mem::replace(&mut self.read, rest)).into_owned();
        let status = head
            .split(' ')
            .nth(1)
            .and_then(|code| code.parse().ok())
            .unwrap_or(0);
        Ok(HttpResponse {
            status,
            body,
            closes: head.contains("connection: close"),
        })
    }

    /// Whether the connection is reusable, i.e. not known to be closed by the peer.
    fn is_open(&self) -> bool {
        let mut byte = [0; 1];
        matches!(self.stream.try_read(&mut byte), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
    }

    /// The raw stream after an upgrade.
    pub fn into_stream(self) -> TcpStream {
        self.stream
    }
}

/// A minimal GET request.
pub fn get(host: &str, path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").into_bytes()
}

// ---- closed-loop load ----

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
/// succeeds if it gets a 200 that `is_expected` accepts.
pub async fn closed(
    ingresses: &[SocketAddr],
    connections: usize,
    total: u64,
    request: &[u8],
    is_expected: fn(&HttpResponse) -> bool,
) -> ClosedLoopResult {
    let started_at = Instant::now();
    let mut tasks = Vec::new();
    for (index, &ingress) in ingresses.iter().enumerate() {
        let quota = total / ingresses.len() as u64
            + u64::from((index as u64) < total % ingresses.len() as u64);
        let left = Arc::new(AtomicU64::new(quota));
        for _ in 0..connections {
            let (left, request) = (Arc::clone(&left), request.to_vec());
            tasks.push(telemetry::spawn(
                "load",
                run(ingress, left, request, is_expected),
            ));
        }
    }
    let mut merged = ClosedLoopResult::default();
    for task in tasks {
        let Ok(part) = task.await else { continue };
        merged.asked += part.asked;
        merged.failed += part.failed;
        merged.reasons.extend(part.reasons);
        merged.latencies_us.extend(part.latencies_us);
    }
    merged.reasons.truncate(FAILURE_REASONS_MAX);
    merged.took = started_at.elapsed();
    merged
}

async fn run(
    ingress: SocketAddr,
    left: Arc<AtomicU64>,
    request: Vec<u8>,
    is_expected: fn(&HttpResponse) -> bool,
) -> ClosedLoopResult {
    let mut part = ClosedLoopResult::default();
    let mut connection = None;
    while left
        .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
            left.checked_sub(1)
        })
        .is_ok()
    {
        part.asked += 1;
        let started_at = Instant::now();
        let attempt = async {
            let mut open = match connection.take() {
                Some(open) => open,
                None => Connection::open(ingress)
                    .await
                    .map_err(|error| format!("connecting: {error}"))?,
            };
            let response = open.exchange(&request).await?;
            if !response.closes {
                connection = Some(open);
            }
            if response.status == 200 && is_expected(&response) {
                Ok(())
            } else {
                Err(shown(&response))
            }
        };
        match attempt.await {
            Ok(()) => part
                .latencies_us
                .push(started_at.elapsed().as_secs_f64() * 1e6),
            Err(reason) => {
                part.failed += 1;
                if part.reasons.len() < FAILURE_REASONS_MAX {
                    part.reasons.push(reason);
                }
            }
        }
    }
    part
}

fn shown(response: &HttpResponse) -> String {
    format!("{} {}", response.status, response.body.trim())
}

// ---- open-loop load ----

/// Load balancer pool. Addresses that refuse a connection are ejected.
pub struct IngressPool(Mutex<Vec<IngressTarget>>);

struct IngressTarget {
    address: SocketAddr,
    in_rotation: bool,
    idle: Vec<Connection>,
}

impl IngressPool {
    pub fn new(addresses: &[SocketAddr]) -> Arc<Self> {
        let ingress = |&address| IngressTarget {
            address,
            in_rotation: true,
            idle: Vec::new(),
        };
        Arc::new(Self(Mutex::new(addresses.iter().map(ingress).collect())))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<IngressTarget>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts all addresses back into rotation.
    pub fn restore(&self) {
        self.lock()
            .iter_mut()
            .for_each(|ingress| ingress.in_rotation = true);
    }

    /// Returns a connection for this request, round robin. Addresses that refuse connections are
    /// skipped, which is safe because nothing was sent to them.
    async fn connect(&self, number: u64) -> Result<(usize, Connection), String> {
        loop {
            let (index, address, mut idle) = {
                let mut all = self.lock();
                let used: Vec<usize> = (0..all.len())
                    .filter(|index| all[*index].in_rotation)
                    .collect();
                if used.is_empty() {
                    return Err("no entrance takes connections".to_owned());
                }
                let index = used[number as usize % used.len()];
                (index, all[index].address, all[index].idle.pop())
            };
            if let Some(idle) = idle.take() {
                if idle.is_open() {
                    return Ok((index, idle));
                }
                continue;
            }
            match Connection::open(address).await {
                Ok(connection) => return Ok((index, connection)),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                    let mut all = self.lock();
                    all[index].in_rotation = false;
                    all[index].idle.clear();
                }
                Err(error) => return Err(format!("connecting: {error}")),
            }
        }
    }

    fn give_back(&self, index: usize, connection: Connection) {
        let mut all = self.lock();
        if all[index].in_rotation {
            all[index].idle.push(connection);
        }
    }
}

#[derive(Debug)]
pub struct RequestResult {
    pub id: u64,
    /// Index of the node that accepted the request, if any.
    pub entrance: Option<usize>,
    /// Scheduled send time.
    pub planned: Instant,
    pub done: Instant,
    /// The response body, or the failure reason.
    pub result: Result<String, String>,
}

impl RequestResult {
    pub fn latency_ms(&self) -> f64 {
        (self.done - self.planned).as_secs_f64() * 1e3
    }
}

/// Function that builds the raw HTTP request for a request ID.
pub type RequestBuilderFn = fn(u64) -> Vec<u8>;

/// Open-loop load on a dedicated thread. Runs until [`Self::end`], which awaits outstanding
/// responses.
pub struct OpenLoop {
    end: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Vec<RequestResult>>,
}

impl OpenLoop {
    /// Sends `rate` requests per second. Ids count up from `first`.
    pub fn start(
        ingresses: &Arc<IngressPool>,
        rate: u32,
        first: u64,
        request: RequestBuilderFn,
    ) -> Self {
        let end = Arc::new(AtomicBool::new(false));
        let (ingresses, ended) = (Arc::clone(ingresses), Arc::clone(&end));
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(run_open_loop(ingresses, rate, first, request, ended))
        });
        Self { end, thread }
    }

    pub fn end(self) -> Vec<RequestResult> {
        self.end.store(true, Ordering::Relaxed);
        self.thread.join().expect("the load runs")
    }
}

async fn run_open_loop(
    ingresses: Arc<IngressPool>,
    rate: u32,
    first: u64,
    request: RequestBuilderFn,
    ended: Arc<AtomicBool>,
) -> Vec<RequestResult> {
    let started_at = Instant::now();
    let mut tasks = Vec::new();
    for number in 0.. {
        let planned = started_at + Duration::from_secs(1) * number / rate;
        tokio::time::sleep_until(planned.into()).await;
        if ended.load(Ordering::Relaxed) {
            break;
        }
        let ingresses = Arc::clone(&ingresses);
        let id = first + u64::from(number);
        tasks.push(telemetry::spawn("shot", async move {
            let (ingress, result) = one(&ingresses, id, &request(id)).await;
            RequestResult {
                id,
                entrance: ingress,
                planned,
                done: Instant::now(),
                result,
            }
        }));
    }
    let mut results = Vec::with_capacity(tasks.len());
    for task in tasks {
        results.push(task.await.expect("no panic"));
    }
    results
}

async fn one(
    ingresses: &IngressPool,
    id: u64,
    request: &[u8],
) -> (Option<usize>, Result<String, String>) {
    let (index, mut connection) = match ingresses.connect(id).await {
        Ok(found) => found,
        Err(reason) => return (None, Err(reason)),
    };
    let result = match connection.exchange(request).await {
        Ok(response) => {
            if !response.closes {
                ingresses.give_back(index, connection);
            }
            if response.status == 200 {
                Ok(response.body)
            } else {
                Err(shown(&response))
            }
        }
        Err(reason) => Err(reason),
    };
    (Some(index), result)
}
