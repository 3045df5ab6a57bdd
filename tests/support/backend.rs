//! The benchmark backend: a minimal single-threaded HTTP/1.1 server, cheap enough that benchmarks
//! measure the proxy in front of it.
//!
//! Paths:
//! - `/`: returns about 100 bytes
//! - `/once?id=&ms=`: records the ID, sleeps, and returns the ID and `VERSION`
//! - `/sink`: discards the body
//! - `/bytes?n=`: returns n bytes
//! - `/echo`: echoes the body in chunks
//!
//! Upgrade requests are accepted, after which all data is echoed.
//!
//! With `RECORD` set, each process writes its start time and every ID that it receives to its own
//! file in that directory.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each benchmark uses its part, in real time"
)]
#![allow(unreachable_pub, reason = "shared by benchmarks only")]

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use maelstrom_io::telemetry;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 13\r\n\r\nHello, world\n";

/// Buffer size in bytes, large enough for a request head. Bodies are read and written in chunks of
/// this size.
const BUFFER: usize = 64 * 1024;

/// Chunk size of `/echo`. Its client sends the body after receiving the response head.
pub const PIECE: usize = 16 * 1024;

struct Backend {
    version: String,
    record: Option<File>,
}

/// Runs the backend if the arguments have `--backend`, and otherwise the benchmark.
#[expect(clippy::print_stderr, reason = "a benchmark reports to the terminal")]
pub fn run_or(benchmark: fn(&[String]) -> anyhow::Result<ExitCode>) -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = if arguments.iter().any(|argument| argument == "--backend") {
        run()
    } else {
        benchmark(&arguments)
    };
    result.unwrap_or_else(|error| {
        eprintln!("!!!! {error:#}");
        ExitCode::FAILURE
    })
}

/// Serves on the port that the environment variable `PORT` names.
pub fn run() -> anyhow::Result<ExitCode> {
    let started = micros();
    let port: u16 = std::env::var("PORT")
        .context("PORT is not set")?
        .parse()
        .context("PORT is not a port")?;
    let mut backend = Backend {
        version: std::env::var("VERSION").unwrap_or_default(),
        record: None,
    };
    if let Ok(directory) = std::env::var("RECORD") {
        let path = Path::new(&directory).join(std::process::id().to_string());
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .context("no record can be kept")?;
        writeln!(file, "start {started}")?;
        backend.record = Some(file);
    }
    allow_many_files()?;
    let backend = Arc::new(backend);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            stream.set_nodelay(true)?;
            let backend = Arc::clone(&backend);
            telemetry::spawn("connection", async move {
                // Ignore errors, which only mean that the client disconnected.
                let _ = serve(&backend, stream).await;
            });
        }
    })
}

/// Raises the open file limit to the hard limit.
pub fn allow_many_files() -> anyhow::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    setrlimit(Resource::Nofile, limit).context("the limit of open files cannot be raised")
}

/// Microseconds since 1970, so that processes on one machine can compare their times.
pub fn micros() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_micros() as u64)
}

/// Serves requests sequentially until the client closes the connection or requests a close.
async fn serve(backend: &Backend, mut stream: TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    let mut filled = 0;
    loop {
        let end = loop {
            if let Some(end) = buffer[..filled]
                .windows(4)
                .position(|four| four == b"\r\n\r\n")
            {
                break end + 4;
            }
            match stream.read(&mut buffer[filled..]).await? {
                0 => return Ok(()),
                count => filled += count,
            }
        };
        let head = String::from_utf8_lossy(&buffer[..end]).to_ascii_lowercase();
        let target = head.split(' ').nth(1).unwrap_or("/").to_owned();
        let header = |name: &str| {
            head.lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        if header("upgrade:").is_some() {
            let switch = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
            stream.write_all(switch).await?;
            stream.write_all(&buffer[end..filled]).await?;
            drop(buffer);
            return echo(stream).await;
        }
        let length: usize = header("content-length:")
            .and_then(|text| text.parse().ok())
            .unwrap_or(0);
        if target == "/echo" {
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
            stream.write_all(head.as_bytes()).await?;
            for _ in 0..length / PIECE {
                stream.read_exact(&mut buffer[..PIECE]).await?;
                stream.write_all(&buffer[..PIECE]).await?;
            }
            filled = 0;
            continue;
        }
        let mut left = length.saturating_sub(filled - end);
        let next = (end + length).min(filled);
        buffer.copy_within(next..filled, 0);
        filled -= next;
        while left > 0 {
            let most = left.min(BUFFER);
            match stream.read(&mut buffer[..most]).await? {
                0 => return Ok(()),
                count => left -= count,
            }
        }
        match target.as_str() {
            "/" => stream.write_all(RESPONSE).await?,
            _ => backend.handle_request(&target, length, &mut stream).await?,
        }
        if head.contains("connection: close") {
            return Ok(());
        }
    }
}

impl Backend {
    async fn handle_request(
        &self,
        target: &str,
        length: usize,
        stream: &mut TcpStream,
    ) -> std::io::Result<()> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let number = |name: &str| {
            let value = query
                .split('&')
                .filter_map(|pair| pair.split_once('='))
                .find(|(key, _)| *key == name);
            value
                .and_then(|(_, value)| value.parse::<u64>().ok())
                .unwrap_or(0)
        };
        let text = match path {
            "/once" => {
                let id = number("id");
                if let Some(mut file) = self.record.as_ref() {
                    // Use a single write per line, so that concurrent lines never interleave.
                    file.write_all(format!("{id}\n").as_bytes())?;
                }
                tokio::time::sleep(Duration::from_millis(number("ms"))).await;
                format!("{id} {}", self.version)
            }
            "/bytes" => {
                let mut left = number("n") as usize;
                stream
                    .write_all(
                        format!("HTTP/1.1 200 OK\r\nContent-Length: {left}\r\n\r\n").as_bytes(),
                    )
                    .await?;
                let part = vec![b'x'; BUFFER];
                while left > 0 {
                    let most = left.min(BUFFER);
                    stream.write_all(&part[..most]).await?;
                    left -= most;
                }
                return Ok(());
            }
            _ => length.to_string(),
        };
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}",
            text.len()
        );
        stream.write_all(response.as_bytes()).await
    }
}

async fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    // Keep the buffer small: there are thousands of connections, and their messages are short.
    let mut buffer = [0; 512];
    loop {
        match stream.read(&mut buffer).await? {
            0 => return Ok(()),
            count => stream.write_all(&buffer[..count]).await?,
        }
    }
}

/// Merged records of all processes sharing a `RECORD` directory.
#[derive(Debug, Default)]
pub struct Record {
    /// Execution count per request id.
    pub executed: BTreeMap<u64, u32>,
    /// The start time of each process, from [`micros`].
    pub starts: Vec<u64>,
}

impl Record {
    pub fn read(directory: &Path) -> anyhow::Result<Self> {
        let mut record = Self::default();
        for entry in std::fs::read_dir(directory)? {
            let text = std::fs::read_to_string(entry?.path())?;
            for line in text.lines() {
                match line.strip_prefix("start ") {
                    Some(at) => record.starts.push(at.parse().context("a moment")?),
                    None => {
                        *record
                            .executed
                            .entry(line.parse().context("an id")?)
                            .or_default() += 1
                    }
                }
            }
        }
        record.starts.sort_unstable();
        Ok(record)
    }
}
