//! Finds events that are under way although their sender is gone. The instance of a job outlives the
//! daemon, so whoever has to send its event again first looks whether it runs, and waits for its
//! result.
//!
//! Knows nothing of nodes; [`Deliveries`] does.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::id::ComponentName;
use crate::base::time::Mono;
use crate::model::failure::Failure;
use crate::source::event_sender::Answer;

/// How long to look for a job while a node is away that may have it. After the same time
/// (`NODE_AWAY` in `src/supervisor/job.rs`) a job for whose result nobody asks is told to end, so the
/// search must not be shorter.
pub const SEARCH: Duration = Duration::from_secs(16);

/// The pause before the next question. A job for which this matters runs longer than a daemon needs
/// for its restart.
const PAUSE: Duration = Duration::from_millis(500);

/// Where an event is.
#[derive(Debug, Clone)]
pub enum Found {
    Running,
    /// An operator has ended its job, which may still run for a moment.
    Stopped,
    Ended(Box<Answer>),
    /// No instance has it.
    Nowhere,
    /// No instance that answered has it. A node that does not answer may have it, and may be back soon.
    Unclear,
}

/// Asks all instances of the cluster for events; implemented by the daemon.
pub trait Deliveries: fmt::Debug + Send + Sync + 'static {
    fn find<'a>(&'a self, component: &'a ComponentName, id: &'a str) -> BoxFuture<'a, Found>;

    /// Tells the job that has an event to end.
    fn end<'a>(&'a self, component: &'a ComponentName, id: &'a str) -> BoxFuture<'a, ()>;
}

/// Waits for the result of an event that an instance may have. `None` if none has it.
///
/// # Errors
/// [`Failure::Ended`] if an operator has ended the job.
pub(super) async fn result(
    deliveries: &dyn Deliveries,
    component: &ComponentName,
    id: &str,
    now: impl Fn() -> Mono,
) -> Result<Option<Answer>, Failure> {
    let (mut seen, mut is_told, mut is_stopped) = (now(), false, false);
    loop {
        match deliveries.find(component, id).await {
            Found::Ended(answer) => return Ok(Some(*answer)),
            Found::Stopped => is_stopped = true,
            Found::Nowhere | Found::Unclear if is_stopped => {
                return Err(Failure::Ended(component.clone()));
            }
            Found::Nowhere => return Ok(None),
            // A question may take some seconds as well, if a node does not answer.
            Found::Unclear if now().since(seen) >= SEARCH => return Ok(None),
            Found::Unclear => {}
            Found::Running => {
                seen = now();
                if !std::mem::replace(&mut is_told, true) {
                    tracing::info!(%component, id, "a job goes on, and its result is awaited here");
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use super::*;

    /// What is found, one question after the other.
    #[derive(Debug)]
    struct Story(Mutex<Vec<Found>>);

    impl Deliveries for Story {
        fn find<'a>(&'a self, _: &'a ComponentName, _: &'a str) -> BoxFuture<'a, Found> {
            let next = self.0.lock().pop();
            Box::pin(async move { next.unwrap_or(Found::Nowhere) })
        }

        fn end<'a>(&'a self, _: &'a ComponentName, _: &'a str) -> BoxFuture<'a, ()> {
            Box::pin(async {})
        }
    }

    #[tokio::test]
    async fn a_job_that_an_operator_ended_is_not_taken_for_lost_when_it_is_gone() {
        let name: ComponentName = "nightly".parse().expect("a name");
        let stopped = Story(Mutex::new(vec![Found::Stopped]));
        let ended = result(&stopped, &name, "x", || Mono(0)).await;
        assert!(matches!(ended, Err(Failure::Ended(_))), "{ended:?}");
        let lost = result(&Story(Mutex::default()), &name, "x", || Mono(0)).await;
        assert!(matches!(lost, Ok(None)), "{lost:?}");
    }
}
