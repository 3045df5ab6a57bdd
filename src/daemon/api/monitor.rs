//! Monitoring: collects the numbers of this node each second, and finds the problems of the cluster.
//!
//! Each node keeps only what it has measured. Whoever shows the cluster asks all nodes for a [`Sample`] or for
//! their history.

mod files;
pub(super) mod history;
pub(super) mod live;
mod local;
pub(super) mod overview;
mod problems;
pub(super) mod prometheus;
mod summaries;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ApiContext;
use super::nodes::load;
use crate::admin::api::{QueueSummary, Usage};
use crate::base::disk::on_disk;
use crate::base::id::{ComponentName, NodeId};
use crate::base::telemetry;
use crate::daemon::agent::memory::memory;
use crate::daemon::agent::task::Status;
use crate::daemon::rpc::request::PeerRequest;
use crate::observe::metrics::blocks::Block;
use crate::observe::metrics::{Recorder, Span, Sums};
use files::Files;
use local::LocalProblems;
use summaries::Summaries;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How often the disk is measured, and the problems are saved if they have changed.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// So many minutes wait for a disk that hangs. Later ones are dropped.
const MINUTES_WAITING: usize = 16;

#[derive(Debug)]
pub(super) struct Monitor {
    recorder: Mutex<Recorder>,
    summaries: Mutex<Summaries>,
    local: Mutex<LocalProblems>,
    /// The file system of the data directory, as it was last measured.
    disk: Mutex<Option<Usage>>,
    files: Arc<Files>,
    minutes: mpsc::Sender<Block>,
    cores: u32,
}

/// The state of one node at one moment.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Sample {
    version: String,
    load: Option<f64>,
    cores: u32,
    memory: Option<Usage>,
    disk: Option<Usage>,
    recent: Vec<(ComponentName, Sums)>,
    /// By the id of each instance: its memory in bytes, and the share of its permits that is in use.
    instances: BTreeMap<String, (u64, f64)>,
    queues: Vec<(String, QueueSummary)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Monitor {
    /// Returns also the minutes that have ended, for [`start`].
    pub(super) fn new(data_dir: &Path) -> (Self, mpsc::Receiver<Block>) {
        let (minutes, ended) = mpsc::channel(MINUTES_WAITING);
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        let monitor = Self {
            recorder: Mutex::default(),
            summaries: Mutex::default(),
            local: Mutex::default(),
            disk: Mutex::default(),
            files: Arc::new(Files::new(data_dir.join("metrics"))),
            minutes,
            cores,
        };
        (monitor, ended)
    }

    pub(super) fn disk(&self) -> Option<Usage> {
        *lock(&self.disk)
    }
}

/// Measures until `stop`. The disk has a task of its own, because it may hang.
pub(super) fn start(
    context: &Arc<ApiContext>,
    minutes: mpsc::Receiver<Block>,
    stop: &CancellationToken,
) {
    telemetry::spawn_critical("metrics on disk", store(Arc::clone(context), minutes));
    telemetry::spawn_critical(
        "clock check",
        local::check_clock(Arc::clone(context), stop.clone()),
    );
    let (context, stop) = (Arc::clone(context), stop.clone());
    telemetry::spawn_critical("metrics", async move {
        while stop
            .run_until_cancelled(tokio::time::sleep(SAMPLE_INTERVAL))
            .await
            .is_some()
        {
            context.measure().await;
            context.update_problems();
        }
        context.record(&[]);
        let last = lock(&context.monitor.recorder).take_minute();
        let _ = context.monitor.minutes.try_send(last);
    });
}

async fn store(context: Arc<ApiContext>, mut minutes: mpsc::Receiver<Block>) {
    let files = || Arc::clone(&context.monitor.files);
    let reader = files();
    let saved = on_disk(move || reader.problems()).await.unwrap_or_default();
    context.restore_problems(saved);
    let mut news = context.problems.subscribe();
    let mut tick = tokio::time::interval(DISK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let files = files();
        let stored = tokio::select! {
            Some(minute) = minutes.recv() => on_disk(move || files.append(&minute)).await,
            _ = tick.tick() => {
                let is_new = news.has_changed().unwrap_or(false);
                let problems = is_new.then(|| Arc::clone(&news.borrow_and_update()));
                let work = move || (files.usage(), problems.map_or(Ok(()), |all| files.save_problems(&all)));
                let (usage, saved) = on_disk(work).await.unzip();
                *lock(&context.monitor.disk) = usage.flatten();
                saved
            }
        };
        if let Some(Err(error)) = stored {
            tracing::info!(%error, "cannot store the numbers of components; counting goes on");
        }
    }
}

