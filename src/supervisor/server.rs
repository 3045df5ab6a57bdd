//! Minimal HTTP/1.1 server.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::body::{IncompleteBody, ResponseBody};
use super::peer;

/// Maximum open connections: one per event, plus probes and a few from the function.
const CONNECTIONS_MAX: usize = 512;

/// Maximum request head size. Runtime clients send stack traces of up to 1 MiB in a header.
const HEAD_MAX: usize = 2 * 1024 * 1024;

/// Maximum headers per message; matches the node's limit.
pub(super) const FIELDS_MAX: usize = 512;

/// Backoff after an accept error such as `EMFILE`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accept loop that runs `connection` for each client. If `user` is set, only that UID and root are
/// admitted.
pub(super) async fn accept<F>(
    listener: TcpListener,
    user: Option<u32>,
    mut connection: impl FnMut(TcpStream) -> F,
) -> Infallible
where
    F: Future<Output = ()> + 'static,
{
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let only = user.zip(
        listener
            .local_addr()
            .ok()
            .filter(|local| peer::is_supported(*local)),
    );
    let is_unauthorized = |from| {
        only.is_some_and(|(user, local)| {
            !peer::user_of(from, local).is_ok_and(|found| [0, user].contains(&found))
        })
    };
    loop {
        let permit = Arc::clone(&slots).acquire_owned().await;
        match listener.accept().await {
            Ok((_, from)) if is_unauthorized(from) => {}
            Ok((stream, _)) => {
                _ = stream.set_nodelay(true);
                let connection = connection(stream);
                tokio::task::spawn_local(async move {
                    connection.await;
                    drop(permit);
                });
            }
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

/// Serves a connection until it closes. There is no timeout, since runtime clients long-poll
/// indefinitely.
pub(super) async fn serve<F>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    keep_alive: bool,
    handler: impl Fn(Request<Incoming>) -> F,
) where
    F: Future<Output = Result<Response<ResponseBody>, IncompleteBody>>,
{
    // Ignore connection errors: the client and the request handler each observe the failure
    // themselves.
    _ = http1::Builder::new()
        .keep_alive(keep_alive)
        .max_buf_size(HEAD_MAX)
        .max_headers(FIELDS_MAX)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service_fn(handler))
        .await;
}
