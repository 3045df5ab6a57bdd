//! One connection of a client, from its first byte to its end: HTTP/1 or HTTP/2, and the time limits.
//!
//! Does not know what carries the bytes.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{HttpService, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncReadExt as _;

use super::stream::{self, Activity, ClientStream, Stream};
use super::{Routes, Server, request};
use crate::proxy::headers::FIELDS_MAX;
use crate::proxy::{Body, Ends, Origin};
use crate::telemetry;

/// How often a connection is checked within `head_timeout`. A slow head is cut off late by one such
/// interval at most.
const CHECKS: u32 = 4;

/// The shortest time between two checks, so that no setting makes the timer spin.
const CHECK_MIN: Duration = Duration::from_millis(10);

/// HTTP/2 flow control windows: what a client may send ahead on one stream, and on the whole
/// connection. The latter is larger, so that a stream that waits for its instance does not stall
/// the others.
const WINDOWS: (u32, u32) = (1 << 20, 8 << 20);

/// Serves the requests of a connection until it ends.
pub(super) async fn serve(server: &Arc<Server>, mut stream: impl Stream, mut ends: Ends) {
    let (options, peer) = (&server.options, ends.client);
    // The first read takes only what tells the protocols apart, so that it does not split a body.
    let mut read = Vec::with_capacity(stream::PREFACE.len());
    // The first byte may take as long as the idle timeout, because load balancers open connections
    // in advance.
    let first = tokio::time::timeout(options.idle_timeout, stream.read_buf(&mut read));
    let first = tokio::select! {
        biased;
        first = first => first,
        () = server.connections.lingered() => return,
    };
    let Ok(Ok(1..)) = first else { return };
    let begin = async {
        if options.proxy_protocol
            && options.trusted_proxies.contains(peer.ip())
            && let Some(original) = stream::proxied(&mut stream, &mut read).await?
        {
            (ends.client, ends.local) = original;
        }
        stream::is_http2(&mut stream, &mut read).await
    };
    let is_http2 = match tokio::time::timeout(options.head_timeout, begin).await {
        Ok(Ok(is_http2)) => is_http2,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "connection ended before its first request");
            return;
        }
        Err(_) => return,
    };
    let activity = Activity::new(options.head_max);
    let head = (!is_http2).then(|| Arc::clone(&activity));
    let io = TokioIo::new(ClientStream::new(stream, read, head.clone()));
    let is_trusted = options.trusted_proxies.contains(ends.client.ip());
    let origin = Arc::new(match &server.routes {
        Routes::Table(_) => Origin::connection(ends, is_trusted),
        Routes::Call(call) => Origin::call(ends, &call.caller),
    });
    let service = service_fn(|request| {
        let (visit, head) = (activity.begin(), head.clone());
        let (server, origin) = (Arc::clone(server), Arc::clone(&origin));
        async move {
            let mut response = request::answer(&server, &origin, head.as_ref(), request).await;
            let switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            let is_last = |head: &Arc<Activity>| {
                server.connections.closing().is_cancelled() || head.should_end()
            };
            if !switched && head.as_ref().is_some_and(is_last) {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response.map(|body| body.keep(Box::new(visit))))
        }
    });
    let result = match is_http2 {
        true => serve_http2(server, &activity, io, service).await,
        false => serve_http1(server, &activity, io, service).await,
    };
    if let Err(error) = result {
        tracing::debug!(%peer, %error, "connection ended");
    }
}

async fn serve_http2(
    server: &Server,
    activity: &Activity,
    io: TokioIo<impl Stream>,
    service: impl HttpService<Incoming, ResBody = Body, Error = Infallible, Future: Send + 'static>,
) -> hyper::Result<()> {
    let options = &server.options;
    let connection = http2::Builder::new(Spawner)
        .timer(TokioTimer::new())
        .max_concurrent_streams(options.streams)
        .max_header_list_size(u32::try_from(options.head_max).unwrap_or(u32::MAX))
        .keep_alive_interval(options.idle_timeout)
        .initial_stream_window_size(WINDOWS.0)
        .initial_connection_window_size(WINDOWS.1)
        .serve_connection(io, service);
    let mut connection = pin!(connection);
    let end = async {
        // A connection accepted after `closing` has not sent its first request yet.
        if server.connections.closing().is_cancelled() {
            server.connections.lingered().await;
        }
        until_closing_slow(server, activity).await;
    };
    tokio::select! {
        biased;
        result = connection.as_mut() => result,
        () = end => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

async fn serve_http1(
    server: &Server,
    activity: &Activity,
    io: TokioIo<impl Stream>,
    service: impl HttpService<Incoming, ResBody = Body, Error = Infallible>,
) -> hyper::Result<()> {
    let options = &server.options;
    let connection = http1::Builder::new()
        // hyper's own timer also runs between requests and is created again for each one;
        // `until_closing_slow` covers both.
        .header_read_timeout(None)
        .max_header_size(options.head_max)
        // Room for the largest head and what arrived with it.
        .max_buf_size(options.head_max * 2)
        .max_headers(FIELDS_MAX)
        // Some old clients and applications depend on it.
        .preserve_header_case(true)
        .serve_connection(io, service)
        .with_upgrades();
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        result = connection.as_mut() => result,
        slow = until_closing_slow(server, activity) => {
            if slow {
                return Ok(());
            }
            // From now on each response is the last on its connection.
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

/// Waits until connections must end (false) or this one made no progress for too long (true),
/// between requests or within a head.
async fn until_closing_slow(server: &Server, activity: &Activity) -> bool {
    let options = &server.options;
    let step = (options.head_timeout / CHECKS).max(CHECK_MIN);
    let mut tick = tokio::time::interval(step);
    let (mut before, mut idle) = (activity.state(), Duration::ZERO);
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

/// Runs the streams of HTTP/2 connections.
#[derive(Debug, Clone, Copy)]
struct Spawner;

impl<F> hyper::rt::Executor<F> for Spawner
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        telemetry::spawn("http stream", future);
    }
}