impl ApiContext {
    /// Empties all meters into the recorder, and tells the other nodes of the problems that show here.
    async fn measure(&self) -> Vec<Status> {
        let statuses = self.statuses(None).await.unwrap_or_default();
        self.record(&statuses);
        self.report_local_problems();
        statuses
    }

    fn record(&self, statuses: &[Status]) {
        let mut samples: BTreeMap<(ComponentName, String), Sums> = BTreeMap::new();
        self.catalog.endpoint_sets.for_each(|endpoints| {
            endpoints.take_sums(|fingerprint, sums| {
                if !sums.is_empty() {
                    samples.insert((endpoints.component.clone(), fingerprint.to_owned()), sums);
                }
            });
        });
        for status in statuses {
            let key = |fingerprint: &str| (status.component.clone(), fingerprint.to_owned());
            for instance in &status.instances {
                let levels = &mut samples.entry(key(&instance.fingerprint)).or_default().peak;
                levels.instances += 1;
                levels.in_flight += u64::from(instance.in_flight);
                levels.memory += instance.memory;
            }
            if status.waiting > 0 {
                samples.entry(key("")).or_default().peak.waiting = status.waiting.into();
            }
        }
        let mut by_revision: BTreeMap<(ComponentName, u32), Sums> = BTreeMap::new();
        let mut summaries = lock(&self.monitor.summaries);
        let definitions = self.catalog.read();
        for ((name, fingerprint), sums) in samples {
            let revisions = summaries.revisions(&definitions, &name);
            let number = revisions.map_or(0, |known| known.number_of(&fingerprint));
            by_revision.entry((name, number)).or_default().add(&sums);
        }
        summaries.forget_removed(&definitions);
        let mut recorder = lock(&self.monitor.recorder);
        if let Some(minute) = recorder.record(by_revision, self.clock.now()) {
            let _ = self.monitor.minutes.try_send(minute);
        }
        recorder.retain(|name| definitions.versions(name).is_some());
    }

    /// The state of this node now.
    pub(super) async fn sample(&self, span: Span) -> Sample {
        if span == Span::TenSeconds {
            self.queue_statuses.ask_for_backlogs();
        }
        let statuses = self.measure().await;
        let instances = statuses
            .iter()
            .flat_map(|status| &status.instances)
            .map(|one| {
                let busy =
                    f64::from(one.in_flight) / f64::from(one.permits.max(one.in_flight).max(1));
                (one.id.to_string(), (one.memory, busy))
            });
        let recent = lock(&self.monitor.recorder).recent(span);
        Sample {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            load: load(),
            cores: self.monitor.cores,
            memory: memory(0).map(|memory| Usage {
                used: memory.total.saturating_sub(memory.available),
                total: memory.total,
            }),
            disk: self.monitor.disk(),
            recent,
            instances: instances.collect(),
            queues: self.own_queues(),
        }
    }

    /// The queues that this node reads, by their names. A queue may have several pollers here.
    fn own_queues(&self) -> Vec<(String, QueueSummary)> {
        let definitions = self.catalog.read();
        let queues = self
            .queue_statuses
            .all()
            .into_iter()
            .filter_map(|(source, status)| {
                let summary = QueueSummary {
                    component: definitions
                        .sources
                        .get(&source)?
                        .value
                        .component
                        .to_string(),
                    source: source.to_string(),
                    waiting: status.backlog.unwrap_or_default(),
                    in_flight: status.in_flight,
                    oldest_ms: status.oldest_ms.unwrap_or_default(),
                    done: status.counters.deleted,
                    dead: status.counters.buried + status.counters.exhausted,
                    problem: status.problem,
                };
                Some((status.queue, summary))
            });
        queues.collect()
    }

    /// Asks all other live nodes. A node that does not answer is left out.
    async fn ask_all<T: DeserializeOwned>(&self, request: &PeerRequest) -> BTreeMap<NodeId, T> {
        let members = self.cluster.members.load_full();
        let live = members.all.iter().filter(|member| member.state.is_live());
        let answers = live.map(|member| async {
            let answer = self.ask_node(member.peer.node, request).await?;
            Some((member.peer.node, serde_json::from_slice(&answer).ok()?))
        });
        futures_util::future::join_all(answers)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// The samples of all nodes that answer.
    async fn samples(&self, span: Span) -> BTreeMap<NodeId, Sample> {
        let request = PeerRequest::Sample(span);
        let (own, mut all) = tokio::join!(self.sample(span), self.ask_all(&request));
        all.insert(self.node, own);
        all
    }

    /// The names of the nodes of the cluster that are not among those that answered.
    fn missing<T>(&self, answers: &BTreeMap<NodeId, T>) -> Vec<String> {
        let members = self.cluster.members.load();
        let missing = members
            .known
            .others
            .iter()
            .filter(|node| !answers.contains_key(node));
        missing.map(|node| self.cluster.name(*node)).collect()
    }
}
