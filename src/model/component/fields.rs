//! The fields of a component: where each stands in the document, what is allowed, and its default,
//! with the reasons. `docs/components.md` repeats the values; a test compares them.
//!
//! The next file to read is `rules.rs`: which values contradict each other.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::json;

use crate::base::id::ComponentName;
use crate::model::component::{
    AccessLog, Affinity, Command, Component, Container, Credentials, EventFormat, Health, Image,
    Kind, LogOptions, PullPolicy, RestartOrder, Rollout, RolloutOrder, Singleton, Stop, User,
    Volume, VolumeKind, Workload, calls, settings, values, volumes,
};
use crate::model::fields::{Choice, Written as _, fields};
use crate::model::{address, source};

/// Port of a container if neither the component nor its image names one: the one that the earlier
/// Maelstrom documented, and the usual one of unprivileged servers.
pub const PORT: u16 = 8080;

/// The variable in which an instance finds its port.
pub const PORT_VARIABLE: &str = "PORT";

/// Timeouts: with less, timers and networks decide the outcome and not the program. No start takes
/// a day.
const TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(24 * 3600);

/// Idle times: with less, an instance would be frozen and thawed between two requests of one page.
/// To keep instances longer than a year, there is `instances.min`.
const IDLE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(365 * 24 * 3600);

const HOUR: Duration = Duration::from_secs(3600);

/// No machine that is sold has more memory, so a larger amount has a wrong unit.
const MEMORY_MAX: u64 = 64 << 40;

/// The usual reserve: the smallest and default size of the earlier Maelstrom and of Lambda.
const MEMORY: u64 = 128 << 20;

/// The most instances: 100 on each of 1,000 nodes, the largest cluster that is simulated.
pub(super) const INSTANCES: u32 = 100_000;

/// Instances of a job that nobody gave an event to are of no further use: another event would start a
/// new one just as fast.
const JOB_IDLE: Duration = Duration::from_secs(10);

/// Asks an instance to stop, unless its image names another signal.
pub const STOP_SIGNAL: &str = "SIGTERM";

/// The longest start of an instance if nobody set it.
pub const START_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a function may take for one event: as long as API Gateway waits. Lambda's own default of 3 s
/// is too short for most functions.
pub(super) const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Times for a request. The longest is that of a job, since an import takes as long as it takes.
pub(in crate::model) const REQUEST_TIMEOUTS: RangeInclusive<Duration> =
    *TIMEOUTS.start()..=Duration::from_secs(365 * 24 * 3600);

