//! Copies the snapshots that only draining nodes store to a node that stays, and finds those that the
//! removal of a node would lose.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Backoff;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::snapshot::{Location, Snapshot};
use maelstrom_registry::rows::snapshots;

use super::operation::Progress;
use super::{SnapshotError, owners, replicas};
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};
use crate::volumes::{VolumeManager, offsite};

/// A pass only reads in-memory state, unless work is due.
const INTERVAL: Duration = Duration::from_secs(1);

/// Whether an operator drains `node`.
pub(super) fn is_draining(context: &Context, node: NodeId) -> bool {
    context.catalog.node_mode(node) == NodeMode::Draining
}

/// Counts the snapshots that a drain of this node must wait for. None if no node could take them.
pub(crate) fn count_leaving(context: &Context) -> usize {
    let drain = Drain::of(context);
    if drain.staying.is_empty() {
        return 0;
    }

    let definitions = context.catalog.read();
    let histories = definitions.snapshots.iter();
    histories
        .flat_map(|(_, history)| &history.snapshots)
        .filter(|snapshot| drain.strands(snapshot, context.me.node))
        .count()
}

/// The volumes that have a snapshot of which `node` has the only copy.
pub(crate) fn volumes_losing_snapshots(context: &Context, node: NodeId) -> Vec<String> {
    // The replicas of a node are gone once its host has joined again with a new data directory.
    let cluster = &context.cluster;
    let mut nodes = &cluster.down_nodes() | &cluster.stopped_nodes();
    nodes.retain(|node| !cluster.is_name_reused(*node));
    nodes.extend(cluster.live_nodes());
    let nodes = &nodes - &context.catalog.read().nodes.removed();
    if !nodes.contains(&node) {
        return Vec::new();
    }

    let remaining = with_offsite(context, &nodes);
    let is_lost = |snapshot: &Snapshot| snapshot.depends_on(node, |at| remaining.contains(&at));
    let definitions = context.catalog.read();
    let histories = definitions.snapshots.iter();
    histories
        .filter(|(_, history)| history.snapshots.iter().any(is_lost))
        .map(|(volume, _)| volume.clone())
        .collect()
}

fn with_offsite(context: &Context, nodes: &BTreeSet<NodeId>) -> BTreeSet<Location> {
    let offsite = offsite::readable_repository(context).map(|_| Location::Offsite);
    let nodes = nodes.iter().copied().map(Location::Node);
    nodes.chain(offsite).collect()
}

/// The live nodes that can store snapshots, by whether they are being drained.
struct Drain {
    leaving: BTreeSet<NodeId>,
    staying: BTreeSet<NodeId>,
    /// The places where a replica is safe. A node that is down may never return.
    remaining: BTreeSet<Location>,
}

impl Drain {
    fn of(context: &Context) -> Self {
        let live = context.cluster.live_nodes().into_iter();
        let (leaving, mut staying): (BTreeSet<_>, BTreeSet<_>) =
            live.partition(|node| is_draining(context, *node));
        let remaining = if leaving.is_empty() {
            BTreeSet::new()
        } else {
            with_offsite(context, &staying)
        };

        let status = context.view.status();
        staying.retain(|node| {
            status
                .nodes
                .get(node)
                .is_some_and(|it| it.snapshots.can_store())
        });
        Self {
            leaving,
            staying,
            remaining,
        }
    }

    /// Whether `node` has a replica of `snapshot`, and no place that remains has one.
    fn strands(&self, snapshot: &Snapshot, node: NodeId) -> bool {
        snapshot.depends_on(node, |at| self.remaining.contains(&at))
    }

    /// The first draining node from which `snapshot` has yet to be copied.
    fn holder(&self, snapshot: &Snapshot) -> Option<NodeId> {
        let mut leaving = self.leaving.iter().copied();
        leaving.find(|node| self.strands(snapshot, *node))
    }
}

/// Makes the copies. A volume's node does that if it is live, because repositories rely on the
/// backups of a volume being sequential. Otherwise, the draining node does.
pub(crate) struct EvacuationController(pub(crate) Arc<VolumeManager>);

impl EvacuationController {
    /// Copies a snapshot to the first node that takes it, with this one as the last resort.
    async fn copy(&self, volume: &str, snapshot: Snapshot) -> Result<(), SnapshotError> {
        let context = &self.0.context;
        let staying = Drain::of(context).staying;
        let mut nodes = replicas::candidates(context, volume);
        nodes.push(context.me.node);
        nodes.retain(|node| staying.contains(node));

        // Repositories refuse an old epoch, by which they would recognize a stale copy of the volume.
        let epoch = super::epoch(&context.catalog.read(), volume);
        let snapshot = Snapshot { epoch, ..snapshot };

        let mut problems = Vec::new();
        let progress = Progress::default();
        for location in nodes.into_iter().map(Location::Node) {
            let upload = replicas::upload(&self.0, volume, &snapshot, None, location, &progress);
            let replica = match Box::pin(upload).await {
                Ok(replica) => replica,
                Err(error) => {
                    problems.push(format!(
                        "{}: {error}",
                        replicas::describe(context, location)
                    ));
                    continue;
                }
            };

            let id = snapshot.id;
            let edit = snapshots::update([volume.to_owned()], move |_, history, _| {
                // The snapshot may have expired during the copy.
                if let Some(known) = history.find(&id).cloned() {
                    let replicas = vec![replica.clone()];
                    history.insert(Snapshot { replicas, ..known });
                }
            });
            context.registry_writer.edit(edit).await?;
            return Ok(());
        }
        Err(SnapshotError::NotStored(problems.join("; ")))
    }
}

impl Controller for EvacuationController {
    const NAME: &str = "snapshot-evacuation";
    /// A retry may read the whole snapshot.
    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
    type Key = String;
    type State = ();

    fn keys(&mut self) -> BTreeSet<String> {
        let context = &self.0.context;
        let drain = Drain::of(context);
        if drain.leaving.is_empty() || drain.staying.is_empty() {
            return BTreeSet::new();
        }

        let live = context.cluster.live_nodes();
        let definitions = context.catalog.read();
        let owners = owners(&definitions);
        let mut volumes = BTreeSet::new();
        for (volume, history) in definitions.snapshots.iter() {
            let owner = owners.get(volume).copied().filter(|it| live.contains(it));
            let holder = history.snapshots.iter().find_map(|it| drain.holder(it));
            if holder.map(|holder| owner.unwrap_or(holder)) == Some(context.me.node) {
                volumes.insert(volume.clone());
            }
        }
        volumes
    }

    async fn reconcile(&mut self, volume: &String, (): &mut ()) -> Result<(), BoxError> {
        let context = &self.0.context;
        let history = context.catalog.read().snapshots.get(volume).cloned();

        // A snapshot that cannot be read must not keep the others from being copied.
        let mut result = Ok(());
        for Snapshot { id, .. } in history.unwrap_or_default().snapshots {
            // New snapshots and restores get their turn between two copies.
            let _lock = self.0.snapshots.lock([volume.clone()]).await;
            let current = {
                let definitions = context.catalog.read();
                let history = definitions.snapshots.get(volume);
                history.and_then(|history| history.find(&id).cloned())
            };
            if let Some(snapshot) = current.filter(|it| Drain::of(context).holder(it).is_some()) {
                result = result.and(self.copy(volume, snapshot).await);
            }
        }
        Ok(result?)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}
