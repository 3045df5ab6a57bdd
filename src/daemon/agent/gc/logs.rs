//! Enforces log retention, and recreates the ballast file that reserves disk space if it was
//! released.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Mono;
use maelstrom_io::disk::on_disk;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::units::round_bytes;
use maelstrom_runtime::ballast::BallastFile;
use maelstrom_runtime::logs::PruneSummary;

use crate::agent::Agent;
use crate::config::Config;
use crate::context::controller::{BoxError, LocalController};

/// Poll interval for free disk space. Only a log flood could fill the last gigabyte between two
/// polls.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Sweep interval without disk pressure. A sweep visits every file: 400,000 for a thousand full
/// logs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Minimum interval between events about a full disk.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) struct LogController {
    agent: Arc<Agent>,
    reserve: BallastFile,
    swept_at: Option<Mono>,
    reported_at: Option<Mono>,
}

impl LogController {
    pub(crate) fn new(agent: &Arc<Agent>, config: &Config) -> Self {
        Self {
            agent: Arc::clone(agent),
            reserve: BallastFile::new(&config.data_dir),
            swept_at: None,
            reported_at: None,
        }
    }

    fn report_pruned(&self, pruned: PruneSummary, has_free_space: bool) {
        let reason = if has_free_space {
            "logs exceed 10% of disk capacity"
        } else {
            "the disk is nearly full"
        };
        let text = format!(
            "{reason}, so {} of old logs were deleted to free disk space; this node may be missing logs from before {}",
            round_bytes(pruned.bytes),
            pruned.complete_since
        );
        tracing::info!("{text}");
        self.agent.context.note_node_event(EventKind::Pruned, &text);
    }
}

impl LocalController for LogController {
    const NAME: &str = "logs";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let logs = Arc::clone(&self.agent.logs);
        let disk_space = on_disk(move || logs.disk_space()).await.flatten();

        let now = self.agent.context.clock.mono();
        let period = self.agent.logs.retention().period().min(SWEEP_INTERVAL);
        let passed = self.swept_at.map(|at| now.since(at));
        let has_free_space = disk_space.is_none_or(|disk_space| disk_space.shortfall() == 0);
        if has_free_space && passed.is_some_and(|passed| passed < period) {
            return Ok(());
        }

        self.swept_at = Some(now);
        let known = self.agent.context.catalog.read().names().cloned().collect();
        let reserve = self.reserve.clone();
        let logs = Arc::clone(&self.agent.logs);
        let passed = passed.unwrap_or_default();
        let sweep = move || {
            let pruned = logs.sweep(passed, logs.disk_space(), &known);
            reserve.take();
            pruned
        };

        if let Some(pruned) = on_disk(sweep).await.transpose()?.flatten()
            && self
                .reported_at
                .is_none_or(|at| now.since(at) >= REPORT_INTERVAL)
        {
            self.reported_at = Some(now);
            self.report_pruned(pruned, has_free_space);
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.agent.logs.retention().period().min(POLL_INTERVAL)).await;
    }
}
