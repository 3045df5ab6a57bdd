//! Client methods for the off-site backup.

use http::Method;

use super::http_client::CHANGE_TIMEOUT;
use super::{Client, ClientError};
use crate::admin::api::{OffsiteSpec, OffsiteView, OperationView, VersionPrecondition};

/// Off-site backup endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    pub async fn offsite(&self) -> Result<OffsiteView, ClientError> {
        self.get(&["offsite"], &()).await
    }

    pub async fn put_offsite(&self, spec: &OffsiteSpec) -> Result<OffsiteView, ClientError> {
        let body = serde_json::json!(spec).to_string();
        let request = self.request(Method::PUT, &["offsite"], &(), body)?;
        self.request_json(request, CHANGE_TIMEOUT).await
    }

    /// Stops the off-site backup, and returns its last status.
    pub async fn delete_offsite(&self) -> Result<OffsiteView, ClientError> {
        self.edit(
            Method::DELETE,
            &["offsite"],
            &(),
            "",
            &VersionPrecondition::Any,
        )
        .await
    }

    /// Starts a backup of all volumes and the cluster state.
    pub async fn run_offsite(&self) -> Result<OperationView, ClientError> {
        self.post(&["offsite", "run"], &()).await
    }
}
