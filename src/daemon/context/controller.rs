//! Control loops that reconcile observed state with the registry.
//!
//! To add one, implement [`Controller`] or [`LocalController`] in the folder of its feature and
//! register it in `lifecycle/controllers.rs`. The runner provides election, backoff, supervision, a
//! tracing span and the last error in `maelctl node show`. `agent/gc/orphans.rs` is a small
//! node-local example, `volumes/binding.rs` an elected one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use maelstrom_admin::api::{ControllerErrorView, rfc3339};
use maelstrom_base::time::Backoff;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_node::status::NodeInfo;
use maelstrom_placement::controller::{DEFAULT_BACKOFF, Scope, WorkQueue};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::Context;

/// A type-erased controller error. The runner only displays errors, so it needs no concrete type.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A level-triggered control loop. Each pass lists the keys, sequentially reconciles those that are
/// assigned to this node, and waits.
pub(crate) trait Controller: Send + 'static {
    /// Identifies the controller in logs and in `maelctl node show`.
    const NAME: &str;
    const BACKOFF: Backoff = DEFAULT_BACKOFF;

    /// Identifies one resource to reconcile. Leader election and retry backoff apply per key.
    type Key: Ord + Clone + fmt::Display + Send + Sync;
    /// In-memory state per key, dropped when the key disappears or moves to another node.
    type State: Default + Send;

    /// Lists the keys that may need reconciling, including those assigned to other nodes.
    fn keys(&mut self) -> BTreeSet<Self::Key>;

    /// Selects the nodes that reconcile a key.
    fn scope(&self, _key: &Self::Key) -> Scope {
        Scope::Local
    }

    /// Whether a live node may be elected to run this controller.
    fn is_eligible(_node: &NodeInfo) -> bool {
        true
    }

    /// Moves one key towards its desired state. Must be idempotent. An error is retried with backoff.
    fn reconcile(
        &mut self,
        key: &Self::Key,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<(), BoxError>> + Send;

    /// Resolves when the next pass is due; cancelled if a retry is due earlier. Elections are only
    /// evaluated during a pass, so it must resolve periodically while there are non-local keys.
    fn wait(&mut self) -> impl Future<Output = ()> + Send;
}

/// The key type for controllers that reconcile a single resource.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SingletonKey;

impl fmt::Display for SingletonKey {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

/// A [`Controller`] that runs on every node and reconciles a single resource.
pub(crate) trait LocalController: Send + 'static {
    const NAME: &str;

    fn reconcile(&mut self) -> impl Future<Output = Result<(), BoxError>> + Send;

    fn wait(&mut self) -> impl Future<Output = ()> + Send;
}

impl<C: LocalController> Controller for C {
    const NAME: &'static str = <C as LocalController>::NAME;
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        LocalController::reconcile(self).await
    }

    async fn wait(&mut self) {
        LocalController::wait(self).await;
    }
}

/// The last error of each controller.
pub(crate) type ControllerErrors = Mutex<BTreeMap<String, ControllerErrorView>>;

#[derive(Clone)]
pub(crate) struct ControllerRunner {
    pub(crate) context: Arc<Context>,
    pub(crate) errors: Arc<ControllerErrors>,
    pub(crate) stop: CancellationToken,
}

impl ControllerRunner {
    pub(crate) fn spawn<C: Controller>(&self, controller: C) {
        let span = tracing::info_span!("controller", name = C::NAME);
        let run = Box::pin(self.clone().run(controller)).instrument(span);
        telemetry::spawn_critical(C::NAME, self.stop.clone().run_until_cancelled_owned(run));
    }

    async fn run<C: Controller>(self, mut controller: C) {
        let clock = self.context.clock;
        let mut queue = WorkQueue::<C::Key, C::State>::new(C::BACKOFF);
        let mut leaders = BTreeMap::<C::Key, _>::new();
        loop {
            let keys = controller.keys();
            queue.retain(&keys);
            leaders.retain(|key, _| keys.contains(key));
            for key in keys {
                // Reread the clock for each key, because the previous reconciliation may have been
                // slow.
                let now = clock.now();
                let view = self.context.view.election_view(C::is_eligible, now);
                let scope = controller.scope(&key);
                if tracing::enabled!(tracing::Level::DEBUG)
                    && let Scope::Leader(election) = &scope
                    && let Some(leader) = view.leader(election)
                    && leaders.insert(key.clone(), leader) != Some(leader)
                {
                    let leader = self.context.cluster.name(leader);
                    tracing::debug!(%key, leader, "elected a leader");
                }

                let Some(state) = queue.poll(&key, &scope, &view, now.mono) else {
                    continue;
                };

                match controller.reconcile(&key, state).await {
                    Ok(()) => queue.handle_success(&key),
                    Err(error) => {
                        let failures = queue.handle_failure(&key, clock.mono(), fastrand::u64(..));
                        self.report(C::NAME, key.to_string(), error.to_string(), failures);
                    }
                }
            }

            tokio::select! {
                () = controller.wait() => {}
                () = clock.sleep_until(queue.poll_timeout()) => {}
            }
        }
    }

    fn report(&self, controller: &str, key: String, error: String, failures: u32) {
        // Log at exponentially growing intervals, so a persistent failure does not flood the log.
        if failures.is_power_of_two() {
            tracing::warn!(controller, key, error, failures, "reconciliation failed");
        }

        let failed_at = rfc3339(Clock::wall());
        let view = ControllerErrorView {
            key,
            error,
            failures,
            failed_at,
        };
        self.errors.lock().insert(controller.to_owned(), view);
    }
}
