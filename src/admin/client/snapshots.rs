//! Client methods for volume snapshots, restores and the off-site backup.

use http::Method;
use maelstrom_model::snapshot::PolicyUpdate;

use super::http_client::CHANGE_TIMEOUT;
use super::{Client, ClientError};
use crate::api::{
    List, OffsiteSpec, OffsiteView, OperationView, RestorePlan, RestoreQuery, RestoreSelector,
    RestoreStep, SnapshotPolicyView, SnapshotQuery, SnapshotView,
};

/// Snapshot, restore and off-site backup endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    /// Lists the snapshots of one volume, or of all volumes.
    pub async fn snapshots(&self, volume: Option<&str>) -> Result<List<SnapshotView>, ClientError> {
        let volume = volume.map(str::to_owned);
        self.get(&["snapshots"], &SnapshotQuery { volume }).await
    }

    pub async fn start_snapshot(&self, volume: &str) -> Result<OperationView, ClientError> {
        self.post(&["volumes", volume, "snapshots"], &()).await
    }

    pub async fn set_snapshot_policy(
        &self,
        volume: &str,
        update: &PolicyUpdate,
    ) -> Result<SnapshotPolicyView, ClientError> {
        let path = ["volumes", volume, "policy"];
        self.submit(Method::PATCH, &path, &(), update).await
    }

    /// Returns the current status of an operation.
    pub async fn operation(&self, started: &OperationView) -> Result<OperationView, ClientError> {
        let volume = started.volumes.first().map_or("-", String::as_str);
        self.get(&["volumes", volume, "operations", &started.id], &())
            .await
    }

    /// Plans a restore without changing anything.
    pub async fn plan_restore(
        &self,
        selector: &RestoreSelector,
    ) -> Result<RestorePlan, ClientError> {
        self.submit(Method::POST, &["restores", "plan"], &(), selector)
            .await
    }

    /// Starts one step of a plan in the background.
    pub async fn start_restore(
        &self,
        step: &RestoreStep,
        query: RestoreQuery,
    ) -> Result<OperationView, ClientError> {
        self.submit(Method::POST, &["restores"], &query, step).await
    }

    pub async fn offsite(&self) -> Result<OffsiteView, ClientError> {
        self.get(&["backup"], &()).await
    }

    pub async fn put_offsite(&self, spec: &OffsiteSpec) -> Result<OffsiteView, ClientError> {
        let body = serde_json::json!(spec).to_string();
        let request = self.request(Method::PUT, &["backup"], &(), body)?;
        self.request_json(request, CHANGE_TIMEOUT).await
    }

    /// Stops the off-site backup, and returns its last status.
    pub async fn delete_offsite(&self) -> Result<OffsiteView, ClientError> {
        self.remove(&["backup"], &()).await
    }

    /// Starts a backup of all volumes and the cluster state.
    pub async fn run_offsite(&self) -> Result<OperationView, ClientError> {
        self.post(&["backup", "run"], &()).await
    }
}
