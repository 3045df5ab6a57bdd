//! Transfers the ownership of restored volumes to this node, and fences their former owners.
//!
//! Drives the protocol of [`maelstrom_model::volume_restore`]. The caller restores the data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_model::volume_restore::{RestoreQuorum, Superseded, is_majority};
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::{Definitions, volume_restores};

use super::Nodes;
use crate::agent::Agent;
use crate::cluster::rpc::{RpcError, RpcResult};
use crate::context::Context;
use crate::volumes::fencing::{FindForeignVolume, GetEpochs};
use crate::volumes::is_stale;
use crate::volumes::moves::MoveError;
use crate::volumes::moves::source::{move_numbers, until_unused};

/// Timeout for a row to reach a majority. Usually milliseconds, or a few anti-entropy rounds if the
/// push was lost.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// Bounds of the backoff between polls of the other nodes.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The reason why a restore cannot take over its volumes. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    #[error(
        "no quorum: a restore needs a majority of the {0} nodes. Start the unreachable nodes, or \
         confirm that they are powered off and use `--force`"
    )]
    NoQuorum(usize),
    #[error(
        "the restore is committed on this node, but a majority of the nodes has not acknowledged \
         it; the volume's previous node may keep accepting writes that will be missing from the \
         restored volume. Reconnect the nodes, or power off the previous node"
    )]
    Unacknowledged,
    #[error("volume {0} is being moved; try again after the move")]
    Moving(String),
    #[error("a volume was moved to another node during the restore; try again")]
    OwnerChanged,
    #[error(
        "volume name conflict: several nodes use a volume named {0}; restore under a new name with `--as`"
    )]
    Ambiguous(String),
    #[error("volumes {0} and {1} must be on the same node; restore them together")]
    SplitGroup(String, String),
    #[error(
        "another volume named {volume} already exists on node {node}; choose another node or, if \
         that volume's data is not needed, run `docker volume rm {volume}` on {node}"
    )]
    Exists { volume: String, node: String },
    #[error("cannot inspect the volumes of node {0}: {1}")]
    Target(String, RpcError),
    #[error(transparent)]
    Superseded(#[from] Superseded),
    #[error(transparent)]
    Stop(#[from] MoveError),
    #[error(transparent)]
    Edit(#[from] EditError),
}

/// A running restore on its target node, which must hold the move lock throughout. Dropping both
/// aborts it: the move controller then resumes paused instances.
#[derive(Debug)]
pub(crate) struct Takeover<'a> {
    context: &'a Context,
    quorum: RestoreQuorum,
    /// The owner of each volume before the restore. A new volume has none.
    owners: BTreeMap<String, NodeId>,
    /// The nodes that responded to the last poll.
    reachable: BTreeSet<NodeId>,
    force: bool,
}

/// Whether this is a two-node cluster that has lost its quorum, so that every restore needs `force`.
pub(crate) fn is_degraded_pair(context: &Context) -> bool {
    let members = members(context);
    members.len() == 2 && !is_majority(&context.cluster.live_nodes(), &members)
}

/// Checks on any node that `volumes` can be restored on node `to`. `force` waives only the quorum.
/// Returns the volumes that are new there, for which `to` must pass [`check_probe`].
pub(super) fn check(
    definitions: &Definitions,
    nodes: &Nodes,
    volumes: &BTreeSet<String>,
    to: NodeId,
    force: bool,
) -> Result<BTreeSet<String>, TakeoverError> {
    if !force && !is_majority(&nodes.live, &nodes.members) {
        return Err(TakeoverError::NoQuorum(nodes.members.len()));
    }
    let owners = check_owners(definitions, &nodes.live, volumes, to)?;
    let mut incoming = volumes.clone();
    incoming.retain(|volume| owners.get(volume) != Some(&to) && !is_stale(definitions, volume, to));
    Ok(incoming)
}

/// Checks that `node` has reported no unmanaged volume that the restore would overwrite.
pub(super) fn check_probe(
    response: RpcResult<FindForeignVolume>,
    node: String,
) -> Result<(), TakeoverError> {
    match response {
        Ok(None) => Ok(()),
        Ok(Some(volume)) => Err(TakeoverError::Exists { volume, node }),
        Err(error) => Err(TakeoverError::Target(node, error)),
    }
}

impl<'a> Takeover<'a> {
    /// Proposes a new epoch, which supersedes all running restores of these volumes. Call before
    /// creating them. The application keeps running.
    pub(super) async fn begin(
        context: &'a Context,
        nodes: &Nodes,
        volumes: &BTreeSet<String>,
        force: bool,
    ) -> Result<Self, TakeoverError> {
        let me = context.me.node;
        let base = volume_restores::epochs(&context.catalog.read(), volumes);
        let incoming = check(&context.catalog.read(), nodes, volumes, me, force)?;
        let response = context.cluster.call(me, &FindForeignVolume(incoming)).await;
        check_probe(response, nodes.name(me))?;
        let live = context.cluster.live_nodes();
        let owners = check_owners(&context.catalog.read(), &live, volumes, me)?;
        let mut takeover = Self {
            context,
            quorum: RestoreQuorum::new(me, base),
            owners,
            reachable: BTreeSet::new(),
            force,
        };
        let proposal = volume_restores::propose(&takeover.quorum);
        context.registry_writer.edit(proposal).await?;
        takeover.await_quorum().await?;
        Ok(takeover)
    }

    /// Confirms the restore, and stops the local instances that mount the volumes. On success, the
    /// caller may replace the data.
    pub(crate) async fn stop_writers(&mut self, agent: &Agent) -> Result<(), TakeoverError> {
        self.confirm().await?;
        let context = &agent.context;
        let mut local = self.quorum.volumes();
        let me = context.me.node;
        local.retain(|volume| match self.owners.get(volume) {
            Some(owner) => *owner == me,
            // A component without a binding could start here at any time.
            None => !context.catalog.read().users(volume).is_empty(),
        });
        if local.is_empty() {
            return Ok(());
        }
        let pause = volume_restores::pause(local.clone(), me);
        context.registry_writer.edit(pause).await?;
        until_unused(agent, &move_numbers(context, &local)).await?;
        self.confirm().await
    }

    /// Makes this node the owner of the volumes, whose data must be durable. Returns once a majority
    /// knows of it, unless the restore is forced.
    pub(crate) async fn commit(mut self) -> Result<(), TakeoverError> {
        if let Err(error) = self.commit_locally().await {
            self.remove_incoming().await;
            return Err(error);
        }
        self.quorum.commit();
        match self.await_quorum().await {
            Err(TakeoverError::NoQuorum(_)) => Err(TakeoverError::Unacknowledged),
            result => result,
        }
    }

    async fn commit_locally(&mut self) -> Result<(), TakeoverError> {
        let me = self.context.me.node;
        // Flushing the data may have taken long. An in-place restore cannot yield any more, because
        // it has replaced the owner's copy.
        if self.owners.values().all(|owner| *owner != me) {
            self.confirm().await?;
        }
        let name = self.context.node_bindings().name(me);
        let edit = volume_restores::commit(&self.quorum, me, name, self.reachable.clone());
        self.context.registry_writer.edit(edit).await?;
        Ok(())
    }

    /// Removes the copies that this restore has created in vain.
    async fn remove_incoming(&self) {
        let context = self.context;
        let me = self.context.me.node;
        for volume in self.quorum.volumes() {
            let is_owned = self.owners.get(&volume) == Some(&me)
                || volume_restores::owners(&context.catalog.read(), &volume).contains(&me);
            if !is_owned && let Err(error) = context.runtime.remove_volume(&volume).await {
                tracing::warn!(%error, volume, "cannot remove the volume left behind by a failed restore");
            }
        }
    }

    async fn confirm(&mut self) -> Result<(), TakeoverError> {
        self.quorum.confirm();
        self.await_quorum().await?;
        let owners = check_owners(
            &self.context.catalog.read(),
            &self.context.cluster.live_nodes(),
            &self.quorum.volumes(),
            self.context.me.node,
        )?;
        if owners == self.owners {
            Ok(())
        } else {
            Err(TakeoverError::OwnerChanged)
        }
    }

    /// Polls the live nodes until a majority acknowledges the current round. A forced restore also
    /// waits if a majority responds, so that it gives up no guarantee needlessly.
    async fn await_quorum(&mut self) -> Result<(), TakeoverError> {
        let Context { cluster, clock, .. } = self.context;
        let request = GetEpochs(self.quorum.volumes());
        let deadline = clock.mono().after(QUORUM_TIMEOUT);
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            let responses = cluster.gather_all(&request).await.responses;
            for (node, epochs) in &responses {
                self.quorum.handle_response(*node, epochs)?;
            }
            self.reachable = responses.into_keys().collect();
            let members = members(self.context);
            let is_late = clock.mono() >= deadline;
            let is_waived = self.force && (is_late || !is_majority(&self.reachable, &members));
            if is_waived || self.quorum.is_reached(&members) {
                return Ok(());
            }
            if is_late {
                return Err(TakeoverError::NoQuorum(members.len()));
            }
            tokio::time::sleep(interval).await;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
        }
    }
}

