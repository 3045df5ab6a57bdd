//! The demo's sample component: a small blocking HTTP/1.1 server that listens on `$PORT`, as a
//! user's application would.
//!
//! Uses only the standard library and two environment variables set by Maelstrom.

use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) fn run() -> ExitCode {
    let Some(port) = std::env::var("PORT")
        .ok()
        .and_then(|port| port.parse::<u16>().ok())
    else {
        eprintln!(
            "hello: the PORT environment variable is not set; run this program as a Maelstrom component"
        );
        return ExitCode::FAILURE;
    };

    let listener = match TcpListener::bind(("127.0.0.1", port)) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("hello: cannot listen on port {port}: {error}");
            return ExitCode::FAILURE;
        }
    };
    println!("hello: listening on port {port}");

    let served = Arc::new(AtomicU64::new(0));
    for stream in listener.incoming().flatten() {
        let served = Arc::clone(&served);
        std::thread::spawn(move || serve(stream, &served));
    }
    ExitCode::SUCCESS
}

/// Serves all requests on one connection, discarding their bodies.
fn serve(stream: TcpStream, served: &AtomicU64) -> Option<()> {
    let mut out = stream.try_clone().ok()?;
    let mut stream = BufReader::new(stream);
    while let Some(request) = line(&mut stream) {
        let mut length = 0;
        while let Some(header) = line(&mut stream).filter(|header| !header.is_empty()) {
            let (name, value) = header.split_once(':')?;
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse().ok()?;
            }
        }
        std::io::copy(&mut stream.by_ref().take(length), &mut std::io::sink()).ok()?;

        let count = served.fetch_add(1, Ordering::Relaxed) + 1;
        let instance =
            std::env::var("MAELSTROM_INSTANCE_ID").unwrap_or_else(|_| "no instance".to_owned());
        println!("hello: {request}");
        let body = format!(
            "Hello from {instance} (process {}), request {count}.\n",
            std::process::id()
        );
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        // A single write avoids the 40 ms stall from Nagle's algorithm and delayed ACKs.
        out.write_all((head + &body).as_bytes()).ok()?;
    }
    Some(())
}

/// The next line without its line break; `None` at the end of the stream.
fn line(stream: &mut impl BufRead) -> Option<String> {
    let mut line = String::new();
    let read = stream.read_line(&mut line).ok()?;
    (read > 0).then(|| line.trim_end().to_owned())
}
