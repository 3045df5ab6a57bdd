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

#[derive(Debug, Default)]
pub struct CertificateRows(pub BTreeMap<String, CertificateRecord>);

impl Rows for CertificateRows {
    const KIND: Kind = Kind::CERTIFICATE;
    /// A hostname or wildcard (`*.domain`).
    type Name = String;
    type Value = CertificateRecord;
    type Stored = CertificateRecord;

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
