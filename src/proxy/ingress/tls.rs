//! TLS for clients: the handshake, the certificate for each name, session tickets that all nodes open, and what
//! the node answers itself on port 80.
//!
//! Knows nothing of where keys come from: the daemon gives it [`Keys`] whenever they change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use arc_swap::ArcSwap;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello, ProducesTickets, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::Stream;
use crate::pki::certificates::{TICKET_PERIOD, covering};
use crate::proxy::router::pattern::{HOST_MAX, normal_host};

/// Where a certificate authority asks whether a host is ours (RFC 8555, 8.3).
pub const CHALLENGE: &str = "/.well-known/acme-challenge/";

/// All that a node needs to speak for its names.
#[derive(Default)]
pub struct Keys {
    /// By host, or by `*.` and a domain.
    pub certificates: BTreeMap<String, Arc<CertifiedKey>>,
    /// The hosts whose certificates the cluster orders. Challenges for other hosts go to their components.
    pub ordered: BTreeSet<String>,
    /// Of the key of the cluster's ACME account.
    pub thumbprint: Option<String>,
    /// The first one encrypts session tickets, and all of them decrypt.
    pub tickets: Vec<[u8; 32]>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct Current(ArcSwap<Keys>);

/// The server's side of TLS.
#[derive(Debug)]
pub struct Tls {
    keys: Arc<Current>,
    config: Arc<ServerConfig>,
    /// The port to which clients are redirected.
    port: u16,
}

impl Tls {
    /// TLS 1.2 and 1.3, with no certificate yet.
    ///
    /// # Errors
    /// rustls was built without a cipher for these versions.
    pub fn new(port: u16) -> Result<Arc<Self>, rustls::Error> {
        let keys = Arc::<Current>::default();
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

    /// New handshakes use these keys.
    pub fn set_keys(&self, keys: Keys) {
        self.keys.0.store(Arc::new(keys));
    }

    /// Makes the handshake, of which `read` has the first bytes. Handshakes with the same `turn` compute one
    /// after the other, so that a client with a thousand of them delays others by one.
    pub(super) async fn accept<S: Stream>(
        &self,
        mut stream: S,
        mut read: Vec<u8>,
        turn: Option<&Mutex<()>>,
    ) -> io::Result<TlsStream<S>> {
        let mut acceptor = Acceptor::default();
        let hello = loop {
            // It refuses more than 64 KiB.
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
        let mut has_turn = None;
        if let Some(turn) = turn {
            has_turn = Some(turn.lock().await);
            // The other connections that are ready run first.
            tokio::task::yield_now().await;
        }
        // This exchanges the keys and signs.
        let handshake =
            StartHandshake::from_parts(hello, stream).into_stream(Arc::clone(&self.config));
        drop(has_turn);
        handshake.await
    }

    /// The answer to a challenge, if the path is one and the cluster orders the certificate of the host. Any
    /// node knows the answer, without being told of the order.
    pub(super) fn challenge(&self, host: &str, path: &str) -> Option<String> {
        let token = path.strip_prefix(CHALLENGE)?;
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        let keys = self.keys.0.load();
        let is_ours =
            keys.ordered.contains(&name(host)?) && !token.is_empty() && token.bytes().all(is_part);
        let thumbprint = keys.thumbprint.as_ref().filter(|_| is_ours)?;
        Some(format!("{token}.{thumbprint}"))
    }

    /// The URL with https, if the host has a certificate.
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
    String::from_utf8(normal_host(host, &mut buffer)?.to_vec()).ok()
}

/// Without a certificate the handshake ends. A self-signed one would teach people to click warnings away.
impl ResolvesServerCert for Current {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        covering(&self.0.load().certificates, hello.server_name()?).cloned()
    }
}

fn cipher(key: &[u8; 32]) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, key)
        .ok()
        .map(LessSafeKey::new)
}

/// A ticket is the encrypted session, and then its random nonce.
impl ProducesTickets for Current {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(TICKET_PERIOD.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let (mut nonce, mut ticket) = ([0; NONCE_LEN], session.to_vec());
        SystemRandom::new().fill(&mut nonce).ok()?;
        let (cipher, once) = (
            cipher(self.0.load().tickets.first()?)?,
            Nonce::assume_unique_for_key(nonce),
        );
        cipher
            .seal_in_place_append_tag(once, Aad::empty(), &mut ticket)
            .ok()?;
        ticket.extend(nonce);
        Some(ticket)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (encrypted, nonce) = ticket.split_last_chunk::<NONCE_LEN>()?;
        self.0.load().tickets.iter().find_map(|key| {
            let (mut bytes, once) = (encrypted.to_vec(), Nonce::assume_unique_for_key(*nonce));
            Some(
                cipher(key)?
                    .open_in_place(once, Aad::empty(), &mut bytes)
                    .ok()?
                    .to_vec(),
            )
        })
    }
}
