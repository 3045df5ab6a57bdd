//! Connects a local restic to a repository on any node. Serves restic's [REST backend API] on a
//! loopback port with a one-time password, and forwards each request over a session.
//!
//! [REST backend API]: https://restic.readthedocs.io/en/stable/REST_backend.html

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use maelstrom_base::id::NodeId;
use maelstrom_io::telemetry;
use maelstrom_model::snapshot::Snapshot;
use maelstrom_proxy::PeerStream;
use maelstrom_transport::token::Secret;
use ring::digest::{Digest, SHA256, digest};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::SnapshotError;
use super::restic::Repository;
use super::session::{self, FileRequest, PAYLOAD_MAX, RepositoryFile, StoreError};
use crate::cluster::rpc::frames::FrameStream;
use crate::cluster::rpc::stream::{Mode, SessionRequest, StreamRequest};
use crate::volumes::VolumeManager;

/// Maximum number of connections. restic opens five.
const CONNECTIONS_MAX: usize = 64;

/// Timeout for the next request on a connection. Above the 90 s after which restic closes it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Buffer size of a session with this node's own store.
const LOCAL_BUFFER: usize = 256 << 10;

type Response = http::Response<Full<Bytes>>;
type Exchange = (Request<Incoming>, oneshot::Sender<Response>);

/// An open session, and the port on which restic reaches it.
pub(super) struct Gateway {
    stream: FrameStream,
    listener: TcpListener,
    /// Hash of the expected `Authorization` header. Comparing hashes leaks no timing information.
    authorization: Digest,
    pub(super) repository: Repository,
}

impl Gateway {
    pub(super) async fn open(
        manager: &VolumeManager,
        node: NodeId,
        volume: &str,
        snapshot: &Snapshot,
        mode: Mode,
    ) -> Result<Self, SnapshotError> {
        let context = &manager.context;
        let volume = volume.to_owned();
        let key = snapshot.key.clone();
        let request = SessionRequest { volume, key, mode };
        let password = context
            .catalog
            .snapshot_password(&request.key)
            .ok_or(SnapshotError::Key)?;

        let stream = if node == context.me.node {
            let (client, server) = local_streams();
            let store = Arc::clone(&manager.snapshots.store);
            telemetry::spawn("repository session", store.serve(request, server));
            client
        } else {
            let peer = context
                .cluster
                .live_peer(node)
                .ok_or(SnapshotError::NodeDown)?;
            let request = StreamRequest::Repository(request);
            request.send(&context.cluster.transport, peer).await?
        };

        let mut stream = FrameStream::from(stream);
        session::read_response(&mut stream).await?.0?;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let login = format!("restic:{}", hex::encode(Secret::generate()?.as_bytes()));
        let authorization = format!("Basic {}", BASE64_STANDARD.encode(&login));
        Ok(Self {
            repository: Repository {
                url: format!("rest:http://{login}@{}/", listener.local_addr()?),
                password,
                env: BTreeMap::new(),
            },
            authorization: digest(&SHA256, authorization.as_bytes()),
            stream,
            listener,
        })
    }

    pub(super) async fn is_initialized(&mut self) -> Result<bool, SnapshotError> {
        let request = FileRequest::Read {
            file: RepositoryFile::Config,
            offset: 0,
            length: 0,
        };
        Ok(call(&mut self.stream, &request, &[]).await?.is_some())
    }

    /// Serves a restic command until it ends. The first error of the session aborts the command,
    /// which would otherwise retry for minutes.
    pub(super) async fn serve<T: Send, E: Into<SnapshotError>>(
        &mut self,
        restic: impl Future<Output = Result<T, E>> + Send,
    ) -> Result<T, SnapshotError> {
        let (sender, mut requests) = mpsc::channel::<Exchange>(CONNECTIONS_MAX);
        let accept = accept(&self.listener, self.authorization, sender);

        let command = async {
            tokio::select! {
                result = restic => Ok(result.map_err(E::into)),
                error = accept => Err(SnapshotError::from(error)),
            }
        };

        // Never cancelled in the middle of a message, unless the session has failed anyway.
        let forward = async {
            while let Some((request, reply)) = requests.recv().await {
                // restic may have cancelled the request.
                let _ = reply.send(forward(&mut self.stream, request).await?);
            }
            Ok::<_, SnapshotError>(())
        };

        let (result, ()) = futures_util::future::try_join(command, forward).await?;
        if matches!(result, Err(SnapshotError::Restic(_))) {
            // Best effort: the weekly verification is the fallback.
            let _ = call(&mut self.stream, &FileRequest::Verify, &[]).await;
        }
        result
    }
}

