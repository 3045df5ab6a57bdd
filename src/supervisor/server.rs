//! Accepts connections and speaks HTTP/1.1 on them.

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

use super::body::{AnswerBody, Incomplete};
use super::peer;

/// Open connections. The node has one for each event and some that only look whether the port is
/// open; a function has a few of its own.
const CONNECTIONS_MAX: usize = 512;

/// The largest head of a request. Runtime clients send stack traces of up to 1 MiB in a header.
const HEAD_MAX: usize = 2 * 1024 * 1024;

/// The most headers of one message, as many as the node passes on.
const FIELDS_MAX: usize = 512;

/// How long nothing is accepted after a failure, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs `connection` for each connection, for ever. With `user`, those of other users than that one and root are closed.
pub(super) async fn accept<F>(
    listener: TcpListener,
    user: Option<u32>,
    mut connection: impl FnMut(TcpStream) -> F,
) -> Infallible
where
    F: Future<Output = ()> + 'static,
{
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let only = user.zip(
        listener
            .local_addr()
            .ok()
            .filter(|local| peer::is_supported(*local)),
    );
    let is_stranger = |from| {
        only.is_some_and(|(user, local)| {
            !peer::user_of(from, local).is_ok_and(|found| [0, user].contains(&found))
        })
    };
    loop {
        let permit = Arc::clone(&room).acquire_owned().await;
        match listener.accept().await {
            Ok((_, from)) if is_stranger(from) => {}
            Ok((stream, _)) => {
                _ = stream.set_nodelay(true);
                let connection = connection(stream);
                tokio::task::spawn_local(async move {
                    connection.await;
                    drop(permit);
                });
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Answers the requests of a connection until it is closed. There is no time limit: a runtime
/// client waits for its next event as long as none comes.
pub(super) async fn serve<F>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    keep_alive: bool,
    answer: impl Fn(Request<Incoming>) -> F,
) where
    F: Future<Output = Result<Response<AnswerBody>, Incomplete>>,
{
    // An error means that the connection broke, which each side of an exchange sees for itself.
    _ = http1::Builder::new()
        .keep_alive(keep_alive)
        .max_buf_size(HEAD_MAX)
        .max_headers(FIELDS_MAX)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service_fn(answer))
        .await;
}
