//! Runs each global job once per definition on this node, retrying failures. Results are persisted
//! in the data directory, so a daemon restart does not rerun them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::{BoxError, Controller};
use crate::base::atomic_file::{self, Durability};
use crate::base::clock::Clock;
use crate::base::disk::on_disk;
use crate::base::id::{ComponentName, NodeId};
use crate::base::time::Backoff;
use crate::daemon::agent::Services;
use crate::daemon::agent::task::{Message, NodeInfoUpdate};
use crate::daemon::config::Config;
use crate::model::Component;
use crate::node::ClusterView;
use crate::node::status::GlobalJobRun;
use crate::placement::scheduler::needs;
use crate::registry::catalog::Catalog;
use crate::source::event_sender::EventSender;

/// Poll interval for due jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

type JobResults = BTreeMap<ComponentName, GlobalJobRun>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub(super) enum JobKey {
    /// Publishes the stored results after a restart, and removes those of deleted jobs.
    #[strum(to_string = "results")]
    Results,
    /// The fingerprint is part of the key, so that a corrected definition runs without backoff.
    #[strum(to_string = "{name}@{version}")]
    Run {
        name: ComponentName,
        version: String,
    },
}

pub(super) struct GlobalJobController {
    node: NodeId,
    clock: Clock,
    catalog: Arc<Catalog>,
    view: Arc<ClusterView>,
    event_sender: EventSender,
    messages: mpsc::Sender<Message>,
    file: PathBuf,
    /// The published results. `None` until they have been loaded from `file`.
    results: Option<JobResults>,
}

impl GlobalJobController {
    pub(super) fn new(services: &Services, config: &Config) -> Self {
        Self {
            node: services.me.node,
            clock: services.clock,
            catalog: Arc::clone(&services.catalog),
            view: Arc::clone(&services.view),
            event_sender: services.event_sender.clone(),
            messages: services.messages.clone(),
            file: config.data_dir.join("global-jobs"),
            results: None,
        }
    }

    /// Returns all global jobs with their fingerprints.
    fn jobs(&self) -> BTreeMap<ComponentName, (Arc<Component>, String)> {
        let definitions = self.catalog.read();
        let jobs = definitions.global_jobs().map(|job| &job.value);
        jobs.map(|job| {
            (
                job.name.clone(),
                (Arc::clone(job), definitions.fingerprint(job)),
            )
        })
        .collect()
    }

    fn may_run(&self, job: &Component) -> bool {
        let placement = self.view.placement();
        self.view.current_since(self.clock.now()).is_some()
            && placement
                .ineligibility_reason(self.node, &needs(job))
                .is_none()
            && !job.overrides.is_stopped
    }

    async fn load(&self) -> JobResults {
        if let Some(results) = &self.results {
            return results.clone();
        }
        let file = self.file.clone();
        let read = on_disk(move || serde_json::from_slice(&std::fs::read(file).ok()?).ok());
        read.await.flatten().unwrap_or_default()
    }

    /// Persists the results and publishes them to peers, if they changed.
    async fn publish(&mut self, results: JobResults) {
        if self.results.replace(results.clone()).unwrap_or_default() == results {
            return;
        }
        let file = self.file.clone();
        let bytes = serde_json::to_vec(&results).unwrap_or_default();
        let written = on_disk(move || atomic_file::write(&file, &bytes, Durability::Synced));
        if let Some(Err(error)) = written.await {
            tracing::warn!(%error, "cannot save global job results; the jobs will run again if the daemon restarts");
        }
        let change = NodeInfoUpdate(Box::new(move |info| info.ran = results));
        // Ignore a send error: the node task's channel closes only on daemon shutdown.
        let _ = self.messages.send(Message::UpdateInfo(change)).await;
    }
}

impl Controller for GlobalJobController {
    const NAME: &str = "global-jobs";
    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));
    type Key = JobKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<JobKey> {
        let jobs = self.jobs().into_iter();
        jobs.map(|(name, (_, version))| JobKey::Run { name, version })
            .chain([JobKey::Results])
            .collect()
    }

    async fn reconcile(&mut self, key: &JobKey, (): &mut ()) -> Result<(), BoxError> {
        let mut results = self.load().await;
        let jobs = self.jobs();
        let JobKey::Run { name, version } = key else {
            if self.results.is_some() {
                results.retain(|name, _| jobs.contains_key(name));
            }
            self.publish(results).await;
            return Ok(());
        };
        let has_succeeded = results
            .get(name)
            .is_some_and(|run| run.version == *version && run.problem.is_none());
        // The definition may have changed while an earlier job of this pass was running.
        let is_runnable = jobs
            .get(name)
            .is_some_and(|(job, current)| current == version && self.may_run(job));
        if has_succeeded || !is_runnable {
            return Ok(());
        }
        let delivery = format!("global/{}/{version}", self.node);
        let result = self.event_sender.run_job(name, delivery, true).await;
        let run = GlobalJobRun {
            version: version.clone(),
            problem: result.as_ref().err().map(ToString::to_string),
        };
        results.insert(name.clone(), run);
        self.publish(results).await;
        Ok(result?)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
