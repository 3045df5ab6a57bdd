//! Fault-injecting proxy for an SQS server: SQS-style errors, truncated responses and delays.
//! Counts calls per action.
//!
//! Uses blocking sockets and a thread per connection. Both sides must speak HTTP/1.1 with
//! `Content-Length`.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test uses its part, in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Upstream response timeout. Must exceed the longest poll.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(40);

/// Request bodies retained per action. Tests inspect only early calls.
const BODIES_MAX: usize = 1000;

/// A fault to inject into a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// 503 as from a load balancer. The server never sees the call.
    Unavailable,
    /// Rejected by throttling.
    Throttled,
    /// Rejected for expired credentials.
    Expired,
    /// Rejected for missing permissions.
    Denied,
    /// The server handles the call, but its response is truncated.
    Cut,
    /// The server handles the call, but its response is delayed.
    Slow(Duration),
}

/// An active fault.
#[derive(Debug, Clone)]
struct FaultRule {
    fault: Fault,
    /// The affected actions, or all if empty.
    actions: Vec<String>,
    /// Share of calls affected, per mille.
    per_mille: u64,
}

/// Call statistics for one SQS API action, such as `ReceiveMessage`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ActionCounters {
    pub calls: u64,
    /// Calls that a fault affected.
    pub faults: u64,
    /// Complete server responses.
    pub answers: u64,
    /// Messages in complete responses.
    pub messages: u64,
    /// Messages in truncated responses.
    pub lost: u64,
    /// Number of receipt handles sent in requests that got a complete response, such as the entries
    /// of batch deletes.
    pub entries: u64,
}

#[derive(Debug, Default)]
struct ProxyState {
    rules: Mutex<Vec<FaultRule>>,
    counts: Mutex<BTreeMap<String, ActionCounters>>,
    random_state: AtomicU64,
    stop: AtomicBool,
    /// The bodies of the first calls of each action.
    bodies: Mutex<BTreeMap<String, Vec<String>>>,
    /// Time at which the proxy first forwarded a response that contained SQS messages.
    began: Mutex<Option<Instant>>,
}

/// The proxy in front of one server. Once dropped, it accepts no new connections.
pub struct Proxy {
    pub address: SocketAddr,
    state: Arc<ProxyState>,
}

impl Proxy {
    pub fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("its address");
        let state = Arc::<ProxyState>::default();
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.stop.load(Ordering::Relaxed) {
                    return;
                }
                let state = Arc::clone(&shared);
                std::thread::spawn(move || _ = serve(&client, server, &state));
            }
        });
        Self { address, state }
    }

    /// Injects `fault` into `per_mille` per mille of calls to `actions`, or to all actions if empty.
    pub fn set(&self, fault: Fault, actions: &[&str], per_mille: u64) {
        let actions = actions.iter().map(|&action| action.to_owned()).collect();
        self.state
            .rules
            .lock()
            .expect("not poisoned")
            .push(FaultRule {
                fault,
                actions,
                per_mille,
            });
    }

    /// Removes all faults.
    pub fn heal(&self) {
        self.state.rules.lock().expect("not poisoned").clear();
    }

    /// The counters since the start or the last [`Self::forget`], by action.
    pub fn counts(&self) -> BTreeMap<String, ActionCounters> {
        self.state.counts.lock().expect("not poisoned").clone()
    }

    pub fn count(&self, action: &str) -> ActionCounters {
        self.counts().get(action).copied().unwrap_or_default()
    }

    /// The bodies of the first 1,000 calls of an action, in order.
    pub fn calls_of(&self, action: &str) -> Vec<String> {
        self.state
            .bodies
            .lock()
            .expect("not poisoned")
            .get(action)
            .cloned()
            .unwrap_or_default()
    }

    /// Resets the counters.
    pub fn forget(&self) {
        self.state.counts.lock().expect("not poisoned").clear();
        *self.state.began.lock().expect("not poisoned") = None;
    }

    /// Time of the first response with messages since the last [`Self::forget`].
    pub fn began(&self) -> Option<Instant> {
        *self.state.began.lock().expect("not poisoned")
    }

    /// The number of calls of all actions.
    pub fn calls(&self) -> u64 {
        self.counts().values().map(|count| count.calls).sum()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.stop.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
    }
}

impl ProxyState {
    fn fault(&self, action: &str) -> Option<Fault> {
        let rules = self.rules.lock().expect("not poisoned");
        let hits = |rule: &&FaultRule| {
            let applies =
                rule.actions.is_empty() || rule.actions.iter().any(|named| named == action);
            applies && self.random() % 1000 < rule.per_mille
        };
        rules.iter().find(hits).map(|rule| rule.fault)
    }

    fn begin(&self) {
        self.began
            .lock()
            .expect("not poisoned")
            .get_or_insert_with(Instant::now);
    }

    fn keep(&self, action: &str, body: &[u8]) {
        let mut bodies = self.bodies.lock().expect("not poisoned");
        let kept = bodies.entry(action.to_owned()).or_default();
        if kept.len() < BODIES_MAX {
            kept.push(String::from_utf8_lossy(body).into_owned());
        }
    }

