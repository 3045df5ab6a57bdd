//! Derives a node's certificates and TLS configuration from the cluster secret.
//!
//! Every node derives the same certificate authority (CA) and signs its own certificate with it, so
//! no certificates are distributed or stored.
//!
//! During a rotation the newest secret's CA issues certificates and is cross-signed by each earlier
//! live CA. Two nodes therefore accept each other if they share a live secret.
//!
//! Expired secrets also cross-sign but are not trusted. A node that missed a rotation can thus
//! verify its peer and detect from the chain that its own secret has expired.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_model::authority::{self as named, CaPublicKey};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, SerialNumber, date_time_ymd,
};
use ring::{hkdf, hmac};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, TrustAnchor, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;

use super::token::Secret;

/// The server name in every node's certificate. It is the same everywhere: clusters are told apart
/// by their certificate authority.
pub(super) const SERVER_NAME: &str = "cluster.maelstrom";

/// Suffix appended to the node ID to form a certificate's second subject alternative name.
const NODE_SUFFIX: &str = ".node.maelstrom";

/// Backdating of certificates, to tolerate clock skew. Beyond two days so much else breaks (logs,
/// schedules) that rejecting the peer is preferable.
const VALID_BEFORE: Duration = Duration::from_hours(2 * 24);

/// Certificate lifetime. Certificates are renewed daily and at startup; 30 days cover unnoticed
/// renewal failures.
const VALID_AFTER: Duration = Duration::from_hours(30 * 24);

/// The ALPN protocol name of control connections.
pub(super) const ALPN_CONTROL: &[u8] = b"maelstrom-control/3";

/// The ALPN protocol name of data connections.
pub(super) const ALPN_DATA: &[u8] = b"maelstrom-data/3";

/// The ALPN protocol name of connections whose streams are relayed to a third node.
pub(super) const ALPN_RELAY: &[u8] = b"maelstrom-relay/3";

/// The ALPN protocol name of connections that redeem a join token.
pub(super) const ALPN_JOIN: &[u8] = b"maelstrom-join/1";

/// Serial number that marks a cross-certificate issued by an expired secret. All others have 1.
const EXPIRED_SERIAL: &[u8] = &[2];

/// The DER encoding of an Ed25519 private key (RFC 8410), up to the 32 bytes of its seed.
const ED25519_PKCS8: [u8; 16] = [
    0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
];

/// Keys or certificates could not be created. The previous ones stay in use.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("cannot create the certificate of this node: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("cannot set up TLS: {0}")]
    Tls(String),
}

fn tls(error: impl fmt::Display) -> TrustError {
    TrustError::Tls(error.to_string())
}

