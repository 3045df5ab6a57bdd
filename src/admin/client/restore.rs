//! Client methods for restoring, exporting and importing volumes.

use http::Method;
use tokio::io::AsyncRead;

use super::http_client::{CHANGE_TIMEOUT, RESPONSE_TIMEOUT};
use super::upload::UploadBody;
use super::{BodyStream, Client, ClientError};
use crate::admin::api::{
    ImportQuery, OperationView, RestorePlan, RestoreQuery, RestoreSelector, RestoreStep,
    VolumeQuery,
};

/// Restore, export and import endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    /// Plans a restore or an import without changing anything.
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

    /// Streams a crash-consistent tar archive of a volume.
    pub async fn export_volume(
        &self,
        name: &str,
        node: Option<&str>,
    ) -> Result<BodyStream, ClientError> {
        let (path, node) = (["volumes", name, "export"], node.map(str::to_owned));
        let request = self.request(Method::POST, &path, &VolumeQuery { node }, "")?;
        let response = self.send(request, CHANGE_TIMEOUT).await?;
        Ok(BodyStream::new(self.target().clone(), response.into_body()))
    }

    /// Uploads a tar archive, calling `on_chunk` with the size in bytes of each chunk. The returned
    /// operation reports whether the import succeeds.
    pub async fn import_volume(
        &self,
        name: &str,
        query: &ImportQuery,
        archive: impl AsyncRead + Unpin + Send + 'static,
        on_chunk: impl Fn(u64) + Unpin + Send + 'static,
    ) -> Result<OperationView, ClientError> {
        let request = self.request(Method::POST, &["volumes", name, "import"], query, "")?;
        let request = request.map(|_| UploadBody {
            from: archive,
            left: None,
            on_chunk,
        });
        self.request_json(request, CHANGE_TIMEOUT).await
    }
}
