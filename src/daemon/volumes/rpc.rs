//! RPCs about the volumes on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::VolumeView;
use maelstrom_base::id::ComponentName;
use maelstrom_catalog::Catalog;
use maelstrom_io::disk::on_disk;
use maelstrom_model::component::VolumeKind;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_runtime::ComposeMount;
use serde::{Deserialize, Serialize};

use super::status::outage;
use super::{is_diverged, is_stale};
use crate::agent::Agent;
use crate::agent::volume_guard::{MountError, VolumeGuard};
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::context::Context;

/// Lists the node's volumes that belong to components. Unmanaged volumes must not be listed or
/// removed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListVolumes;

impl Rpc for ListVolumes {
    const METHOD: &'static str = "list_volumes";
    /// The timeout allows for a busy container engine, measured at 2 s during a hundred container
    /// starts.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = Vec<VolumeView>;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        let context = &agent.context;
        let me = agent.context.me.node;
        let found = context.runtime.volume_uses().await;
        let mut volumes = found.map_err(RpcError::remote)?;
        let users = volume_users(&context.catalog);

        let claimed = if context.runtime.copier().is_some() {
            context.catalog.read().volume_claims.on(me)
        } else {
            Vec::new()
        };
        let mut absent = BTreeSet::new();
        let mut recreated = BTreeSet::new();
        for name in claimed {
            match agent.volume_guard.check_not_missing(&name).await {
                Err(MountError::Missing { volume, .. }) => _ = absent.insert(volume),
                Err(MountError::Recreated { volume, .. }) => _ = recreated.insert(volume),
                Ok(())
                | Err(
                    MountError::InUse { .. } | MountError::Foreign { .. } | MountError::Runtime(_),
                ) => {}
            }
            volumes.entry(name).or_default();
        }

        let mut left_behind = BTreeSet::new();
        for (name, in_use) in &volumes {
            if !in_use && is_left_behind(context, name).await {
                left_behind.insert(name.clone());
            }
        }

        let definitions = context.catalog.read();
        // A host that has got a new node ID cannot tell whether it is one of the diverged nodes.
        let may_have_diverged = |volume: &String| {
            let last = definitions.volume_moves.get(volume);
            left_behind.contains(volume)
                && last.is_some_and(|last| !last.stale.contains(&me) && !last.diverged.is_empty())
        };
        let volumes = volumes.into_iter().map(|(name, in_use)| VolumeView {
            stale: left_behind.contains(&name) || is_stale(&definitions, &name, me),
            diverged: is_diverged(&definitions, &name, me) || may_have_diverged(&name),
            moving: definitions
                .volume_moves
                .get(&name)
                .is_some_and(|last| last.is_in_progress() && [last.from, last.to].contains(&me)),
            missing: absent.contains(&name) || recreated.contains(&name),
            recreated: recreated.contains(&name),
            components: users.get(&name).into_iter().flatten().cloned().collect(),
            node: context.cluster.name(me),
            node_id: me.to_string(),
            name,
            in_use,
            ..VolumeView::default()
        });
        Ok(volumes
            .filter(|volume| users.contains_key(&volume.name))
            .collect())
    }
}

/// Whether a local volume is stale although no move or restore says so: its components were pinned
/// to another node, or this host got a new node ID. The volume's owner must be live: otherwise this
/// host could be the owner, with the current data.
async fn is_left_behind(context: &Context, volume: &str) -> bool {
    let owner = {
        let definitions = context.catalog.read();
        let group = definitions.group([volume.to_owned()]);
        let [owner] = group.nodes().into_iter().collect::<Vec<_>>()[..] else {
            return false;
        };
        // An unbound component has a volume of its own on each node.
        if group
            .components
            .values()
            .any(|component| component.home.is_none())
            || !definitions.volume_claims.claimants(volume).contains(&owner)
        {
            return false;
        }
        owner
    };

    owner != context.me.node
        && outage(context, owner).is_none()
        && matches!(
            context.runtime.volume_state(volume).await,
            Ok(VolumeState::Marked)
        )
}

/// Describes the unmanaged container, if any, whose use of these volumes prevents a component from
/// writing to them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindConflict {
    pub(crate) component: ComponentName,
    pub(crate) volumes: Vec<String>,
}

impl Rpc for FindConflict {
    const METHOD: &'static str = "find_conflict";
    /// The timeout allows for a busy container engine, measured at 2 s during a hundred container
    /// starts.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = Option<String>;
    type State = VolumeGuard;

    async fn handle(self, guard: Arc<VolumeGuard>) -> RpcResult<Self> {
        match guard.check_writers(&self.component, &self.volumes).await {
            Ok(()) => Ok(None),
            Err(MountError::Runtime(error)) => Err(RpcError::remote(error)),
            Err(conflict) => Ok(Some(conflict.to_string())),
        }
    }
}