/// The certificate authority of the cluster and the node's own certificate.
pub struct TlsIdentity {
    authority: CertifiedIssuer<'static, KeyPair>,
    /// Root certificate of each earlier live secret, and its cross-certificate for `authority`.
    earlier: Vec<[CertificateDer<'static>; 2]>,
    /// Cross-certificates for `authority` issued by expired secrets.
    expired: Vec<CertificateDer<'static>>,
    cluster: ClusterId,
    node: NodeId,
    reset: [u8; 32],
    leaf: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl TlsIdentity {
    /// Derives the certificate authority of the cluster and creates a certificate for `node`, valid
    /// around `wall`.
    ///
    /// # Errors
    /// The system provides no randomness for the node's key.
    pub fn new(
        cluster: ClusterId,
        secret: &Secret,
        node: NodeId,
        wall: Wall,
    ) -> Result<Self, TrustError> {
        let reset = derive(secret, b"maelstrom stateless reset", &node.0.to_be_bytes())?;
        let authority = node_authority(cluster, secret)?;
        let (leaf, key) = leaf(&authority, node, wall)?;
        Ok(Self {
            authority,
            earlier: Vec::new(),
            expired: Vec::new(),
            cluster,
            node,
            reset,
            leaf,
            key,
        })
    }

    /// Adds mutual trust with nodes that hold one of the `live` secrets. A node that dials with one
    /// of the expired secrets gets [`super::DialError::SecretExpired`].
    ///
    /// # Errors
    /// A certificate cannot be created.
    pub fn with_earlier(mut self, live: &[Secret], expired: &[Secret]) -> Result<Self, TrustError> {
        let mut params = authority_params(&authority_name(self.cluster))?;
        for secret in live {
            let earlier = node_authority(self.cluster, secret)?;
            let signed = params.signed_by(self.authority.key(), &earlier)?;
            self.earlier
                .push([earlier.der().clone(), signed.der().clone()]);
        }

        params.serial_number = Some(SerialNumber::from_slice(EXPIRED_SERIAL));
        for secret in expired {
            let earlier = node_authority(self.cluster, secret)?;
            let signed = params.signed_by(self.authority.key(), &earlier)?;
            self.expired.push(signed.der().clone());
        }
        Ok(self)
    }

    /// Whether a chain accepted by the handshake verifies only through secrets that the peer has
    /// expired.
    pub(super) fn is_expired_for(&self, chain: &[CertificateDer<'static>], wall: Wall) -> bool {
        let is_ended = |der: &CertificateDer<'_>| {
            webpki::EndEntityCert::try_from(der)
                .is_ok_and(|certificate| certificate.serial() == EXPIRED_SERIAL)
        };
        let live: Vec<_> = chain.iter().filter(|der| !is_ended(der)).cloned().collect();

        let verify = || {
            let (leaf, signed) = live.split_first()?;
            let verifier =
                WebPkiServerVerifier::builder_with_provider(self.roots().ok()?, provider());
            let name = SERVER_NAME.try_into().ok()?;
            let now = Duration::from_millis(wall.0);
            let now = UnixTime::since_unix_epoch(now);
            Some(
                verifier
                    .build()
                    .ok()?
                    .verify_server_cert(leaf, signed, &name, &[], now),
            )
        };

        live.len() < chain.len() && matches!(verify(), Some(Err(_)))
    }

    /// Replaces the certificate and its key by new ones, valid around `wall`.
    pub(super) fn renew(&mut self, wall: Wall) -> Result<(), TrustError> {
        (self.leaf, self.key) = leaf(&self.authority, self.node, wall)?;
        Ok(())
    }

    /// The QUIC stateless reset key. Stable across restarts, so a restarted node can reset its old
    /// connections immediately.
    pub(super) fn reset_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.reset)
    }

    /// The TLS configuration for dialing with one protocol.
    pub(super) fn client(
        &self,
        protocol: &[u8],
        clock: Arc<TlsClock>,
    ) -> Result<Arc<QuicClientConfig>, TrustError> {
        let mut config = rustls::ClientConfig::builder_with_details(provider(), clock)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(self.chain(), self.private_key())
            .map_err(tls)?;
        config.alpn_protocols = vec![protocol.to_vec()];
        // Disable session resumption, which skips certificate verification and would accept an
        // expired certificate.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Arc::new(QuicClientConfig::try_from(config).map_err(tls)?))
    }

    /// The TLS configuration for accepting all protocols.
    pub(super) fn server(&self, clock: Arc<TlsClock>) -> Result<Arc<QuicServerConfig>, TrustError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots()?, provider())
            // Unauthenticated clients are allowed for `ALPN_JOIN`. All other protocols take a
            // `PeerConnection`, which requires a certificate.
            .allow_unauthenticated()
            .build()
            .map_err(tls)?;

        let mut config = rustls::ServerConfig::builder_with_details(provider(), clock)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                [self.chain(), self.expired.clone()].concat(),
                self.private_key(),
            )
            .map_err(tls)?;

        config.alpn_protocols = vec![
            ALPN_CONTROL.to_vec(),
            ALPN_DATA.to_vec(),
            ALPN_RELAY.to_vec(),
            ALPN_JOIN.to_vec(),
        ];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(QuicServerConfig::try_from(config).map_err(tls)?))
    }

    fn roots(&self) -> Result<Arc<rustls::RootCertStore>, TrustError> {
        let mut roots = rustls::RootCertStore::empty();
        let earlier = self.earlier.iter().map(|[root, _]| root);
        for root in earlier.chain([self.authority.der()]) {
            roots.add(root.clone()).map_err(tls)?;
        }
        Ok(Arc::new(roots))
    }

    fn chain(&self) -> Vec<CertificateDer<'static>> {
        let signed = self.earlier.iter().map(|[_, signed]| signed);
        [&self.leaf].into_iter().chain(signed).cloned().collect()
    }

    fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key.clone_key())
    }
}

