//! Checks that volumes are safe to mount, and records the claims on which the checks rely.
//!
//! Docker silently creates a volume that does not exist, and lets any number of containers write to
//! one, so every mount has to be checked first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::failure::Phase;
use maelstrom_model::volume_restore::BootFence;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_registry::rows::volume_claims;
use maelstrom_runtime::RuntimeError;

use crate::context::Context;

/// Poll interval for the boot fence.
const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason a volume must not be mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    #[error(
        "volume {volume} is missing on node {node}; run `maelctl volume restore {volume}`, or \
         `maelctl volume accept {volume} --on {node}` to continue without its data"
    )]
    Missing { volume: String, node: String },
    #[error(
        "volume {volume} was removed and recreated on node {node}; run `maelctl volume restore \
         {volume}`, or `maelctl volume accept {volume} --on {node}` to keep the current contents"
    )]
    Recreated { volume: String, node: String },
    #[error(
        "container {container} on node {node} mounts volume {volume} read-write, and a second \
         writer could corrupt the data; run `docker stop {container}` on that node first"
    )]
    InUse {
        volume: String,
        node: String,
        container: String,
    },
    #[error(
        "volume {volume} on node {node} has driver options or was not created by Maelstrom, and only \
         a token asked for it; use another name, or remove the mount and have an admin add it"
    )]
    Foreign { volume: String, node: String },
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

impl From<MountError> for RuntimeError {
    fn from(error: MountError) -> Self {
        if let MountError::Runtime(error) = error {
            return error;
        }
        Self::new(Phase::Start, error.to_string())
    }
}

/// Performs pre-mount safety checks on this node's volumes.
#[derive(Debug)]
pub(crate) struct VolumeGuard(pub(super) Arc<Context>);

impl VolumeGuard {
    /// Whether the boot fence denies a start that bypasses the node task. Waits while the node syncs.
    pub(super) async fn is_fenced(&self, component: &Component) -> bool {
        if !component.has_pinned_volume() {
            return false;
        }
        while self.0.view.boot_fence() == BootFence::Syncing {
            tokio::time::sleep(FENCE_POLL_INTERVAL).await;
        }
        self.0.view.boot_fence() == BootFence::Fenced
    }

    /// Checks the volumes of a component before an instance starts.
    pub(super) async fn check(&self, component: &Component) -> Result<(), MountError> {
        // Skip the missing-volume check for components without a node binding, which start with an
        // empty volume on every new node anyway.
        let is_bound = component.home.is_some() || !component.kept_volumes().is_empty();
        for volume in component.named_volumes() {
            if is_bound {
                self.check_not_missing(&volume.source).await?;
            }
            self.check_not_foreign(&volume.source).await?;
        }
        self.check_writers(&component.name, &component.writable_volumes())
            .await
    }

    /// Checks a volume before its data is copied or changed.
    pub(crate) async fn check_data(&self, volume: &str) -> Result<(), MountError> {
        self.check_not_missing(volume).await?;
        self.check_not_foreign(volume).await
    }

    /// Fails if a token named a volume that is foreign. Docker keeps a volume's options whatever
    /// the definition says, and anybody on the node can create a volume after it was named.
    async fn check_not_foreign(&self, volume: &str) -> Result<(), MountError> {
        let is_unconfirmed = self.0.catalog.read().is_only_named_by_token(volume);
        if is_unconfirmed && self.0.runtime.is_foreign_volume(volume).await? {
            return Err(MountError::Foreign {
                volume: volume.to_owned(),
                node: self.0.name.to_string(),
            });
        }
        Ok(())
    }

