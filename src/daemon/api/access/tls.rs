//! TLS certificates for the remote admin API. Each cluster secret derives a CA, and clients select
//! their token's CA by SNI. Rotation therefore invalidates no token, and only older tokens trust an
//! older CA.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use maelstrom_catalog::Catalog;
use maelstrom_transport::token::Secret;
use maelstrom_transport::trust::api_certificate;
use parking_lot::Mutex;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// A certificate and its SNI name.
type NamedCertificate = (String, Arc<CertifiedKey>);

struct CertResolver {
    catalog: Arc<Catalog>,
    /// Certificate cache, keyed by cluster secret.
    cache: Mutex<BTreeMap<[u8; 32], NamedCertificate>>,
}

impl std::fmt::Debug for CertResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificates").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for CertResolver {
    /// Selects the certificate by SNI, defaulting to that of the newest CA.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let keyring = self.catalog.cluster_key.keyring.borrow().clone();
        let mut cache = self.cache.lock();
        for generation in keyring.all() {
            if let Entry::Vacant(entry) = cache.entry(generation.secret) {
                let (authority, pair) =
                    api_certificate(&Secret::from_bytes(generation.secret)).ok()?;
                entry.insert((authority.api_name(), Arc::new(pair)));
            }
        }

        let named = cache
            .values()
            .find(|(name, _)| Some(&**name) == hello.server_name());
        named
            .or_else(|| cache.get(&keyring.newest().secret))
            .map(|(_, pair)| Arc::clone(pair))
    }
}

pub(in crate::api) fn server_config(catalog: Arc<Catalog>) -> Arc<rustls::ServerConfig> {
    let provider = rustls::crypto::ring::default_provider().into();
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13]);
    let mut config = builder
        .unwrap_or_else(|_| unreachable!("ring has TLS 1.3"))
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(CertResolver {
            catalog,
            cache: Mutex::default(),
        }));

    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}
