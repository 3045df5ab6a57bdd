//! TLS termination: handshakes, SNI certificate selection, cluster-wide session tickets, ACME
//! challenges and HTTPS redirects.
//!
//! The daemon supplies new [`TlsKeys`] whenever they change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use arc_swap::ArcSwap;
use maelstrom_pki::certificates::{TICKET_PERIOD, covering};
use maelstrom_router::pattern::{HOST_MAX, normalize_host};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello, ProducesTickets, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::Stream;

/// Path prefix of ACME HTTP-01 challenges (RFC 8555, 8.3).
pub const CHALLENGE: &str = "/.well-known/acme-challenge/";

/// Certificates and keys for TLS termination.
#[derive(Default)]
pub struct TlsKeys {
    /// Certificates by hostname or wildcard (`*.domain`).
    pub certificates: BTreeMap<String, Arc<CertifiedKey>>,
    /// Self-signed certificates for hosts whose first order is pending, because a CDN may forward
    /// the challenge over TLS. Clients are not redirected to them.
    pub temporary: BTreeMap<String, Arc<CertifiedKey>>,
    /// The hosts whose certificates the cluster orders. Challenges for other hosts go to their components.
    pub ordered: BTreeSet<String>,
    /// Thumbprint of the cluster's ACME account key.
    pub thumbprint: Option<String>,
    /// Session ticket keys. The first encrypts; all decrypt.
    pub tickets: Vec<[u8; 32]>,
}

impl fmt::Debug for TlsKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct SharedTlsKeys(ArcSwap<TlsKeys>);

/// Server-side TLS state.
#[derive(Debug)]
pub struct Tls {
    keys: Arc<SharedTlsKeys>,
    config: Arc<ServerConfig>,
    /// The port to which clients are redirected.
    port: u16,
}

impl Tls {
    /// Creates a server configuration for TLS 1.2 and 1.3, initially without certificates.
    ///
    /// # Errors
    /// rustls was built without a cipher suite for these versions.
    pub fn new(port: u16) -> Result<Arc<Self>, rustls::Error> {
        let keys = Arc::<SharedTlsKeys>::default();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(&keys) as _);

        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ticketer = Arc::clone(&keys) as _;
        let config = Arc::new(config);
        Ok(Arc::new(Self { keys, config, port }))
    }

    /// Replaces the keys used for new handshakes.
    pub fn set_keys(&self, keys: TlsKeys) {
        self.keys.0.store(Arc::new(keys));
    }

    /// Performs the TLS handshake; `read` holds its first bytes. The optional lock serializes each
    /// client's handshake cryptography, so that a flood delays other clients by only one handshake.
    pub(super) async fn accept<S: Stream>(
        &self,
        mut stream: S,
        mut read: Vec<u8>,
        handshake_lock: Option<&Mutex<()>>,
    ) -> io::Result<TlsStream<S>> {
        let mut acceptor = Acceptor::default();
        let hello = loop {
            // Buffering is bounded, because rustls caps handshake messages at 64 KiB.
            let mut unread = &read[..];
            while !unread.is_empty() && acceptor.read_tls(&mut unread)? > 0 {}
            match acceptor.accept() {
                Ok(Some(hello)) => break hello,
                Ok(None) => {}
                Err((error, mut alert)) => {
                    let mut bytes = Vec::new();
                    alert.write_all(&mut bytes)?;
                    stream.write_all(&bytes).await?;
                    return Err(io::Error::other(error));
                }
            }

            read.clear();
            read.reserve(2048);
            if stream.read_buf(&mut read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        };

        let mut handshake_guard = None;
        if let Some(handshake_lock) = handshake_lock {
            handshake_guard = Some(handshake_lock.lock().await);
            // Yield so that other ready connections run first.
            tokio::task::yield_now().await;
        }

        // This step performs the key exchange and signature.
        let handshake =
            StartHandshake::from_parts(hello, stream).into_stream(Arc::clone(&self.config));
        drop(handshake_guard);
        handshake.await
    }

    /// Returns the key authorization if `path` is an ACME challenge for a managed host. Stateless,
    /// so any node can respond.
    pub(super) fn challenge(&self, host: &str, path: &str) -> Option<String> {
        let token = path.strip_prefix(CHALLENGE)?;
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        let keys = self.keys.0.load();
        let is_ours =
            keys.ordered.contains(&name(host)?) && !token.is_empty() && token.bytes().all(is_part);
        if !is_ours {
            return None;
        }

        let thumbprint = keys.thumbprint.as_ref()?;
        Some(format!("{token}.{thumbprint}"))
    }

    /// Returns the HTTPS URL to redirect to, or `None` if the host has no certificate.
    pub(super) fn secure_url(&self, host: &str, target: &str) -> Option<String> {
        let name = name(host)?;
        covering(&self.keys.0.load().certificates, &name)?;
        Some(match self.port {
            443 => format!("https://{name}{target}"),
            port => format!("https://{name}:{port}{target}"),
        })
    }
}

/// A host in lower case, without its port.
fn name(host: &str) -> Option<String> {
    let mut buffer = [0; HOST_MAX];
    String::from_utf8(normalize_host(host, &mut buffer)?.to_vec()).ok()
}

/// Aborts the handshake if no certificate matches. A permanent self-signed fallback would train
/// users to ignore warnings.
impl ResolvesServerCert for SharedTlsKeys {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let keys = self.0.load();
        let name = hello.server_name()?;
        covering(&keys.certificates, name)
            .or_else(|| keys.temporary.get(name))
            .cloned()
    }
}

fn cipher(key: &[u8; 32]) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, key)
        .ok()
        .map(LessSafeKey::new)
}

/// Ticket layout: the encrypted session followed by its random nonce.
impl ProducesTickets for SharedTlsKeys {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(TICKET_PERIOD.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        let mut ticket = session.to_vec();
        SystemRandom::new().fill(&mut nonce).ok()?;

        let cipher = cipher(self.0.load().tickets.first()?)?;
        let once = Nonce::assume_unique_for_key(nonce);
        cipher
            .seal_in_place_append_tag(once, Aad::empty(), &mut ticket)
            .ok()?;
        ticket.extend(nonce);
        Some(ticket)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (encrypted, nonce) = ticket.split_last_chunk::<NONCE_LEN>()?;
        self.0.load().tickets.iter().find_map(|key| {
            let mut bytes = encrypted.to_vec();
            let once = Nonce::assume_unique_for_key(*nonce);
            Some(
                cipher(key)?
                    .open_in_place(once, Aad::empty(), &mut bytes)
                    .ok()?
                    .to_vec(),
            )
        })
    }
}
