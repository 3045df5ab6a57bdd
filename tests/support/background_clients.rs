//! Background clients that send requests continuously while a test changes the cluster.

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::net::{SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::daemon::{TEST_TIMEOUT, try_exchange};

/// Minimum number of responses to wait for, both before and after the test changes the cluster.
const MIN_RESPONSES: usize = 20;

/// Status and body. The status is 0 without a response.
pub type StatusAndBody = (u16, String);

/// Sends requests to `api` while `during` runs, with one client per address. Returns all responses.
pub fn under_load(
    ingresses: &[SocketAddr],
    path: &str,
    during: impl FnOnce(),
) -> Vec<StatusAndBody> {
    under_load_at("api.localhost", ingresses, path, during)
}

/// Like [`under_load`], for the route of `host`.
pub fn under_load_at(
    host: &str,
    ingresses: &[SocketAddr],
    path: &str,
    during: impl FnOnce(),
) -> Vec<StatusAndBody> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    let (is_done, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let run_client = |ingress: SocketAddr| {
        let mut responses = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            let response =
                TcpStream::connect(ingress).and_then(|stream| try_exchange(stream, &request));
            responses.push(response.unwrap_or_default());
            count.fetch_add(1, Ordering::Relaxed);
        }
        responses
    };
    let await_responses = || {
        let (start, before) = (Instant::now(), count.load(Ordering::Relaxed));
        while count.load(Ordering::Relaxed) < before + MIN_RESPONSES {
            assert!(
                start.elapsed() < TEST_TIMEOUT,
                "{MIN_RESPONSES} answers do not come within {TEST_TIMEOUT:?}"
            );
            thread::sleep(Duration::from_millis(5));
        }
    };
    thread::scope(|scope| {
        let run_client = &run_client;
        let clients: Vec<_> = ingresses
            .iter()
            .map(|ingress| scope.spawn(move || run_client(*ingress)))
            .collect();
        // Catch a panic, because the clients would otherwise run forever.
        let result = catch_unwind(AssertUnwindSafe(|| {
            await_responses();
            during();
            await_responses();
        }));
        is_done.store(true, Ordering::Relaxed);
        let responses = clients
            .into_iter()
            .flat_map(|client| client.join().expect("a client"))
            .collect();
        result.unwrap_or_else(|panic| resume_unwind(panic));
        responses
    })
}

/// Asserts that every request was answered with 200.
pub fn all_served(cluster: &Cluster, responses: &[StatusAndBody]) {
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
