//! Health probes: a TCP connect, plus an HTTP `GET` if the component configures a path.
//!
//! Each attempt uses a new connection, as a new client would.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use maelstrom_model::component::{Component, HealthCheckConfig, Kind, LOCALHOST, Workload};
use maelstrom_supervisor::SECRET_HEADER;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::CheckError;

/// Initial retry delay. Processes can be ready about 1 ms after spawning, and a refused local
/// connection costs only 20 µs.
const BACKOFF_INITIAL: Duration = Duration::from_micros(500);

/// Maximum retry delay; bounds how late readiness is detected.
const BACKOFF_MAX: Duration = Duration::from_millis(20);

/// While the port is closed, the retry delay is at most the elapsed time divided by this. Such
/// probes cost the instance nothing, and every delay adds to the cold start.
const CLOSED_PORT_DIVISOR: u32 = 64;

/// Interval between requests to a proxy whose application is still starting. Each is logged there.
const UPSTREAM_POLL_INTERVAL: Duration = Duration::from_millis(100);

const USER_AGENT: &str = "maelstrom-health";

/// The instance to check.
#[derive(Debug, Clone)]
pub struct ProbeTarget {
    pub address: SocketAddr,
    /// The component's health check settings.
    pub health: HealthCheckConfig,
    /// The host under which clients reach the component, if there is one.
    pub host: Option<String>,
}

/// The error from a single probe attempt.
#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    #[error("connection refused")]
    Refused,
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("timed out after {0:.1?}")]
    TimedOut(Duration),
    #[error("no response: {0}")]
    Http(#[from] hyper::Error),
    #[error("returned HTTP {0}, expected 2xx or 3xx")]
    Status(u16),
    #[error(transparent)]
    Request(#[from] http::Error),
}

/// A failed health probe.
#[derive(Debug, thiserror::Error)]
pub struct ProbeError {
    /// Description of the probe target, such as `127.0.0.1:80` or `GET http://127.0.0.1:80/path`.
    pub target: String,
    /// Status or error of the last attempt.
    pub seen: AttemptError,
    pub tries: u32,
    /// Total elapsed time across attempts.
    pub time: Duration,
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.target, self.seen)?;
        if self.tries > 1 {
            write!(f, " (tried for {:.1?})", self.time)?;
        }
        Ok(())
    }
}

/// Probes until the instance is ready, for at most `limit`. Calls `on_warning` once if probes still
/// fail `warn_after` after the last refused connection, so a slow start alone is not reported.
/// `subject` is re-evaluated per attempt, since routes and health settings may change.
///
/// # Errors
/// The error of the last attempt that was not cut short by `limit`.
pub async fn wait_ready(
    subject: impl Fn() -> ProbeTarget,
    limit: Duration,
    warn_after: Duration,
    on_warning: impl Fn(&ProbeError),
) -> Result<(), ProbeError> {
    let mut delay = BACKOFF_INITIAL;
    let mut tries = 0;
    let begun = now();
    let mut last = None;
    let mut has_warned = false;
    let mut closed_until = Duration::ZERO;

    loop {
        tries += 1;
        let subject = subject();
        let left = limit.saturating_sub(begun.elapsed());
        let allowed = left.min(subject.health.timeout);
        let started = now();
        let Err(new) = subject.attempt(allowed).await else {
            return Ok(());
        };

        let is_cut_off = allowed < subject.health.timeout && started.elapsed() >= allowed;
        let seen = match last.take() {
            Some(previous) if is_cut_off => previous,
            _ => new,
        };
        let time = begun.elapsed();
        let error = ProbeError {
            target: subject.to_string(),
            seen,
            tries,
            time,
        };

        if time + delay >= limit {
            return Err(error);
        }
        if matches!(error.seen, AttemptError::Refused) {
            closed_until = time;
            delay = delay.min(BACKOFF_INITIAL.max(time / CLOSED_PORT_DIVISOR));
        } else if time >= closed_until + warn_after && !has_warned {
            has_warned = true;
            on_warning(&error);
        }

        last = Some(error.seen);
        sleep(delay).await;
        // Back off by 25 %: with an open port, the delay reaches its cap after 100 ms.
        delay = BACKOFF_MAX.min(delay + delay / 4);
    }
}

