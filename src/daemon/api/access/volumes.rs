//! Authorization of access to volume data, which confers control over the components that use it.

use std::collections::BTreeSet;

use super::Caller;
use crate::admin::api::{ApiError, Role};
use crate::base::id::ComponentName;
use crate::daemon::api::ApiContext;
use crate::daemon::rpc::volumes::volume_users;
use crate::model::snapshot::SnapshotPolicy;
use crate::registry::rows::owners::Resource;
use crate::registry::rows::volume_restores;

impl Caller {
    /// Requires the admin role. `what` completes the phrase "may not ...".
    pub(in crate::daemon::api) fn require_admin(&self, what: &str) -> Result<(), ApiError> {
        if self.role() == Role::Admin {
            return Ok(());
        }
        Err(self
            .deny(what)
            .hint("this operation requires the admin role"))
    }
}

impl ApiContext {
    /// The stored owners of a volume, and its current and former users.
    pub(in crate::daemon::api) fn volume_owners(&self, volume: &str) -> BTreeSet<ComponentName> {
        let users = volume_users(&self.catalog)
            .remove(volume)
            .unwrap_or_default();
        let definitions = self.catalog.read();
        let mut owners = definitions.owners.of(&Resource::Volume(volume.to_owned()));
        owners.extend(
            users
                .iter()
                .filter_map(|name| name.parse::<ComponentName>().ok()),
        );
        let history = definitions.snapshots.get(volume);
        for snapshot in history.iter().flat_map(|history| &history.snapshots) {
            owners.extend(snapshot.components.iter().cloned());
        }
        owners
    }

    /// Checks that the caller may read and replace the data of a volume and of its snapshots. That
    /// requires permission to change all of its current and former users or, if it has none, a
    /// name within the caller's scope.
    pub(in crate::daemon::api) fn may_change_volume(&self, volume: &str) -> Result<(), ApiError> {
        let caller = Caller::current()?;
        if caller.role() != Role::Deploy {
            return caller.require_admin(&format!("access the data of volume {volume}"));
        }
        let users = self.volume_owners(volume);
        if users.is_empty() {
            caller.require("volume", volume)?;
            let is_managed = !volume_restores::owners(&self.catalog.read(), volume).is_empty();
            if !is_managed && !self.nodes_with_volume(volume).is_empty() {
                return caller.require_admin(&format!(
                    "access volume {volume}, which is not managed by Maelstrom"
                ));
            }
        }
        users
            .iter()
            .try_for_each(|user| self.may_use(&caller, user))
    }

    /// Checks that the caller may change the snapshot settings of a volume. A token that can damage
    /// the data must not be able to expire its snapshots too.
    pub(in crate::daemon::api) fn may_set_policy(
        &self,
        volume: &str,
        old: &SnapshotPolicy,
        new: &SnapshotPolicy,
    ) -> Result<(), ApiError> {
        if new.keep < old.keep {
            let what = format!("shorten the snapshot retention of volume {volume}");
            return Caller::current()?.require_admin(&what);
        }
        self.may_change_volume(volume)
    }

    /// Checks that the caller may create a volume with this name.
    pub(in crate::daemon::api) fn may_create_volume(&self, volume: &str) -> Result<(), ApiError> {
        Caller::current()?.require("volume", volume)?;
        self.may_change_volume(volume)
    }
}
