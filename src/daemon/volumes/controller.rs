//! Publishes this node's named volumes, so components are placed with their data and a machine that
//! rejoins with a new ID regains its components.
//!
//! Node binding decisions are made elsewhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_node::binding::infer_former_ids;
use tokio::sync::watch;

use crate::agent::Agent;
use crate::context::controller::{BoxError, LocalController};

/// Volume listing interval, absent definition changes and node removals. A listing takes Docker a
/// few milliseconds.
const INTERVAL: Duration = Duration::from_secs(10);

/// Minimum interval between listings.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum total bytes of published volume names. They share a status row with the image list.
const NAMES_MAX: usize = 16 << 10;

pub(crate) struct VolumeController {
    agent: Arc<Agent>,
    changes: watch::Receiver<u64>,
    removed: watch::Receiver<BTreeSet<NodeId>>,
}

impl VolumeController {
    pub(crate) fn new(agent: &Arc<Agent>) -> Self {
        Self {
            agent: Arc::clone(agent),
            changes: agent.context.catalog.changes(),
            removed: agent.context.catalog.removed.subscribe(),
        }
    }
}

impl LocalController for VolumeController {
    const NAME: &str = "volumes";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let agent = &self.agent;
        let context = &self.agent.context;
        let Some(volumes) = context.runtime.volumes().await else {
            return Ok(());
        };

        let volumes = fitting(volumes, |name| {
            context.catalog.read().node_bindings.has_users(name)
        });
        let former = former_nodes(agent).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot take over from removed nodes; will retry");
            BTreeSet::new()
        });

        let report = (volumes.clone(), former);
        agent
            .update_info(move |info| (info.volumes, info.formerly) = report)
            .await;
        agent.volume_guard.reconcile(&volumes).await;
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(MIN_INTERVAL).await;
        tokio::select! {
            // `changed` cannot fail, because the watch senders live as long as the catalog.
            _ = self.changes.changed() => {}
            _ = self.removed.changed() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Infers this machine's previous node IDs from its volumes. Removes the containers left by those
/// removed nodes before returning, as they may still use the volumes.
async fn former_nodes(agent: &Agent) -> Result<BTreeSet<NodeId>, BoxError> {
    let context = &agent.context;
    if context.catalog.removed.borrow().is_empty() {
        return Ok(BTreeSet::new());
    }

    // What this node has restored or received says nothing about who it was before.
    let volumes = agent.copier()?.not_imported().await?;
    let met = context.cluster.members.load().known.met.clone();
    let found = {
        let definitions = context.catalog.read();
        infer_former_ids(
            definitions.node_bindings.iter().map(|(_, binding)| binding),
            &context.catalog.removed.borrow(),
            &met,
            &volumes,
        )
    };

    if !found.is_empty() {
        context.runtime.remove_left_by(&found).await?;
    }
    Ok(found)
}

/// Truncates the volume names to the size limit. Volumes used by components take priority, since
/// omitting one could start its component elsewhere without its data.
fn fitting(volumes: BTreeSet<String>, is_used: impl Fn(&String) -> bool) -> BTreeSet<String> {
    let (used, others): (Vec<_>, Vec<_>) = volumes.into_iter().partition(is_used);
    let mut bytes = 0;
    let fits = |name: &String| {
        bytes += name.len();
        bytes <= NAMES_MAX
    };
    used.into_iter().chain(others).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_volumes_fit_limit_and_prefer_those_in_use() {
        let name = |n: usize| format!("{n:0>64}");
        let names = |count: usize| (0..count).map(name).collect();
        let is_used = |volume: &String| *volume == name(999);
        assert_eq!(fitting(names(100), is_used).len(), 100);
        let published = fitting(names(1000), is_used);
        assert_eq!(published.len(), NAMES_MAX / 64);
        assert!(published.contains(&name(999)) && published.contains(&name(0)));
    }
}