/// Checks once, within the timeout that the component sets for a check.
///
/// # Errors
/// The status or error of the attempt.
pub async fn check(subject: ProbeTarget) -> Result<(), ProbeError> {
    let started_at = now();
    subject
        .attempt(subject.health.timeout)
        .await
        .map_err(|seen| ProbeError {
            target: subject.to_string(),
            seen,
            tries: 1,
            time: started_at.elapsed(),
        })
}

/// Response timeout when probing whether a server speaks HTTP.
const HTTP_TIMEOUT: Duration = Duration::from_secs(1);

/// Header for querying whether a job has already received its event; see `src/supervisor/job.rs`.
const EVENT_TAKEN_HEADER: &str = "maelstrom-taken";

/// Whether the job at this address confirms that it is still waiting for its event.
pub async fn waits_for_event(address: SocketAddr, secret: &str) -> bool {
    let exchanged = async {
        let stream = TcpStream::connect(address).await.ok()?;
        let request = http::Request::get("/")
            .header(http::header::HOST, LOCALHOST)
            .header(SECRET_HEADER, secret)
            .header(EVENT_TAKEN_HEADER, "?")
            .body(Empty::<Bytes>::new())
            .ok()?;
        let response = exchange(stream, request).await.ok()?;
        Some(response.headers.get(EVENT_TAKEN_HEADER)? == "no")
    };
    let response = timeout(HTTP_TIMEOUT, exchanged).await;
    response.ok().flatten().unwrap_or(false)
}

/// Waits while `GET /` answers 502 or 503, as a proxy does until the application behind it has
/// started. Gives up after `limit`, because an application may answer so by design, and then
/// returns false.
pub async fn wait_for_upstream(target: &ProbeTarget, limit: Duration) -> bool {
    let host = target.health.host_or(target.host.as_deref());
    let wait = async {
        while let Some(502 | 503) = status(target.address, host, "/", HTTP_TIMEOUT).await {
            sleep(UPSTREAM_POLL_INTERVAL).await;
        }
    };
    timeout(limit, wait).await.is_ok()
}

/// The status of a `GET`, or `None` without an HTTP response within `limit`.
pub async fn status(address: SocketAddr, host: &str, path: &str, limit: Duration) -> Option<u16> {
    let exchanged = async {
        let stream = TcpStream::connect(address).await.ok()?;
        let request = http::Request::get(path)
            .header(http::header::HOST, host)
            .header(http::header::USER_AGENT, USER_AGENT)
            .header(http::header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())
            .ok()?;
        exchange(stream, request).await.ok()
    };
    let response = timeout(limit, exchanged).await.ok()??;
    Some(response.status.as_u16())
}

/// Whether an instance seems to be PostgreSQL, by its port or by the name of its program.
pub fn is_postgres(component: &Component, address: SocketAddr) -> bool {
    let program = match &component.workload {
        Workload::Image(image) => image.command.first(),
        Workload::Command(command) => command.argv.first(),
    };
    let is_named = program.is_some_and(|program| program.rsplit('/').next() == Some("postgres"));
    matches!(component.kind, Kind::Service | Kind::Worker) && (address.port() == 5432 || is_named)
}

/// Checks whether PostgreSQL accepts sessions, like `pg_isready`. It opens its port before startup
/// completes.
///
/// # Errors
/// Only if the server reports that it is starting up.
pub async fn postgres(address: SocketAddr) -> Result<(), CheckError> {
    // A PostgreSQL startup message: length, protocol version 3.0 and one parameter.
    const STARTUP: &[u8] = b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0";
    // The PostgreSQL error field for SQLSTATE 57P03 (`cannot_connect_now`).
    const STARTING: &[u8] = b"\0C57P03\0";

    let query = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(STARTUP).await.ok()?;
        let mut response = Vec::with_capacity(512);
        stream.read_buf(&mut response).await.ok()?;
        Some(response)
    };
    let response = timeout(HTTP_TIMEOUT, query)
        .await
        .ok()
        .flatten()
        .unwrap_or_default();

    if response
        .windows(STARTING.len())
        .any(|part| part == STARTING)
    {
        Err(CheckError::PostgresStarting)
    } else {
        Ok(())
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "measures the time that it says it took"
)]
fn now() -> Instant {
    Instant::now()
}

