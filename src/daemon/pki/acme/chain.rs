//! Validates certificate chains, whether issued by a CA or uploaded by an operator.

use maelstrom_base::time::Wall;
use maelstrom_catalog::Catalog;
use maelstrom_catalog::certificate_keys::{CertificateError, seal};
use maelstrom_io::clock::Clock;
use maelstrom_model::terminal::sanitized;
use maelstrom_pki::certificates::{CaId, Certificate};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

/// Maximum PEM chain size in bytes. A three-certificate chain is about 6 KiB.
const CHAIN_MAX: usize = 64 << 10;

/// Validates a PEM chain against the name and private key, and encrypts the key.
pub(crate) fn parse(
    catalog: &Catalog,
    name: &str,
    pem: &str,
    key: PrivateKeyDer<'static>,
    ca: Option<CaId>,
) -> Result<Certificate, CertificateError> {
    if pem.len() > CHAIN_MAX {
        return Err(CertificateError::InvalidChain);
    }
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| CertificateError::InvalidChain)?;
    let first = chain.first().ok_or(CertificateError::InvalidChain)?.clone();
    let (_, parsed) =
        x509_parser::parse_x509_certificate(&first).map_err(|_| CertificateError::InvalidChain)?;

    let mut names = Vec::new();
    for general_name in parsed
        .subject_alternative_name()
        .ok()
        .flatten()
        .iter()
        .flat_map(|all| &all.value.general_names)
    {
        if let GeneralName::DNSName(dns_name) = general_name {
            names.push(dns_name.to_ascii_lowercase());
        }
    }

    let wildcard = name
        .split_once('.')
        .map(|(_, domain)| format!("*.{domain}"));
    if !names
        .iter()
        .any(|listed| listed == name || Some(listed) == wildcard.as_ref())
    {
        let names = sanitized(&names.join(", ")).into_owned();
        let name = name.to_owned();
        return Err(CertificateError::WrongName { name, names });
    }

    let sealed = seal(&catalog.cluster_key, name, key.secret_der())?;
    let pair = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider());
    pair.map_err(CertificateError::KeyMismatch)?;

    let wall = |seconds: i64| Wall(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000));
    let issuer = parsed
        .issuer()
        .iter_common_name()
        .find_map(|value| value.as_str().ok());
    // Keep only the certificate blocks; HAProxy-style bundles also contain the key.
    let blocks = pem
        .split_inclusive("-----END CERTIFICATE-----")
        .filter_map(|block| block.get(block.find("-----BEGIN CERTIFICATE-----")?..));
    Ok(Certificate {
        chain: blocks.collect::<Vec<_>>().join("\n"),
        key: sealed,
        issuer: format!("{:.100}", sanitized(issuer.unwrap_or("an unnamed CA"))),
        not_before: wall(parsed.validity().not_before.timestamp()),
        not_after: wall(parsed.validity().not_after.timestamp()),
        stored: Clock::wall(),
        ca,
    })
}
