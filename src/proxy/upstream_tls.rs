//! TLS to instances that serve only HTTPS.
//!
//! Certificates are not verified. They are usually self-signed, and the connection takes the same
//! local path as a plaintext one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use maelstrom_io::workers::WorkerStream;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::upstream::{ConnectError, UpstreamAddress, dial};

/// Tells the instance's node to use TLS, with this server name. Clients cannot set or remove a
/// reserved header.
pub(super) const HEADER: HeaderName = HeaderName::from_static("maelstrom-upstream-tls");

pub(crate) type MaybeTlsStream = Either<WorkerStream, Box<TlsStream<WorkerStream>>>;

/// Connects to an instance, over TLS if `tls` holds the value of [`HEADER`]. `limit` covers only
/// the TCP connection: a busy server delays the handshake as it would a response, so the request's
/// deadline applies.
pub(super) async fn connect(
    to: UpstreamAddress,
    tls: Option<&HeaderValue>,
    alpn: &str,
    limit: Duration,
) -> Result<MaybeTlsStream, ConnectError> {
    let stream = WorkerStream::local(dial(to, limit).await?);
    let Some(host) = tls else {
        return Ok(Either::Left(stream));
    };

    // A route without an exact host sends no SNI.
    let name = ServerName::try_from(host.to_str().unwrap_or_default().to_owned())
        .unwrap_or_else(|_| ServerName::IpAddress(to.address().ip().into()));
    // Boxed, so that it does not enlarge the future of every request.
    let secured = Box::pin(handshake(stream, name, alpn)).await;
    secured.map_err(|error| ConnectError::Tls(to.address(), error))
}

async fn handshake(
    stream: WorkerStream,
    name: ServerName<'static>,
    alpn: &str,
) -> io::Result<MaybeTlsStream> {
    let mut config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.into()];
    config.resumption = rustls::client::Resumption::disabled();

    let stream = TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await?;
    Ok(Either::Right(Box::new(stream)))
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