/// The node that a verified certificate belongs to.
pub(super) fn node_of(leaf: &CertificateDer<'_>) -> Option<NodeId> {
    let leaf = webpki::EndEntityCert::try_from(leaf).ok()?;
    leaf.valid_dns_names()
        .find_map(|name| name.strip_suffix(NODE_SUFFIX)?.parse().ok())
}

/// Adapts the wall clock to the rustls `TimeProvider`.
pub(super) struct TlsClock(pub(super) Arc<dyn Fn() -> Wall + Send + Sync>);

impl fmt::Debug for TlsClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsClock")
    }
}

impl rustls::time_provider::TimeProvider for TlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(
            (self.0)().0,
        )))
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Derives a key from the secret of the cluster. Each use must have its own label.
pub fn derive(secret: &Secret, label: &[u8], context: &[u8]) -> Result<[u8; 32], TrustError> {
    let mut key = [0; 32];
    hkdf::Salt::new(hkdf::HKDF_SHA256, b"maelstrom 1")
        .extract(secret.as_bytes())
        .expand(&[label, context], hkdf::HKDF_SHA256)
        .and_then(|bytes| bytes.fill(&mut key))
        .map_err(|_| TrustError::Tls("cannot derive a key from the cluster key".to_owned()))?;
    Ok(key)
}

/// The CA's name. It contains the cluster id, so that TLS reports a wrong cluster and a wrong
/// secret as different errors.
fn authority_name(cluster: ClusterId) -> String {
    format!("maelstrom cluster {cluster}")
}

fn node_authority(
    cluster: ClusterId,
    secret: &Secret,
) -> Result<CertifiedIssuer<'static, KeyPair>, TrustError> {
    let seed = derive(secret, b"maelstrom authority", &cluster.0.to_be_bytes())?;
    authority(&authority_name(cluster), &seed)
}

/// Creates a certificate authority, byte for byte the same on every node.
fn authority(name: &str, seed: &[u8; 32]) -> Result<CertifiedIssuer<'static, KeyPair>, TrustError> {
    let document = PrivatePkcs8KeyDer::from([ED25519_PKCS8.as_slice(), seed].concat());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&document, &PKCS_ED25519)?;
    Ok(CertifiedIssuer::self_signed(authority_params(name)?, key)?)
}

fn authority_params(name: &str) -> Result<CertificateParams, TrustError> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from_slice(&[1]));
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(4000, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn public_key(authority: &CertifiedIssuer<'static, KeyPair>) -> Result<CaPublicKey, TrustError> {
    authority
        .key()
        .public_key_raw()
        .try_into()
        .map(CaPublicKey)
        .map_err(tls)
}

/// Public key of the node CA, for embedding in a join token.
pub(super) fn node_authority_key(
    cluster: ClusterId,
    secret: &Secret,
) -> Result<CaPublicKey, TrustError> {
    public_key(&node_authority(cluster, secret)?)
}

/// Client TLS configuration for a machine that has only a join token.
pub(super) fn joining(
    cluster: ClusterId,
    authority: CaPublicKey,
    protocol: &[u8],
) -> Result<Arc<QuicClientConfig>, TrustError> {
    let roots = vec![TrustAnchor {
        subject: CaPublicKey::subject(&authority_name(cluster)).into(),
        subject_public_key_info: authority.public_key_info().into(),
        name_constraints: None,
    }];
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls)?
        .with_root_certificates(rustls::RootCertStore { roots })
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(QuicClientConfig::try_from(config).map_err(tls)?))
}

/// Returns the admin API's CA and a server certificate with a fresh key. The CA is separate from
/// the node CA, so their certificates are not interchangeable. The key is never stored, so the
/// certificate needs no expiry.
///
/// # Errors
/// The system random number generator fails.
pub fn api_certificate(secret: &Secret) -> Result<(CaPublicKey, CertifiedKey), TrustError> {
    let authority = authority(
        named::API_CA_NAME,
        &derive(secret, b"maelstrom admin API", &[])?,
    )?;

    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut params = CertificateParams::new(vec![format!("*.{}", named::API_DOMAIN)])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let chain = vec![params.signed_by(&key, &authority)?.der().clone()];
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let pair = CertifiedKey::from_der(chain, key, &provider()).map_err(tls)?;
    Ok((public_key(&authority)?, pair))
}

