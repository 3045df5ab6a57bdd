//! Reaches a node through `ssh`, with the user's own keys and configuration. No port is opened on the server.
//!
//! One `ssh` serves all connections of a client. It runs `maelctl dial-stdio` on the server, which prints
//! [`GREETING`] and then speaks HTTP/2 on its input and output. Each `CONNECT` request there becomes one
//! connection to the node.

use std::convert::Infallible;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use super::connect::{Stream, spawn};
use super::{Client, ClientError};

/// The hidden command of `maelctl` that calls [`serve_stdio`].
pub const DIAL_COMMAND: &str = "dial-stdio";

/// Marks the start of HTTP/2. Earlier output, such as a login banner, is skipped.
const GREETING: &str = "maelstrom-stdio 1\n";

/// Byte limit for output before the greeting and for captured `ssh` stderr.
const CAPTURED_OUTPUT_MAX: u64 = 64 * 1024;

/// Login timeout. Allows for a password prompt or a hardware key touch.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for opening a tunnel on an established session, which takes one round trip.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// HTTP/2 flow-control window per tunnel, in bytes: 320 Mbit/s at 100 ms RTT.
const FLOW_CONTROL_WINDOW: u32 = 4 << 20;

/// Builds an `ssh` command line, to which the caller appends the remote command.
pub fn ssh_command(destination: &str, port: Option<u16>, flags: &[&str]) -> Command {
    let mut command = Command::new("ssh");
    command.arg("-T").args(flags);
    for option in [
        "ConnectTimeout=10",
        "ServerAliveInterval=15",
        "ClearAllForwardings=yes",
    ] {
        command.args(["-o", option]);
    }
    if let Some(port) = port {
        command.args(["-p", &port.to_string()]);
    }
    command.args(["--", &destination.replace(['[', ']'], "")]);
    command
}

/// The `ssh` process for one target. Spawned lazily and respawned if it has exited.
#[derive(Debug, Default)]
pub(super) struct Session(Mutex<Option<(SendRequest<Empty<Bytes>>, Child)>>);

impl Session {
    pub(super) async fn open(
        &self,
        destination: &str,
        port: Option<u16>,
        socket: Option<&str>,
    ) -> io::Result<Box<dyn Stream>> {
        let mut session = self.0.lock().await;
        if let Some((sender, _)) = &mut *session
            && let Ok(stream) = tunnel(sender).await
        {
            return Ok(stream);
        }

        *session = None;
        let mut command = ssh_command(destination, port, &[]);
        command.args(["maelctl", DIAL_COMMAND]);
        command.args(
            socket
                .iter()
                .flat_map(|path| ["--node".to_owned(), format!("'unix:{path}'")]),
        );

        let timed_out = |_| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "ssh login timed out after two minutes",
            ))
        };
        let logged_in = tokio::time::timeout(LOGIN_TIMEOUT, log_in(command)).await;
        let (sender, _) = session.insert(logged_in.unwrap_or_else(timed_out)?);
        tunnel(sender).await
    }
}

async fn log_in(mut command: Command) -> io::Result<(SendRequest<Empty<Bytes>>, Child)> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let failed = |error| io::Error::other(format!("cannot run ssh on this machine: {error}"));
    let mut child = command.kill_on_drop(true).spawn().map_err(failed)?;
    let (Some(input), Some(output), Some(mut errors)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };

    let mut output = BufReader::new(output).take(CAPTURED_OUTPUT_MAX);
    let mut printed = Vec::new();
    while !printed.ends_with(GREETING.as_bytes()) {
        if output.read_until(b'\n', &mut printed).await? == 0 {
            drop((input, output));
            let mut text = Vec::new();
            (&mut errors)
                .take(CAPTURED_OUTPUT_MAX)
                .read_to_end(&mut text)
                .await?;
            return Err(explain(
                child.wait().await?.code(),
                &String::from_utf8_lossy(&text),
            ));
        }
    }

    spawn(async move { tokio::io::copy(&mut errors, &mut tokio::io::sink()).await });
    let pipes = TokioIo::new(tokio::io::join(output.into_inner(), input));
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.initial_stream_window_size(FLOW_CONTROL_WINDOW)
        .initial_connection_window_size(16 * FLOW_CONTROL_WINDOW);
    let (sender, connection) = http.handshake(pipes).await.map_err(io::Error::other)?;
    spawn(connection);
    Ok((sender, child))
}

