//! Exports this node's metrics in the Prometheus text format, for `--metrics`.
//!
//! Label values are operator-chosen names or constants, never client input, so they need no
//! escaping. Format: <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use http::header::CONTENT_TYPE;
use maelstrom_base::id::ComponentName;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::ProblemKind;
use maelstrom_observe::metrics::{Gauges, MetricCounters, StatusClass};
use strum::VariantArray as _;

use super::Monitor;
use crate::volumes::status;

/// Histogram bucket bounds in microseconds. Each aligns with a bound of the internal histogram.
const BUCKET_BOUNDS: [u64; 15] = [
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    100_000_000,
];

/// The label of a component, its counters and its current gauges.
type Totals = (String, MetricCounters, Gauges);

/// The output buffer and the name of the current metric.
#[derive(Default)]
struct TextEncoder(String, &'static str);

impl TextEncoder {
    /// Starts a metric family, inferring its type from the name suffix.
    fn metric(&mut self, name: &'static str, help: &str) -> &mut Self {
        let kind = match name {
            _ if name.ends_with("_total") => "counter",
            _ if name.ends_with("_duration_seconds") => "histogram",
            _ => "gauge",
        };
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        self.1 = name;
        self
    }

    /// Adds a sample. `rest` is what follows the name: a suffix, and labels.
    fn sample(&mut self, rest: impl Display, value: impl Display) {
        let _ = writeln!(self.0, "{}{rest} {value}", self.1);
    }
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

impl Monitor {
    /// Takes a fresh sample and renders all metrics.
    async fn render_prometheus(&self) -> String {
        self.measure().await;
        let mut text = TextEncoder::default();
        self.write_components(&mut text);
        self.write_cluster(&mut text);
        self.write_volumes(&mut text);
        self.write_queues(&mut text);
        self.write_node(&mut text);
        text.0
    }

    /// Writes per-component metrics accumulated since this node started.
    fn write_components(&self, text: &mut TextEncoder) {
        let own = |(name, counters, gauges): (&ComponentName, &MetricCounters, Gauges)| {
            (format!("component=\"{name}\""), counters.clone(), gauges)
        };
        let all: Vec<Totals> = self.recorder.lock().totals().map(own).collect();

        write_requests(text, &all);
        write_cold_start_phases(text, &all);
        write_single_values(text, &all);
    }

    /// Writes the cluster-wide metrics, which every node exports.
    fn write_cluster(&self, text: &mut TextEncoder) {
        text.metric(
            "maelstrom_problems",
            "Number of unresolved problems that no volume move explains, such as crashing components or unreachable nodes, by `kind` (cluster-wide).",
        );
        let problems = Arc::clone(&self.problems.borrow());
        for &kind in ProblemKind::VARIANTS {
            let open = problems.iter().filter(|problem| {
                problem.kind == kind && problem.until.is_none() && !problem.planned
            });
            text.sample(format_args!("{{kind=\"{kind}\"}}"), open.count());
        }

        let members = self.context.cluster.members.load();
        let alive = members
            .all
            .iter()
            .filter(|member| member.state.is_live())
            .count();
        text.metric(
            "maelstrom_nodes",
            "Number of nodes, by `state` (cluster-wide).",
        );
        text.sample("{state=\"alive\"}", alive + 1);
        text.sample(
            "{state=\"down\"}",
            members.known.others.len().saturating_sub(alive),
        );

        let names: Vec<ComponentName> = self
            .recorder
            .lock()
            .totals()
            .map(|(name, ..)| name.clone())
            .collect();
        let mut summaries = self.summaries.lock();
        let definitions = self.context.catalog.read();
        text.metric(
            "maelstrom_revision",
            "Increases with each rollout, by `component` (cluster-wide).",
        );
        for name in names {
            if let Some(revisions) = summaries.revisions(&definitions, &name) {
                text.sample(
                    format_args!("{{component=\"{name}\"}}"),
                    revisions.number_of(&revisions.current),
                );
            }
        }

        text.metric(
            "maelstrom_schedule_last_success_timestamp_seconds",
            "Scheduled time of the last successful run, by `source` (cluster-wide).",
        );
        for (name, schedule) in summaries.schedules(&definitions, Clock::wall()) {
            if let Some(last) = schedule.summary.last_ok {
                text.sample(format_args!("{{source=\"{name}\"}}"), last / 1000);
            }
        }
    }

    fn write_volumes(&self, text: &mut TextEncoder) {
        let volumes = status::statuses(&self.context);
        let now = Clock::wall();

        text.metric(
            "maelstrom_volume_size_bytes",
            "Disk usage at the last snapshot attempt, by `volume` (cluster-wide).",
        );
        for volume in &volumes {
            if let Some(bytes) = volume.bytes {
                text.sample(format_args!("{{volume={:?}}}", volume.name), bytes);
            }
        }

        text.metric(
            "maelstrom_volume_snapshot_age_seconds",
            "Time since the volume's data was last fully captured in a snapshot (+Inf if never), by `volume` (cluster-wide).",
        );
        for volume in &volumes {
            let age = volume
                .snapshot_age(now)
                .map(|age| age.as_secs().to_string());
            text.sample(
                format_args!("{{volume={:?}}}", volume.name),
                age.as_deref().unwrap_or("+Inf"),
            );
        }
    }

    /// Writes queue metrics per event source to bound cardinality, since a prefix source may have
    /// any number of queues.
    fn write_queues(&self, text: &mut TextEncoder) {
        let mut sources: BTreeMap<String, [u64; 2]> = BTreeMap::new();
        for ((source, _), queue) in self.merged_queues() {
            let [waiting, dead] = sources.entry(source).or_default();
            *waiting += queue.waiting;
            *dead += queue.dead;
        }

        let metrics = [
            (
                "maelstrom_queue_messages",
                "Messages waiting in the queues that this node consumes, by `source`.",
            ),
            (
                "maelstrom_queue_dead_letters_total",
                "Messages that failed permanently, by `source`.",
            ),
        ];
        for (index, (name, help)) in metrics.into_iter().enumerate() {
            text.metric(name, help);
            for (source, values) in &sources {
                text.sample(format_args!("{{source=\"{source}\"}}"), values[index]);
            }
        }
    }

    fn write_node(&self, text: &mut TextEncoder) {
        let labels = format!(
            "{{node=\"{}\",version=\"{}\"}}",
            self.context.name,
            env!("CARGO_PKG_VERSION")
        );
        text.metric(
            "maelstrom_build_info",
            "Build information in the `node` and `version` labels, with a constant value of 1.",
        )
        .sample(labels, 1);

        if let Some(disk) = self.disks().data {
            text.metric(
                "maelstrom_disk_used_bytes",
                "Used space on the filesystem that holds the data directory.",
            )
            .sample("", disk.used);
            text.metric(
                "maelstrom_disk_size_bytes",
                "Size of the filesystem that holds the data directory.",
            )
            .sample("", disk.total);
        }

        text.metric(
            "process_start_time_seconds",
            "Start time of the daemon as a Unix timestamp.",
        )
        .sample("", self.started.0 / 1000);

        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let used = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
        text.metric("process_cpu_seconds_total", "CPU time used by the daemon.")
            .sample("", used);

        let status = procfs::process::Process::myself().and_then(|own| own.status());
        if let Some(kibibytes) = status.ok().and_then(|status| status.vmrss) {
            text.metric(
                "process_resident_memory_bytes",
                "Resident memory of the daemon.",
            )
            .sample("", kibibytes * 1024);
        }
    }
}

fn write_requests(text: &mut TextEncoder, all: &[Totals]) {
    text.metric(
            "maelstrom_http_requests_total",
            "Requests, scheduled runs and queue deliveries, by `component` and `code` (2xx to 5xx, or none).",
        );
    for (label, counters, _) in all {
        for (code, count) in StatusClass::NAMES.iter().zip(counters.classes) {
            text.sample(format_args!("{{{label},code=\"{code}\"}}"), count);
        }
    }

    text.metric(
        "maelstrom_http_request_duration_seconds",
        "Latency until the response headers arrive, by `component`.",
    );
    for (label, counters, _) in all {
        for limit in BUCKET_BOUNDS {
            let count = counters.times.count_up_to(Duration::from_micros(limit));
            // Format whole-number bucket bounds as `1.0` instead of `1`, as Prometheus 3
            // normalizes them.
            text.sample(
                format_args!("_bucket{{{label},le=\"{:?}\"}}", seconds(limit)),
                count,
            );
        }
        text.sample(
            format_args!("_bucket{{{label},le=\"+Inf\"}}"),
            counters.times.count(),
        );
        text.sample(format_args!("_sum{{{label}}}"), seconds(counters.micros));
        text.sample(format_args!("_count{{{label}}}"), counters.times.count());
    }
}

fn write_cold_start_phases(text: &mut TextEncoder, all: &[Totals]) {
    text.metric(
        "maelstrom_cold_start_seconds_total",
        "Time spent in cold starts, by `component` and `phase` (pull, start or ready).",
    );
    for (label, counters, _) in all {
        for (phase, micros) in ["pull", "start", "ready"].iter().zip(counters.cold_micros) {
            text.sample(
                format_args!("{{{label},phase=\"{phase}\"}}"),
                seconds(micros),
            );
        }
    }
}

/// Writes the metrics that have one sample per component.
fn write_single_values(text: &mut TextEncoder, all: &[Totals]) {
    type Value = fn(&MetricCounters, Gauges) -> f64;
    let plain: [(&str, &str, Value); 7] = [
        (
            "maelstrom_cold_starts_total",
            "Number of cold starts (instances started while requests were waiting), by `component`.",
            |counters, _| counters.cold_starts as f64,
        ),
        (
            "maelstrom_cpu_seconds_total",
            "CPU time used by instances, by `component`.",
            |counters, _| seconds(counters.processor_micros),
        ),
        (
            "maelstrom_memory_bytes",
            "Memory used by instances, by `component`.",
            |_, now| now.memory as f64,
        ),
        (
            "maelstrom_instances",
            "Number of instances in any state, by `component`.",
            |_, now| now.instances as f64,
        ),
        (
            "maelstrom_http_requests_in_flight",
            "Requests currently being processed, by `component`.",
            |_, now| now.in_flight as f64,
        ),
        (
            "maelstrom_connections",
            "Open TCP connections and sessions to instances, by `component`.",
            |_, now| now.connections as f64,
        ),
        (
            "maelstrom_requests_waiting",
            "Requests waiting for an instance, by `component`.",
            |_, now| now.waiting as f64,
        ),
    ];

    for (name, help, value) in plain {
        text.metric(name, help);
        for (label, counters, gauges) in all {
            text.sample(format_args!("{{{label}}}"), value(counters, *gauges));
        }
    }
}

/// The scrape endpoint.
pub(crate) fn router(monitor: Arc<Monitor>) -> Router {
    Router::new()
        .route("/metrics", get(scrape))
        .with_state(monitor)
}

async fn scrape(State(monitor): State<Arc<Monitor>>) -> impl IntoResponse {
    let headers = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (headers, monitor.render_prometheus().await)
}
