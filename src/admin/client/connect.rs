//! Opens a connection to a node's admin API over TCP, TLS, a Unix socket or SSH, with a timeout.

use std::io;
use std::time::Duration;

use maelstrom_model::authority::{self, CaPublicKey};

use super::http_client::RequestBody;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::{ServerName, TrustAnchor};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use crate::api::ApiToken;
use crate::client::{ClientError, Target, port_owner, ssh};

/// Connect timeout. Ample for a worst-case round trip of a third of a second. Waiting out three SYN
/// retransmissions (7 s) would be too slow for a CLI.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to a node over any transport.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

pub(super) async fn connect(
    target: &Target,
    ssh: &ssh::Session,
    token: Option<&ApiToken>,
) -> Result<Box<dyn Stream>, ClientError> {
    let opened = match target {
        Target::Tcp { host, port, is_tls } => {
            with_connect_timeout(tcp((host, *port), *is_tls, token)).await
        }
        Target::Unix(path) => with_connect_timeout(UnixStream::connect(path))
            .await
            .map(|stream| Box::new(stream) as _),
        Target::Ssh {
            destination,
            port,
            socket,
        } => ssh.open(destination, *port, socket.as_deref()).await,
    };
    opened.map_err(|source| ClientError::Unreachable {
        target: target.clone(),
        source,
    })
}

async fn tcp(
    address: (&str, u16),
    is_tls: bool,
    token: Option<&ApiToken>,
) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(address).await?;
    // Disable Nagle's algorithm: terminals send single keystrokes.
    stream.set_nodelay(true)?;
    let peer = stream.peer_addr()?;

    let authority = match (is_tls, token) {
        (true, Some(token)) => token.authority,
        (true, None) => {
            return Err(io::Error::other(
                "HTTPS requires an API token; set the MAEL_TOKEN environment variable",
            ));
        }
        (false, Some(_)) if !peer.ip().to_canonical().is_loopback() => {
            return Err(io::Error::other(
                "refusing to send the API token to a remote host over plain HTTP; use an https:// URL",
            ));
        }
        (false, _) => return port_owner::check(peer).map(|()| Box::new(stream) as _),
    };

    // The token's CA is the only root, so a certificate from a public CA is not accepted.
    let roots = vec![TrustAnchor {
        subject: CaPublicKey::subject(authority::API_CA_NAME).into(),
        subject_public_key_info: authority.public_key_info().into(),
        name_constraints: None,
    }];
    let config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::ring::default_provider().into(),
    )
    .with_protocol_versions(&[&rustls::version::TLS13])
    .map_err(io::Error::other)?
    .with_root_certificates(rustls::RootCertStore { roots })
    .with_no_client_auth();

    let name = ServerName::try_from(authority.api_name()).map_err(io::Error::other)?;
    let connected = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config))
        .connect(name, stream)
        .await;
    let handshake_error = |error| {
        io::Error::other(format!(
            "cannot verify that the server belongs to the token's cluster ({error})"
        ))
    };
    Ok(Box::new(connected.map_err(handshake_error)?))
}

async fn with_connect_timeout<S>(connected: impl Future<Output = io::Result<S>>) -> io::Result<S> {
    let timed_out = |_| {
        let text = format!("connection timed out after {CONNECT_TIMEOUT:?}");
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    };
    tokio::time::timeout(CONNECT_TIMEOUT, connected)
        .await
        .unwrap_or_else(timed_out)
}

/// Sends one request. The connection lives until the response body is dropped.
pub(super) async fn exchange(
    stream: Box<dyn Stream>,
    request: Request<impl RequestBody>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Drive the connection in the background and ignore its result, because errors also surface
    // through the response.
    spawn(connection.with_upgrades());
    sender.send_request(request).await
}

#[expect(
    clippy::disallowed_methods,
    reason = "`maelctl` is built without `telemetry`, and has no log"
)]
pub(super) fn spawn(task: impl Future<Output: Send> + Send + 'static) {
    tokio::spawn(task);
}
