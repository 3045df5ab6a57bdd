//! Transfers the ownership of restored volumes to this node, and fences their former owners.
//!
//! Drives the protocol of [`crate::model::volume_restore`]. The caller restores the data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::admin::api::{ApiError, ErrorCode};
use crate::base::id::NodeId;
use crate::daemon::agent::Services;
use crate::daemon::cluster::rpc::RpcError;
use crate::daemon::volumes::fencing::{FindForeignVolume, GetEpochs};
use crate::daemon::volumes::moves::error::MoveError;
use crate::model::volume_move::VolumeAccess;
use crate::model::volume_restore::{BootGate, RestoreQuorum, Superseded, is_majority};
use crate::registry::edit::EditError;
use crate::registry::rows::volume_moves::MoveSequenceNumbers;
use crate::registry::rows::volume_restores;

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

impl From<TakeoverError> for ApiError {
    fn from(error: TakeoverError) -> Self {
        Self::new(ErrorCode::Conflict, error.to_string())
    }
}

/// A running restore on its target node, which must hold the move lock throughout. Dropping both
/// aborts it: the move controller then resumes paused instances.
#[derive(Debug)]
pub(crate) struct Takeover {
    services: Arc<Services>,
    quorum: RestoreQuorum,
    /// The owner of each volume before the restore. A new volume has none.
    owners: BTreeMap<String, NodeId>,
    /// The nodes that responded to the last poll.
    reachable: BTreeSet<NodeId>,
    force: bool,
}

/// Whether this node's boot gate is closed, so that its volumes may be stale.
pub(crate) fn is_fenced(services: &Services) -> bool {
    services.view.boot_gate() != BootGate::Open
}

/// Whether this is a two-node cluster that has lost its quorum, so that every restore needs `force`.
pub(crate) fn is_degraded_pair(services: &Services) -> bool {
    let members = members(services);
    members.len() == 2 && !is_majority(&services.cluster.live_nodes(), &members)
}

/// Checks on any node that `volumes` can be restored on node `to`. `force` waives only the quorum.
pub(crate) async fn check(
    services: &Services,
    volumes: &BTreeSet<String>,
    to: NodeId,
    force: bool,
) -> Result<(), TakeoverError> {
    let members = members(services);
    if !force && !is_majority(&services.cluster.live_nodes(), &members) {
        return Err(TakeoverError::NoQuorum(members.len()));
    }
    let owners = check_owners(services, volumes, to)?;
    let mut incoming = volumes.clone();
    incoming.retain(|volume| owners.get(volume) != Some(&to) && !is_stale(services, volume, to));
    let node = services.node_bindings.name(to);
    match services
        .cluster
        .call(to, &FindForeignVolume(incoming))
        .await
    {
        Ok(None) => Ok(()),
        Ok(Some(volume)) => Err(TakeoverError::Exists { volume, node }),
        Err(error) => Err(TakeoverError::Target(node, error)),
    }
}

/// Whether a move or a restore has made any copy of `volume` on `node` stale.
pub(crate) fn is_stale(services: &Services, volume: &str, node: NodeId) -> bool {
    let definitions = services.catalog.read();
    let last = definitions.volume_moves.get(volume);
    last.is_some_and(|last| last.access(node) == VolumeAccess::Stale)
}

impl Takeover {
    /// Proposes a new epoch, which supersedes all running restores of these volumes. Call before
    /// creating them. The application keeps running.
    pub(crate) async fn begin(
        services: &Arc<Services>,
        volumes: &BTreeSet<String>,
        force: bool,
    ) -> Result<Self, TakeoverError> {
        let me = services.me.node;
        let base = volume_restores::epochs(&services.catalog.read(), volumes);
        check(services, volumes, me, force).await?;
        let mut takeover = Self {
            services: Arc::clone(services),
            quorum: RestoreQuorum::new(me, base),
            owners: check_owners(services, volumes, me)?,
            reachable: BTreeSet::new(),
            force,
        };
        let proposal = volume_restores::propose(&takeover.quorum);
        services.registry_writer.edit(proposal).await?;
        takeover.await_quorum().await?;
        Ok(takeover)
    }

