//! Client methods for alerts.

use http::Method;

use super::{Client, ClientError};
use crate::admin::api::{
    AlertSpec, AlertTestResult, AlertView, List, PutResponse, VersionPrecondition,
};

/// Alert endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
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
        self.edit(
            Method::DELETE,
            &["alerts", name],
            &(),
            "",
            &VersionPrecondition::Any,
        )
        .await
    }

    pub async fn test_alert(&self, name: &str) -> Result<AlertTestResult, ClientError> {
        self.post(&["alerts", name, "test"], &()).await
    }
}