fields! { Component(name: ComponentName, workload: Workload, image_volumes: Vec<Volume>)
    [orders, home, moves, is_max_set, is_restart_set] {
    kind: "kind" choice() = Kind::Service,
    handler: "handler" parsed(values::handler),
    event_timeout: "event_timeout" duration(TIMEOUTS) = EVENT_TIMEOUT,
    events: "events" choice() = EventFormat::V2,
    dead_letter: live "dead_letter" parsed(values::component_name),
    port: "port" whole(1..=65_535),
    port_variable: "port_variable" flag() = true,
    expose: live "expose" with(calls::read_ports) = Vec::new(),
    protocol: live "protocol" choice(),
    uses: "uses" with(calls::read_uses) = Vec::new(),
    env: "env" pairs(values::variable, |_| Ok(())) = BTreeMap::new(),
    // Instances depend on the values of their settings; the fingerprint has a mark of these.
    cfg: live "cfg" with(settings::read) = Vec::new(),
    // Docker refuses to start a container with less than 6 MiB.
    memory_limit: "memory.limit" bytes(6 << 20..=MEMORY_MAX),
    memory_reserve: "memory.reserve" bytes(0..=MEMORY_MAX)
        = memory_limit.map_or(MEMORY, |limit| limit.min(MEMORY)),
    cpu: "cpu" parsed(values::cpu)
        => json!(cpu.map(|thousandths| f64::from(thousandths.get()) / 1000.0)),
    volumes: "volumes" with(volumes::read) = Vec::new(),
    network: "network" parsed(volumes::check_name),
    labels: "labels" pairs(values::label, |_| Ok(())) = BTreeMap::new(),

    // 80 is Cloud Run's default. A process with an event loop or a thread pool can handle it, while
    // the earlier Maelstrom's default of 1 started a container for every second request. More than
    // the ephemeral ports of one address pair (about 28,000) gains nothing; the rest is room for
    // instances that hold streams.
    concurrency: live "concurrency.limit" whole(1..=100_000) = usual_concurrency(kind),
    // 70 %, as in Knative: the rest takes the events that arrive during a start.
    concurrency_target: live "concurrency.target" whole(1..=100_000)
        = at_least_one(u32::from(concurrency) * 70 / 100),
    // WebSockets and event streams cost memory and no processor time. The ephemeral ports of one
    // address pair allow 28,000.
    connections: live "concurrency.connections" whole(1..=100_000) = at_least_one(10_000),
    affinity: live "affinity" choice() = Affinity::Auto,
    singleton: live "singleton" choice() = Singleton::No,
    is_global: live "instances.global" flag() = false,
    // None, so that an unused component costs nothing. No event starts a worker.
    min_instances: live "instances.min" whole(0..=INSTANCES)
        = u32::from(kind == Kind::Worker || (is_global && kind != Kind::Job)),
    max_instances: live "instances.max" whole(1..=INSTANCES)
        = at_least_one(if is_global {
            INSTANCES
        } else {
            usual_maximum(kind, singleton, writes_to(&volumes, &image_volumes))
                .max(min_instances)
        }),
    max_per_node: live "instances.per_node" whole(1..=INSTANCES)
        = match fixed_port(&workload, named_port(kind, port, &env), &network) {
            None if !is_global => max_instances,
            None | Some(_) => NonZeroU32::MIN,
        },
    // Only if the component asks for it: servers that watch their own workers (gunicorn, Puma) kill
    // them after a freeze, because they did not respond for so long.
    freeze_after: live "idle.freeze" unless("never", |field, e| field.duration(e, freeze_times(kind)))
        = (kind == Kind::Function).then_some(Duration::ZERO)
        => freeze_after.map_or_else(|| "never".into(), |time| time.written()),
    // The earlier Maelstrom's default. Cloud Run keeps idle instances up to 15 minutes.
    idle_timeout: live "idle.stop" duration(IDLE)
        = if kind == Kind::Job { JOB_IDLE } else { Duration::from_secs(300) },
    // Slow programs (JVM, migrations at start, machine learning) take a minute on a busy machine.
    start_timeout: live "start_timeout" duration(TIMEOUTS) = START_TIMEOUT,
    // It must leave the handler time after a pull and a start, so 60 s would fail the first request
    // to a slow component. Knative, Cloud Run and the earlier Maelstrom use 300 s.
    request_timeout: live "request_timeout" duration(REQUEST_TIMEOUTS)
        = match kind {
            Kind::Service | Kind::Worker => Duration::from_secs(300),
            Kind::Job => *REQUEST_TIMEOUTS.end(),
            // An event may also wait for a start.
            Kind::Function => Duration::from_secs(300).max(event_timeout + Duration::from_secs(60)),
        },
    // A burst of 1,000 clients against a stopped component must be answered in full, and four such
    // bursts fit. A waiting event takes a few KiB, so a full queue takes some tens of MiB, and the
    // longest one 10 GB, more than a node should risk.
    queue_limit: live "queue" whole(0..=1_000_000) = 4_096,
    // This protects the instance; the node has bounds of its own. It is twice Cloud Run's
    // 32 MiB, which covers forms and photographs; for uploads there is `unlimited`. A function holds
    // a whole event in memory and never got more than 6 MiB on AWS.
    max_body: live "max_body" unless("unlimited", |field, e| field.bytes(e, 0..=u64::MAX >> 1))
        = Some(if kind == Kind::Function { 6 << 20 } else { 64 << 20 })
        => max_body.map_or_else(|| "unlimited".into(), |most| most.written()),
    access_log: live "access_log" choice(),
    buffer: live "buffer" switch() = true,
    before: live "before" parsed(values::component_name),
    restart_order: live "restart" choice()
        = usual_order(
            singleton,
            fixed_port(&workload, named_port(kind, port, &env), &network),
            writes_to(&volumes, &image_volumes),
        ),
    constraints: live "constraints" with(values::constraints) = Vec::new(),
    ..log: LogOptions,
    ..stop: Stop,
    ..health: Health,
    ..rollout: Rollout,
}}

fields! { Image(credentials: Option<Credentials>) {
    reference: "image.reference" parsed(values::image) = String::new(),
    pinned: "pinned" parsed(|text| values::digest(text, &reference)) = None
        => json!(pinned.map(|digest| format!("{reference}@{digest}"))),
    command: "command" command_line() = Vec::new(),
    entrypoint: "entrypoint" command_line() = Vec::new(),
    // As in Docker and Compose: the init of an image (s6-overlay) must be process 1 itself.
    init: "init" flag() = false,
    pull: "pull" choice() = PullPolicy::Missing,
    ..container: Container,
}}

fields! { Command {
    argv: "command" command_line() = Vec::new(),
    cwd: "cwd" parsed(volumes::absolute_path),
    user: "user" parsed(|text| text.parse::<User>()),
}}

fields! { LogOptions {
    driver: "log.driver" parsed(values::log_driver),
    options: "log.options" pairs(|key| values::key(key, "an option name"), |_| Ok(()))
        = BTreeMap::new(),
}}

fields! { Stop {
    // The signal that Docker, systemd and Kubernetes send.
    signal: "stop.signal" parsed(values::signal) = STOP_SIGNAL.to_owned(),
    // At most an hour, so that a drain ends.
    grace: "stop.grace" duration(Duration::ZERO..=HOUR),
}}

