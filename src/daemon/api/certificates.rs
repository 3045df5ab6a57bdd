//! Handlers for certificates. Private keys never appear in responses, errors or logs.

use std::collections::BTreeSet;

use axum::extract::State;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;

use super::access::Caller;
use super::{ApiContext, ApiResult, Context, change};
use crate::admin::api::{
    ApiError, CertificateSpec, CertificateState, CertificateView, List, PutResponse, rfc3339,
};
use crate::admin::server::{Json, JsonBody, Name, Query};
use crate::base::clock::Clock;
use crate::daemon::pki::acme;
use crate::model::address::parse_host;
use crate::pki::certificates::{Certificate, CertificateRecord};
use crate::registry::rows::certificates;

/// Lists certificates, including hostnames that are still waiting for a certificate.
#[utoipa::path(get, path = "/v1/certificates", responses((status = 200, body = List<CertificateView>)))]
pub(super) async fn list_certificates(
    State(context): Context,
    _: Query<()>,
) -> ApiResult<List<CertificateView>> {
    Ok(context.list(certificate_views(&context)))
}

/// Uploads a certificate for a hostname or wildcard domain. Uploaded certificates are not renewed
/// automatically.
#[utoipa::path(
    put,
    path = "/v1/certificates/{name}",
    request_body = CertificateSpec,
    responses((status = 200, body = PutResponse), (status = 201, body = PutResponse))
)]
pub(super) async fn put_certificate(
    State(context): Context,
    Name(name): Name<String>,
    _: Query<()>,
    document: JsonBody,
) -> Result<PutResponse, ApiError> {
    let name = parse_host(&name)
        .map_err(|rejection| ApiError::invalid(format!("name {name:?} {rejection}")))?;
    Caller::current()?.require("certificate", &name)?;
    let spec: CertificateSpec = document.read()?;
    let key = PrivateKeyDer::from_pem_slice(spec.key.as_bytes());
    let key = key
        .map_err(|_| ApiError::invalid("`key` must be an unencrypted private key in PEM format"))?;
    let certificate = acme::chain::parse(&context.catalog, &name, &spec.chain, key, None)
        .map_err(|error| ApiError::invalid(error.to_string()))?;
    if !(certificate.not_before..certificate.not_after).contains(&Clock::wall()) {
        let (from, to) = (certificate.not_before, certificate.not_after);
        return Err(ApiError::invalid(format!(
            "the certificate is expired or not yet valid (valid from {from} to {to})"
        )));
    }
    let edited = context
        .edit_as_node(certificates::put(name.clone(), certificate))
        .await?;
    Ok(change::put_response(&name, edited))
}

/// Deletes a certificate. If a route still uses the hostname, the cluster requests a new
/// certificate.
#[utoipa::path(delete, path = "/v1/certificates/{name}", responses((status = 200, body = CertificateView)))]
pub(super) async fn delete_certificate(
    State(context): Context,
    Name(name): Name<String>,
    _: Query<()>,
) -> ApiResult<CertificateView> {
    let name = name.to_ascii_lowercase();
    let view = certificate_views(&context)
        .into_iter()
        .find(|one| one.name == name);
    context.edit(certificates::remove(name.clone())).await?;
    view.map(Json)
        .ok_or_else(|| ApiError::not_found("certificate", &name, None))
}

pub(super) fn certificate_views(context: &ApiContext) -> Vec<CertificateView> {
    let orderer =
        acme::leader(&context.view, context.clock.now()).map(|node| context.cluster.name(node));
    let (ca, now) = (acme::unanimous_ca(&context.view), Clock::wall());
    let definitions = context.catalog.read();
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
        let none = CertificateRecord::default();
        let (record, is_wanted) = (records.get(name).unwrap_or(&none), wanted.contains(name));
        let (certificate, failures) = (record.certificate.as_ref(), record.failures.as_ref());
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
                .is_some_and(|(one, ca)| one.is_from_other_ca(ca));
        let ca_conflict = (is_wanted && ca.is_none())
            .then_some("the nodes use different CAs; set the same --acme-ca on every node");
        let state = match certificate {
            Some(one) if one.not_after <= now => CertificateState::Expired,
            None if not_ordered.is_some() => CertificateState::Missing,
            _ if failures.is_some() => CertificateState::Failing,
            None => CertificateState::Ordering,
            Some(_) if is_outdated => CertificateState::Ordering,
            Some(one) if is_wanted || one.is_own() => CertificateState::Valid,
            Some(_) => CertificateState::Unused,
        };
        let next_try = failures.map(|all| all.next_try).or_else(|| {
            certificate
                .filter(|_| !is_outdated)
                .map(Certificate::renews_at)
        });
        CertificateView {
            name: name.to_owned(),
            state,
            own: record.is_own(),
            issuer: certificate.map(|one| one.issuer.clone()),
            expires_at: certificate.map(|one| rfc3339(one.not_after)),
            next_try_at: next_try
                .filter(|_| is_wanted && orderer.is_some())
                .map(rfc3339),
            error: not_ordered
                .or_else(|| failures.map(|all| &*all.reason))
                .or(ca_conflict)
                .map(str::to_owned),
            node: orderer.clone().filter(|_| is_wanted),
        }
    };
    BTreeSet::from_iter(names).into_iter().map(view).collect()
}