    /// Confirms the restore, and stops the local instances that mount the volumes. On success, the
    /// caller may replace the data.
    pub(crate) async fn stop_writers(&mut self) -> Result<(), TakeoverError> {
        self.confirm().await?;
        let (services, mut local) = (Arc::clone(&self.services), self.quorum.volumes());
        let me = services.me.node;
        local.retain(|volume| match self.owners.get(volume) {
            Some(owner) => *owner == me,
            // A component without a binding could start here at any time.
            None => !services.catalog.read().users(volume).is_empty(),
        });
        if local.is_empty() {
            return Ok(());
        }
        let pause = volume_restores::pause(local.clone(), me);
        services.registry_writer.edit(pause).await?;
        let number = |volume: String| {
            let number = services.catalog.read().volume_moves.get(&volume)?.number;
            Some((volume, number))
        };
        let numbers: MoveSequenceNumbers = local.into_iter().filter_map(number).collect();
        services.until_unused(&numbers).await?;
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
        let me = self.services.me.node;
        // Flushing the data may have taken long. An in-place restore cannot yield any more, because
        // it has replaced the owner's copy.
        if self.owners.values().all(|owner| *owner != me) {
            self.confirm().await?;
        }
        let name = self.services.node_bindings.name(me);
        let edit = volume_restores::commit(&self.quorum, me, name, self.reachable.clone());
        self.services.registry_writer.edit(edit).await?;
        Ok(())
    }

    /// Removes the copies that this restore has created in vain.
    async fn remove_incoming(&self) {
        let (services, me) = (&self.services, self.services.me.node);
        for volume in self.quorum.volumes() {
            let is_owned = self.owners.get(&volume) == Some(&me)
                || volume_restores::owners(&services.catalog.read(), &volume).contains(&me);
            if !is_owned && let Err(error) = services.runtime.remove_volume(&volume).await {
                tracing::warn!(%error, volume, "cannot remove the volume left behind by a failed restore");
            }
        }
    }

    async fn confirm(&mut self) -> Result<(), TakeoverError> {
        self.quorum.confirm();
        self.await_quorum().await?;
        let owners = check_owners(
            &self.services,
            &self.quorum.volumes(),
            self.services.me.node,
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
        let Services { cluster, clock, .. } = &*self.services;
        let request = GetEpochs(self.quorum.volumes());
        let (deadline, mut interval) = (clock.mono().after(QUORUM_TIMEOUT), POLL_INTERVAL_MIN);
        loop {
            let responses = cluster.gather_all(&request).await.responses;
            for (node, epochs) in &responses {
                self.quorum.handle_response(*node, epochs)?;
            }
            self.reachable = responses.into_keys().collect();
            let (members, is_late) = (members(&self.services), clock.mono() >= deadline);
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
fn members(services: &Services) -> BTreeSet<NodeId> {
    services
        .cluster
        .members
        .load()
        .known
        .members(services.me.node)
}

/// Returns the owners of those `volumes` that have one, if `to` may take over from them.
fn check_owners(
    services: &Services,
    volumes: &BTreeSet<String>,
    to: NodeId,
) -> Result<BTreeMap<String, NodeId>, TakeoverError> {
    let (live, definitions) = (services.cluster.live_nodes(), services.catalog.read());
    let mut owners = BTreeMap::new();
    for volume in volumes {
        if let Some(last) = definitions.volume_moves.get(volume)
            && last.is_in_progress()
            && last.from != last.to
            && live.contains(&last.from)
        {
            return Err(TakeoverError::Moving(volume.clone()));
        }
        let owner = match Vec::from_iter(volume_restores::owners(&definitions, volume))[..] {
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
