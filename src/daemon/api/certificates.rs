//! Certificates: listed, put and removed. No answer, error or log line has a private key.

use std::collections::BTreeSet;

use axum::extract::State;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

use super::{Answer, ApiContext, Context, change};
use crate::admin::api::{ApiError, CertificateSpec, CertificateView, List, PutAnswer, rfc3339};
use crate::admin::server::{Document, Json, Name, Query};
use crate::base::clock::Clock;
use crate::base::id::NodeId;
use crate::base::time::Wall;
use crate::model::address::parse_host;
use crate::model::terminal::sanitized;
use crate::pki::certificates::{Certificate, Record};
use crate::registry::rows::certificates;

mod acme;
pub(super) mod orderer;

/// The longest chain in bytes of PEM. One of three certificates has 6 KiB.
const CHAIN_MAX: usize = 64 << 10;

/// Lists the certificates by name, and the hosts that have none yet.
#[utoipa::path(get, path = "/v1/certificates", responses((status = 200, body = List<CertificateView>)))]
pub(super) async fn list_certificates(
    State(context): Context,
    _: Query<()>,
) -> Answer<List<CertificateView>> {
    Ok(context.list(context.certificate_views()))
}

/// Stores a certificate of one's own for a host, or for `*.` and a domain. It is not renewed.
#[utoipa::path(
    put,
    path = "/v1/certificates/{name}",
    request_body = CertificateSpec,
    responses((status = 200, body = PutAnswer), (status = 201, body = PutAnswer))
)]
pub(super) async fn put_certificate(
    State(context): Context,
    Name(name): Name<String>,
    _: Query<()>,
    document: Document,
) -> Result<PutAnswer, ApiError> {
    let name = parse_host(&name)
        .map_err(|refusal| ApiError::invalid(format!("name {name:?} {refusal}")))?;
    let spec: CertificateSpec = document.read()?;
    let key = PrivateKeyDer::from_pem_slice(spec.key.as_bytes());
    let key =
        key.map_err(|_| ApiError::invalid("key has no private key in PEM without a password"))?;
    let mut certificate = context
        .certificate(&name, &spec.chain, key)
        .map_err(ApiError::invalid)?;
    certificate.is_own = true;
    if !(certificate.not_before..certificate.not_after).contains(&Clock::wall()) {
        let (from, to) = (certificate.not_before, certificate.not_after);
        return Err(ApiError::invalid(format!(
            "the certificate is valid from {from} to {to}, and not now"
        )));
    }
    let edited = context
        .edit(certificates::put(name.clone(), certificate))
        .await?;
    Ok(change::answer(&name, edited))
}

/// Removes a certificate, and returns what it was. If a source has the name, a new one is ordered at once.
#[utoipa::path(delete, path = "/v1/certificates/{name}", responses((status = 200, body = CertificateView)))]
pub(super) async fn delete_certificate(
    State(context): Context,
    Name(name): Name<String>,
    _: Query<()>,
) -> Answer<CertificateView> {
    let name = name.to_ascii_lowercase();
    let view = context
        .certificate_views()
        .into_iter()
        .find(|one| one.name == name);
    context.edit(certificates::remove(name.clone())).await?;
    view.map(Json)
        .ok_or_else(|| ApiError::not_found("certificate", &name, None))
}

