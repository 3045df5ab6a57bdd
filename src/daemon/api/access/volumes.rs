//! Authorization of access to volume data, which confers control over the components that use it.

use std::collections::BTreeSet;

use maelstrom_admin::api::{ApiError, Role};
use maelstrom_base::id::NodeId;
use maelstrom_model::Component;
use maelstrom_model::snapshot::SnapshotPolicy;
use maelstrom_registry::access::Principal;

use super::Caller;
use crate::api::ApiContext;
use crate::volumes::fencing::FindForeignVolume;

impl Caller {
    /// Requires the admin role. `what` completes the phrase "may not ...".
    pub(in crate::api) fn require_admin(&self, what: &str) -> Result<(), ApiError> {
        if self.role() == Role::Admin {
            return Ok(());
        }
        Err(self
            .deny(what)
            .hint("this operation requires the admin role"))
    }
}

impl ApiContext {
    /// Checks that the caller may read and replace the data of a volume and of its snapshots.
    pub(in crate::api) fn may_change_volume(&self, volume: &str) -> Result<(), ApiError> {
        let Principal::Token(token) = self.principal()? else {
            return Ok(());
        };
        Ok(token.may_change_volume(&self.catalog.read(), volume)?)
    }

    /// Checks that a token mounts no foreign Docker volume, so that it learns before a release what
    /// the node would refuse during it. `home` is the node to which the component will be bound.
    pub(in crate::api) async fn may_mount(
        &self,
        new: &Component,
        home: Option<NodeId>,
    ) -> Result<(), ApiError> {
        let Principal::Token(token) = self.principal()? else {
            return Ok(());
        };
        if token.is_privileged {
            return Ok(());
        }

        let all = || &self.cluster.live_nodes() | &self.cluster.down_nodes();
        for node in home.map_or_else(all, |home| [home].into()) {
            let volumes = self.new_mounts(new, node);
            if volumes.is_empty() {
                continue;
            }

            let name = self.cluster.name(node);
            let found = FindForeignVolume(volumes);
            let found = self.cluster.call(node, &found).await.map_err(|error| {
                let message = format!(
                    "cannot check the volumes of {} on node {name}: {error}",
                    new.name
                );
                ApiError::unavailable(message)
                    .hint("try again when the node is up, or deploy this change as an admin")
            })?;

            if let Some(volume) = found {
                let what = format!(
                    "use volume {volume} on node {name}, which has driver options or was not created by Maelstrom"
                );
                let hint = "ask an admin to deploy this change first; this token can then deploy later updates";
                return Err(token.deny(&what, hint).into());
            }
        }
        Ok(())
    }

    /// The volumes of `new` that the cluster does not use on `node` now.
    fn new_mounts(&self, new: &Component, node: NodeId) -> BTreeSet<String> {
        let definitions = self.catalog.read();
        let old = definitions
            .component(&new.name)
            .map(|entry| &entry.value)
            .filter(|old| old.home.as_ref().is_none_or(|home| home.node == node));

        let mut volumes: BTreeSet<_> = new
            .named_volumes()
            .map(|volume| volume.source.clone())
            .collect();
        volumes.retain(|volume| {
            let is_in_use = definitions.volume_claims.is_bound(node, volume)
                && !definitions.users(volume).is_empty();
            !is_in_use && old.is_none_or(|old| old.named_volumes().all(|had| had.source != *volume))
        });
        volumes
    }

    /// Checks that the caller may change the snapshot settings of its volume. A token that can damage
    /// the data must not be able to expire its snapshots too.
    pub(in crate::api) fn may_set_policy(
        &self,
        volume: &str,
        old: &SnapshotPolicy,
        new: &SnapshotPolicy,
    ) -> Result<(), ApiError> {
        if new.keep < old.keep {
            let what = format!("shorten the snapshot retention of volume {volume}");
            return Caller::current()?.require_admin(&what);
        }
        Ok(())
    }
}
