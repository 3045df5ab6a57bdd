//! Encryption of the private keys and ACME orders in the rows of certificates.

use maelstrom_pki::certificates::CertificateRecord;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::certificates::CertificateRows;
use maelstrom_registry::secrets::{SecretError, row_of};

use crate::ClusterKey;

/// An error storing or serving a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("the certificate chain must consist of PEM certificates and must not exceed 64KiB")]
    InvalidChain,
    #[error(
        "the leaf certificate is not valid for {name}; its subject alternative names are: {names:.300}"
    )]
    WrongName { name: String, names: String },
    #[error(
        "the private key does not match the leaf certificate, or the key type is unsupported: {0}"
    )]
    KeyMismatch(rustls::Error),
    #[error("the private key {0}")]
    Secret(SecretError),
    #[error(transparent)]
    InvalidName(#[from] EditError),
}

/// Encrypts a private key or ACME order for the record of `name`.
pub fn seal(key: &ClusterKey, name: &str, secret: &[u8]) -> Result<String, CertificateError> {
    let row_key = CertificateRows::key(&name.to_owned())?;
    key.seal(&row_key, secret).map_err(CertificateError::Secret)
}

/// Decrypts a private key or ACME order that was encrypted by [`seal`].
pub fn unseal(key: &ClusterKey, name: &str, sealed: &str) -> Result<Vec<u8>, CertificateError> {
    let row_key = CertificateRows::key(&name.to_owned())?;
    key.decrypt(&row_key, &row_of(sealed))
        .map_err(CertificateError::Secret)
}

/// Whether a holder of a previous cluster secret may have the certificate's private key.
pub fn is_exposed(key: &ClusterKey, name: &String, record: &CertificateRecord) -> bool {
    let both = CertificateRows::key(name)
        .ok()
        .zip(record.certificate.as_ref());
    both.is_some_and(|(row_key, certificate)| key.is_exposed(&row_key, &row_of(&certificate.key)))
}
