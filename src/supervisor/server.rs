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
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::body::{IncompleteBody, ResponseBody};

/// The header with which the node proves that a request is its own.
pub const SECRET_HEADER: &str = "maelstrom-supervisor-secret";

/// Maximum open connections: one per event, plus probes and a few from the function.
const CONNECTIONS_MAX: usize = 512;

/// Maximum request head size. Runtime clients send stack traces of up to 1 MiB in a header.
const HEAD_MAX: usize = 2 * 1024 * 1024;

/// Maximum headers per message; matches the node's limit.
pub(super) const FIELDS_MAX: usize = 512;

/// Backoff after an accept error such as `EMFILE`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accept loop that runs `connection` for each client.
pub(super) async fn accept<F>(
    listener: TcpListener,
    mut connection: impl FnMut(TcpStream) -> F,
) -> Infallible
where
    F: Future<Output = ()> + 'static,
{
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = Arc::clone(&slots).acquire_owned().await;
        match listener.accept().await {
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
/// indefinitely. If there is a `secret`, a request without it ends the connection.
pub(super) async fn serve<F>(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    keep_alive: bool,
    secret: Option<&str>,
    handler: impl Fn(Request<Incoming>) -> F,
) where
    F: Future<Output = Result<Response<ResponseBody>, IncompleteBody>>,
{
    serve_without_shutdown(&mut stream, keep_alive, secret, handler).await;
    // Merely closing would end the response with a reset if a part of the request is unread.
    _ = stream.shutdown().await;
}

/// Like [`serve`], but the client sees the end of the stream only when that is dropped.
pub(super) async fn serve_without_shutdown<F>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    keep_alive: bool,
    secret: Option<&str>,
    handler: impl Fn(Request<Incoming>) -> F,
) where
    F: Future<Output = Result<Response<ResponseBody>, IncompleteBody>>,
{
    let service = service_fn(|mut request: Request<Incoming>| {
        // Removed, so that the secret does not become part of the event.
        let sent = request.headers_mut().remove(SECRET_HEADER);
        let is_allowed =
            secret.is_none_or(|secret| sent.is_some_and(|sent| is_same(sent.as_bytes(), secret)));
        let response = is_allowed.then(|| handler(request));
        async move { response.ok_or(IncompleteBody)?.await }
    });

    // Ignore connection errors: the client and the request handler each observe the failure
    // themselves.
    _ = http1::Builder::new()
        .keep_alive(keep_alive)
        .max_buf_size(HEAD_MAX)
        .max_headers(FIELDS_MAX)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service)
        .without_shutdown()
        .await;
}

/// Compares all bytes, so that the time taken does not reveal how much of a guess is right.
fn is_same(sent: &[u8], secret: &str) -> bool {
    let pairs = sent.iter().zip(secret.as_bytes());
    let difference = pairs.fold(0, |bits, (a, b)| bits | (a ^ b));
    sent.len() == secret.len() && difference == 0
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::body::full_response;

    #[tokio::test]
    async fn response_to_a_request_that_was_not_read_ends_without_a_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let head = "GET / HTTP/1.1\r\nConnection: close\r\nContent-Length: 60000\r\n\r\n";
        let request = [head.as_bytes(), &[0; 60_000]].concat();
        client.write_all(&request).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let reply = |_| async { Ok(full_response(StatusCode::OK, "event")) };
        serve(stream, true, None, reply).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("event"), "{response}");
    }
}
