//! Drains this node while its data directory is full, like node-pressure eviction in Kubernetes.
//!
//! Such a node can neither replicate new definitions nor start instances, so it would block every
//! rollout that includes it. Instances that cannot run elsewhere keep running.

use std::sync::Arc;

use maelstrom_model::alert::ProblemKind;
use maelstrom_model::node_mode::NodeMode;
use tokio::sync::watch;

use super::Monitor;
use super::disks::Disks;
use crate::agent::Agent;
use crate::agent::task::Message;
use crate::context::controller::{BoxError, LocalController};

/// Free bytes below which the drain begins.
const LOW_WATERMARK: u64 = 1 << 20;

/// Free bytes at which the drain ends. The gap prevents flapping when stopped instances free space.
const HIGH_WATERMARK: u64 = 16 << 20;

pub(crate) struct DiskPressureController {
    disks: watch::Receiver<Disks>,
    agent: Arc<Agent>,
    is_draining: bool,
}

impl DiskPressureController {
    pub(crate) fn new(monitor: &Monitor) -> Self {
        Self {
            disks: monitor.disks.clone(),
            agent: Arc::clone(&monitor.agent),
            is_draining: false,
        }
    }

    /// Whether another active node has enough disk space to take over.
    fn has_healthy_peer(&self) -> bool {
        let view = &self.agent.context.view;
        let status = view.status();
        status.nodes.iter().any(|(node, info)| {
            *node != view.me()
                && info.mode == NodeMode::Active
                && info
                    .problems
                    .iter()
                    .all(|problem| problem.kind != ProblemKind::Disk)
        })
    }
}

impl LocalController for DiskPressureController {
    const NAME: &str = "disk-pressure";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let Some(disk) = self.disks.borrow().data else {
            return Ok(());
        };

        let watermark = if self.is_draining {
            HIGH_WATERMARK
        } else {
            LOW_WATERMARK
        };
        let should_drain = disk.free() < watermark && self.has_healthy_peer();

        if should_drain != self.is_draining {
            self.is_draining = should_drain;
            if should_drain {
                tracing::warn!(
                    "the disk that holds the data directory is full; moving instances to other nodes"
                );
            } else {
                tracing::info!(
                    free = disk.free(),
                    "ending the drain: the disk has space, or no other node has any"
                );
            }
            self.agent.send(Message::DiskPressure(should_drain)).await;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        if self.disks.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