    /// Fails if a container not managed by this node writes to a volume that `component` would take
    /// over.
    ///
    /// Once the node has claimed the volume, other writers, such as backup sidecars, only raise a
    /// problem, so that a restart does not become an outage. The exception is Docker Compose running
    /// the same service.
    pub(crate) async fn check_writers(
        &self,
        component: &ComponentName,
        volumes: &[String],
    ) -> Result<(), MountError> {
        for writer in self.0.runtime.volume_writers(volumes).await? {
            let is_duplicate = writer
                .compose_service
                .is_some_and(|service| is_same_service(component, &service));
            if writer.is_foreign && (is_duplicate || !self.is_bound(&writer.volume)) {
                return Err(MountError::InUse {
                    volume: writer.volume,
                    node: self.0.name.to_string(),
                    container: writer.container,
                });
            }
        }
        Ok(())
    }

    /// Fails if a claimed volume was removed, even if a new volume with the same name now exists.
    pub(crate) async fn check_not_missing(&self, volume: &str) -> Result<(), MountError> {
        // Read the expected state before inspecting the volume, or a concurrent claim would make it
        // look missing.
        let expected = self.expected(volume);
        if expected == VolumeState::Absent {
            return Ok(());
        }

        let found = self.0.runtime.volume_state(volume).await?;
        if found >= expected {
            return Ok(());
        }

        let volume = volume.to_owned();
        let node = self.0.name.to_string();
        Err(if found == VolumeState::Absent {
            MountError::Missing { volume, node }
        } else {
            MountError::Recreated { volume, node }
        })
    }

    /// Marks and claims volumes that an instance has mounted. [`Self::reconcile`] retries after a
    /// failure.
    pub(super) async fn claim(&self, mounted: Vec<String>) {
        let mut volumes = BTreeMap::new();
        for volume in mounted {
            match self.0.runtime.mark_volume(&volume).await {
                Ok(state) if self.is_bound(&volume) && state <= self.expected(&volume) => {}
                Ok(state) => _ = volumes.insert(volume, state),
                Err(error) => {
                    tracing::warn!(%error, volume, "cannot acquire ownership of a volume; will retry")
                }
            }
        }

        if !volumes.is_empty()
            && let Err(error) = self
                .0
                .registry_writer
                .edit(volume_claims::claim(self.0.me.node, volumes))
                .await
        {
            tracing::warn!(%error, "cannot save volume ownership to the cluster state; will retry");
        }
    }

    /// Claims each given volume that a running instance writes to. The claim may be missing if the
    /// instance was started by an older version, or by a daemon that crashed before recording it.
    ///
    /// Also marks volumes that an operator accepted with `maelctl volume accept`, since their
    /// components may stay scaled to zero for a long time.
    pub(crate) async fn reconcile(&self, volumes: &BTreeSet<String>) {
        let accepted = volumes
            .iter()
            .filter(|volume| self.is_bound(volume) && self.expected(volume) == VolumeState::Absent)
            .cloned()
            .collect();
        self.claim(accepted).await;

        let unclaimed: Vec<String> = volumes
            .iter()
            .filter(|volume| !self.is_bound(volume))
            .filter(|volume| self.0.catalog.read().node_bindings.has_users(volume))
            .cloned()
            .collect();
        match self.0.runtime.volume_writers(&unclaimed).await {
            Ok(writers) => {
                let own = writers.into_iter().filter(|writer| !writer.is_foreign);
                let mounted = own.map(|writer| writer.volume).collect();
                self.claim(mounted).await;
            }
            Err(error) => tracing::debug!(%error, "cannot list volume mounts"),
        }
    }

    fn expected(&self, volume: &str) -> VolumeState {
        self.0
            .catalog
            .read()
            .volume_claims
            .expected(self.0.me.node, volume)
    }

    fn is_bound(&self, volume: &str) -> bool {
        self.0
            .catalog
            .read()
            .volume_claims
            .is_bound(self.0.me.node, volume)
    }
}

/// Whether a component is named `SERVICE` or `PROJECT-SERVICE`. Any project matches, because
/// Maelstrom and Docker Compose can use the same volume under different project names.
fn is_same_service(component: &ComponentName, service: &str) -> bool {
    let service = service.to_ascii_lowercase().replace('.', "-");
    component
        .as_str()
        .strip_suffix(&service)
        .is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('-'))
}
