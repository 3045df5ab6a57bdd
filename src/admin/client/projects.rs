//! Client methods for projects and blobs.

use std::time::Duration;

use http::Method;
use maelstrom_model::blob::Digest;
use tokio::io::AsyncRead;
use tokio::sync::watch;

use super::http_client::CHANGE_TIMEOUT;
use super::upload::UploadBody;
use super::{Client, ClientError};
use crate::api::{
    BlobList, List, ProjectPlan, ProjectSpec, ProjectView, ReleaseQuery, ReleaseView,
    VersionPrecondition,
};

/// Timeout for an upload that makes no progress. Also covers the node's disk write after the last
/// byte.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Project and blob endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    pub async fn projects(&self) -> Result<List<ProjectView>, ClientError> {
        self.get(&["projects"], &()).await
    }

    pub async fn project(&self, name: &str) -> Result<ProjectView, ClientError> {
        self.get(&["projects", name], &()).await
    }

    /// The history of a project, or of a component outside any project, newest first.
    pub async fn releases(&self, name: &str) -> Result<List<ReleaseView>, ClientError> {
        self.get(&["projects", name, "releases"], &()).await
    }

    /// Returns a project's current spec, without secrets.
    pub async fn project_spec(&self, name: &str) -> Result<ProjectSpec, ClientError> {
        self.get(&["projects", name, "spec"], &()).await
    }

    /// Returns the Compose files and variables of a release.
    pub async fn checkout(
        &self,
        name: &str,
        query: &crate::api::CheckoutQuery,
    ) -> Result<crate::api::Checkout, ClientError> {
        self.get(&["projects", name, "checkout"], query).await
    }

    /// Starts a release of `spec`, or rolls back the last release if it is `None`.
    pub async fn release(
        &self,
        name: &str,
        spec: Option<&ProjectSpec>,
        query: &ReleaseQuery,
    ) -> Result<ProjectPlan, ClientError> {
        let (method, path, body) = match spec {
            Some(spec) => (
                Method::PUT,
                vec!["projects", name],
                serde_json::json!(spec).to_string(),
            ),
            None => (
                Method::POST,
                vec!["projects", name, "rollback"],
                String::new(),
            ),
        };
        self.edit(method, &path, query, body, &VersionPrecondition::Any)
            .await
    }

    /// Deletes a project and the resources it created, and returns it once its instances have exited.
    pub async fn remove_project(&self, name: &str) -> Result<ProjectView, ClientError> {
        let request = self.request(Method::DELETE, &["projects", name], &(), "")?;
        self.request_json(request, CHANGE_TIMEOUT).await
    }

    /// Returns the subset of `blobs` that the cluster lacks.
    pub async fn missing_blobs(&self, blobs: &BlobList) -> Result<BlobList, ClientError> {
        self.submit(Method::POST, &["blobs", "missing"], &(), blobs)
            .await
    }

    /// Uploads the next `size` bytes of `from` as a blob, calling `progress` with the bytes sent so
    /// far.
    pub async fn put_blob(
        &self,
        (digest, size): (Digest, u64),
        from: impl AsyncRead + Unpin + Send + 'static,
        mut progress: impl FnMut(u64),
    ) -> Result<(), ClientError> {
        let (sent, mut changes) = watch::channel(0_u64);
        // Keep the channel open after the body is dropped, so the stall timeout also covers the
        // response.
        let _kept = sent.clone();

        let mut request = self.request(Method::PUT, &["blobs", &digest.to_string()], &(), "")?;
        request
            .headers_mut()
            .insert(http::header::CONTENT_LENGTH, size.into());
        let request = request.map(|_| UploadBody {
            from,
            left: size,
            on_chunk: move |bytes: u64| sent.send_modify(|sent| *sent += bytes),
        });

        let result = self.request_json::<BlobList>(request, CHANGE_TIMEOUT);
        let stalled = async {
            while tokio::time::timeout(STALL_TIMEOUT, changes.changed())
                .await
                .is_ok()
            {
                progress(*changes.borrow());
            }
        };
        tokio::select! {
            result = result => result.map(drop),
            () = stalled => Err(ClientError::Timeout { target: self.target().clone(), limit: STALL_TIMEOUT }),
        }
    }
}