impl ApiContext {
    /// Checks that a chain in PEM is for a name and a key, and encrypts the key.
    fn certificate(
        &self,
        name: &str,
        pem: &str,
        key: PrivateKeyDer<'static>,
    ) -> Result<Certificate, String> {
        const NO_CHAIN: &str = "the chain must be certificates in PEM, of at most 64KiB";
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let chain = chain
            .ok()
            .filter(|_| pem.len() <= CHAIN_MAX)
            .ok_or(NO_CHAIN)?;
        let first = chain.first().ok_or(NO_CHAIN)?.clone();
        let (_, parsed) = x509_parser::parse_x509_certificate(&first).map_err(|_| NO_CHAIN)?;
        let mut names = Vec::new();
        for one in parsed
            .subject_alternative_name()
            .ok()
            .flatten()
            .iter()
            .flat_map(|all| &all.value.general_names)
        {
            if let GeneralName::DNSName(one) = one {
                names.push(one.to_ascii_lowercase());
            }
        }
        let wildcard = name
            .split_once('.')
            .map(|(_, domain)| format!("*.{domain}"));
        if !names
            .iter()
            .any(|one| one == name || Some(one) == wildcard.as_ref())
        {
            let names = sanitized(&names.join(", ")).into_owned();
            return Err(format!(
                "the first certificate is not for {name}; its alternative names are: {names:.300}"
            ));
        }
        let sealed = certificates::seal(&self.catalog.cluster_key, name, key.secret_der())?;
        let pair = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider());
        pair.map_err(|error| {
            format!(
                "the key does not fit the first certificate, or is of no supported kind: {error}"
            )
        })?;
        let wall = |seconds: i64| Wall(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000));
        let issuer = parsed
            .issuer()
            .iter_common_name()
            .find_map(|one| one.as_str().ok());
        // Only the certificates: a file of HAProxy has the key too.
        let blocks = pem.split_inclusive("-----END CERTIFICATE-----");
        let blocks =
            blocks.filter_map(|block| block.get(block.find("-----BEGIN CERTIFICATE-----")?..));
        Ok(Certificate {
            chain: Vec::from_iter(blocks).join("\n"),
            key: sealed,
            issuer: format!(
                "{:.100}",
                sanitized(issuer.unwrap_or("an unnamed authority"))
            ),
            not_before: wall(parsed.validity().not_before.timestamp()),
            not_after: wall(parsed.validity().not_after.timestamp()),
            stored: Clock::wall(),
            is_own: false,
        })
    }

    /// The node that orders certificates: of the live ones that can, the one with the lowest ID. One whose disk
    /// fails could not save an order.
    fn orderer(&self) -> Option<NodeId> {
        let peers = self.cluster.live_peers().into_iter().map(|peer| peer.node);
        let status = self.view.status();
        let able = peers.chain([self.node]).filter_map(|node| {
            let info = status
                .nodes
                .get(&node)
                .filter(|info| info.orders_certificates)?;
            Some((info.lacks_disk, node))
        });
        able.min().map(|(_, node)| node)
    }

    fn certificate_views(&self) -> Vec<CertificateView> {
        let (now, orderer) = (Clock::wall(), self.orderer().map(|node| self.name_of(node)));
        let definitions = self.catalog.read();
        let (records, wanted) = (
            &definitions.certificates.0,
            definitions.wanted_certificates(),
        );
        let wildcards = definitions
            .sources
            .enabled_hosts()
            .filter(|host| host.starts_with("*."));
        let wildcards = wildcards.filter(|host| !host.ends_with(".localhost"));
        let names = records
            .keys()
            .chain(&wanted)
            .map(String::as_str)
            .chain(wildcards);
        let view = |name: &str| {
            let none = Record::default();
            let (record, is_wanted) = (records.get(name).unwrap_or(&none), wanted.contains(name));
            let (certificate, failures) = (record.certificate.as_ref(), record.failures.as_ref());
            let not_ordered = match (is_wanted, &orderer) {
                (false, _) if name.starts_with("*.") && certificate.is_none() => {
                    Some("a wildcard needs a certificate of your own: `maelctl cert put`")
                }
                (true, None) => Some(
                    "no node orders certificates: start the nodes with --https, and without --acme-ca none",
                ),
                (false, _) | (true, Some(_)) => None,
            };
            let state = match certificate {
                Some(one) if one.not_after <= now => "expired",
                None if not_ordered.is_some() => "missing",
                _ if failures.is_some() => "failing",
                None => "ordering",
                Some(one) if is_wanted || one.is_own => "valid",
                Some(_) => "unused",
            };
            let next_try = failures
                .map(|all| all.next_try)
                .or_else(|| certificate.map(Certificate::renews_at));
            CertificateView {
                name: name.to_owned(),
                state: state.to_owned(),
                own: record.is_own(),
                issuer: certificate.map(|one| one.issuer.clone()),
                expires_at: certificate.map(|one| rfc3339(one.not_after)),
                next_try_at: next_try
                    .filter(|_| is_wanted && orderer.is_some())
                    .map(rfc3339),
                error: not_ordered
                    .or_else(|| failures.map(|all| &*all.reason))
                    .map(str::to_owned),
                node: orderer.clone().filter(|_| is_wanted),
            }
        };
        BTreeSet::from_iter(names).into_iter().map(view).collect()
    }
}
