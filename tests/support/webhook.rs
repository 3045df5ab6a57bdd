//! A webhook receiver that records alert notifications.

#![allow(dead_code, reason = "each test uses its part")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;

/// The request line and JSON body of each request that the test's alert receiver has recorded.
pub type RecordedRequests = Arc<Mutex<Vec<(String, Value)>>>;

/// Starts a receiver that responds with this status, and returns its URL.
pub fn receiver(status: u16) -> (String, RecordedRequests) {
    receiver_on(Ipv4Addr::LOCALHOST, status)
}

/// Like [`receiver`], for nodes in other network namespaces.
pub fn receiver_on(host: Ipv4Addr, status: u16) -> (String, RecordedRequests) {
    let listener = TcpListener::bind((host, 0)).expect("a port");
    let url = format!("http://{}/hush", listener.local_addr().expect("an address"));
    let requests = RecordedRequests::default();
    let kept = Arc::clone(&requests);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let Some(request) = read(&stream) else {
                continue;
            };
            kept.lock().expect("a lock").push(request);
            let _ = write!(
                stream,
                "HTTP/1.1 {status} X\r\ncontent-length: 5\r\n\r\n/hush"
            );
        }
    });
    (url, requests)
}

/// The alerts of all notifications so far, oldest first.
pub fn alerts(requests: &RecordedRequests) -> Vec<Value> {
    let requests = requests.lock().expect("a lock");
    let batches = requests
        .iter()
        .filter_map(|(_, body)| body["alerts"].as_array());
    batches.flatten().cloned().collect()
}

fn read(stream: &TcpStream) -> Option<(String, Value)> {
    // A paused sender must not block the others.
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .ok()?;
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    Some((
        head.first()?.clone(),
        serde_json::from_slice(&body).unwrap_or_default(),
    ))
}
