//! The RPCs of the restore quorum, and the boot fence.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ProjectName;
use maelstrom_catalog::Catalog;
use maelstrom_model::failover::Vote;
use maelstrom_model::volume_restore::{BootFence, VolumeEpochs};
use maelstrom_registry::rows::{failovers, volume_moves, volume_restores};
use serde::{Deserialize, Serialize};

use super::VolumeManager;
use crate::agent::Agent;
use crate::agent::task::Message;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::context::Context;
use crate::context::controller::{BoxError, Controller, SingletonKey};

const BOOT_FENCE_INTERVAL: Duration = Duration::from_secs(1);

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

/// Like [`GetEpochs`], with what the node knows of a project's failover.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetVote {
    pub(crate) project: ProjectName,
    pub(crate) volumes: BTreeSet<String>,
}

impl Rpc for GetVote {
    const METHOD: &'static str = "get_vote";
    const TIMEOUT: Duration = GetEpochs::TIMEOUT;
    type Response = Vote;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        Ok(failovers::vote(
            &catalog.read(),
            &self.project,
            &self.volumes,
        ))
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

/// Returns the first of these volumes that exists on the node with driver options, or without our
/// ownership marker. Any other is a leftover, such as that of a restore that died before its commit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindForeignVolume(pub(crate) BTreeSet<String>);

impl Rpc for FindForeignVolume {
    const METHOD: &'static str = "find_foreign_volume";
    /// The timeout allows for a busy container engine.
    const TIMEOUT: Duration = Duration::from_secs(10);
    type Response = Option<String>;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        for volume in self.0 {
            let is_foreign = context.runtime.is_foreign_volume(&volume).await;
            if is_foreign.map_err(RpcError::remote)? {
                return Ok(Some(volume));
            }
        }
        Ok(None)
    }
}

/// Opens the node's boot fence, and frees its projects from their leases.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Unfence;

impl Rpc for Unfence {
    const METHOD: &'static str = "unfence";
    /// The timeout allows for a poll that is under way.
    const TIMEOUT: Duration = Duration::from_secs(10);
    type Response = ();
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        manager.end_leases().await.map_err(RpcError::remote)?;
        let agent = &manager.agent;
        agent.ask(Message::Unfence).await.ok_or(RpcError::Stopping)
    }
}

/// Whether this node's boot fence is closed, so that its volumes may be stale.
pub(super) fn is_fenced(context: &Context) -> bool {
    context.view.boot_fence() != BootFence::Open
}

/// Helps a booting node to its majority if it reaches some peers only through a relay.
///
/// Replication needs a direct connection, so two nodes behind NAT never sync with each other. RPCs are
/// relayed, and a peer that agrees on the owners of all volumes knows of no restore that this node
/// has missed.
pub(crate) struct BootFenceController(pub(crate) Arc<Agent>);

impl Controller for BootFenceController {
    const NAME: &str = "boot-gate";
    type Key = SingletonKey;
    /// This node's ownership digest at the previous pass.
    type State = Option<u64>;

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        is_fenced(&self.0.context)
            .then_some(SingletonKey)
            .into_iter()
            .collect()
    }

    async fn reconcile(
        &mut self,
        _: &SingletonKey,
        last: &mut Option<u64>,
    ) -> Result<(), BoxError> {
        let own = volume_moves::ownership_digest(&self.0.context.catalog.read());
        // Let the node task see new rows first. Most fences have also opened by the second pass.
        if last.replace(own) != Some(own) {
            return Ok(());
        }

        let mut digests = self
            .0
            .context
            .cluster
            .gather_all(&GetOwnership)
            .await
            .responses;
        digests.retain(|_, digest| *digest == own);
        let peers = digests.into_keys().collect();
        self.0.send(Message::Synced(peers)).await;
        Ok(())
    }

    async fn wait(&mut self) {
        if !is_fenced(&self.0.context) {
            // An open fence never closes.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(BOOT_FENCE_INTERVAL).await;
    }
}
