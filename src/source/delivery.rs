//! Recovers in-flight events whose sender is gone. Jobs outlive the daemon, so before redelivering,
//! the sender checks for a running job and awaits its result.
//!
//! Cluster lookups go through [`DeliveryLookup`].

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_model::failure::Failure;

use crate::event_sender::EventResponse;

/// How long to keep searching for a job while a node that may run it is unreachable. Must be at
/// least `ORPHAN_TIMEOUT` (`src/supervisor/job.rs`), after which an orphaned job is terminated.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(16);

/// Interval for polling a delivery's status. Can be coarse, since recovered jobs run longer than a
/// daemon restart.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Status of a delivery across the cluster.
#[derive(Debug, Clone)]
pub enum DeliveryStatus {
    Running,
    /// An operator stopped the job, which may still be terminating.
    Stopped,
    Ended(Box<EventResponse>),
    /// No instance holds the event.
    NotFound,
    /// The delivery was not found, but a temporarily unreachable node may be handling it.
    Unknown,
}

/// Cluster-wide delivery lookup; implemented by the daemon.
pub trait DeliveryLookup: fmt::Debug + Send + Sync + 'static {
    fn find<'a>(
        &'a self,
        component: &'a ComponentName,
        id: &'a str,
    ) -> BoxFuture<'a, DeliveryStatus>;

    /// Terminates the job handling a delivery.
    fn end<'a>(&'a self, component: &'a ComponentName, id: &'a str) -> BoxFuture<'a, ()>;
}

/// Waits for the result of an event that may have been delivered. `None` if no instance holds it.
///
/// # Errors
/// [`Failure::Ended`] if an operator terminated the job.
pub(super) async fn result(
    deliveries: &dyn DeliveryLookup,
    component: &ComponentName,
    id: &str,
    now: impl Fn() -> Mono,
) -> Result<Option<EventResponse>, Failure> {
    let mut last_seen = now();
    let mut has_logged = false;
    let mut is_stopped = false;
    loop {
        match deliveries.find(component, id).await {
            DeliveryStatus::Ended(answer) => return Ok(Some(*answer)),
            DeliveryStatus::Stopped => is_stopped = true,
            DeliveryStatus::NotFound | DeliveryStatus::Unknown if is_stopped => {
                return Err(Failure::Ended(component.clone()));
            }
            DeliveryStatus::NotFound => return Ok(None),
            // Limit the search by elapsed time instead of by attempts, since a query to an
            // unresponsive node takes seconds.
            DeliveryStatus::Unknown if now().since(last_seen) >= SEARCH_TIMEOUT => return Ok(None),
            DeliveryStatus::Unknown => {}
            DeliveryStatus::Running => {
                last_seen = now();
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::info!(%component, id, "a job is still running; waiting for its result");
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use super::*;

    /// Stub that returns scripted lookup results.
    #[derive(Debug)]
    struct ScriptedLookup(Mutex<Vec<DeliveryStatus>>);

    impl DeliveryLookup for ScriptedLookup {
        fn find<'a>(&'a self, _: &'a ComponentName, _: &'a str) -> BoxFuture<'a, DeliveryStatus> {
            let next = self.0.lock().pop();
            Box::pin(async move { next.unwrap_or(DeliveryStatus::NotFound) })
        }

        fn end<'a>(&'a self, _: &'a ComponentName, _: &'a str) -> BoxFuture<'a, ()> {
            Box::pin(async {})
        }
    }

    #[tokio::test]
    async fn operator_stopped_job_is_not_reported_lost() {
        let name: ComponentName = "nightly".parse().expect("a name");
        let stopped = ScriptedLookup(Mutex::new(vec![DeliveryStatus::Stopped]));
        let ended = result(&stopped, &name, "x", || Mono(0)).await;
        assert!(matches!(ended, Err(Failure::Ended(_))), "{ended:?}");
        let lost = result(&ScriptedLookup(Mutex::default()), &name, "x", || Mono(0)).await;
        assert!(matches!(lost, Ok(None)), "{lost:?}");
    }
}
