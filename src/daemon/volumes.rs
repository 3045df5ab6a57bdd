//! Named volumes: their placement, moves, snapshots, restores, failover and off-site backups.

pub(crate) mod backup;
pub(crate) mod binding;
pub(crate) mod controller;
pub(crate) mod drain;
pub(crate) mod failover;
pub(crate) mod fencing;
pub(crate) mod moves;
pub(crate) mod offsite;
pub(crate) mod removal;
pub(crate) mod restore;
pub(crate) mod rpc;
pub(crate) mod second_writers;
pub(crate) mod seeds;
pub(crate) mod snapshots;
pub(crate) mod status;

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::NodeId;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::volume_move::VolumeAccess;
use maelstrom_observe::events::Subject;
use maelstrom_registry::rows::Definitions;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::failover::Failovers;
use self::snapshots::Snapshots;
use crate::agent::Agent;
use crate::config::Config;
use crate::context::Context;
use crate::shutdown::Shutdown;

/// The state that this node's volume moves, snapshots and restores share.
#[derive(Debug)]
pub(crate) struct VolumeManager {
    pub(crate) context: Arc<Context>,
    pub(crate) agent: Arc<Agent>,
    pub(crate) snapshots: Snapshots,
    failovers: Failovers,
    /// The volumes that this node is moving away, and how many bytes it has sent.
    sending: watch::Sender<(BTreeSet<String>, u64)>,
    stop: CancellationToken,
}

impl VolumeManager {
    pub(crate) fn new(config: &Config, agent: &Arc<Agent>, shutdown: &Shutdown) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(&agent.context),
            agent: Arc::clone(agent),
            snapshots: Snapshots::new(config, &agent.context, shutdown),
            failovers: Failovers::default(),
            sending: watch::Sender::default(),
            stop: shutdown.sources.clone(),
        })
    }
}

/// Whether a move or a restore has made any copy of `volume` on `node` stale.
pub(crate) fn is_stale(definitions: &Definitions, volume: &str, node: NodeId) -> bool {
    let last = definitions.volume_moves.get(volume);
    last.is_some_and(|last| last.access(node) == VolumeAccess::Stale)
}

/// Whether the stale copy of `volume` on `node` may have writes of its own.
pub(crate) fn is_diverged(definitions: &Definitions, volume: &str, node: NodeId) -> bool {
    let last = definitions.volume_moves.get(volume);
    last.is_some_and(|last| last.diverged.contains(&node))
}

/// A node's copy of a volume may have writes that exist nowhere else, so nothing may replace it.
#[derive(Debug, thiserror::Error)]
#[error(
    "node {node} has a diverged copy of volume {volume}, which may have writes that no snapshot has; copy what you need, then run `maelctl volume rm {volume} --on {node}`"
)]
pub(crate) struct DivergedCopy {
    volume: String,
    node: String,
}

/// Checks that the `existing` volumes of `node`, which is called `name`, may be replaced.
fn check_not_diverged<'a>(
    definitions: &Definitions,
    existing: impl IntoIterator<Item = &'a String>,
    node: NodeId,
    name: &str,
) -> Result<(), DivergedCopy> {
    for volume in existing {
        if is_diverged(definitions, volume, node) {
            return Err(DivergedCopy {
                volume: volume.clone(),
                node: name.to_owned(),
            });
        }
    }
    Ok(())
}

/// Logs and records an event of a volume, which also appears under a component that uses it.
fn note(context: &Context, volume: &str, kind: EventKind, text: &str) {
    tracing::info!(volume, "{text}");
    let component = context.catalog.read().users(volume).pop_first();
    let subject = Subject::Volume(volume.to_owned());
    context
        .event_log
        .note(kind, subject, component.as_ref(), text);
}
