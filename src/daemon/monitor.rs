//! Monitoring: samples this node's metrics every second and detects cluster problems.
//!
//! Each node stores only its own metrics. Cluster-wide views query all nodes for a [`NodeSample`] or
//! their history.

pub(crate) mod alerts;
pub(crate) mod cluster_logs;
pub(crate) mod disk_pressure;
mod disks;
pub(crate) mod doctor;
pub(crate) mod files;
mod health;
mod local;
pub(crate) mod logs;
pub(crate) mod nodes;
pub(crate) mod overview;
mod problems;
pub(crate) mod project_status;
pub(crate) mod prometheus;
pub(crate) mod rpc;
mod summaries;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{ByteUsage, ProblemView, QueueSummary};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_io::telemetry;
use maelstrom_observe::metrics::blocks::{MetricsBlock, MetricsRange};
use maelstrom_observe::metrics::{MetricCounters, MetricsWindow, Recorder};
use maelstrom_source::sqs::status::QueueStatuses;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::agent::Agent;
use crate::agent::memory::memory;
use crate::agent::task::ComponentStatus;
use crate::config::Config;
use crate::context::Context;
use crate::network::tcp::BindErrors;
use disks::Disks;
use files::MetricsStore;
use local::LocalProblems;
use summaries::SummaryCache;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for persisting changed problems.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of per-minute blocks buffered while the disk hangs. Further blocks are dropped.
const PENDING_BLOCKS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Monitor {
    context: Arc<Context>,
    agent: Arc<Agent>,
    started: Wall,
    queue_statuses: Arc<QueueStatuses>,
    tcp_problems: Arc<BindErrors>,
    /// The cluster's open and recently resolved problems.
    problems: watch::Sender<Arc<Vec<ProblemView>>>,
    recorder: Mutex<Recorder>,
    summaries: Mutex<SummaryCache>,
    local: Mutex<LocalProblems>,
    faults: Mutex<health::Faults>,
    symptoms: Mutex<problems::Symptoms>,
    disks: watch::Receiver<Disks>,
    files: Arc<MetricsStore>,
    minutes: mpsc::Sender<MetricsBlock>,
    cores: u32,
}

/// One node's metrics at one point in time.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeSample {
    version: String,
    load: Option<f64>,
    cores: u32,
    memory: Option<ByteUsage>,
    disks: Disks,
    recent: Vec<(ComponentName, MetricCounters)>,
    /// Memory in bytes and permit utilization, keyed by instance id.
    instances: BTreeMap<String, (u64, f64)>,
    queues: Vec<(String, QueueSummary)>,
}

impl Monitor {
    /// Starts collecting metrics until `stop` is cancelled. Disk IO runs in a separate task,
    /// because it may hang.
    pub(crate) fn start(
        config: &Config,
        agent: &Arc<Agent>,
        queue_statuses: &Arc<QueueStatuses>,
        tcp_problems: &Arc<BindErrors>,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let (minutes, ended) = mpsc::channel(PENDING_BLOCKS_MAX);
        let monitor = Arc::new(Self {
            context: Arc::clone(&agent.context),
            agent: Arc::clone(agent),
            started: Clock::wall(),
            queue_statuses: Arc::clone(queue_statuses),
            tcp_problems: Arc::clone(tcp_problems),
            problems: watch::Sender::default(),
            recorder: Mutex::default(),
            summaries: Mutex::default(),
            local: Mutex::default(),
            faults: Mutex::default(),
            symptoms: Mutex::default(),
            disks: Disks::watch(&config.data_dir, agent.context.runtime.storage_dirs()),
            files: Arc::new(MetricsStore::new(config.data_dir.join(files::DIRECTORY))),
            minutes,
            cores: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32),
        });

        telemetry::spawn_critical("metrics writer", store(Arc::clone(&monitor), ended));
        let check_clock = local::check_clock(Arc::clone(&monitor), stop.clone());
        telemetry::spawn_critical("clock check", check_clock);
        telemetry::spawn_critical("metrics", collect(Arc::clone(&monitor), stop.clone()));
        monitor
    }

    fn disks(&self) -> Disks {
        *self.disks.borrow()
    }
}

async fn collect(monitor: Arc<Monitor>, stop: CancellationToken) {
    while stop
        .run_until_cancelled(tokio::time::sleep(SAMPLE_INTERVAL))
        .await
        .is_some()
    {
        monitor.observe_outcomes();
        monitor.measure().await;
        monitor.update_faults();
        monitor.update_problems();
    }

    monitor.record(&[]);
    let last = monitor.recorder.lock().take_minute();
    let files = Arc::clone(&monitor.files);
    _ = on_disk(move || files.append(&last)).await;
}

