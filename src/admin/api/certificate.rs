//! API types for TLS certificates.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Open;

/// A user-provided certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateSpec {
    /// PEM: the certificate, and then its intermediates.
    pub chain: String,
    /// PEM: the private key, without a password. It is stored encrypted and never shown again.
    pub key: String,
}

/// Omits the private key from debug output.
impl fmt::Debug for CertificateSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateSpec").finish_non_exhaustive()
    }
}

/// The certificate status of a host name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CertificateView {
    /// A host name, or a wildcard such as `*.example.com`.
    pub name: String,
    pub state: Open<CertificateState>,
    /// Whether the certificate is user-provided.
    pub own: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// Time of the next renewal or retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_try_at: Option<String>,
    /// The reason the last certificate order failed, or the reason no order is attempted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The name of the node currently ordering the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The state of a certificate: `unused` if no event source uses its host name, `missing` if there
/// is no certificate and no node is ordering one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum CertificateState {
    Valid,
    Ordering,
    Failing,
    Expired,
    Unused,
    Missing,
}
