//! Client methods that configure the cluster: tokens, secret rotation, node labels, certificates and
//! alerts.

use http::Method;

use super::{Client, ClientError};
use crate::api::{
    AlertSpec, AlertTestResult, AlertView, CertificateSpec, CertificateView, List, NodeChange,
    NodeView, PutResponse, RotationSpec, RotationView, TokenSpec, TokenView, VersionPrecondition,
};

/// Cluster configuration endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    pub async fn tokens(&self) -> Result<List<TokenView>, ClientError> {
        self.get(&["tokens"], &()).await
    }

    pub async fn create_token(
        &self,
        name: &str,
        spec: &TokenSpec,
    ) -> Result<TokenView, ClientError> {
        self.submit(Method::POST, &["tokens", name], &(), spec)
            .await
    }

    /// `None` if a newer version has created the token, and the node cannot read it.
    pub async fn revoke_token(&self, name: &str) -> Result<Option<TokenView>, ClientError> {
        self.remove(&["tokens", name], &()).await
    }

    pub async fn discard(&self, row: &str) -> Result<PutResponse, ClientError> {
        self.post(&["doctor", "discard", row], &()).await
    }

    pub async fn rotation(&self) -> Result<RotationView, ClientError> {
        self.get(&["rotation"], &()).await
    }

    pub async fn rotate(&self, spec: &RotationSpec) -> Result<RotationView, ClientError> {
        self.submit(Method::POST, &["rotation"], &(), spec).await
    }

    pub async fn change_node(
        &self,
        name: &str,
        change: &NodeChange,
    ) -> Result<NodeView, ClientError> {
        self.submit(Method::PATCH, &["nodes", name], &(), change)
            .await
    }

    pub async fn certificates(&self) -> Result<List<CertificateView>, ClientError> {
        self.get(&["certificates"], &()).await
    }

    pub async fn put_certificate(
        &self,
        name: &str,
        spec: &CertificateSpec,
    ) -> Result<PutResponse, ClientError> {
        self.submit(Method::PUT, &["certificates", name], &(), spec)
            .await
    }

    /// Deletes a certificate and returns it.
    pub async fn delete_certificate(&self, name: &str) -> Result<CertificateView, ClientError> {
        self.remove(&["certificates", name], &()).await
    }

    pub async fn alerts(&self) -> Result<List<AlertView>, ClientError> {
        self.get(&["alerts"], &()).await
    }

    pub async fn put_alert(
        &self,
        name: &str,
        spec: &AlertSpec,
        precondition: &VersionPrecondition,
    ) -> Result<PutResponse, ClientError> {
        let body = serde_json::json!(spec).to_string();
        self.edit(Method::PUT, &["alerts", name], &(), body, precondition)
            .await
    }

    /// Deletes an alert and returns it.
    pub async fn delete_alert(&self, name: &str) -> Result<AlertView, ClientError> {
        self.remove(&["alerts", name], &()).await
    }

    pub async fn test_alert(&self, name: &str) -> Result<AlertTestResult, ClientError> {
        self.post(&["alerts", name, "test"], &()).await
    }
}
