//! Client methods for certificates.

use http::Method;

use super::{Client, ClientError};
use crate::admin::api::{CertificateSpec, CertificateView, List, PutResponse, VersionPrecondition};

/// Certificate endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    pub async fn certificates(&self) -> Result<List<CertificateView>, ClientError> {
        self.get(&["certificates"], &()).await
    }

    pub async fn put_certificate(
        &self,
        name: &str,
        spec: &CertificateSpec,
    ) -> Result<PutResponse, ClientError> {
        let body = serde_json::json!(spec).to_string();
        self.edit(
            Method::PUT,
            &["certificates", name],
            &(),
            body,
            &VersionPrecondition::Any,
        )
        .await
    }

    /// Deletes a certificate and returns it.
    pub async fn delete_certificate(&self, name: &str) -> Result<CertificateView, ClientError> {
        self.edit(
            Method::DELETE,
            &["certificates", name],
            &(),
            "",
            &VersionPrecondition::Any,
        )
        .await
    }
}
