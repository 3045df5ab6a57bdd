//! Client connection lifecycle: TLS, HTTP/1 or HTTP/2, and timeouts.
//!
//! Generic over the underlying transport.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{HttpService, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use maelstrom_io::connections::{ConnectionActivity, SLOT_BYTES};
use maelstrom_io::telemetry;
use maelstrom_io::wake::poll_on_wake;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::meter::Meter;
use super::stream::{self, ClientStream, ClientStreamState, Stream};
use super::{ListenerRole, Options, Routes, Server, request};
use crate::headers::FIELDS_MAX;
use crate::{Body, ConnectionInfo, Origin};

/// Number of checks per `head_timeout`. The timeout fires at most one check interval late.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// Minimum interval between timeout checks, which prevents a busy loop with very short timeouts.
const CHECK_MIN: Duration = Duration::from_millis(10);

/// HTTP/2 flow control windows in bytes: per stream and per connection. They are replenished as a
/// buffer or an instance consumes data. The connection window is larger, so that one blocked stream
/// does not stall the others.
const FLOW_CONTROL_WINDOWS: (u32, u32) = (256 << 10, 1 << 20);

/// The bytes that a header map needs for a field, which HTTP/2 can encode in a single byte.
const FIELD_OVERHEAD: usize = 128;

type MaybeTlsStream<S> = Either<S, Box<TlsStream<S>>>;

/// Per-connection state shared by its requests.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) server: Arc<Server>,
    pub(super) origin: Origin,
    pub(super) info: ConnectionInfo,
    /// Whether the remote end is a trusted proxy.
    pub(super) is_trusted: bool,
    pub(super) role: ListenerRole,
    /// Stream state that records raw HTTP/1 request heads; `None` for HTTP/2.
    pub(super) head: Option<Arc<ClientStreamState>>,
    pub(super) meter: Arc<Meter>,
    /// A child of the server's token, whose lock all workers would contend for.
    closing: CancellationToken,
}

