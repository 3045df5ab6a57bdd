//! The volumes of the cluster: listed with the components that they belong to, and removed. Nothing else
//! removes a volume that has a name or belongs to a component.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;

use super::{Answer, ApiContext, Context};
use crate::admin::api::{ApiError, Code, List, VolumeQuery, VolumeView};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::{ComponentName, NodeId};
use crate::base::telemetry;
use crate::daemon::agent::volume_guard::MountError;
use crate::daemon::rpc::request::{GRANTED, PeerRequest};
use crate::model::Component;
use crate::model::component::VolumeKind;
use crate::model::volume_move::Access;
use crate::node::home::Apart;
use crate::registry::rows::{homes, image_volumes, volume_claims};

/// How long the removal of a volume waits for the last instances that had it, and the pause between two looks.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);
const UNUSED_CHECK: Duration = Duration::from_millis(200);

/// Lists the volumes on all nodes.
#[utoipa::path(get, path = "/v1/volumes", responses((status = 200, body = List<VolumeView>)))]
pub(super) async fn list_volumes(
    State(context): Context,
    _: Query<()>,
) -> Answer<List<VolumeView>> {
    Ok(context.list(context.volumes().await))
}

/// Removes a volume with its data. No component may use it, unless it is the old copy that a move has left.
#[utoipa::path(
    delete,
    path = "/v1/volumes/{name}",
    params(VolumeQuery),
    responses((status = 200, body = VolumeView))
)]
pub(super) async fn remove_volume(
    State(context): Context,
    Name(name): Name<String>,
    Query(query): Query<VolumeQuery>,
) -> Answer<VolumeView> {
    let (volume, others) = context.find_volume(&name, &query).await?;
    let existing = |name: &String| {
        let name = name.parse().ok()?;
        context.catalog.read().component(&name).map(|_| name)
    };
    let last = context.catalog.read().volume_moves.get(&name).cloned();
    if volume.moving || last.is_some_and(|last| last.is_under_way()) {
        let message = format!("volume {name} is being moved");
        return Err(ApiError::new(Code::Conflict, message));
    }
    let user = volume.components.iter().find_map(existing);
    if volume.recreated && user.is_some() {
        let message = format!("volume {name} was recreated, and may hold restored data");
        let hint = format!(
            "`maelctl volume accept {name} --on {}` uses it as it is",
            volume.node
        );
        return Err(ApiError::new(Code::Conflict, message).hint(hint));
    }
    if let Some(user) = user.as_ref().filter(|_| !volume.stale && !volume.missing) {
        let message = format!("component {user} keeps its data in volume {name}");
        let hint = format!("`maelctl comp rm {user}` first, if the data is not needed any more");
        return Err(ApiError::new(Code::Conflict, message).hint(hint));
    }
    let mut copies = others.iter().filter(|other| other.name == name);
    let is_last = !volume.stale && copies.clone().next().is_none();
    if volume.stale
        && let Some(missing) = copies.clone().find(|copy| copy.missing)
    {
        let node = &missing.node;
        let message = format!(
            "volume {name} is missing on node {node}, so this old copy may be the only one left"
        );
        let hint = format!(
            "run `maelctl volume accept {name} --on {node}` after restoring it there, or to continue without its data"
        );
        return Err(ApiError::new(Code::Conflict, message).hint(hint));
    }
    if volume.missing && !volume.recreated {
        // The engine is left alone: the operator may have restored the volume in the meantime.
        context
            .forget_volume(&volume, is_last && user.is_none())
            .await?;
        return Ok(Json(volume));
    }
    // Otherwise the old copy would be all that is left, and nothing would say that it is old.
    if let Some(old) = copies.find(|other| other.stale && !volume.stale) {
        let message = format!("node {} has an old copy of volume {name}", old.node);
        let hint = format!("`maelctl volume rm {name} --on {}` first", old.node);
        return Err(ApiError::new(Code::Conflict, message).hint(hint));
    }
    context.until_unused(&volume).await?;
    // In a task of its own: a removal that outlasts the request must still be completed.
    let removal = telemetry::spawn("remove volume", async move {
        let removed = context.remove_volume(&volume, is_last).await;
        removed.map(|()| Json(volume))
    });
    removal.await.unwrap_or_else(|_| {
        let message = "the removal failed, see the log of maelstromd";
        Err(ApiError::new(Code::Internal, message))
    })
}

