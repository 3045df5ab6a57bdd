//! RPCs that take and restore volume snapshots, and report the progress of volume operations.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{ApiError, OperationView, RestoreStep};
use maelstrom_base::id::ProjectName;
use maelstrom_model::failover::Claim;
use maelstrom_model::snapshot::Trigger;
use serde::{Deserialize, Serialize};

use super::operation::Progress;
use super::{SnapshotError, offsite_copies};
use crate::cluster::rpc::{Rpc, RpcResult};
use crate::volumes::{VolumeManager, offsite, restore, snapshots};

/// Starts one snapshot of volumes on the receiving node. It includes the other volumes of their
/// projects, but does not fail with those.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartSnapshot {
    pub(crate) volumes: BTreeSet<String>,
    pub(crate) trigger: Trigger,
}

impl Rpc for StartSnapshot {
    const METHOD: &'static str = "start_snapshot";
    /// Generous, because a retry would take a second snapshot.
    const TIMEOUT: Duration = Duration::from_secs(5);
    type Response = Result<OperationView, ApiError>;
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        let volumes = snapshots::with_project(&manager.context, self.volumes.clone());
        let shared = Arc::clone(&manager);

        Ok(shared
            .snapshots
            .operations
            .spawn(self.volumes.clone(), |progress| async move {
                self.take(&manager, volumes, &progress).await
            }))
    }
}

impl StartSnapshot {
    /// Saves `volumes`. Only an operator waits for the off-site copy.
    async fn take(
        &self,
        manager: &VolumeManager,
        volumes: BTreeSet<String>,
        progress: &Progress,
    ) -> Result<(), SnapshotError> {
        let lock = manager.snapshots.lock(volumes.clone()).await;
        let created =
            snapshots::create(manager, &lock, &self.volumes, self.trigger, progress).await;
        drop(lock);

        let goes_offsite = self.trigger == Trigger::Manual
            && matches!(created, Ok(()) | Err(SnapshotError::LocalOnly { .. }))
            && offsite::repository(&manager.context).is_some();
        let Some(id) = progress.snapshot().filter(|_| goes_offsite) else {
            return created;
        };
        if created.is_ok() {
            progress.mark_applied();
        }
        let Err(error) = offsite_copies::copy(manager, &volumes, &id, progress).await else {
            return Ok(());
        };

        let causes = format!("the off-site backup repository: {error}");
        if manager.context.cluster.live_nodes().len() == 1 {
            return created.and(Err(SnapshotError::LocalOnly { id, causes }));
        }
        progress.warn(format!("snapshot {id} is under-replicated: {causes}"));
        created
    }
}

/// Starts a restore whose target is the receiving node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartRestore {
    pub(crate) step: RestoreStep,
    pub(crate) options: RestoreOptions,
}

/// The flags of a [`maelstrom_admin::api::RestoreQuery`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RestoreOptions {
    pub(crate) force: bool,
    pub(crate) no_snapshot: bool,
    /// Set if no operator has asked for the restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failover: Option<(ProjectName, Claim)>,
}

impl Rpc for StartRestore {
    const METHOD: &'static str = "start_restore";
    const TIMEOUT: Duration = StartSnapshot::TIMEOUT;
    type Response = Result<OperationView, ApiError>;
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        Ok(restore::start(&manager, self))
    }
}

/// Returns an operation by its ID. `None` if the daemon has restarted since.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetOperation(pub(crate) String);

impl Rpc for GetOperation {
    const METHOD: &'static str = "get_operation";
    /// Allows for a node that is busy with the operation.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = Option<OperationView>;
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        Ok(manager.snapshots.operations.get(&self.0))
    }
}

/// Lists the volumes whose snapshots a restore on the receiving node may have yet to read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListRestoreSources;

impl Rpc for ListRestoreSources {
    const METHOD: &'static str = "list_restore_sources";
    const TIMEOUT: Duration = GetOperation::TIMEOUT;
    type Response = BTreeSet<String>;
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        let sources = manager.snapshots.restore_sources.lock().upgrade();
        Ok(sources.as_deref().cloned().unwrap_or_default())
    }
}
