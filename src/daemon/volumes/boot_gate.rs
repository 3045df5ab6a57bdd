//! Helps a booting node to its majority if it reaches some peers only through a relay.
//!
//! Replication needs a direct connection, so two nodes behind NAT never sync with each other. RPCs are
//! relayed, and a peer that agrees on the owners of all volumes knows of no restore that this node
//! has missed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::fencing::GetOwnership;
use super::restore::takeover;
use crate::daemon::agent::Services;
use crate::daemon::agent::task::Message;
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::registry::rows::volume_moves;

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct BootGateController(pub(crate) Arc<Services>);

impl Controller for BootGateController {
    const NAME: &str = "boot-gate";
    type Key = SingletonKey;
    /// This node's ownership digest at the previous pass.
    type State = Option<u64>;

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        BTreeSet::from_iter(takeover::is_fenced(&self.0).then_some(SingletonKey))
    }

    async fn reconcile(
        &mut self,
        _: &SingletonKey,
        last: &mut Option<u64>,
    ) -> Result<(), BoxError> {
        let own = volume_moves::ownership_digest(&self.0.catalog.read());
        // Let the node task see new rows first. Most gates have also opened by the second pass.
        if last.replace(own) != Some(own) {
            return Ok(());
        }
        let mut digests = self.0.cluster.gather_all(&GetOwnership).await.responses;
        digests.retain(|_, digest| *digest == own);
        // Ignore a send error: the node task's channel closes only on daemon shutdown.
        let _ = self
            .0
            .messages
            .send(Message::Synced(digests.into_keys().collect()))
            .await;
        Ok(())
    }

    async fn wait(&mut self) {
        if !takeover::is_fenced(&self.0) {
            // An open gate never closes.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
