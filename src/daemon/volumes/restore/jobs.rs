//! Runs the jobs that restored data has missed; see [`maelstrom_registry::recovery`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Backoff;
use maelstrom_deploy::CHECK_INTERVAL;
use maelstrom_io::telemetry;
use maelstrom_model::overrides::Rerun;
use maelstrom_placement::controller::Scope;
use maelstrom_placement::rendezvous::Key;
use maelstrom_registry::rows::overrides;
use maelstrom_source::event_sender::JobError;
use tokio_util::task::AbortOnDropHandle;

use crate::agent::Agent;
use crate::context::controller::{BoxError, Controller};

const RETRY: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(300));

pub(crate) struct RerunController(pub(crate) Arc<Agent>);

impl Controller for RerunController {
    const NAME: &str = "restore-jobs";
    type Key = ComponentName;
    /// The run in progress. A long migration must not delay those of other projects.
    type State = Option<AbortOnDropHandle<Result<(), BoxError>>>;

    fn keys(&mut self) -> BTreeSet<ComponentName> {
        let definitions = self.0.context.catalog.read();
        let jobs = definitions.overrides.reruns().map(|(job, _)| job);
        jobs.filter(|job| definitions.may_rerun(job))
            .cloned()
            .collect()
    }

    fn scope(&self, job: &ComponentName) -> Scope {
        Scope::Leader(Key::controller(Self::NAME, job.as_str()))
    }

    async fn reconcile(
        &mut self,
        job: &ComponentName,
        task: &mut Self::State,
    ) -> Result<(), BoxError> {
        if let Some(finished) = task.take_if(|task| task.is_finished()) {
            return finished.await?;
        }

        let rerun = self.0.context.catalog.read().overrides.of(job).rerun;
        if let (None, Some(rerun)) = (&task, rerun) {
            let run = run(Arc::clone(&self.0), job.clone(), rerun);
            *task = Some(AbortOnDropHandle::new(telemetry::spawn("restore job", run)));
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn run(agent: Arc<Agent>, job: ComponentName, rerun: Rerun) -> Result<(), BoxError> {
    // A node that takes over joins the run with this ID.
    let delivery = format!("restore/{:x}-{}/{job}", rerun.requested.0, rerun.failures);
    let result = match agent.event_sender.run_job(&job, delivery, true).await {
        Ok(()) => Ok(()),
        Err(JobError::Failed(cause)) => Err(cause),
        Err(error) => return Err(error.into()),
    };

    let has_failed = result.is_err();
    agent
        .context
        .audited_edit(overrides::end_rerun(job, rerun, result))
        .await?;
    if has_failed {
        tokio::time::sleep(RETRY.pause(rerun.failures.saturating_add(1), fastrand::u64(..))).await;
    }
    Ok(())
}