/// Accepts a missing or recreated volume in its current state, which unblocks its components.
#[utoipa::path(
    post,
    path = "/v1/volumes/{name}/accept",
    params(VolumeQuery),
    responses((status = 200, body = VolumeView))
)]
pub(super) async fn accept_volume(
    State(context): Context,
    Name(name): Name<String>,
    Query(query): Query<VolumeQuery>,
) -> Answer<VolumeView> {
    let (volume, _) = context.find_volume(&name, &query).await?;
    if volume.stale {
        let message = format!("volume {name} on node {} is an old copy", volume.node);
        let hint = "restore the volume on its current node from this copy, and accept it there";
        return Err(ApiError::new(Code::Conflict, message).hint(hint));
    }
    if volume.missing {
        let accept = volume_claims::accept(node_of(&volume)?, name);
        context.edit(accept).await?;
    }
    Ok(Json(VolumeView {
        missing: false,
        recreated: false,
        ..volume
    }))
}

fn node_of(volume: &VolumeView) -> Result<NodeId, ApiError> {
    let message = format!("node {} sent an invalid ID", volume.node);
    volume
        .node_id
        .parse()
        .map_err(|_| ApiError::new(Code::Internal, message))
}

impl ApiContext {
    /// The volume that a request names, and all other volumes.
    async fn find_volume(
        &self,
        name: &str,
        query: &VolumeQuery,
    ) -> Result<(VolumeView, Vec<VolumeView>), ApiError> {
        let all = self.volumes().await;
        let (mut found, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| {
            let is_there = |node: &String| one.node == *node || one.node_id == *node;
            one.name == name && query.node.as_ref().is_none_or(is_there)
        });
        let Some(volume) = found.pop() else {
            let names = others.iter().map(|volume| volume.name.as_str());
            return Err(ApiError::not_found("volume", name, names));
        };
        if let Some(other) = found.pop() {
            let (one, other) = (volume.node, other.node);
            let message = format!("nodes {other} and {one} both have a volume {name}");
            return Err(
                ApiError::new(Code::Conflict, message).hint("say which one with `--on NODE`")
            );
        }
        Ok((volume, others))
    }

    /// The refusal of a definition whose volumes are on several nodes.
    pub(super) fn volumes_apart(&self, Apart(nodes): &Apart) -> ApiError {
        let names: Vec<String> = nodes.iter().map(|node| self.homes.name(*node)).collect();
        let names = names.join(" and ");
        let message = format!("volumes: they must be on one node, but are on the nodes {names}");
        ApiError::invalid(message).hint(
            "`maelctl volume ls` shows where each one is, and `maelctl volume move` moves one",
        )
    }

    /// Describes the foreign containers that would keep a component from starting. Nodes that do not
    /// answer are skipped, because every start repeats the check.
    pub(super) async fn volume_conflicts(&self, component: &Component) -> Vec<String> {
        let volumes = component.writable_volumes();
        if volumes.is_empty() {
            return Vec::new();
        }
        let nodes: BTreeSet<NodeId> = match &component.home {
            Some(home) => [home.node].into(),
            None => self.view.status().nodes.keys().copied().collect(),
        };
        let request = PeerRequest::VolumeConflicts(component.name.clone(), volumes.clone());
        let mut conflicts = self.ask_nodes(&nodes, &request).await;
        if nodes.contains(&self.node) {
            conflicts.extend(self.own_volume_conflicts(&component.name, &volumes).await);
        }
        conflicts
    }

    pub(super) async fn own_volume_conflicts(
        &self,
        component: &ComponentName,
        volumes: &[String],
    ) -> Vec<String> {
        match self.volume_guard.check_writers(component, volumes).await {
            Ok(()) | Err(MountError::Runtime(_)) => Vec::new(),
            Err(conflict) => vec![conflict.to_string()],
        }
    }

    async fn volumes(&self) -> Vec<VolumeView> {
        let nodes: BTreeSet<_> = self.view.status().nodes.keys().copied().collect();
        let request = PeerRequest::Volumes;
        let (mut all, others) = tokio::join!(self.own_volumes(), self.ask_nodes(&nodes, &request));
        all.extend(others);
        all.sort_by(|one: &VolumeView, other| {
            (&one.name, &one.node).cmp(&(&other.name, &other.node))
        });
        all
    }