fn local_streams() -> (PeerStream, PeerStream) {
    let split = |stream| {
        let (receive, send) = tokio::io::split(stream);
        PeerStream {
            send: Box::new(send),
            receive: Box::new(receive),
        }
    };
    let (client, server) = tokio::io::duplex(LOCAL_BUFFER);
    (split(client), split(server))
}

/// Accepts connections until the listener fails. Dropping the future closes them.
async fn accept(
    listener: &TcpListener,
    authorization: Digest,
    requests: mpsc::Sender<Exchange>,
) -> std::io::Error {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((socket, _)) => {
                connections.spawn(serve_connection(socket, authorization, requests.clone()));
            }
            Err(error) => return error,
        }
    }
}

async fn serve_connection(socket: TcpStream, expected: Digest, requests: mpsc::Sender<Exchange>) {
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (reply, response) = oneshot::channel();
        let given = request.headers().get(AUTHORIZATION);
        if given
            .is_some_and(|given| digest(&SHA256, given.as_bytes()).as_ref() == expected.as_ref())
        {
            let _ = requests.try_send((request, reply));
        }
        // If the request was not queued, this resolves to an error, which closes the connection.
        response
    });

    let _ = socket.set_nodelay(true);
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(socket), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "snapshot repository connection closed");
    }
}

/// Returns the file's size and the payload, or `None` if the file does not exist.
async fn call(
    stream: &mut FrameStream,
    request: &FileRequest,
    payload: &[u8],
) -> Result<Option<(u64, Vec<u8>)>, SnapshotError> {
    session::send(stream, request, payload).await?;
    match session::read_response(stream).await? {
        (Err(StoreError::NotFound), _) => Ok(None),
        (size, payload) => Ok(Some((size?, payload))),
    }
}

async fn forward(
    stream: &mut FrameStream,
    request: Request<Incoming>,
) -> Result<Response, SnapshotError> {
    let (head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, PAYLOAD_MAX).collect().await else {
        return Ok(response(StatusCode::BAD_REQUEST, ""));
    };

    let path = head.uri.path().trim_matches('/');
    // The session has already created the directories. It also replaces restic's lock files, which a
    // killed process would leave behind.
    if path.is_empty() || path.starts_with("locks") {
        return Ok(response(StatusCode::OK, "[]"));
    }

    let range = head
        .headers
        .get(RANGE)
        .and_then(|value| value.to_str().ok());
    let Some(request) = translate(&head.method, path, range) else {
        return Ok(response(StatusCode::FORBIDDEN, ""));
    };

    let Some((size, payload)) = call(stream, &request, &body.to_bytes()).await? else {
        return Ok(response(StatusCode::NOT_FOUND, ""));
    };
    let status = range.map_or(StatusCode::OK, |_| StatusCode::PARTIAL_CONTENT);
    let mut response = response(status, payload);
    if head.method == Method::HEAD {
        response.headers_mut().insert(CONTENT_LENGTH, size.into());
    }
    Ok(response)
}

fn response(status: StatusCode, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let version = HeaderValue::from_static("application/vnd.x.restic.rest.v2");
    response.headers_mut().insert(CONTENT_TYPE, version);
    response
}

fn translate(method: &Method, path: &str, range: Option<&str>) -> Option<FileRequest> {
    let file = match path.split_once('/') {
        None if path == "config" => RepositoryFile::Config,
        None if method == Method::GET => return path.parse().ok().map(FileRequest::List),
        None => return None,
        Some((kind, name)) => {
            RepositoryFile::Hashed(kind.parse().ok()?, hex::FromHex::from_hex(name).ok()?)
        }
    };

    let range = range.unwrap_or("bytes=0-").strip_prefix("bytes=")?;
    let (first, last) = range.split_once('-')?;
    let offset: u64 = first.parse().ok()?;
    let last: u64 = last.parse().unwrap_or(u64::MAX);

    let length = match *method {
        Method::POST => return Some(FileRequest::Write(file)),
        Method::HEAD => 0,
        Method::GET => last.checked_sub(offset)?.saturating_add(1),
        _ => return None,
    };
    Some(FileRequest::Read {
        file,
        offset,
        length,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::snapshots::session::FileKind;

    #[test]
    fn only_reads_and_appends_inside_the_repository_are_forwarded() {
        let pack = format!("data/{}", "07".repeat(32));
        let expected = FileRequest::Read {
            file: RepositoryFile::Hashed(FileKind::Data, [7; 32]),
            offset: 10,
            length: 5,
        };
        let found = translate(&Method::GET, &pack, Some("bytes=10-14"));
        assert_eq!(found, Some(expected));
        assert_eq!(translate(&Method::DELETE, &pack, None), None);
        for path in ["..", "data/../../secret", "data/07", "other/config"] {
            assert_eq!(translate(&Method::GET, path, None), None, "{path}");
        }
    }
}