impl fmt::Display for ProbeTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.health.path {
            Some(path) => write!(
                f,
                "GET http://{}{path} (Host: {})",
                self.address,
                self.health.host_or(self.host.as_deref())
            ),
            None => write!(f, "{}", self.address),
        }
    }
}

impl ProbeTarget {
    async fn attempt(&self, limit: Duration) -> Result<(), AttemptError> {
        let response = timeout(limit, async {
            let stream = TcpStream::connect(self.address)
                .await
                .map_err(connect_error)?;
            match &self.health.path {
                Some(path) => self.get(stream, path).await,
                None => Ok(()),
            }
        });
        response.await.map_err(|_| AttemptError::TimedOut(limit))?
    }

    async fn get(&self, stream: TcpStream, path: &str) -> Result<(), AttemptError> {
        let mut request = http::Request::get(path)
            .header(
                http::header::HOST,
                self.health.host_or(self.host.as_deref()),
            )
            .header(http::header::CONNECTION, "close");
        if !self.health.headers.contains_key("user-agent") {
            request = request.header(http::header::USER_AGENT, USER_AGENT);
        }
        for (name, value) in &self.health.headers {
            request = request.header(name, value);
        }

        let request = request.body(Empty::<Bytes>::new())?;
        let status = exchange(stream, request).await?.status;
        if status.is_success() || status.is_redirection() {
            Ok(())
        } else {
            Err(AttemptError::Status(status.as_u16()))
        }
    }
}

fn connect_error(error: io::Error) -> AttemptError {
    if error.kind() == io::ErrorKind::ConnectionRefused {
        AttemptError::Refused
    } else {
        AttemptError::Connect(error)
    }
}

/// Sends a request over a connection of its own and returns the head of the response.
async fn exchange(
    stream: TcpStream,
    request: http::Request<Empty<Bytes>>,
) -> Result<http::response::Parts, AttemptError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let answer = sender.send_request(request);
    tokio::pin!(answer, connection);
    // The connection ends with this function: only the head of the response is needed.
    let response = tokio::select! {
        biased;
        response = &mut answer => response,
        ended = &mut connection => match ended {
            Ok(()) => answer.await,
            Err(error) => Err(error),
        },
    };
    Ok(response?.into_parts().0)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use serde_json::json;
    use tokio::net::TcpSocket;

    use super::*;

    /// Returns the warnings that `wait_ready` reports when its warning delay is zero.
    async fn reported_results(address: SocketAddr) -> Vec<String> {
        let doc = json!({"image": "a", "health": {"path": "/", "timeout": "10ms"}});
        let component = Component::parse(&"slow".parse().expect("a name"), &doc);
        let subject = ProbeTarget {
            address,
            health: component.expect("a definition").health,
            host: None,
        };
        let warnings = RefCell::new(Vec::new());
        let on_warning = |error: &ProbeError| warnings.borrow_mut().push(error.seen.to_string());
        let limit = Duration::from_secs(2);
        let ready = wait_ready(|| subject.clone(), limit, Duration::ZERO, on_warning).await;
        assert!(ready.is_err());
        warnings.into_inner()
    }

    #[tokio::test]
    async fn slow_start_is_reported_only_once_port_is_open() {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bound");
        let address = socket.local_addr().expect("an address");
        assert!(
            !reported_results(address)
                .await
                .contains(&AttemptError::Refused.to_string())
        );

        let _silent = socket.listen(1024).expect("it listens");
        assert_eq!(reported_results(address).await.len(), 1);
    }
}
