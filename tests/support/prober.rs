//! A black-box prober: an open-loop client of `testapp`'s `/probe` that shares no code with the daemon.

#![allow(dead_code, reason = "each test uses its part")]

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// A probe without a complete response after this time has failed, even if its client keeps waiting.
const DEADLINE: Duration = Duration::from_secs(5);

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
            timeout: DEADLINE,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct ProbeResult {
    pub sent: Instant,
    pub is_success: bool,
}

type Results = Mutex<Vec<ProbeResult>>;

/// Sends requests until it is dropped.
pub struct Prober(Arc<Results>);

impl Prober {
    /// Starts probing `host` through the ingresses in round-robin order.
    pub fn start(ingresses: Vec<SocketAddr>, host: &str, traffic: Traffic) -> Self {
        let prober = Self(Arc::default());
        let weak = Arc::downgrade(&prober.0);
        let request = format!("GET /probe HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        thread::spawn(move || {
            for (index, ingress) in ingresses.into_iter().cycle().enumerate() {
                let sent = Instant::now();
                match weak.upgrade() {
                    Some(results) => results.lock().expect("a lock").push(ProbeResult {
                        sent,
                        is_success: false,
                    }),
                    None => return,
                }
                let (weak, request) = (Weak::clone(&weak), request.clone());
                thread::spawn(move || {
                    let is_waiting = || weak.strong_count() > 0 && sent.elapsed() < traffic.timeout;
                    let is_success = probe(ingress, &request, is_waiting).unwrap_or(false);
                    if let Some(results) = weak.upgrade() {
                        results.lock().expect("a lock")[index].is_success =
                            is_success && sent.elapsed() < DEADLINE;
                    }
                });
                thread::sleep(traffic.interval);
            }
        });
        prober
    }

    /// The probes whose deadline has passed, oldest first.
    pub fn results(&self) -> Vec<ProbeResult> {
        let mut results = self.0.lock().expect("a lock").clone();
        results.retain(|result| result.sent.elapsed() >= DEADLINE);
        results
    }
}

/// Returns whether a complete, successful response arrived.
fn probe(ingress: SocketAddr, request: &str, is_waiting: impl Fn() -> bool) -> io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&ingress, DEADLINE)?;
    stream.set_read_timeout(Some(Duration::from_millis(500)))?;
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    while let Err(error) = stream.read_to_end(&mut response) {
        if error.kind() != io::ErrorKind::WouldBlock || !is_waiting() {
            return Err(error);
        }
    }
    Ok(response.starts_with(b"HTTP/1.1 200") && response.ends_with(b"probe ok"))
}
