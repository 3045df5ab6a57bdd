//! Syncs TLS certificates and keys from the registry to the HTTP listener.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_catalog::Catalog;
use maelstrom_catalog::certificate_keys::{CertificateError, unseal};
use maelstrom_catalog::tls_keys::{AccountKey, TicketKeys, TlsKey as _};
use maelstrom_io::telemetry;
use maelstrom_pki::certificates::Certificate;
use maelstrom_proxy::ingress::{Tls, TlsKeys};
use maelstrom_registry::secrets::SecretError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

/// Cache of parsed certificates, keyed by encrypted private key or order, which changes on every
/// write. `None` records a parse failure.
type CertificateCache = BTreeMap<String, Option<Arc<CertifiedKey>>>;

/// Installs the keys before the first handshake, then again on every change until `stop` is
/// cancelled.
pub(crate) fn follow(tls: Arc<Tls>, catalog: Arc<Catalog>, stop: CancellationToken) {
    let mut changes = catalog.changes();
    let mut parsed = CertificateCache::new();
    tls.set_keys(keys(&catalog, &mut parsed));
    let follow = async move {
        while changes.changed().await.is_ok() {
            tls.set_keys(keys(&catalog, &mut parsed));
        }
    };
    telemetry::spawn_critical("tls keys", stop.run_until_cancelled_owned(follow));
}

fn keys(catalog: &Catalog, parsed: &mut CertificateCache) -> TlsKeys {
    let mut keys = TlsKeys {
        thumbprint: AccountKey::load(catalog).map(|account| account.thumbprint),
        tickets: TicketKeys::load(catalog).map_or_else(Vec::new, |tickets| tickets.keys.into()),
        ..TlsKeys::default()
    };

    let definitions = catalog.read();
    let mut before = std::mem::take(parsed);
    keys.ordered = definitions.wanted_certificates();
    let records = &definitions.certificates.0;
    for (name, record) in records {
        if let (None, Some(order)) = (&record.certificate, &record.order) {
            let pair = before.remove(order).unwrap_or_else(|| self_signed(name));
            keys.temporary
                .extend(pair.clone().map(|pair| (name.clone(), pair)));
            parsed.insert(order.clone(), pair);
        }

        let wildcard = name
            .split_once('.')
            .and_then(|(_, domain)| records.get(&format!("*.{domain}")));
        // Skip a certificate that a user-supplied wildcard certificate supersedes, because it is no
        // longer renewed.
        let is_replaced = !record.is_own() && wildcard.is_some();
        if is_replaced {
            continue;
        }

        let Some(certificate) = &record.certificate else {
            continue;
        };
        let pair = before.remove(&certificate.key).unwrap_or_else(|| {
            let pair = parse(catalog, name, certificate);
            pair.inspect_err(|error| tracing::warn!(name, %error, "cannot load a TLS certificate"))
                .ok()
        });
        keys.certificates
            .extend(pair.clone().map(|pair| (name.clone(), pair)));
        parsed.insert(certificate.key.clone(), pair);
    }
    keys
}

fn self_signed(name: &str) -> Option<Arc<CertifiedKey>> {
    let generated = rcgen::generate_simple_self_signed([name.to_owned()]).ok()?;
    let key = PrivateKeyDer::Pkcs8(generated.signing_key.serialize_der().into());
    let chain = vec![generated.cert.der().clone()];
    let provider = rustls::crypto::ring::default_provider();
    CertifiedKey::from_der(chain, key, &provider)
        .ok()
        .map(Arc::new)
}

fn parse(
    catalog: &Catalog,
    name: &str,
    certificate: &Certificate,
) -> Result<Arc<CertifiedKey>, CertificateError> {
    let key = PrivateKeyDer::try_from(unseal(&catalog.cluster_key, name, &certificate.key)?)
        .map_err(|_| CertificateError::Secret(SecretError::Damaged))?;
    let chain = CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).flatten();
    let pair = CertifiedKey::from_der(
        chain.collect(),
        key,
        &rustls::crypto::ring::default_provider(),
    );
    pair.map(Arc::new).map_err(CertificateError::KeyMismatch)
}