/// Builds a descriptive error from the exit code and stderr of `ssh`.
fn explain(code: Option<i32>, errors: &str) -> io::Error {
    let mut lines = errors
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let own = lines.clone().find_map(|line| line.strip_prefix("error: "));
    let message = own
        .or_else(|| lines.next_back())
        .unwrap_or("exited without an error message");

    let (kind, text) = match code {
        Some(127) => (
            io::ErrorKind::NotFound,
            "`maelctl` is not installed on the remote host, or is not in the SSH user's PATH; install the \
             maelstrom package on that host"
                .to_owned(),
        ),
        // The following exit codes come from the remote `maelctl`.
        Some(2) => (io::ErrorKind::Unsupported, "`maelctl` is too old on the remote host; upgrade the maelstrom package on that host".to_owned()),
        Some(4) => (io::ErrorKind::PermissionDenied, message.to_owned()),
        Some(8) => (io::ErrorKind::ConnectionRefused, format!("maelstromd is not running on the remote host ({message})")),
        _ => (io::ErrorKind::Other, format!("ssh: {}", message.trim_start_matches("ssh: "))),
    };
    io::Error::new(kind, text)
}

async fn tunnel(sender: &mut SendRequest<Empty<Bytes>>) -> io::Result<Box<dyn Stream>> {
    let request = Request::connect("node:1")
        .body(Empty::new())
        .map_err(io::Error::other)?;
    let response = tokio::time::timeout(OPEN_TIMEOUT, sender.send_request(request))
        .await?
        .map_err(io::Error::other)?;

    if response.status() != StatusCode::OK {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "maelstromd is not running on the remote host",
        ));
    }
    let upgraded = hyper::upgrade::on(response)
        .await
        .map_err(io::Error::other)?;
    Ok(Box::new(TokioIo::new(upgraded)))
}

/// Server side of the tunnel: proxies connections from stdin/stdout to the node of `client` until
/// EOF.
///
/// # Errors
/// The initial connection to the node fails.
pub async fn serve_stdio(client: &Client) -> Result<(), ClientError> {
    drop(client.connect().await?);

    let mut output = tokio::io::stdout();
    let greeted = async {
        output
            .write_all(GREETING.as_bytes())
            .await
            .and(output.flush().await)
    };
    greeted
        .await
        .map_err(|error| client.protocol(error.to_string()))?;

    let service = hyper::service::service_fn(|request| {
        let client = client.clone();
        async move {
            let mut response = Response::new(Empty::<Bytes>::new());
            match client.connect().await {
                Ok(mut node) => spawn(async move {
                    let mut caller = TokioIo::new(hyper::upgrade::on(request).await.ok()?);
                    tokio::io::copy_bidirectional_with_sizes(
                        &mut caller,
                        &mut node,
                        1 << 16,
                        1 << 16,
                    )
                    .await
                    .ok()
                }),
                Err(_) => *response.status_mut() = StatusCode::BAD_GATEWAY,
            }
            Ok::<_, Infallible>(response)
        }
    });

    let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    http.initial_stream_window_size(FLOW_CONTROL_WINDOW)
        .initial_connection_window_size(16 * FLOW_CONTROL_WINDOW);
    let pipes = TokioIo::new(tokio::io::join(tokio::io::stdin(), output));
    // The client kills `ssh` without a graceful shutdown, so errors are expected.
    let _ = http.serve_connection(pipes, service).await;
    Ok(())
}