/// Creates a certificate for a node, with a new key.
fn leaf(
    authority: &CertifiedIssuer<'static, KeyPair>,
    node: NodeId,
    wall: Wall,
) -> Result<(CertificateDer<'static>, PrivatePkcs8KeyDer<'static>), TrustError> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut params =
        CertificateParams::new(vec![SERVER_NAME.to_owned(), format!("{node}{NODE_SUFFIX}")])?;
    params.distinguished_name.remove(DnType::CommonName);
    params
        .distinguished_name
        .push(DnType::CommonName, format!("maelstrom node {node}"));

    // Clamp an implausible clock value to before the year 4000, so that the date arithmetic cannot
    // overflow.
    let now = Duration::from_millis(wall.0.min(60_000_000_000_000));
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(VALID_BEFORE);
    params.not_after = epoch + now + VALID_AFTER;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];

    let certificate = params.signed_by(&key, authority)?;
    Ok((
        certificate.der().clone(),
        PrivatePkcs8KeyDer::from(key.serialize_der()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_chain_reveals_that_all_local_secrets_expired() {
        let wall = Wall(1_800_000_000_000);
        let secrets = |bytes: &[u8]| {
            bytes
                .iter()
                .map(|byte| Secret::from_bytes([*byte; 32]))
                .collect::<Vec<_>>()
        };
        let trust = |newest: u8, live: &[u8], expired: &[u8]| {
            TlsIdentity::new(ClusterId(1), &secrets(&[newest])[0], NodeId(1), wall)
                .and_then(|trust| trust.with_earlier(&secrets(live), &secrets(expired)))
                .expect("certificates")
        };
        let peer = trust(4, &[3], &[1, 2]);
        let chain = [peer.chain(), peer.expired].concat();
        assert!(trust(2, &[1], &[]).is_expired_for(&chain, wall));
        for own in [trust(3, &[2], &[1]), trust(4, &[], &[1, 2, 3])] {
            assert!(!own.is_expired_for(&chain, wall));
        }
    }

    #[test]
    fn released_ca_and_protocol_names_are_unchanged() {
        let ca = node_authority(ClusterId(1), &Secret::from_bytes([7; 32])).expect("a CA");
        assert_eq!(
            hex::encode(&ca.key().serialized_der()[ED25519_PKCS8.len()..]),
            "f5674df7f57b315a03ea7dd7eff5539722e80d4b048e882c40ba2c6836eea09b"
        );
        assert_eq!(
            authority_name(ClusterId(1)),
            "maelstrom cluster 0000000000000001"
        );
        assert_eq!(
            [ALPN_CONTROL, ALPN_DATA, ALPN_RELAY, ALPN_JOIN].join(&b' '),
            b"maelstrom-control/3 maelstrom-data/3 maelstrom-relay/3 maelstrom-join/1"
        );
    }

    #[test]
    fn ca_is_deterministic_per_secret() {
        let trust = |cluster, secret, node, wall| {
            TlsIdentity::new(
                ClusterId(cluster),
                &Secret::from_bytes([secret; 32]),
                NodeId(node),
                Wall(wall),
            )
            .expect("a TLS identity")
        };
        let original = trust(1, 2, 3, 1_800_000_000_000);
        assert_eq!(original.authority.der(), trust(1, 2, 4, 0).authority.der());
        assert_ne!(original.authority.der(), trust(1, 5, 3, 0).authority.der());
        assert_ne!(original.authority.der(), trust(6, 2, 3, 0).authority.der());
    }

    #[test]
    fn certificate_contains_node_id() {
        let secret = Secret::from_bytes([1; 32]);
        let mut trust =
            TlsIdentity::new(ClusterId(1), &secret, NodeId(77), Wall(1_800_000_000_000))
                .expect("a TLS identity");
        assert_eq!(node_of(&trust.leaf), Some(NodeId(77)));
        let before = trust.leaf.clone();
        trust.renew(Wall(u64::MAX)).expect("renewed");
        assert_ne!(trust.leaf, before);
        assert_eq!(node_of(&trust.leaf), Some(NodeId(77)));
        assert_eq!(node_of(trust.authority.der()), None);
        assert_eq!(node_of(&CertificateDer::from(vec![1, 2, 3])), None);
    }
}
