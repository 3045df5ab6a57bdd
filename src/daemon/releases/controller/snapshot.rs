//! Takes a release's volume snapshots, one volume group at a time. The running operation is recorded
//! in the release, so any node can report its progress or take over.

use std::time::Duration;

use maelstrom_admin::api::OperationState;
use maelstrom_deploy::release::{ReleaseFailure, SnapshotFailure, SnapshotState, Stage};
use maelstrom_io::clock::Clock;
use maelstrom_model::snapshot::Trigger;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::projects::ObservedRelease;
use maelstrom_registry::rows::releases::ProjectState;

use super::{ROW_TIMEOUT, ReleaseProgress};
use crate::cluster::rpc::RpcError;
use crate::context::Context;
use crate::releases::rpc::GetLockHolder;
use crate::volumes::snapshots;
use crate::volumes::snapshots::rpc::{GetOperation, StartSnapshot};

/// How long transient errors are retried. Covers a restart or upgrade of the volume's node.
const RETRY_TIMEOUT: Duration = ROW_TIMEOUT;

/// The new state of some volumes. `None` if there is nothing to record yet.
type Update = Option<(Vec<String>, SnapshotState)>;

/// An error that is retried for [`RETRY_TIMEOUT`]. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
enum TransientError {
    #[error("node {0} is unavailable ({1})")]
    Unavailable(String, RpcError),
    #[error("the volume is no longer bound to a node")]
    Unbound,
    #[error("the release has not replicated to node {0}; the node's disk may be full")]
    NotReplicated(String),
    #[error("{0}")]
    Remote(String),
}

impl ReleaseProgress {
    /// Starts or polls the next snapshot. `waited` is the time since the last successful poll.
    pub(super) async fn snapshot(
        &mut self,
        context: &Context,
        observed: &ObservedRelease,
        target: &ProjectState,
        waited: Duration,
    ) -> Result<(), EditError> {
        let Some((volume, state)) = observed.project.release.next_snapshot() else {
            return Ok(());
        };

        let update = match poll(context, observed, volume, state).await {
            Ok(update) => update,
            Err(_) if waited < RETRY_TIMEOUT => return Ok(()),
            Err(cause) => Some((
                vec![volume.clone()],
                finished(Err(SnapshotFailure(cause.to_string()))),
            )),
        };

        // A slow snapshot must not use up the timeout of the lock confirmation that follows it.
        self.waiting_since = Some(context.clock.mono());
        let Some((volumes, state)) = update else {
            return Ok(());
        };

        let edit = if let Some(Err(cause)) = state.result()
            && !target.optional_snapshots.contains(volume)
        {
            let text = format!(
                "the pre-release snapshot of volume {volume} failed: {cause}; to deploy without a snapshot, add --no-snapshot"
            );
            observed.enter(Stage::GoingBack(ReleaseFailure::new(None, text)))
        } else {
            observed.with(None, move |_, project| {
                for (volume, current) in &mut project.release.snapshots {
                    if volumes.contains(volume) && current.result().is_none() {
                        current.clone_from(&state);
                    }
                }
            })
        };
        context.audited_edit(edit).await.map(drop)
    }
}

/// Polls the volume's operation, or starts one if its node has none.
async fn poll(
    context: &Context,
    observed: &ObservedRelease,
    volume: &str,
    state: &SnapshotState,
) -> Result<Update, TransientError> {
    let cluster = &context.cluster;
    let only = vec![volume.to_owned()];
    let unavailable = |node, error| TransientError::Unavailable(cluster.name(node), error);

    if let SnapshotState::Running { node, operation } = state {
        let response = cluster.call(*node, &GetOperation(operation.clone())).await;
        if let Some(view) = response.map_err(|error| unavailable(*node, error))? {
            let cause = view.error.unwrap_or_default();
            return match (view.state.known(), view.snapshot) {
                (Some(OperationState::Running), _) => Ok(None),
                (Some(OperationState::Succeeded), Some(id)) => {
                    Ok(Some((view.volumes, finished(Ok(id)))))
                }
                _ if view.interrupted => Err(TransientError::Remote(cause)),
                _ => Ok(Some((only, finished(Err(SnapshotFailure(cause)))))),
            };
        }
    }

    let node = snapshots::owners(&context.catalog.read())
        .remove(volume)
        .ok_or(TransientError::Unbound)?;
    // The node needs the snapshot settings that were written with this release, and a competing
    // release must finish its migration first.
    let request = GetLockHolder(observed.project.members.components.clone());
    let holder = cluster.call(node, &request).await;
    match holder.map_err(|error| unavailable(node, error))? {
        Some(holder) if holder.release == observed.project.release.id => {}
        Some(_) => return Ok(None),
        None => return Err(TransientError::NotReplicated(cluster.name(node))),
    }

    let request = StartSnapshot {
        volumes: [volume.to_owned()].into(),
        trigger: Trigger::Release,
    };
    let started = cluster
        .call(node, &request)
        .await
        .map_err(|error| unavailable(node, error))?;
    let operation = started
        .map_err(|error| TransientError::Remote(error.message))?
        .id;
    Ok(Some((only, SnapshotState::Running { node, operation })))
}

fn finished(result: Result<String, SnapshotFailure>) -> SnapshotState {
    SnapshotState::Finished {
        at: Clock::wall(),
        result,
    }
}
