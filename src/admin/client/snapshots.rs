//! Client methods for volume snapshots and operations.

use http::Method;

use super::{Client, ClientError};
use crate::admin::api::{
    List, OperationView, SnapshotPolicyView, SnapshotQuery, SnapshotView, VersionPrecondition,
};
use crate::model::snapshot::PolicyUpdate;

/// Snapshot endpoints. Each method returns a [`ClientError`] on failure.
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
        let (path, body) = (["volumes", volume, "policy"], serde_json::json!(update));
        self.edit(
            Method::PATCH,
            &path,
            &(),
            body.to_string(),
            &VersionPrecondition::Any,
        )
        .await
    }

    /// Returns the current status of an operation.
    pub async fn operation(&self, started: &OperationView) -> Result<OperationView, ClientError> {
        let volume = started.volumes.first().map_or("-", String::as_str);
        self.get(&["volumes", volume, "operations", &started.id], &())
            .await
    }
}