/// The nodes that count for the quorum. Removed nodes do not, nor do the former nodes of a cluster
/// that was restored from a backup.
fn members(context: &Context) -> BTreeSet<NodeId> {
    context
        .cluster
        .members
        .load()
        .known
        .members(context.me.node)
}

/// Returns the owners of those `volumes` that have one, if `to` may take over from them.
fn check_owners(
    definitions: &Definitions,
    live: &BTreeSet<NodeId>,
    volumes: &BTreeSet<String>,
    to: NodeId,
) -> Result<BTreeMap<String, NodeId>, TakeoverError> {
    let mut owners = BTreeMap::new();
    for volume in volumes {
        if let Some(last) = definitions.volume_moves.get(volume)
            && last.is_in_progress()
            && last.from != last.to
            && live.contains(&last.from)
        {
            return Err(TakeoverError::Moving(volume.clone()));
        }
        let owner = match volume_restores::owners(definitions, volume)
            .into_iter()
            .collect::<Vec<_>>()[..]
        {
            [] => continue,
            [owner] => owner,
            _ => return Err(TakeoverError::Ambiguous(volume.clone())),
        };
        let group = definitions.moving_group([volume.clone()]);
        if owner != to
            && let Some(other) = group.volumes.difference(volumes).next()
        {
            return Err(TakeoverError::SplitGroup(volume.clone(), other.clone()));
        }
        owners.insert(volume.clone(), owner);
    }
    Ok(owners)
}
