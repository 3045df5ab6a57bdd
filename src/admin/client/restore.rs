//! Client methods for restoring volumes.

use http::Method;

use super::http_client::RESPONSE_TIMEOUT;
use super::{Client, ClientError};
use crate::admin::api::{OperationView, RestorePlan, RestoreQuery, RestoreSelector, RestoreStep};

/// Restore endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    /// Plans a restore without changing anything.
    pub async fn plan_restore(
        &self,
        selector: &RestoreSelector,
    ) -> Result<RestorePlan, ClientError> {
        let body = serde_json::json!(selector).to_string();
        let request = self.request(Method::POST, &["restores", "plan"], &(), body)?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Starts one step of a plan in the background.
    pub async fn start_restore(
        &self,
        step: &RestoreStep,
        query: RestoreQuery,
    ) -> Result<OperationView, ClientError> {
        let body = serde_json::json!(step).to_string();
        let request = self.request(Method::POST, &["restores"], &query, body)?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }
}
