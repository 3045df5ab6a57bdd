//! The rules that keep the removal of a volume from destroying data that is still needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_admin::api::{ApiError, ErrorCode, InstanceView, NodeOutage, VolumeView};
use maelstrom_base::id::NodeId;
use maelstrom_model::volume_move::VolumeMove;
use maelstrom_registry::rows::{Definitions, volume_restores};

use super::rpc::ListVolumes;
use crate::agent::rpc::ListInstances;
use crate::cluster::rpc::RpcError;
use crate::context::Context;

#[cfg(test)]
mod tests;

/// Timeout and poll interval for a volume's last instances to exit before it is removed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);
const UNUSED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How a volume is removed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Only from the cluster state. With `unbind`, that includes node bindings.
    Forget { unbind: bool },
    /// Also from its node. `is_last` if no other node is known to have a volume of that name.
    Delete { is_last: bool },
}

/// Decides whether `volume` may be removed, given all other volumes and the names of the nodes that
/// did not list theirs.
pub(crate) fn plan(
    definitions: &Definitions,
    volume: &VolumeView,
    others: &[VolumeView],
    unavailable: &BTreeMap<NodeId, String>,
) -> Result<Removal, ApiError> {
    let name = &volume.name;
    let users = definitions.users(name);
    definitions.require_readable(&users)?;
    definitions.unknown.require_deletable(name)?;

    let last = definitions.volume_moves.get(name);
    if volume.moving || last.is_some_and(VolumeMove::is_in_progress) {
        let message = format!("volume {name} is being moved; try again after the move");
        return Err(ApiError::conflict(message));
    }

    // The volume's node may not know of a new component yet.
    let reported = volume.components.iter();
    let user = reported
        .filter_map(|name| name.parse().ok())
        .chain(users)
        .find(|name| definitions.component(name).is_some());

    if volume.recreated && user.is_some() {
        let message = format!(
            "cannot remove volume {name}: it was recreated outside Maelstrom and may contain manually restored data"
        );
        let hint = format!(
            "to remove the volume anyway, first remove the components that use it; to keep its data, run `maelctl volume accept {name} --on {}`",
            volume.node
        );
        return Err(ApiError::conflict(message).hint(hint));
    }

    if let Some(user) = &user
        && !volume.stale
        && !volume.missing
    {
        let message = format!("volume {name} is in use by component {user}");
        let removal = match definitions.projects.containing(user) {
            Some((project, _)) => format!(
                "remove the service from the Compose file and run `maelctl deploy --prune`, or run `maelctl project rm {project}`"
            ),
            None => format!("run `maelctl comp rm {user}`"),
        };
        let hint = format!("if the data is no longer needed, first {removal}");
        return Err(ApiError::conflict(message).hint(hint));
    }

    let mut copies = others.iter().filter(|other| other.name == *name);
    let counterparts = counterparts(definitions, volume);
    let unverified = counterparts.iter().find_map(|node| unavailable.get(node));
    let is_last = !volume.stale && copies.clone().next().is_none() && unverified.is_none();
    if volume.stale
        && let Some(missing) = copies.clone().find(|copy| copy.missing)
    {
        let node = &missing.node;
        let message = format!(
            "cannot remove the stale copy: volume {name} is missing on node {node}, so this copy may be the only one left"
        );
        let hint = format!(
            "run `maelctl volume restore {name}` first, or `maelctl volume accept {name} --on {node}` to continue without the missing data"
        );
        return Err(ApiError::conflict(message).hint(hint));
    }

    if volume.missing && !volume.recreated {
        // Do not touch the container engine: the operator may have restored the volume in the
        // meantime.
        let unbind = is_last && user.is_none();
        return Ok(Removal::Forget { unbind });
    }

    // Stale copies must be removed first, or they would remain with nothing marking them as stale.
    if let Some(old) = copies.find(|other| other.stale && !volume.stale) {
        let message = format!("node {} has a stale copy of volume {name}", old.node);
        let hint = format!("run `maelctl volume rm {name} --on {}` first", old.node);
        return Err(ApiError::conflict(message).hint(hint));
    }

    // The checks above compare stale copies with the current volume, so they are valid only if the
    // nodes holding those copies responded.
    if let Some(node) = unverified {
        let reason =
            format!("cannot verify the volume's copy on node {node}: the node is not responding");
        let hint = format!(
            "start the node, or run `maelctl node rm {node}` if the node is permanently lost"
        );
        return Err(not_removed(volume, &reason).hint(hint));
    }

    if volume.node_outage == Some(NodeOutage::Removed.into()) {
        return Ok(Removal::Forget { unbind: is_last });
    }
    Ok(Removal::Delete { is_last })
}

/// The nodes on which the cluster state expects the current volume, and, unless `volume` is stale,
/// its stale copies.
fn counterparts(definitions: &Definitions, volume: &VolumeView) -> BTreeSet<NodeId> {
    let last = definitions.volume_moves.get(&volume.name);
    let mut nodes = if volume.stale {
        // A copy that a new binding left behind has no record of a move.
        volume_restores::owners(definitions, &volume.name)
    } else {
        last.map(|last| last.stale.clone()).unwrap_or_default()
    };
    nodes.extend(last.map(VolumeMove::holder));
    nodes
}

/// Waits until none of the volume's components has an instance on its node. A starting instance has
/// no container yet, and Docker would recreate the volume for it.
pub(crate) async fn until_unused(context: &Context, volume: &VolumeView) -> Result<(), ApiError> {
    let deadline = context.clock.mono().after(UNUSED_TIMEOUT);
    let node = node_of(volume)?;
    loop {
        let instances = context.cluster.call(node, &ListInstances(None)).await;
        let is_user = |instance: &InstanceView| volume.components.contains(&instance.component);
        let user = instances.map(|all| all.into_iter().find(is_user));
        // Also wait until no container uses the volume, because container removal lags behind
        // instance exit.
        let has_container = |local: &VolumeView| local.in_use && local.name == volume.name;

        match (user, context.clock.mono() >= deadline) {
            (Ok(Some(user)), true) => {
                let message = format!("instance {} is still using volume {}", user.id, volume.name);
                let hint = "try again when `maelctl ps` no longer shows the instance";
                return Err(ApiError::conflict(message).hint(hint));
            }
            (Err(error), true) => return Err(removal_failed(volume, &error)),
            // At the deadline, proceed even if a container remains: Docker then rejects the removal
            // with an error that names the container.
            (Ok(None), true) => return Ok(()),
            (Ok(None), false) => {
                let volumes = context.cluster.call(node, &ListVolumes).await;
                if volumes.is_ok_and(|all| !all.iter().any(has_container)) {
                    return Ok(());
                }
            }
            (_, false) => {}
        }

        tokio::time::sleep(UNUSED_POLL_INTERVAL).await;
    }
}

fn not_removed(volume: &VolumeView, reason: &str) -> ApiError {
    let message = format!("volume {} was not removed: {reason}", volume.name);
    ApiError::conflict(message)
}

pub(crate) fn removal_failed(volume: &VolumeView, error: &RpcError) -> ApiError {
    if let RpcError::Remote(reason) = error {
        not_removed(volume, reason)
    } else {
        not_removed(volume, &format!("node {} is not responding", volume.node))
    }
}

pub(crate) fn node_of(volume: &VolumeView) -> Result<NodeId, ApiError> {
    let message = format!("node {} sent an invalid node ID", volume.node);
    volume
        .node_id
        .parse()
        .map_err(|_| ApiError::new(ErrorCode::Internal, message))
}
