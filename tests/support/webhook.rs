//! A webhook receiver that records alert notifications.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::Value;

/// The request line and JSON body of each request that the test's alert receiver has recorded.
pub type RecordedRequests = Arc<Mutex<Vec<(String, Value)>>>;

/// Starts a receiver that responds with this status, and returns its URL.
pub fn receiver(status: u16) -> (String, RecordedRequests) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/hush", listener.local_addr().expect("an address"));
    let requests = RecordedRequests::default();
    let kept = Arc::clone(&requests);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            kept.lock().expect("a lock").extend(read(&stream));
            let _ = write!(
                stream,
                "HTTP/1.1 {status} X\r\ncontent-length: 5\r\n\r\n/hush"
            );
        }
    });
    (url, requests)
}

fn read(stream: &TcpStream) -> Option<(String, Value)> {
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
