//! The state of each certificate that the cluster has or needs.

use std::collections::BTreeSet;

use maelstrom_admin::api::{CertificateState, CertificateView, rfc3339};
use maelstrom_io::clock::Clock;
use maelstrom_pki::certificates::{Certificate, CertificateRecord};

use super::acme;
use crate::context::Context;

pub(crate) fn certificate_views(context: &Context) -> Vec<CertificateView> {
    let orderer =
        acme::leader(&context.view, context.clock.now()).map(|node| context.cluster.name(node));
    let ca = acme::unanimous_ca(&context.view);
    let now = Clock::wall();

    let definitions = context.catalog.read();
    let records = &definitions.certificates.0;
    let wanted = definitions.wanted_certificates();
    let wildcards = definitions
        .sources
        .enabled_hosts()
        .filter(|host| host.starts_with("*."))
        .filter(|host| !host.ends_with(".localhost"));
    let names = records
        .keys()
        .chain(&wanted)
        .map(String::as_str)
        .chain(wildcards);

    let view = |name: &str| {
        let none = CertificateRecord::default();
        let record = records.get(name).unwrap_or(&none);
        let is_wanted = wanted.contains(name);
        let certificate = record.certificate.as_ref();
        let failures = record.failures.as_ref();

        let not_ordered = match (is_wanted, &orderer) {
            (false, _) if name.starts_with("*.") && certificate.is_none() => Some(
                "wildcard certificates cannot be issued automatically; upload one with `maelctl cert put`",
            ),
            (true, None) => Some(
                "automatic certificates (ACME) are disabled on all nodes; start maelstromd with --https and without `--acme-ca none`",
            ),
            (false, _) | (true, Some(_)) => None,
        };
        let is_outdated = is_wanted
            && certificate
                .zip(ca)
                .is_some_and(|(certificate, ca)| certificate.is_from_other_ca(ca));
        let ca_conflict = (is_wanted && ca.is_none())
            .then_some("the nodes use different CAs; set the same --acme-ca on every node");

        let state = match certificate {
            Some(certificate) if certificate.not_after <= now => CertificateState::Expired,
            None if not_ordered.is_some() => CertificateState::Missing,
            _ if failures.is_some() => CertificateState::Failing,
            None => CertificateState::Ordering,
            Some(_) if is_outdated => CertificateState::Ordering,
            Some(certificate) if is_wanted || certificate.is_own() => CertificateState::Valid,
            Some(_) => CertificateState::Unused,
        };
        let next_try = failures.map(|all| all.next_try).or_else(|| {
            if is_outdated {
                None
            } else {
                certificate.map(Certificate::renews_at)
            }
        });

        CertificateView {
            name: name.to_owned(),
            state: state.into(),
            own: record.is_own(),
            issuer: certificate.map(|certificate| certificate.issuer.clone()),
            expires_at: certificate.map(|certificate| rfc3339(certificate.not_after)),
            next_try_at: if is_wanted && orderer.is_some() {
                next_try.map(rfc3339)
            } else {
                None
            },
            error: not_ordered
                .or_else(|| failures.map(|all| &*all.reason))
                .or(ca_conflict)
                .map(str::to_owned),
            node: if is_wanted { orderer.clone() } else { None },
        }
    };

    names
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(view)
        .collect()
}