    /// The volumes on this node that belong to components. Those of other programs are not ours to show or
    /// to remove.
    pub(super) async fn own_volumes(&self) -> Vec<VolumeView> {
        let found = self.runtime.volume_uses().await;
        let found = found.inspect_err(|error| tracing::debug!(%error, "cannot list the volumes"));
        let mut users = self.volume_users();
        // Without an answer from Docker, the state of claimed volumes is unknown.
        let claimed = if found.is_ok() && self.runtime.copier().is_some() {
            self.catalog.read().volume_claims.on(self.node)
        } else {
            Vec::new()
        };
        let mut volumes = found.unwrap_or_default();
        let (mut absent, mut recreated) = (BTreeSet::new(), BTreeSet::new());
        for name in claimed {
            match self.volume_guard.check_not_missing(&name).await {
                Err(MountError::Missing { volume, .. }) => _ = absent.insert(volume),
                Err(MountError::Recreated { volume, .. }) => _ = recreated.insert(volume),
                Ok(()) | Err(MountError::InUse { .. } | MountError::Runtime(_)) => {}
            }
            volumes.entry(name).or_default();
        }
        let definitions = self.catalog.read();
        let moves = &definitions.volume_moves;
        let volumes = volumes.into_iter().map(|(name, in_use)| VolumeView {
            stale: (moves.get(&name)).is_some_and(|last| last.access(self.node) == Access::Stale),
            moving: moves.get(&name).is_some_and(|last| last.is_under_way()),
            missing: absent.contains(&name) || recreated.contains(&name),
            recreated: recreated.contains(&name),
            components: users
                .remove(&name)
                .unwrap_or_default()
                .into_iter()
                .collect(),
            node: self.name.to_string(),
            node_id: self.node.to_string(),
            name,
            in_use,
        });
        volumes
            .filter(|volume| !volume.components.is_empty())
            .collect()
    }

    /// The components that use each volume, and the removed ones that had it.
    pub(super) fn volume_users(&self) -> BTreeMap<String, BTreeSet<String>> {
        let definitions = self.catalog.read();
        let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut add = |volume: &str, component: &str| {
            let users = users.entry(volume.to_owned()).or_default();
            users.insert(component.to_owned());
        };
        for (name, volume) in definitions.image_volumes.iter() {
            add(&volume.source, name.as_str());
        }
        for (name, home) in definitions.homes.iter() {
            for volume in &home.volumes {
                add(volume, homes::component_of(name));
            }
        }
        // A release that has failed may have filled a volume for a component that never ran.
        for content in definitions.releases.all() {
            for (name, wanted) in &content.components {
                let mounts = wanted.doc["volumes"].as_array().into_iter().flatten();
                let volumes = mounts.filter_map(|mount| mount["source"].as_str());
                let filled = volumes.filter(|volume| content.seeds.contains_key(*volume));
                filled.for_each(|volume| add(volume, name.as_str()));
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

    /// Waits until the node of a volume has no instance of a component that had the volume. An instance that is
    /// still starting has no container yet, and Docker would create the volume again for it.
    async fn until_unused(&self, volume: &VolumeView) -> Result<(), ApiError> {
        let deadline = self.clock.mono().after(UNUSED_TIMEOUT);
        loop {
            let mut all = self.all_instances(None).await?.into_iter();
            let user = all
                .find(|one| one.node == volume.node && volume.components.contains(&one.component));
            // A container is removed a moment after its instance has ended.
            let has_container = |one: &VolumeView| {
                one.in_use && one.name == volume.name && one.node_id == volume.node_id
            };
            match (user, self.clock.mono() >= deadline) {
                (Some(user), true) => {
                    let message = format!("instance {} still uses volume {}", user.id, volume.name);
                    let hint = "try again when `maelctl ps` no longer shows the instance";
                    return Err(ApiError::new(Code::Conflict, message).hint(hint));
                }
                // Docker refuses the removal, and names the container.
                (None, true) => return Ok(()),
                (None, false) if !self.volumes().await.iter().any(has_container) => return Ok(()),
                (_, false) => {}
            }
            tokio::time::sleep(UNUSED_CHECK).await;
        }
    }

    /// Removes a volume from its node, and what was bound to it there if no other node is known to have
    /// one with this name.
    async fn remove_volume(&self, volume: &VolumeView, is_last: bool) -> Result<(), ApiError> {
        let refused = |why: String| {
            let message = format!("volume {} was not removed: {why}", volume.name);
            ApiError::new(Code::Conflict, message)
        };
        let away = || refused(format!("node {} does not answer", volume.node));
        let node = volume.node_id.parse::<NodeId>().map_err(|_| away())?;
        if node == self.node {
            let removed = self.runtime.remove_volume(&volume.name).await;
            removed.map_err(|error| refused(error.reason))?;
        } else {
            let request = PeerRequest::RemoveVolume(volume.name.clone());
            let answer = self.ask_node(node, &request).await.ok_or_else(away)?;
            if answer != GRANTED {
                return Err(refused(if answer.is_empty() {
                    format!("node {} runs an earlier release", volume.node)
                } else {
                    String::from_utf8_lossy(&answer).into_owned()
                }));
            }
        }
        self.forget_volume(volume, is_last).await
    }

    /// Releases the claim of a volume that is gone. With `unbind`, homes forget it too.
    async fn forget_volume(&self, volume: &VolumeView, unbind: bool) -> Result<(), ApiError> {
        let node = node_of(volume)?;
        self.edit(volume_claims::release(node, volume.name.clone()))
            .await?;
        if unbind {
            let name = volume.name.clone();
            self.edit(image_volumes::forget(name, node)).await?;
        }
        Ok(())
    }
}