fields! { Health {
    path: live "health.path" parsed(address::target),
    host: live "health.host" parsed(values::health_host),
    headers: live "health.headers" pairs(values::health_header, source::header_value)
        = BTreeMap::new(),
    command: live "health.command" command_line() = Vec::new(),
    // The default of the earlier Maelstrom and Kubernetes. Ten checks a second already take
    // noticeable processor time of a small instance, and rarer ones than every hour protect no one.
    interval: live "health.interval" duration(Duration::from_millis(100)..=HOUR)
        = Duration::from_secs(10),
    // Kubernetes' 1 s kills instances that are busy or collect garbage.
    timeout: live "health.timeout" duration(*TIMEOUTS.start()..=HOUR) = Duration::from_secs(5),
    // Kubernetes' default. The earlier Maelstrom's default of 1 replaced an instance after a single
    // lost response. With the shortest interval, 1,000 failures still take 100 s.
    failures: live "health.failures" whole(1..=1_000) = at_least_one(3),
}}

fields! { Rollout {
    order: live "rollout.order" choice() = RolloutOrder::SeriesFirst,
    rollback: live "rollout.rollback" flag() = true,
    // Kubernetes' `progressDeadlineSeconds`: enough to pull a large image and to start a slow
    // program several times.
    deadline: live "rollout.deadline" duration(TIMEOUTS) = Duration::from_secs(600),
    // Long enough to judge at one request in ten seconds, and short enough that old code is soon gone.
    trial: live "rollout.trial" duration(Duration::ZERO..=Duration::from_secs(3600)) = Duration::from_secs(120),
}}

impl Choice for Kind {}
impl Choice for EventFormat {}
impl Choice for PullPolicy {}
impl Choice for RestartOrder {}
impl Choice for RolloutOrder {}

impl Choice for Affinity {
    const IMPLICIT: Option<Self> = Some(Self::Auto);
}

impl Choice for AccessLog {}

impl Choice for Singleton {
    const IMPLICIT: Option<Self> = Some(Self::No);
}

/// The idle times after which an instance may be frozen.
fn freeze_times(kind: Kind) -> RangeInclusive<Duration> {
    match kind {
        Kind::Service | Kind::Job | Kind::Worker => IDLE,
        Kind::Function => Duration::ZERO..=*IDLE.end(),
    }
}

/// Converts a number that is not 0.
fn at_least_one(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN)
}

/// Events that an instance handles at once if nobody set a limit.
pub(super) fn usual_concurrency(kind: Kind) -> NonZeroU32 {
    at_least_one(if kind == Kind::Service { 80 } else { 1 })
}

/// With the default concurrency, ten instances handle 800 events at once, and a runaway client
/// cannot fill a cluster of the usual 1-50 machines. Nothing but its minimum asks for a worker.
fn usual_maximum(kind: Kind, singleton: Singleton, writes: bool) -> u32 {
    if singleton != Singleton::No || writes || kind == Kind::Worker {
        1
    } else {
        10
    }
}

/// The new instance first, unless the two would damage the same files or use the same port.
fn usual_order(singleton: Singleton, port: Option<NonZeroU16>, writes: bool) -> RestartOrder {
    if singleton == Singleton::Strict || port.is_some() || writes {
        RestartOrder::StopFirst
    } else {
        RestartOrder::StartFirst
    }
}

/// The port that a definition names: in its field, or else in the variable `PORT`, which servers read.
pub(super) fn named_port(
    kind: Kind,
    port: Option<NonZeroU16>,
    env: &BTreeMap<String, String>,
) -> Option<NonZeroU16> {
    let variable = || env.get(PORT_VARIABLE)?.parse().ok();
    port.or_else(|| variable().filter(|_| kind == Kind::Service))
}

/// The port of the node on which each instance listens, if it is always the same one.
pub(super) fn fixed_port(
    workload: &Workload,
    port: Option<NonZeroU16>,
    network: &Option<String>,
) -> Option<NonZeroU16> {
    match workload {
        Workload::Command(_) => port,
        Workload::Image(_) if network.as_deref() == Some("host") => port.or(NonZeroU16::new(PORT)),
        Workload::Image(_) => None,
    }
}

/// Whether instances write to files that outlive them, which two instances at once could damage.
pub(super) fn writes_to(volumes: &[Volume], image_volumes: &[Volume]) -> bool {
    let is_written = |volume: &Volume| volume.kind != VolumeKind::Tmpfs && !volume.read_only;
    let mut written = volumes.iter().chain(uncovered(volumes, image_volumes));
    written.any(is_written)
}

/// The volumes of an image in whose place the definition mounts nothing else.
pub(super) fn uncovered<'a>(
    volumes: &'a [Volume],
    image_volumes: &'a [Volume],
) -> impl Iterator<Item = &'a Volume> {
    let is_covered = |target: &str| volumes.iter().any(|volume| volume.target == target);
    image_volumes
        .iter()
        .filter(move |volume| !is_covered(&volume.target))
}