async fn store(monitor: Arc<Monitor>, mut minutes: mpsc::Receiver<MetricsBlock>) {
    let files = || Arc::clone(&monitor.files);
    let reader = files();
    let saved = on_disk(move || reader.problems()).await.unwrap_or_default();
    monitor.restore_problems(saved);

    let mut problem_updates = monitor.problems.subscribe();
    let mut tick = tokio::time::interval(SAVE_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let files = files();
        let stored = tokio::select! {
            Some(minute) = minutes.recv() => on_disk(move || files.append(&minute)).await,
            _ = tick.tick() => {
                if !problem_updates.has_changed().unwrap_or(false) {
                    continue;
                }
                let problems = Arc::clone(&problem_updates.borrow_and_update());
                on_disk(move || files.save_problems(&problems)).await
            }
        };
        if let Some(Err(error)) = stored {
            tracing::info!(%error, "cannot write metrics to disk; collection continues in memory");
        }
    }
}

impl Monitor {
    /// Drains all meters into the recorder and publishes locally detected problems.
    async fn measure(&self) -> Vec<ComponentStatus> {
        let statuses = self.agent.statuses(None).await.unwrap_or_default();
        self.record(&statuses);
        self.report_local_problems();
        statuses
    }

    fn record(&self, statuses: &[ComponentStatus]) {
        let mut samples: BTreeMap<ComponentName, MetricCounters> = BTreeMap::new();
        self.context.catalog.endpoint_sets.for_each(|endpoints| {
            let counters = endpoints.take_counters();
            if !counters.is_empty() {
                samples.insert(endpoints.component.clone(), counters);
            }
        });

        for status in statuses {
            let name = &status.component;
            for instance in &status.instances {
                let gauges = &mut samples.entry(name.clone()).or_default().peak;
                gauges.instances += 1;
                gauges.in_flight += u64::from(instance.in_flight);
                gauges.connections += u64::from(instance.connections);
                gauges.memory += instance.memory;
            }
            if status.waiting > 0 {
                samples.entry(name.clone()).or_default().peak.waiting = status.waiting.into();
            }
        }

        let mut summaries = self.summaries.lock();
        let definitions = self.context.catalog.read();
        summaries.forget_removed(&definitions);
        let mut recorder = self.recorder.lock();
        if let Some(minute) = recorder.record(samples, self.context.clock.now()) {
            let _ = self.minutes.try_send(minute);
        }
        recorder.retain(|name| definitions.versions(name).is_some());
    }

    /// Collects this node's metrics.
    async fn sample(&self, span: MetricsWindow) -> NodeSample {
        if span == MetricsWindow::TenSeconds {
            self.queue_statuses.request_backlog_refresh();
        }
        let statuses = self.measure().await;
        let instances = statuses
            .iter()
            .flat_map(|status| &status.instances)
            .map(|instance| {
                let busy = f64::from(instance.in_flight)
                    / f64::from(instance.permits.max(instance.in_flight).max(1));
                (instance.id.to_string(), (instance.memory, busy))
            });
        let recent = self.recorder.lock().recent(span);

        NodeSample {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            load: load(),
            cores: self.cores,
            memory: memory(0).map(|memory| ByteUsage {
                used: memory.total.saturating_sub(memory.available),
                total: memory.total,
            }),
            disks: self.disks(),
            recent,
            instances: instances.collect(),
            queues: self.own_queues(),
        }
    }

    /// Returns the name and summary of each queue that this node polls. A queue appears once per
    /// local poller.
    fn own_queues(&self) -> Vec<(String, QueueSummary)> {
        let definitions = self.context.catalog.read();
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
                    orphans: status.orphans,
                    done: status.counters.deleted,
                    dead: status.counters.buried + status.counters.exhausted,
                    problem: status.problem,
                };
                Some((status.queue, summary))
            });
        queues.collect()
    }

    /// Combines the pollers of each queue, keyed by source name and queue name.
    fn merged_queues(&self) -> BTreeMap<(String, String), QueueSummary> {
        let mut merged: BTreeMap<_, QueueSummary> = BTreeMap::new();
        for (name, queue) in self.own_queues() {
            let key = (queue.source.clone(), name);
            merged.entry(key).or_default().add(queue);
        }
        merged
    }

    /// Returns this node's metrics history for a time range, omitting empty steps.
    async fn own_history(&self, range: MetricsRange) -> Vec<(Wall, MetricCounters)> {
        let files = Arc::clone(&self.files);
        let requested = range.clone();
        let read = move || files.steps(&requested);
        let mut steps = on_disk(read).await.unwrap_or_default();
        range.add(&mut steps, &self.recorder.lock().minute());
        steps.into_iter().collect()
    }
}

/// The 1-minute load average.
fn load() -> Option<f64> {
    std::fs::read_to_string("/proc/loadavg")
        .ok()?
        .split(' ')
        .next()?
        .parse()
        .ok()
}
