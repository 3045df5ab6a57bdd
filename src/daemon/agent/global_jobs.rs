//! Runs each global job once per definition on this node, retrying failures. Results are persisted
//! in the data directory, so a daemon restart does not rerun them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Services;
use super::task::{InfoChange, Message};
use crate::base::atomic_file::{self, Durability};
use crate::base::disk::on_disk;
use crate::base::id::ComponentName;
use crate::base::time::{Backoff, Mono};
use crate::model::Component;
use crate::node::status::GlobalJobRun;
use crate::placement::scheduler::needs;

/// Poll interval for due jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Backoff after failed runs.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

/// Runs until `stop` is cancelled. `file` persists run results across restarts.
pub(crate) async fn run(services: Arc<Services>, file: PathBuf, stop: CancellationToken) {
    let work = async {
        let path = file.clone();
        let read = on_disk(move || serde_json::from_slice(&std::fs::read(path).ok()?).ok());
        let mut ran: BTreeMap<ComponentName, GlobalJobRun> =
            read.await.flatten().unwrap_or_default();
        let (mut published, mut failures) = (BTreeMap::new(), BTreeMap::<_, (u32, Mono)>::new());
        loop {
            if ran != published {
                services.publish_runs(&ran, file.clone()).await;
                published.clone_from(&ran);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let jobs = services.global_jobs();
            ran.retain(|name, _| jobs.iter().any(|(job, _)| job.name == *name));
            failures.retain(|name, _| ran.get(name).is_some_and(|run| run.problem.is_some()));
            let now = services.clock.mono();
            let is_due = |(job, version): &(Arc<Component>, String)| {
                let last = ran.get(&job.name).filter(|last| last.version == *version);
                let may_repeat = failures.get(&job.name).is_none_or(|(_, at)| *at <= now);
                last.is_none_or(|last| last.problem.is_some() && may_repeat)
                    && services.may_run(job)
            };
            let Some((job, version)) = jobs.into_iter().find(is_due) else {
                continue;
            };
            let delivery = format!("global/{}/{version}", services.me.node);
            let problem = services
                .event_sender
                .run_job(&job.name, delivery, true)
                .await
                .err();
            let (count, at) = failures.entry(job.name.clone()).or_default();
            *count += 1;
            *at = (services.clock.mono()).after(RETRY.pause(*count, services.admission.random()));
            ran.insert(job.name.clone(), GlobalJobRun { version, problem });
        }
    };
    stop.run_until_cancelled(work).await;
}

impl Services {
    /// Returns all global jobs with their fingerprints.
    fn global_jobs(&self) -> Vec<(Arc<Component>, String)> {
        let definitions = self.catalog.read();
        let jobs = definitions.global_jobs().map(|job| &job.value);
        let jobs = jobs.map(|job| (Arc::clone(job), definitions.fingerprint(job)));
        jobs.collect()
    }

    fn may_run(&self, job: &Component) -> bool {
        let is_current = self.view.current_since(self.clock.now()).is_some();
        let refusal = self
            .view
            .placement()
            .ineligibility_reason(self.me.node, &needs(job));
        is_current && refusal.is_none() && !job.overrides.is_stopped
    }

    /// Persists the run results and publishes them to peers.
    async fn publish_runs(&self, ran: &BTreeMap<ComponentName, GlobalJobRun>, file: PathBuf) {
        let bytes = serde_json::to_vec(ran).unwrap_or_default();
        let written = on_disk(move || atomic_file::write(&file, &bytes, Durability::Synced));
        if let Some(Err(error)) = written.await {
            tracing::warn!(%error, "global jobs will run again after a restart of this daemon");
        }
        let ran = ran.clone();
        let change = InfoChange(Box::new(move |info| info.ran = ran));
        // The channel is only closed when the daemon stops.
        let _ = self.messages.send(Message::UpdateInfo(change)).await;
    }
}