impl Connection {
    fn new(
        server: &Arc<Server>,
        info: ConnectionInfo,
        port: ListenerRole,
        is_trusted: bool,
        head: Option<Arc<ClientStreamState>>,
        meter: &Arc<Meter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            server: Arc::clone(server),
            origin: match &server.routes {
                Routes::Table(_) => Origin::connection(info, is_trusted),
                Routes::Mesh(call) => Origin::call(info, &call.caller),
            },
            info,
            is_trusted,
            role: port,
            head,
            meter: Arc::clone(meter),
            closing: server.connections.closing().child_token(),
        })
    }

    /// Marks the last response of an HTTP/1 connection.
    fn announce_close(&self, response: &mut Response<Body>) {
        if let Some(head) = &self.head
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
            && (self.closing.is_cancelled() || head.should_end() || self.meter.should_end())
        {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

/// Estimates the memory of a parsed request head, in bytes.
fn head_size(request: &Request<Incoming>) -> usize {
    let uri = request.uri();
    let line = [
        request.method().as_str(),
        uri.authority().map_or("", |authority| authority.as_str()),
        uri.path_and_query().map_or("", |path| path.as_str()),
    ];
    let fields = request
        .headers()
        .iter()
        .map(|(name, value)| FIELD_OVERHEAD + name.as_str().len() + value.len());
    line.into_iter().map(str::len).chain(fields).sum()
}

/// Serves a connection until it closes or is evicted from its connection slot.
pub(super) async fn serve<S: Stream>(
    server: &Arc<Server>,
    mut stream: S,
    mut info: ConnectionInfo,
    port: ListenerRole,
) {
    let usage = Arc::<ConnectionActivity>::default();
    let peer = info.client;
    let mut admitted = server.admit(peer.ip(), &usage);
    let first = usage
        .unless_closed(pin!(first_bytes(server, &mut stream, &mut info)))
        .await;
    let Some(Some(mut read)) = first else { return };

    // A PROXY protocol header has named the real client, whose limits apply from here on.
    if info.client != peer {
        drop(admitted);
        admitted = server.admit(info.client.ip(), &usage);
    }

    let options = &server.options;
    let is_trusted = server.is_proxy(info.client.ip());
    let handshake_lock = (!is_trusted).then_some(&*admitted.slot.turn);
    let establishing = establish(server, stream, &mut read, port, handshake_lock);
    let established = usage.unless_closed(pin!(establishing)).await;
    let (is_http2, stream) = match established {
        Some(Ok(established)) => established,
        Some(Err(error)) => {
            return tracing::debug!(%peer, %error, "client connection closed before the first request");
        }
        None => return,
    };

    let activity = ClientStreamState::new(Arc::clone(&usage), options.head_max);
    let head = (!is_http2).then(|| Arc::clone(&activity));
    let meter = Meter::new(admitted, !is_trusted, options.head_max);
    let io = TokioIo::new(ClientStream::new(stream, read, head.clone(), &meter));
    let connection = Connection::new(server, info, port, is_trusted, head, &meter);

    let service = service_fn(|request| {
        let active = usage.begin();
        let connection = Arc::clone(&connection);
        let stream_size = usize::from(is_http2) * SLOT_BYTES;
        let slots = meter.charge_request(stream_size + head_size(&request));
        async move {
            let mut response = request::handle_request(&connection, request).await;
            connection.announce_close(&mut response);
            Ok::<_, Infallible>(response.map(|body| body.keep(active, slots)))
        }
    });

    let result = if is_http2 {
        usage
            .unless_closed(pin!(serve_http2(server, &activity, &meter, io, service)))
            .await
    } else {
        usage
            .unless_closed(pin!(serve_http1(server, &activity, io, service)))
            .await
    };
    if let Some(Err(error)) = result {
        tracing::debug!(%peer, %error, "client connection closed");
    }
}

/// Completes the TLS handshake on an HTTPS port. Returns whether the client speaks HTTP/2, and its
/// stream. `read` holds the bytes that were taken from the stream and not yet processed.
async fn establish<S: Stream>(
    server: &Server,
    stream: S,
    read: &mut Vec<u8>,
    port: ListenerRole,
    handshake_lock: Option<&Mutex<()>>,
) -> io::Result<(bool, MaybeTlsStream<S>)> {
    let options = &server.options;
    let mut stream = match options.tls.as_ref() {
        Some(tls) if port == ListenerRole::Https => {
            // Box the large handshake future and TLS stream to keep plaintext connections small.
            let handshake = Box::pin(tls.accept(stream, std::mem::take(read), handshake_lock));
            Either::Right(Box::new(timeout(options.head_timeout, handshake).await??))
        }
        _ => Either::Left(stream),
    };

    if read.is_empty() && port == ListenerRole::Https {
        // Wait for the first request bytes, since a browser that preconnects may go idle after
        // the TLS handshake.
        first_read(server, &mut stream, read)
            .await
            .ok_or(io::ErrorKind::UnexpectedEof)?;
    }

    let is_http2 = timeout(options.head_timeout, stream::is_http2(&mut stream, read)).await??;
    Ok((is_http2, stream))
}

/// Reads just enough for protocol detection, to avoid splitting a body. Waits up to the idle
/// timeout, because load balancers preconnect.
async fn first_read(server: &Server, stream: &mut impl Stream, read: &mut Vec<u8>) -> Option<()> {
    read.reserve_exact(stream::PREFACE.len());
    tokio::select! {
        biased;
        first = timeout(server.options.idle_timeout, stream.read_buf(read)) => matches!(first, Ok(Ok(1..))).then_some(()),
        () = server.connections.lingered() => None,
    }
}

/// Waits for the client's first bytes. A leading PROXY protocol header updates `info`.
async fn first_bytes(
    server: &Server,
    stream: &mut impl Stream,
    info: &mut ConnectionInfo,
) -> Option<Vec<u8>> {
    let options = &server.options;
    let peer = info.client;
    let mut read = Vec::new();
    first_read(server, stream, &mut read).await?;

    if options.proxy_protocol && options.trusted_proxies.contains(peer.ip()) {
        let header = timeout(options.head_timeout, stream::proxied(stream, &mut read))
            .await
            .ok()?
            .inspect_err(|error| tracing::debug!(%peer, %error, "invalid PROXY protocol header"));
        if let Some(original) = header.ok()? {
            (info.client, info.local) = original;
        }
    }
    Some(read)
}

async fn serve_http2(
    server: &Server,
    activity: &ClientStreamState,
    meter: &Meter,
    io: TokioIo<impl Stream>,
    service: impl HttpService<Incoming, ResBody = Body, Error = Infallible, Future: Send + 'static>,
) -> hyper::Result<()> {
    let options = &server.options;
    let connection = http2::Builder::new(Http2Executor(Arc::clone(&activity.usage)))
        .timer(TokioTimer::new())
        .max_concurrent_streams(options.streams)
        .max_header_list_size(u32::try_from(options.head_max).unwrap_or(u32::MAX))
        .keep_alive_interval(options.idle_timeout)
        .initial_stream_window_size(FLOW_CONTROL_WINDOWS.0)
        .initial_connection_window_size(FLOW_CONTROL_WINDOWS.1)
        .serve_connection(io, service);
    let mut connection = pin!(connection);

    let end = async {
        // Give a connection accepted during shutdown time to send its first request.
        if server.connections.closing().is_cancelled() {
            server.connections.lingered().await;
        }
        wait_for_shutdown_or_timeout(server, activity).await;
    };

    let served = async {
        tokio::select! {
            biased;
            result = connection.as_mut() => result,
            () = poll_on_wake(end) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    tokio::select! {
        biased;
        result = served => result,
        () = poll_on_wake(wait_for_slow_head(options, meter)) => Ok(()),
    }
}

/// Returns when an HTTP/2 header block, which blocks all streams, has taken too long.
async fn wait_for_slow_head(options: &Options, meter: &Meter) {
    let mut before = None;
    let mut checks = 0;
    while checks < CHECKS_PER_TIMEOUT {
        tokio::time::sleep(check_interval(options)).await;
        meter.refresh();
        let head = meter.unfinished_head();
        let is_stalled = head.is_some() && head == before;
        checks = if is_stalled { checks + 1 } else { 0 };
        before = head;
    }
}

fn check_interval(options: &Options) -> Duration {
    (options.head_timeout / CHECKS_PER_TIMEOUT).max(CHECK_MIN)
}

async fn serve_http1(
    server: &Server,
    activity: &ClientStreamState,
    io: TokioIo<impl Stream>,
    service: impl HttpService<Incoming, ResBody = Body, Error = Infallible>,
) -> hyper::Result<()> {
    let options = &server.options;
    let connection = http1::Builder::new()
        // Disable hyper's header timer, which also runs between requests and is recreated for each
        // request. `wait_for_shutdown_or_timeout` enforces the header and idle timeouts instead.
        .header_read_timeout(None)
        .max_header_size(options.head_max)
        // Large enough for the biggest request head plus any bytes read along with it.
        .max_buf_size(options.head_max * 2)
        .max_headers(FIELDS_MAX)
        // Some legacy clients and applications depend on header case.
        .preserve_header_case(true)
        .serve_connection(io, service)
        .with_upgrades();

    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        result = connection.as_mut() => result,
        slow = poll_on_wake(wait_for_shutdown_or_timeout(server, activity)) => {
            if slow {
                return Ok(());
            }
            // From here on, the connection closes after the next response.
            tokio::select! {
                biased;
                result = connection.as_mut() => result,
                () = server.connections.lingered() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        }
    }
}

/// Returns `false` on shutdown, or `true` on an idle or header read timeout.
async fn wait_for_shutdown_or_timeout(server: &Server, activity: &ClientStreamState) -> bool {
    let options = &server.options;
    let step = check_interval(options);
    let mut tick = tokio::time::interval(step);
    let mut before = activity.state();
    let mut idle = Duration::ZERO;

    while server
        .connections
        .closing()
        .run_until_cancelled(tick.tick())
        .await
        .is_some()
    {
        let now = activity.state();
        idle = if now == before && now.0 == 0 {
            idle + step
        } else {
            Duration::ZERO
        };
        before = now;

        let limit = if activity.in_head() {
            options.head_timeout
        } else {
            options.idle_timeout
        };
        if idle >= limit {
            return true;
        }
    }
    false
}

/// The executor for the stream tasks of an HTTP/2 connection.
#[derive(Debug, Clone)]
struct Http2Executor(Arc<ConnectionActivity>);

impl<F> hyper::rt::Executor<F> for Http2Executor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        // hyper accepts all buffered streams before the connection notices its eviction.
        if !self.0.is_closed() {
            telemetry::spawn("http stream", future);
        }
    }
}
