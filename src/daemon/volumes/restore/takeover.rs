//! Transfers the ownership of restored volumes to this node, and fences their former owners.
//!
//! Drives the protocol of [`maelstrom_model::volume_restore`]. The caller restores the data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_model::failover::Claim;
use maelstrom_model::volume_restore::{ProtocolError, Step, VolumeRestore, is_majority};
use maelstrom_registry::edit::EditError;
use maelstrom_registry::recovery::Recovery;
use maelstrom_registry::rows::{Definitions, failovers, volume_restores};

use super::Nodes;
use crate::agent::Agent;
use crate::cluster::rpc::{RpcError, RpcResult};
use crate::context::Context;
use crate::volumes::fencing::{FindForeignVolume, GetEpochs, GetVote};
use crate::volumes::is_stale;
use crate::volumes::moves::MoveError;
use crate::volumes::moves::source::{move_numbers, until_unused};
use crate::volumes::rpc::RemoveVolume;
use crate::volumes::snapshots::rpc::RestoreOptions;

/// Timeout for a row to reach a majority. Usually milliseconds, or a few anti-entropy rounds if the
/// push was lost.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// Bounds of the backoff between polls of the other nodes.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The reason why a restore cannot take over its volumes. Nodes are identified by name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    #[error("volume {0} is being moved; try again after the move")]
    Moving(String),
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
    Protocol(#[from] ProtocolError),
    #[error(transparent)]
    Stop(#[from] MoveError),
    #[error(transparent)]
    Edit(#[from] EditError),
}

/// A running restore on its target node, which must hold the move lock throughout. Dropping both
/// aborts it: the move controller then resumes paused instances.
#[derive(Debug)]
pub(crate) struct Takeover<'a> {
    agent: &'a Agent,
    restore: VolumeRestore,
    recovery: Recovery,
    /// Set if the restore is part of a project's failover.
    claim: Option<(ProjectName, Claim)>,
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
        return Err(ProtocolError::NoQuorum(nodes.members.len()).into());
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
        agent: &'a Agent,
        nodes: &Nodes,
        volumes: &BTreeSet<String>,
        recovery: Recovery,
        options: &RestoreOptions,
    ) -> Result<Self, TakeoverError> {
        let context = &agent.context;
        let me = context.me.node;

        let base = volume_restores::epochs(&context.catalog.read(), volumes);
        let incoming = check(&context.catalog.read(), nodes, volumes, me, options.force)?;
        let response = context.cluster.call(me, &FindForeignVolume(incoming)).await;
        check_probe(response, nodes.name(me))?;

        let restore = match &options.failover {
            Some((project, claim)) => begin_claim(context, project, claim)?,
            None => {
                let live = context.cluster.live_nodes();
                let owners = check_owners(&context.catalog.read(), &live, volumes, me)?;
                VolumeRestore::new(me, base, owners, options.force)
            }
        };

        let mut takeover = Self {
            agent,
            restore,
            recovery,
            claim: options.failover.clone(),
        };
        takeover.run(&[Step::Propose]).await?;
        Ok(takeover)
    }

    /// Starts a new epoch of a project's volumes on their own node, which defeats all earlier claims.
    /// No data changes, so the application keeps running, and the move lock is not needed.
    pub(crate) async fn outbid(
        agent: &'a Agent,
        project: ProjectName,
        claim: Claim,
    ) -> Result<(), TakeoverError> {
        let mut takeover = Self {
            agent,
            restore: begin_claim(&agent.context, &project, &claim)?,
            recovery: Recovery::default(),
            claim: Some((project, claim)),
        };
        let steps = [Step::Propose, Step::Confirm, Step::Commit];
        takeover.run(&steps).await
    }

    /// Confirms the restore, and stops the local instances that mount the volumes. On success, the
    /// caller may replace the data.
    pub(crate) async fn stop_writers(&mut self) -> Result<(), TakeoverError> {
        self.run(self.restore.steps_before_swap()).await
    }

    /// Makes this node the owner of the volumes, whose data must be durable. Returns once a majority
    /// knows of it, unless the restore is forced.
    pub(crate) async fn commit(mut self) -> Result<(), TakeoverError> {
        let result = self.run(self.restore.steps_after_swap()).await;
        if !self.restore.is_committed() {
            self.remove_incoming().await;
        }
        result
    }

    async fn run(&mut self, steps: &[Step]) -> Result<(), TakeoverError> {
        let context = &self.agent.context;
        let me = context.me.node;
        for step in steps {
            match step {
                Step::Propose => {
                    let proposal = match &self.claim {
                        Some((project, _)) => failovers::propose(project.clone(), &self.restore),
                        None => volume_restores::propose(&self.restore),
                    };
                    context.registry_writer.edit(proposal).await?;
                    self.await_quorum().await?;
                }
                Step::Confirm => {
                    self.await_quorum().await?;
                    let live = context.cluster.live_nodes();
                    let volumes = self.restore.volumes();
                    let owners = check_owners(&context.catalog.read(), &live, &volumes, me)?;
                    self.restore.check_owners(&owners)?;
                }
                Step::Pause => {
                    let local = self.restore.volumes_to_pause(|volume| {
                        !context.catalog.read().users(volume).is_empty()
                    });
                    if !local.is_empty() {
                        let pause = volume_restores::pause(local.clone(), me);
                        context.registry_writer.edit(pause).await?;
                        until_unused(self.agent, &move_numbers(context, &local)).await?;
                    }
                }
                Step::Commit => {
                    let name = context.node_bindings().name(me);
                    let commit =
                        volume_restores::commit(&self.restore, me, name, self.recovery.clone());
                    context.registry_writer.edit(commit).await?;
                    self.restore.commit();
                    if self.claim.is_none() {
                        self.await_quorum().await?;
                    }
                }
            }

            let volumes = self.restore.volumes();
            tracing::info!(?step, ?volumes, "completed a step of the restore");
        }
        Ok(())
    }

    /// Removes the copies that this restore has created in vain.
    async fn remove_incoming(&self) {
        let context = &self.agent.context;
        let me = context.me.node;
        for volume in self.restore.volumes() {
            let is_owned = self.restore.is_in_place(&volume)
                || volume_restores::owners(&context.catalog.read(), &volume).contains(&me);
            let remove = RemoveVolume(volume.clone());
            if !is_owned && let Err(error) = context.cluster.call(me, &remove).await {
                tracing::warn!(%error, volume, "cannot remove the volume left behind by a failed restore");
            }
        }
    }

    /// Polls the live nodes until the current round is complete.
    async fn await_quorum(&mut self) -> Result<(), ProtocolError> {
        let context = &self.agent.context;
        let deadline = context.clock.mono().after(QUORUM_TIMEOUT);
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            let volumes = self.restore.volumes();
            let is_late = || context.clock.mono() >= deadline;
            let is_complete = if let Some((project, claim)) = &self.claim {
                let project = project.clone();
                let votes = context
                    .cluster
                    .gather_all(&GetVote { project, volumes })
                    .await;
                claim.handle_poll(&mut self.restore, &votes.responses, is_late())?
            } else {
                let epochs = context.cluster.gather_all(&GetEpochs(volumes)).await;
                self.restore
                    .handle_poll(&epochs.responses, &members(context), is_late())?
            };

            if is_complete {
                return Ok(());
            }
            tokio::time::sleep(interval).await;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
        }
    }
}

fn begin_claim(
    context: &Context,
    project: &ProjectName,
    claim: &Claim,
) -> Result<VolumeRestore, TakeoverError> {
    let me = context.me.node;
    let live = context.cluster.live_nodes();
    let definitions = context.catalog.read();
    let volumes = claim.volumes();
    let owners = check_owners(&definitions, &live, &volumes, me)?;
    Ok(claim.begin(me, failovers::vote(&definitions, project, &volumes), owners)?)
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
        let last = definitions.volume_moves.get(volume);
        if last.is_some_and(|last| last.blocks_restore(live)) {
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