/// Returns those of the given volume names and absolute host paths that exist on the node. An empty
/// directory does not count, because Docker leaves one behind wherever a container mounted it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindData(pub(crate) BTreeSet<String>);

impl Rpc for FindData {
    const METHOD: &'static str = "find_data";
    const TIMEOUT: Duration = ListVolumes::TIMEOUT;
    type Response = BTreeSet<String>;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        if context.runtime.copier().is_none() {
            return Ok(BTreeSet::new());
        }

        let volumes = context
            .runtime
            .volumes()
            .await
            .ok_or_else(|| RpcError::remote("cannot list the node's volumes"))?;

        let exists = move |source: &String| {
            let path = Path::new(source);
            if path.is_absolute() {
                path.read_dir()
                    .map_or_else(|_| path.exists(), |mut entries| entries.next().is_some())
            } else {
                volumes.contains(source)
            }
        };
        let found = on_disk(move || self.0.into_iter().filter(exists).collect()).await;
        found.ok_or_else(|| RpcError::remote("cannot inspect the host paths"))
    }
}

/// Lists where the Docker Compose project with this name stores data on the node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindComposeMounts(pub(crate) String);

impl Rpc for FindComposeMounts {
    const METHOD: &'static str = "find_compose_mounts";
    const TIMEOUT: Duration = ListVolumes::TIMEOUT;
    type Response = Vec<ComposeMount>;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        let found = context.runtime.compose_mounts(&self.0).await;
        let mut mounts = found.map_err(RpcError::remote)?;

        // Compose records `$PWD`, whereas `maelctl` reports its directory without symlinks.
        let resolved = on_disk(move || {
            for mount in &mut mounts {
                if let Ok(path) = std::fs::canonicalize(&mount.directory) {
                    mount.directory = path.display().to_string();
                }
            }
            mounts
        });
        resolved
            .await
            .ok_or_else(|| RpcError::remote("cannot inspect the host paths"))
    }
}

/// Returns the error with which the disk of the node's volumes fails, if it does.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckDisk;

impl Rpc for CheckDisk {
    const METHOD: &'static str = "check_disk";
    type Response = Option<String>;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        match &agent.copier {
            Some(copier) => Ok(copier.disk_fault(None).await),
            None => Ok(None),
        }
    }
}

/// Deletes a volume and its data.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemoveVolume(pub(crate) String);

impl Rpc for RemoveVolume {
    const METHOD: &'static str = "remove_volume";
    /// The timeout exceeds the minute that the handler may wait for the container engine.
    const TIMEOUT: Duration = Duration::from_secs(65);
    type Response = ();
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        let deletable = context.catalog.read().unknown.require_deletable(&self.0);
        deletable.map_err(RpcError::remote)?;
        if let Some(copier) = context.runtime.copier() {
            let saved = copier.check_not_displaced(&self.0).await;
            saved.map_err(RpcError::remote)?;
        }

        let removed = context.runtime.remove_volume(&self.0).await;
        removed.map_err(RpcError::remote)?;
        tracing::info!(volume = self.0, "removed a volume on request");
        Ok(())
    }
}

/// Maps each volume to the components that use it, including removed components. A clone may have
/// none.
pub(crate) fn volume_users(catalog: &Catalog) -> BTreeMap<String, BTreeSet<String>> {
    let definitions = catalog.read();
    let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (row, binding) in definitions.node_bindings.iter() {
        for volume in &binding.volumes {
            let users = users.entry(volume.clone()).or_default();
            users.extend(row.user().map(ToString::to_string));
        }
    }

    let mut add = |volume: &str, component: &str| {
        let users = users.entry(volume.to_owned()).or_default();
        users.insert(component.to_owned());
    };
    for (name, volume) in definitions.image_volumes.iter() {
        add(&volume.source, name.as_str());
    }

    // Include volumes seeded by releases, because a failed release may have seeded one for a
    // component that never ran.
    for content in definitions.releases.all() {
        for (name, wanted) in &content.components {
            let mounts = wanted.doc["volumes"].as_array().into_iter().flatten();
            let volumes = mounts.filter_map(|mount| mount["source"].as_str());
            for volume in volumes.filter(|volume| content.seeds.contains_key(*volume)) {
                add(volume, name.as_str());
            }
        }
    }
    for entry in definitions.components() {
        let volumes = entry.value.volumes.iter();
        for volume in volumes.filter(|volume| volume.kind == VolumeKind::Volume) {
            add(&volume.source, entry.value.name.as_str());
        }
    }
    users
}
