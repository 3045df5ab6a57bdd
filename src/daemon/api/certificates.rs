//! Handlers for certificates. Private keys never appear in responses, errors or logs.

use axum::extract::State;
use maelstrom_admin::api::{ApiError, CertificateSpec, CertificateView, List, PutResponse};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_io::clock::Clock;
use maelstrom_model::address::parse_host;
use maelstrom_registry::rows::certificates;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;

use super::access::Caller;
use super::{ApiResult, ApiState, change};
use crate::pki::acme;
use crate::pki::status::certificate_views;

/// Lists certificates, including hostnames that are still waiting for a certificate.
#[utoipa::path(get, path = "/v1/certificates", responses((status = 200, body = List<CertificateView>)))]
pub(super) async fn list_certificates(
    State(context): ApiState,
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
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
    document: JsonBody,
) -> Result<PutResponse, ApiError> {
    let name = parse_host(&name)
        .map_err(|rejection| ApiError::invalid(format!("name {name:?} {rejection}")))?;
    Caller::current()?.require("certificate", &name)?;

    let spec: CertificateSpec = document.read()?;
    let key = PrivateKeyDer::from_pem_slice(spec.key.as_bytes())
        .map_err(|_| ApiError::invalid("`key` must be an unencrypted private key in PEM format"))?;
    let certificate = acme::chain::parse(&context.catalog, &name, &spec.chain, key, None)
        .map_err(|error| ApiError::invalid(error.to_string()))?;
    if !(certificate.not_before..certificate.not_after).contains(&Clock::wall()) {
        let from = certificate.not_before;
        let to = certificate.not_after;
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
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
) -> ApiResult<CertificateView> {
    let name = name.to_ascii_lowercase();
    let view = certificate_views(&context)
        .into_iter()
        .find(|view| view.name == name);
    context.edit(certificates::remove(name.clone())).await?;
    view.map(Json)
        .ok_or_else(|| ApiError::not_found("certificate", &name, None))
}
