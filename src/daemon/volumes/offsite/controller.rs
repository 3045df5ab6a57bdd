//! Keeps the off-site backup of the cluster state current, and prunes and checks the repository.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::status::{BACKUP_INTERVAL, CHECK_INTERVAL, PRUNE_INTERVAL};
use super::{DAY, Offsite};
use crate::base::clock::Clock;
use crate::base::time::{Backoff, Mono, Wall};
use crate::daemon::agent::Services;
use crate::daemon::context::controller::{BoxError, Controller};
use crate::daemon::volumes::snapshots::operation::Progress;
use crate::node::status::NodeInfo;
use crate::placement::controller::Scope;
use crate::placement::rendezvous::Key;

/// Also the delay until a new volume snapshot becomes recoverable from the repository alone.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How often other changes are backed up. The run history of schedules can change constantly.
const COMPARE_INTERVAL: Duration = Duration::from_secs(600);

const PRUNE_RETRY_DELAY: Duration = Duration::from_secs(3600);

pub(crate) struct OffsiteController(pub(crate) Arc<Services>);

impl Controller for OffsiteController {
    const NAME: &str = "offsite";
    const BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, COMPARE_INTERVAL);
    /// The time of the configuration, so that a new one resets the backoff.
    type Key = Wall;
    /// When the cluster state was last compared with its backup.
    type State = Option<Mono>;

    fn keys(&mut self) -> BTreeSet<Wall> {
        let definitions = self.0.catalog.read();
        BTreeSet::from_iter(definitions.offsite.writable().map(|config| config.since))
    }

    fn scope(&self, _: &Wall) -> Scope {
        Scope::Leader(Key::controller(Self::NAME, ""))
    }

    fn is_eligible(node: &NodeInfo) -> bool {
        node.snapshots.can_store()
    }

    async fn reconcile(&mut self, _: &Wall, compared: &mut Option<Mono>) -> Result<(), BoxError> {
        let offsite = Offsite::open(&self.0).await?;
        let (status, now) = (self.0.catalog.read().offsite.status(), self.0.clock.now());
        let mut is_due = status
            .backup
            .is_due(BACKUP_INTERVAL, Duration::ZERO, now.wall)
            || offsite.have_replicas_changed();
        if compared.is_none_or(|at| now.mono.since(at) >= COMPARE_INTERVAL) {
            is_due = is_due || offsite.has_state_changed().await?;
            *compared = Some(now.mono);
        }
        let mut result = Ok(());
        if is_due {
            result = offsite.back_up_state(&Progress::default()).await;
        }
        // Also after a failed backup, whose cause may be a full repository.
        if status
            .prune
            .is_due(PRUNE_INTERVAL, PRUNE_RETRY_DELAY, Clock::wall())
        {
            result = result.and(offsite.prune().await);
        }
        result?;
        if status.check.is_due(CHECK_INTERVAL, DAY, Clock::wall()) {
            offsite.check().await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
