//! RPCs to the source node of a volume move.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{ApiError, MoveState, VolumeMoveView};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_model::volume_move::Stage;
use maelstrom_node::binding::overlaps;
use maelstrom_registry::rows::node_bindings::VolumeGroup;
use serde::{Deserialize, Serialize};

use super::source;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::context::Context;
use crate::volumes::VolumeManager;
use crate::volumes::rpc::{FindData, volume_users};

/// Starts moving a volume to another node. A rejection is passed on to the API client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartMove {
    pub(crate) volume: String,
    pub(crate) to: NodeId,
}

impl Rpc for StartMove {
    const METHOD: &'static str = "start_move";
    /// The timeout allows the handler to wait for a lock and for disk I/O.
    const TIMEOUT: Duration = Duration::from_secs(8);
    type Response = Result<VolumeMoveView, ApiError>;
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        Ok(begin_move(&manager, &self.volume, self.to).await)
    }
}

/// Returns the last move of a volume.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetMove(pub(crate) String);

impl Rpc for GetMove {
    const METHOD: &'static str = "get_move";
    type Response = Option<VolumeMoveView>;
    type State = VolumeManager;

    async fn handle(self, manager: Arc<VolumeManager>) -> RpcResult<Self> {
        Ok(move_view(&manager, &self.0))
    }
}

/// Starts moving the volume `name` from this node to node `to`.
async fn begin_move(
    manager: &Arc<VolumeManager>,
    name: &str,
    to: NodeId,
) -> Result<VolumeMoveView, ApiError> {
    let context = &manager.context;
    let refused =
        |reason: String| ApiError::conflict(format!("volume {name} was not moved: {reason}"));
    let (group, from) = movable(context, name)?;

    let last = context.catalog.read().volume_moves.get(name).cloned();
    let target = context.node_bindings().name(to);
    match last.filter(|last| last.is_in_progress()) {
        Some(last) if last.from == last.to => {
            return Err(refused("a restore is in progress".to_owned()));
        }
        Some(last) if last.to == to => {}
        Some(last) => {
            let other = context.node_bindings().name(last.to);
            return Err(refused(format!(
                "a move to node {other} is already in progress"
            )));
        }
        None if from == to => {
            return Ok(view_of(context, &group, 0, (from, to), MoveState::Done));
        }
        None if from != context.me.node => {
            return Err(refused(
                "the volume was just moved to another node; try again".to_owned(),
            ));
        }
        None => {
            let peer = context
                .cluster
                .live_peer(to)
                .ok_or_else(|| refused(format!("node {target} is unavailable")))?;
            for (name, component) in &group.components {
                if component.named_node().is_some() && !component.kept_paths().is_empty() {
                    return Err(refused(format!(
                        "component {name} is pinned to its current node by a host path mount"
                    )));
                }
            }
            check_host_paths(context, &group, to)
                .await
                .map_err(|error| refused(error.to_string()))?;
            let started = source::begin(manager, group, peer).await;
            started.map_err(|error| refused(error.to_string()))?;
        }
    }

    move_view(manager, name).ok_or_else(|| {
        refused("the move was not recorded in the cluster state; try again".to_owned())
    })
}

/// Returns the most recent move of a volume, according to the local registry replica.
pub(crate) fn move_view(manager: &VolumeManager, name: &str) -> Option<VolumeMoveView> {
    let context = &manager.context;
    let (last, group) = {
        let definitions = context.catalog.read();
        let last = definitions.volume_moves.get(name)?.clone();
        (last, definitions.moving_group([name.to_owned()]))
    };

    let bytes = manager.sent(name);
    let is_stalled = !context.view.status().nodes.contains_key(&last.from);
    let state = match last.stage {
        Stage::Preparing | Stage::Copying if is_stalled => MoveState::Stalled,
        Stage::Preparing => MoveState::Preparing,
        Stage::Copying if bytes == Some(0) => MoveState::Stopping,
        Stage::Copying => MoveState::Copying,
        Stage::Failed | Stage::Done if bytes.is_some() => MoveState::Copying,
        Stage::Failed => MoveState::Failed,
        Stage::Done => MoveState::Done,
    };

    Some(VolumeMoveView {
        bytes: bytes.filter(|bytes| *bytes > 0),
        problem: last.problem,
        ..view_of(context, &group, last.number, (last.from, last.to), state)
    })
}

fn view_of(
    context: &Context,
    group: &VolumeGroup,
    number: u64,
    (from, to): (NodeId, NodeId),
    state: MoveState,
) -> VolumeMoveView {
    VolumeMoveView {
        number,
        state: state.into(),
        from: context.node_bindings().name(from),
        to: context.node_bindings().name(to),
        volumes: group.volumes.iter().cloned().collect(),
        components: group.components.keys().map(ToString::to_string).collect(),
        bytes: None,
        problem: None,
    }
}

/// Returns the group of volumes and components that must move with volume `name`, and their current
/// node.
pub(crate) fn movable(context: &Context, name: &str) -> Result<(VolumeGroup, NodeId), ApiError> {
    let group = context.catalog.read().moving_group([name.to_owned()]);
    let nodes: Vec<_> = group.nodes().into_iter().collect();
    let (message, hint) = match nodes[..] {
        [node] => return Ok((group, node)),
        [] if group.components.is_empty() => {
            let users_by_volume = volume_users(&context.catalog);
            let known = users_by_volume.keys().map(String::as_str);
            return Err(ApiError::not_found("volume", name, known));
        }
        [] => (
            format!("volume {name} is not bound to a node"),
            "wait for the volume's component to become ready; if it has a separate volume on each node, those volumes cannot be moved",
        ),
        [first, other, ..] => (
            format!(
                "volume name conflict: components on nodes {} and {} have different volumes with the same name",
                context.node_bindings().name(first),
                context.node_bindings().name(other)
            ),
            "a volume can be moved only if its name is unique in the cluster; see `maelctl volume ls`",
        ),
    };
    Err(ApiError::conflict(message).hint(hint))
}

/// The reason why a host path keeps a volume group on its node.
#[derive(Debug, thiserror::Error)]
enum HostPathError {
    #[error(
        "component {0} shares a host path with a component being moved, but would remain on the source node, \
         so the two would no longer see the same files; remove the shared bind mount from one of them"
    )]
    Shared(ComponentName),
    #[error(
        "host path {0} is missing on the destination node, and a move does not copy bind mounts; \
         stop the components that mount the path, copy it manually, then try again"
    )]
    Missing(String),
    #[error("cannot inspect the host paths: {0}")]
    Rpc(#[from] RpcError),
}

/// Checks that moving `group` from this node separates no component from its host paths.
async fn check_host_paths(
    context: &Context,
    group: &VolumeGroup,
    to: NodeId,
) -> Result<(), HostPathError> {
    let me = context.me.node;
    let paths = group.host_paths();
    if paths.is_empty() {
        return Ok(());
    }

    for entry in context.catalog.read().components() {
        let other = &entry.value;
        let binding = other.home.iter().filter(|binding| binding.node == me);
        let mut pinned_paths = binding.flat_map(|binding| &binding.paths);
        if !group.components.contains_key(&other.name)
            && pinned_paths.any(|pinned| paths.iter().any(|path| overlaps(pinned, path)))
        {
            return Err(HostPathError::Shared(other.name.clone()));
        }
    }

    let cluster = &context.cluster;
    let request = FindData(paths);
    let (here, there) = tokio::try_join!(cluster.call(me, &request), cluster.call(to, &request))?;
    let missing = here.difference(&there).next().cloned();
    missing.map_or(Ok(()), |path| Err(HostPathError::Missing(path)))
}
