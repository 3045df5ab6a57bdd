//! Previews the merge of a seed into a volume.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::daemon::agent::Services;
use crate::daemon::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::daemon::volumes::moves::error::MoveError;
use crate::model::blob::Digest;
use crate::model::seed::Obstacle;
use crate::runtime::BlobFetcher as _;

/// The most paths that a message names.
const LISTED_MAX: usize = 20;

/// Responds with `None` if there is nothing to merge on the node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PreviewMerge {
    pub(crate) volume: String,
    pub(crate) index: Digest,
    /// Where a container sees the volume, for messages.
    pub(crate) target: String,
    pub(crate) is_file: bool,
    pub(crate) is_rollback: bool,
    /// Whether another mount replaces the volume, so that everything written to it is a conflict.
    pub(crate) is_replaced: bool,
}

/// A summary of [`crate::model::seed::Merge`], with paths formatted for messages.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MergePreview {
    pub(crate) conflicts: String,
    pub(crate) retained: String,
    pub(crate) deleted: String,
    pub(crate) obstacle: Option<Obstacle>,
    pub(crate) fingerprint: u64,
}

impl Rpc for PreviewMerge {
    const METHOD: &'static str = "preview_merge";
    /// The handler hashes the volume's uploaded files.
    const TIMEOUT: Duration = Duration::from_secs(600);
    type Response = Option<MergePreview>;
    type State = Services;

    async fn handle(self, services: Arc<Services>) -> RpcResult<Self> {
        self.preview(&services).await.map_err(RpcError::remote)
    }
}

impl PreviewMerge {
    async fn preview(&self, services: &Services) -> Result<Option<MergePreview>, MoveError> {
        let (name, moves) = (&self.volume, &services.moves);
        let Some(copier) = &moves.copier else {
            return Ok(None);
        };
        let exists = copier.has(name).await?;
        if self.is_replaced && !(exists && moves.is_open(name)) {
            return Ok(None);
        }
        if copier.check_access().is_err() {
            return Ok((exists || self.is_file).then(|| MergePreview {
                conflicts: self.target.clone(),
                obstacle: Some(Obstacle::NoAccess),
                ..MergePreview::default()
            }));
        }
        if !exists || (!self.is_replaced && copier.has_seen(name, self.index).await?) {
            return Ok(None);
        }
        moves
            .fetch_indexes(name, self.index, &services.blobs)
            .await?;
        let found = copier
            .compare(
                name,
                services.blobs.store().clone(),
                self.index,
                self.is_rollback,
            )
            .await?;
        let conflicts = if self.is_replaced {
            found.live.files_not_in(&found.local)
        } else {
            found.merge.conflicts
        };
        let mut deleted = found.merge.updates;
        deleted
            .retain(|path| found.local.content(path).is_none() && !found.live.is_directory(path));
        Ok(Some(MergePreview {
            conflicts: self.list(&conflicts),
            deleted: self.list(&deleted),
            retained: self.list(&found.merge.retained),
            obstacle: found.merge.obstacle,
            fingerprint: found.fingerprint,
        }))
    }

    fn list(&self, paths: &BTreeSet<OsString>) -> String {
        if self.is_file && !paths.is_empty() {
            return self.target.clone();
        }
        let show =
            |path: &OsString| format!("{}/{}", self.target, path.to_string_lossy().escape_debug());
        let mut listed = Vec::from_iter(paths.iter().take(LISTED_MAX).map(show));
        if paths.len() > LISTED_MAX {
            listed.push(format!("and {} more", paths.len() - LISTED_MAX));
        }
        listed.join(", ")
    }
}
