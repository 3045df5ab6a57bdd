//! RPCs of the restore quorum and the boot gate.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::daemon::agent::Services;
use crate::daemon::agent::task::Message;
use crate::daemon::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::model::volume_restore::VolumeEpochs;
use crate::registry::catalog::Catalog;
use crate::registry::rows::{volume_moves, volume_restores};
use crate::runtime::VolumeState;

/// Returns the restore epochs of these volumes in the node's replica.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetEpochs(pub(crate) BTreeSet<String>);

impl Rpc for GetEpochs {
    const METHOD: &'static str = "get_epochs";
    /// Generous, because the copy of an owner that does not respond is reported as diverged.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = VolumeEpochs;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        Ok(volume_restores::epochs(&catalog.read(), &self.0))
    }
}

/// Returns the node's [`volume_moves::ownership_digest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetOwnership;

impl Rpc for GetOwnership {
    const METHOD: &'static str = "get_ownership";
    /// The timeout allows for a relay search.
    const TIMEOUT: Duration = Duration::from_secs(5);
    type Response = u64;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        Ok(volume_moves::ownership_digest(&catalog.read()))
    }
}

/// Returns the first of these volumes that exists on the node without our ownership marker. A marked
/// one is a leftover, such as that of a restore that died before its commit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindForeignVolume(pub(crate) BTreeSet<String>);

impl Rpc for FindForeignVolume {
    const METHOD: &'static str = "find_foreign_volume";
    /// The timeout allows for a busy container engine.
    const TIMEOUT: Duration = Duration::from_secs(10);
    type Response = Option<String>;
    type State = Services;

    async fn handle(self, services: Arc<Services>) -> RpcResult<Self> {
        for volume in self.0 {
            let state = services.runtime.volume_state(&volume).await;
            if state.map_err(RpcError::remote)? == VolumeState::Unmarked {
                return Ok(Some(volume));
            }
        }
        Ok(None)
    }
}

/// Opens the node's boot gate.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Unfence;

impl Rpc for Unfence {
    const METHOD: &'static str = "unfence";
    type Response = ();
    type State = Services;

    async fn handle(self, services: Arc<Services>) -> RpcResult<Self> {
        let (done, opened) = oneshot::channel();
        // Ignore a send error: if the node task has exited, awaiting the reply fails.
        let _ = services.messages.send(Message::Unfence { done }).await;
        opened.await.map_err(|_| RpcError::Stopping)
    }
}