    fn random(&self) -> u64 {
        // splitmix64 over a counter: the same sequence in every run, shared by all connections.
        let mut z = self
            .random_state
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn note(&self, action: &str, change: impl FnOnce(&mut ActionCounters)) {
        change(
            self.counts
                .lock()
                .expect("not poisoned")
                .entry(action.to_owned())
                .or_default(),
        );
    }
}

/// An HTTP request or response.
struct HttpMessage {
    head: String,
    body: Vec<u8>,
}

impl HttpMessage {
    fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(':'));
        lines
            .find(|(found, _)| found.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    /// Counts the receipt handles in the body.
    fn messages(&self) -> u64 {
        let text = String::from_utf8_lossy(&self.body);
        text.matches("\"ReceiptHandle\"").count() as u64
    }
}

/// Forwards the calls of one connection until it closes.
fn serve(client: &TcpStream, server: SocketAddr, state: &ProxyState) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut requests = BufReader::new(client.try_clone()?);
    let mut upstream: Option<BufReader<TcpStream>> = None;
    while let Some(call) = read(&mut requests)? {
        let target = call.header("x-amz-target").unwrap_or_default();
        let action = target.rsplit('.').next().unwrap_or_default().to_owned();
        let fault = state.fault(&action);
        state.keep(&action, &call.body);
        state.note(&action, |count| {
            count.calls += 1;
            count.faults += u64::from(fault.is_some());
        });
        if let Some(rejection) = fault.and_then(fault_response) {
            (&*client).write_all(rejection.as_bytes())?;
            continue;
        }
        let response = forward_call(&mut upstream, server, &call)?;
        if let Some(Fault::Slow(time)) = fault {
            std::thread::sleep(time);
        }
        if fault == Some(Fault::Cut) {
            state.note(&action, |count| count.lost += response.messages());
            let mut whole = response.head.into_bytes();
            whole.extend_from_slice(&response.body);
            (&*client).write_all(&whole[..whole.len() - response.body.len().div_ceil(2).max(1)])?;
            return client.shutdown(Shutdown::Both);
        }
        let messages = response.messages();
        let entries = call.messages();
        if messages > 0 {
            state.begin();
        }
        let mut whole = response.head.into_bytes();
        whole.extend_from_slice(&response.body);
        let (all, last) = whole.split_at(whole.len() - 1);
        (&*client).write_all(all)?;
        // Hold the lock while sending the last byte, so that a client never sees a response before
        // it is counted.
        let mut ended = Ok(());
        state.note(&action, |count| {
            ended = (&*client).write_all(last);
            if ended.is_ok() {
                count.answers += 1;
                count.messages += messages;
                count.entries += entries;
            }
        });
        ended?;
    }
    Ok(())
}

/// Sends a call over the existing connection, or over a new one if the server has closed it.
fn forward_call(
    upstream: &mut Option<BufReader<TcpStream>>,
    server: SocketAddr,
    call: &HttpMessage,
) -> io::Result<HttpMessage> {
    let mut whole = call.head.clone().into_bytes();
    whole.extend_from_slice(&call.body);
    loop {
        let is_reused = upstream.is_some();
        let mut stream = match upstream.take() {
            Some(stream) => stream,
            None => {
                let stream = TcpStream::connect(server)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(UPSTREAM_TIMEOUT))?;
                BufReader::new(stream)
            }
        };
        let response = stream
            .get_mut()
            .write_all(&whole)
            .and_then(|()| read(&mut stream));
        match response {
            Ok(Some(response)) => {
                if !response
                    .header("connection")
                    .is_some_and(|value| value.eq_ignore_ascii_case("close"))
                {
                    *upstream = Some(stream);
                }
                return Ok(response);
            }
            // No response: the server had closed the idle connection. Retry on a new one.
            Ok(None) if is_reused => {}
            Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if is_reused && error.kind() != io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reads one message. Returns `None` at the end of the connection.
fn read(stream: &mut BufReader<TcpStream>) -> io::Result<Option<HttpMessage>> {
    let mut head = Vec::new();
    loop {
        let before = head.len();
        if stream.read_until(b'\n', &mut head)? == 0 {
            return if head.is_empty() {
                Ok(None)
            } else {
                Err(io::ErrorKind::UnexpectedEof.into())
            };
        }
        if head[before..].trim_ascii().is_empty() && before > 0 {
            break;
        }
    }
    let head = String::from_utf8(head).map_err(io::Error::other)?;
    let mut message = HttpMessage {
        head,
        body: Vec::new(),
    };
    if message.header("transfer-encoding").is_some() {
        return Err(io::Error::other(
            "a body in chunks, which neither side of SQS sends",
        ));
    }
    let length = message
        .header("content-length")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    message.body = vec![0; length];
    stream.read_exact(&mut message.body)?;
    Ok(Some(message))
}

/// Builds the response that SQS would send for this fault.
fn fault_response(fault: Fault) -> Option<String> {
    let (status, kind, code, text) = match fault {
        Fault::Unavailable => {
            return Some(
                "HTTP/1.1 503 Slow Down\r\ncontent-type: text/html\r\ncontent-length: 4\r\n\r\n503\n".to_owned(),
            );
        }
        Fault::Throttled => (
            "400 Bad Request",
            "com.amazonaws.sqs",
            "RequestThrottled",
            "The request was denied due to request throttling.",
        ),
        Fault::Expired => (
            "403 Forbidden",
            "com.amazon.coral.service",
            "ExpiredTokenException",
            "The security token included in the request is expired",
        ),
        Fault::Denied => (
            "400 Bad Request",
            "com.amazonaws.sqs",
            "AccessDenied",
            "User is not authorized to do this",
        ),
        Fault::Cut | Fault::Slow(_) => return None,
    };
    let body = format!("{{\"__type\":\"{kind}#{code}\",\"message\":\"{text}\"}}");
    let length = body.len();
    Some(format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/x-amz-json-1.0\r\nx-amzn-query-error: {code};Sender\r\n\
         content-length: {length}\r\n\r\n{body}"
    ))
}
