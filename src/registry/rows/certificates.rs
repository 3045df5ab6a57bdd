//! Registry rows for certificates and ACME orders. Only private keys and orders are encrypted:
//! timestamps must stay readable so that concurrent values can be merged.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_crdt::{Kind, Register};
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;
use maelstrom_pki::certificates::{self, Certificate, CertificateRecord};

use super::{Definitions, Rows, json_row};
use crate::audit::{AuditEntry, verb};
use crate::edit::{Edit, EditError, EditOutcome, not_found};
use crate::secrets::{ClusterKey, SecretError, row_of};

#[derive(Debug, Default)]
pub struct CertificateRows(pub BTreeMap<String, CertificateRecord>);

impl Rows for CertificateRows {
    const KIND: Kind = Kind::CERTIFICATE;
    /// A hostname or wildcard (`*.domain`).
    type Name = String;
    type Value = CertificateRecord;

    fn read(_: &String, register: &Register) -> Option<CertificateRecord> {
        super::decode_siblings(register).reduce(CertificateRecord::merge)
    }

    fn set(definitions: &mut Definitions, name: String, record: Option<CertificateRecord>) {
        super::set(&mut definitions.certificates.0, name, record);
    }
}

impl Definitions {
    /// Whether a host has a certificate or is eligible for an ACME certificate.
    pub fn expects_certificate(&self, host: &str) -> bool {
        let records = &self.certificates.0;
        certificates::covering(records, host).is_some()
            || !certificates::wanted(std::iter::once(host), records).is_empty()
    }

    /// Returns the hosts that need an ACME certificate.
    pub fn wanted_certificates(&self) -> BTreeSet<String> {
        certificates::wanted(self.sources.enabled_hosts(), &self.certificates.0)
    }
}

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

/// Stores a user-supplied certificate.
pub fn put(name: String, certificate: Certificate) -> Edit {
    Edit::new(move |definitions, _| {
        let created = !definitions.certificates.0.contains_key(&name);
        let text = format!("{}, valid until {}", verb(created), certificate.not_after);
        let write =
            CertificateRows::write(&name, Some(json_row(&CertificateRecord::from(certificate))))?;
        Ok(EditOutcome {
            created,
            ..EditOutcome::of([write]).logged(audit(EventKind::Put, &name, &text))
        })
    })
}

pub fn remove(name: String) -> Edit {
    Edit::new(move |definitions, _| {
        let all = &definitions.certificates.0;
        if !all.contains_key(&name) {
            return Err(not_found(
                "certificate",
                &name,
                all.keys().map(String::as_str),
            ));
        }
        let write = CertificateRows::write(&name, None)?;
        Ok(EditOutcome::of([write]).logged(audit(EventKind::Removed, &name, "removed")))
    })
}

/// Stores the result of an ACME controller step by compare-and-swap. Logs an event for a new
/// certificate or a new failure reason.
pub fn save(
    name: String,
    before: Option<CertificateRecord>,
    after: Option<CertificateRecord>,
) -> Edit {
    Edit::new(move |definitions, _| {
        if definitions.certificates.0.get(&name) != before.as_ref() {
            return Err(EditError::Conflict);
        }
        let edit_outcome =
            EditOutcome::of([CertificateRows::write(&name, after.as_ref().map(json_row))?]);
        let before = before.unwrap_or_default();
        let after = after.unwrap_or_default();
        let [old, new] = [before.failures, after.failures].map(|all| all.map(|all| all.reason));
        let issued = after
            .certificate
            .filter(|certificate| Some(certificate) != before.certificate.as_ref());
        Ok(match (issued, new) {
            (Some(certificate), _) => {
                let text = format!(
                    "issued by {}, valid until {}",
                    certificate.issuer, certificate.not_after
                );
                edit_outcome.logged(audit(EventKind::Ready, &name, &text))
            }
            (None, Some(new)) if Some(&new) != old.as_ref() => {
                edit_outcome.logged(audit(EventKind::Failed, &name, &new))
            }
            (None, _) => edit_outcome,
        })
    })
}

fn audit(kind: EventKind, name: &str, text: &str) -> AuditEntry {
    AuditEntry::new(kind, Subject::Certificate(name.to_owned()), None, text)
}
