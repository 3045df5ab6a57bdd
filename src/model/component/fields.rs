//! Component fields: document paths, allowed values and defaults, with rationale. A test keeps
//! `docs/components.md` in sync.
//!
//! Cross-field validation is in `rules.rs`.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::json;

use crate::base::id::ComponentName;
use crate::model::component::{
    AccessLogFormat, Affinity, Command, Component, ContainerOptions, Credentials, EventFormat,
    Health, Image, Kind, LogOptions, PullPolicy, RestartOrder, Rollout, RolloutOrder, Singleton,
    StopConfig, User, Volume, VolumeKind, Workload, mesh, settings, values, volumes,
};
use crate::model::fields::{NamedEnum, ToDocValue as _, fields};
use crate::model::{address, source};

/// Default container port if neither component nor image specifies one. Matches the original
/// Maelstrom and most unprivileged servers.
pub const PORT: u16 = 8080;

/// Environment variable that holds an instance's port.
pub const PORT_VARIABLE: &str = "PORT";

/// Allowed range of timeouts. Below it, timer and network jitter dominate; no startup takes a day.
const TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(24 * 3600);

/// Allowed range of idle times. Below it, an instance would freeze and thaw within one page load.
/// Beyond a year, use `instances.min`.
const IDLE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(365 * 24 * 3600);

const HOUR: Duration = Duration::from_secs(3600);

/// Upper bound on memory. It exceeds any available machine, so larger values indicate a wrong unit.
const MEMORY_MAX: u64 = 64 << 40;

/// Default memory reservation: the minimum and default size in Lambda and the original Maelstrom.
const MEMORY: u64 = 128 << 20;

/// Maximum instance count: 100 on each of 1,000 nodes, the largest simulated cluster.
pub(super) const INSTANCES: u32 = 100_000;

/// Idle timeout of job instances that never received an event. Short, because starting a new one is
/// just as fast.
const JOB_IDLE: Duration = Duration::from_secs(10);

/// Default stop signal, unless the image specifies another.
pub const STOP_SIGNAL: &str = "SIGTERM";

/// Default start timeout.
pub const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Default function timeout, matching API Gateway. Lambda's own default of 3 s is too short for
/// most functions.
pub(super) const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Allowed range of request timeouts. The maximum is the default for jobs, which may run
/// arbitrarily long.
pub(in crate::model) const REQUEST_TIMEOUTS: RangeInclusive<Duration> =
    *TIMEOUTS.start()..=Duration::from_secs(365 * 24 * 3600);

fields! { Component(name: ComponentName, workload: Workload, image_volumes: Vec<Volume>)
    [overrides, home, moves, is_max_set, is_restart_set] {
    /// What it does with events: `service` (a server that answers requests), `job` (a command that
    /// is started for each event and ends), `function` (made for AWS Lambda) or `worker` (gets none,
    /// and always runs) [default: service]
    #[flag(Common, 3, "KIND")]
    kind: "kind" choice() = Kind::Service,
    /// Handler of a function, such as app.handler; replaces the command of the image
    #[flag(Functions, 1, "NAME")]
    handler: "handler" parsed(values::handler),
    /// Longest time of a function for one event [default: 30s]
    #[flag(Functions, 3, "DURATION")]
    event_timeout: "event_timeout" duration(TIMEOUTS) = EVENT_TIMEOUT,
    /// Form in which a function gets HTTP requests: `2.0`, `1.0` or `alb` [default: 2.0]
    #[flag(Functions, 2, "FORMAT")]
    events: "events" choice() = EventFormat::V2,
    /// Component that gets the asynchronous events and scheduled runs that a function has failed to
    /// handle
    #[flag(Functions, 4, "NAME")]
    dead_letter: live "dead_letter" parsed(values::component_name),
    /// Port on which it listens [default: the exposed port of the image, or 8080; a program gets a
    /// free port in the variable PORT]
    #[flag(Common, 4, "PORT")]
    port: "port" whole(1..=65_535),
    /// Whether a container gets its port in the variable PORT; if not, its port is the first that it opens
    /// [default: true]
    #[flag(Networking, 3, "BOOL")]
    port_variable: "port_variable" flag() = true,
    /// Further port that callers may reach; added to those that it has
    #[flag(Networking, 1, "PORT", delimiter = ',')]
    expose: live "expose" with(mesh::read_ports) = Vec::new(),
    /// What callers send to its port: `tcp` (bytes) or `http` (requests, each to any instance)
    /// [default: http for a job, a function and with --health-path, else tcp]
    #[flag(Networking, 2, "NAME")]
    protocol: live "protocol" choice(),
    /// Component that it calls by its name, as in db:5432; added to those that it has. A program also
    /// needs the PORT, unless that is the port of the component or stands in its own variables
    #[flag(Common, 8, "[NAME=]COMPONENT[:PORT]", delimiter = ',')]
    uses: "uses" with(mesh::read_uses) = Vec::new(),
    /// Environment variable; added to those that it has
    #[flag(Common, 5, "NAME=VALUE", short = 'e')]
    env: "env" pairs(values::variable, |_| Ok(())) = BTreeMap::new(),
    /// Setting or secret that it gets as a variable or a file (see `maelctl cfg`); added to those
    /// that it has
    #[flag(Common, 6, "NAME[=VARIABLE|=/PATH|=./FILE]")]
    // The fingerprint covers settings separately, through the settings hash.
    cfg: live "cfg" with(settings::read) = Vec::new(),
    /// Memory limit; an instance that uses more is killed
    #[flag(Resources, 2, "SIZE")]
    // Docker refuses to start a container with less than 6 MiB.
    memory_limit: "memory.limit" bytes(6 << 20..=MEMORY_MAX),
    /// Memory that a node reserves for each instance, such as 128MiB
    #[flag(Resources, 1, "SIZE", long = "memory")]
    memory_reserve: "memory.reserve" bytes(0..=MEMORY_MAX)
        = memory_limit.map_or(MEMORY, |limit| limit.min(MEMORY)),
    /// CPU limit in cores, such as 0.5 or 500m
    #[flag(Resources, 3, "CORES")]
    cpu: "cpu" parsed(values::cpu)
        => json!(cpu.map(|thousandths| f64::from(thousandths.get()) / 1000.0)),
    /// Volume or path to mount; added to those that it has
    #[flag(Common, 7, "SRC:DST[:ro]", long = "volume", short = 'v')]
    volumes: "volumes" with(volumes::read) = Vec::new(),
    /// Container network
    #[flag(Networking, 4, "NAME")]
    network: "network" parsed(volumes::check_name),
    /// Label; added to those that it has
    #[flag(Runtime, 6, "NAME=VALUE", long = "label", short = 'l')]
    labels: "labels" pairs(values::label, |_| Ok(())) = BTreeMap::new(),

    /// Requests that one instance handles at once
    #[flag(Scaling, 3, "N", long = "concurrency")]
    // 80 is Cloud Run's default and suits an event loop or thread pool. The original Maelstrom's
    // default of 1 started a container for every second request. Exceeding the ephemeral ports of
    // one address pair (about 28,000) gains nothing; the rest is headroom for instances that hold
    // streams.
    concurrency: live "concurrency.limit" whole(1..=100_000) = default_concurrency(kind),
    /// Requests per instance at which another instance starts
    #[flag(Scaling, 4, "N")]
    // 70 %, as in Knative. The headroom absorbs events that arrive while scaling up.
    concurrency_target: live "concurrency.target" whole(1..=100_000)
        = at_least_one(u32::from(concurrency) * 70 / 100),
    /// WebSockets and event streams that one instance may have beside its requests
    #[flag(Requests, 5, "N", long = "connections")]
    // WebSockets and event streams cost memory rather than CPU. The ephemeral ports of one address
    // pair allow 28,000.
    connections: live "concurrency.connections" whole(1..=100_000) = at_least_one(10_000),
    /// Whether a client gets the same instance again: `cookie` (from its first request on) or `none`
    /// [default: once an answer concerns this client alone]
    #[flag(Requests, 2, "KIND")]
    affinity: live "affinity" choice() = Affinity::Auto,
    /// Run at most one instance: `strict` (never two, even during a network partition) or
    /// `best-effort`
    #[flag(Scaling, 10, "KIND")]
    singleton: live "singleton" choice() = Singleton::No,
    /// Run one instance on each node, or a job once on each
    #[flag(Scaling, 9, "BOOL", long = "global", implicit_value = "true")]
    is_global: live "instances.global" flag() = false,
    /// Instances that run even when idle
    #[flag(Scaling, 1, "N", long = "min")]
    // Scale to zero by default. Workers need one instance, because no event starts them.
    min_instances: live "instances.min" whole(0..=INSTANCES)
        = u32::from(kind == Kind::Worker || (is_global && kind != Kind::Job)),
    /// Maximum number of instances in the cluster
    #[flag(Scaling, 2, "N", long = "max")]
    max_instances: live "instances.max" whole(1..=INSTANCES)
        = at_least_one(if is_global {
            INSTANCES
        } else {
            default_max_instances(kind, singleton, writes_to(&volumes, &image_volumes))
                .max(min_instances)
        }),
    /// Maximum number of instances on one node
    #[flag(Scaling, 8, "N", long = "per-node")]
    max_per_node: live "instances.per_node" whole(1..=INSTANCES)
        = match fixed_port(&workload, named_port(kind, port, &env), &network) {
            None if !is_global => max_instances,
            None | Some(_) => NonZeroU32::MIN,
        },
    /// Freeze an instance that is idle for this long; not for servers with worker processes, such
    /// as gunicorn or Puma [default: never]
    #[flag(Scaling, 6, "DURATION", long = "freeze-after")]
    // Opt-in for services: servers that monitor their workers (gunicorn, Puma) kill them as
    // unresponsive after a freeze.
    freeze_after: live "idle.freeze" unless("never", |field, e| field.duration(e, freeze_times(kind)))
        = (kind == Kind::Function).then_some(Duration::ZERO)
        => freeze_after.map_or_else(|| "never".into(), |time| time.written()),
    /// Stop an instance that is idle for this long
    #[flag(Scaling, 5, "DURATION", long = "idle")]
    // The default matches the original Maelstrom. Cloud Run keeps idle instances for up to 15
    // minutes.
    idle_timeout: live "idle.stop" duration(IDLE)
        = if kind == Kind::Job { JOB_IDLE } else { Duration::from_secs(300) },
    /// Longest time from the start of an instance until it is ready
    #[flag(Health, 8, "DURATION")]
    // Slow programs (JVM, migrations at start, machine learning) take a minute on a busy machine.
    start_timeout: live "start_timeout" duration(TIMEOUTS) = START_TIMEOUT,
    /// Longest time from a request to its response headers, including a cold start
    #[flag(Requests, 1, "DURATION")]
    // The timeout must cover pull, start and handler, so 60 s would fail the first request to a
    // slow component. Knative, Cloud Run and the original Maelstrom use 300 s.
    request_timeout: live "request_timeout" duration(REQUEST_TIMEOUTS)
        = match kind {
            Kind::Service | Kind::Worker => Duration::from_secs(300),
            Kind::Job => *REQUEST_TIMEOUTS.end(),
            // An event may also wait for a cold start.
            Kind::Function => Duration::from_secs(300).max(event_timeout + Duration::from_secs(60)),
        },
    /// Requests that may wait for an instance
    #[flag(Requests, 4, "N")]
    // Fits four bursts of 1,000 clients against a cold component. A queued event takes a few KiB,
    // so a full queue takes tens of MiB by default and 10 GB at the maximum, more than a node
    // should risk.
    queue_limit: live "queue" whole(0..=1_000_000) = 4_096,
    /// Largest request body, such as 64MiB, or `unlimited`
    #[flag(Requests, 3, "SIZE")]
    // The body limit protects the instance; the node has separate limits. The default is twice
    // Cloud Run's 32 MiB and covers forms and photos; large uploads can use `unlimited`. Functions
    // hold the whole event in memory, and AWS limits it to 6 MiB.
    max_body: live "max_body" unless("unlimited", |field, e| field.bytes(e, 0..=u64::MAX >> 1))
        = Some(if kind == Kind::Function { 6 << 20 } else { 64 << 20 })
        => max_body.map_or_else(|| "unlimited".into(), |most| most.written()),
    /// Log each request, as `json` or `combined`; `maelctl logs NAME --access` prints the lines
    #[flag(Logging, 1, "FORMAT")]
    access_log: live "access_log" choice(),
    /// `off` passes bodies on as they come, for a program that answers while it reads [default: on]
    #[flag(Requests, 6, "on|off")]
    buffer: live "buffer" switch() = true,
    /// Job that runs before a change takes effect, such as a migration; if it fails, nothing changes
    #[flag(Rollouts, 1, "JOB")]
    before: live "before" parsed(values::component_name),
    /// When a change replaces an instance: `start-first` (no downtime) or `stop-first` (the old one
    /// ends before the new one starts)
    #[flag(Rollouts, 2, "ORDER")]
    restart_order: live "restart" choice()
        = default_restart_order(
            singleton,
            fixed_port(&workload, named_port(kind, port, &env), &network),
            writes_to(&volumes, &image_volumes),
        ),
    /// Label that a node must have, or must not have: zone=a or disk!=hdd; replaces the one for the
    /// same label
    #[flag(Scaling, 7, "CONDITION", long = "constraint")]
    constraints: live "constraints" with(values::constraints) = Vec::new(),
    ..log: LogOptions,
    ..stop: StopConfig,
    ..health: Health,
    ..rollout: Rollout,
}}

fields! { Image(credentials: Option<Credentials>) {
    /// Container image, such as nginx:1
    #[flag(Common, 1, "IMAGE", long = "image")]
    reference: "image.reference" parsed(values::image) = String::new(),
    pinned: "pinned" parsed(|text| values::digest(text, &reference)) = None
        => json!(pinned.map(|digest| format!("{reference}@{digest}"))),
    /// Program and its arguments; with --image, replaces the command of the image
    #[flag(Common, 2, "'CMD ARGS'")]
    command: "command" command_line() = Vec::new(),
    /// Replaces the entrypoint of the image
    #[flag(Runtime, 3, "'CMD ARGS'")]
    entrypoint: "entrypoint" command_line() = Vec::new(),
    /// Run a small init process in front of the program, which ends what it leaves behind
    #[flag(Runtime, 5, "BOOL", implicit_value = "true")]
    // Off by default, as in Docker and Compose: an image's own init (s6-overlay) must be PID 1.
    init: "init" flag() = false,
    /// When to pull the image: `always`, `missing` or `never`
    #[flag(Runtime, 2, "WHEN")]
    pull: "pull" choice() = PullPolicy::Missing,
    ..container: ContainerOptions,
}}

fields! { Command {
    argv: "command" command_line() = Vec::new(),
    cwd: "cwd" parsed(volumes::absolute_path),
    user: "user" parsed(|text| text.parse::<User>()),
}}

fields! { LogOptions {
    /// Log driver of the container runtime
    #[flag(Logging, 2, "NAME")]
    driver: "log.driver" parsed(values::log_driver),
    /// Option of the log driver
    #[flag(Logging, 3, "NAME=VALUE", long = "log-opt")]
    options: "log.options" pairs(|key| values::key(key, "an option name"), |_| Ok(()))
        = BTreeMap::new(),
}}

fields! { StopConfig {
    /// Signal that asks an instance to stop, such as SIGTERM
    #[flag(Rollouts, 7, "SIGNAL")]
    // The signal that Docker, systemd and Kubernetes send.
    signal: "stop.signal" parsed(values::signal) = STOP_SIGNAL.to_owned(),
    /// Time between that signal and the kill
    #[flag(Rollouts, 8, "DURATION")]
    // Capped at an hour to bound drains.
    grace: "stop.grace" duration(Duration::ZERO..=HOUR),
}}

fields! { Health {
    /// Health check: a GET of this path must return 2xx or 3xx [default: an accepted connection is
    /// enough]
    #[flag(Health, 1, "PATH")]
    path: live "health.path" parsed(address::target),
    /// Host header of the health check [default: the host of its HTTP source, else localhost]
    #[flag(Health, 6, "HOST")]
    host: live "health.host" parsed(values::health_host),
    /// Header of the health check; may be given several times
    #[flag(Health, 7, "NAME=VALUE", long = "health-header")]
    headers: live "health.headers" pairs(values::health_header, source::header_value)
        = BTreeMap::new(),
    /// Command that checks an instance, run beside it: exit code 0 means that it is healthy
    #[flag(Health, 2, "'CMD ARGS'")]
    command: live "health.command" command_line() = Vec::new(),
    /// Time between two health checks
    #[flag(Health, 3, "DURATION")]
    // The default in Kubernetes and the original Maelstrom. Ten checks per second already cost a
    // small instance noticeable CPU, and less than hourly is useless.
    interval: live "health.interval" duration(Duration::from_millis(100)..=HOUR)
        = Duration::from_secs(10),
    /// Timeout of one health check
    #[flag(Health, 4, "DURATION")]
    // Kubernetes' 1 s default kills instances that are busy or in a GC pause.
    timeout: live "health.timeout" duration(*TIMEOUTS.start()..=HOUR) = Duration::from_secs(5),
    /// Consecutive failures after which an instance is replaced
    #[flag(Health, 5, "N")]
    // Kubernetes' default. The earlier Maelstrom's default of 1 replaced an instance after a single
    // lost response. With the shortest interval, 1,000 failures still take 100 s.
    failures: live "health.failures" whole(1..=1_000) = at_least_one(3),
}}

fields! { Rollout {
    /// Order of the nodes in a rollout: `parallel`, `series` (one by one), or `series-first` (one
    /// node, then all others)
    #[flag(Rollouts, 3, "ORDER")]
    order: live "rollout.order" choice() = RolloutOrder::SeriesFirst,
    /// Whether to roll back a new definition that fails: `true` or `false`
    #[flag(Rollouts, 4, "BOOL", long = "rollback")]
    rollback: live "rollout.rollback" flag() = true,
    /// Longest time until an instance of a new definition is ready; after it the rollout fails
    #[flag(Rollouts, 5, "DURATION")]
    // Kubernetes' `progressDeadlineSeconds`: enough to pull a large image and to start a slow
    // program several times.
    deadline: live "rollout.deadline" duration(TIMEOUTS) = Duration::from_secs(600),
    /// How long the answers of a new definition are judged while an old instance stands by; 0s for not at all
    #[flag(Rollouts, 6, "DURATION")]
    // Long enough to evaluate at one request per ten seconds, and short enough to retire old code
    // quickly.
    trial: live "rollout.trial" duration(Duration::ZERO..=Duration::from_secs(3600)) = Duration::from_secs(120),
}}

impl NamedEnum for Kind {}
impl NamedEnum for EventFormat {}
impl NamedEnum for PullPolicy {}
impl NamedEnum for RestartOrder {}
impl NamedEnum for RolloutOrder {}

impl NamedEnum for Affinity {
    const IMPLICIT: Option<Self> = Some(Self::Auto);
}

impl NamedEnum for AccessLogFormat {}

impl NamedEnum for Singleton {
    const IMPLICIT: Option<Self> = Some(Self::No);
}

/// The valid range of the idle time before freezing.
fn freeze_times(kind: Kind) -> RangeInclusive<Duration> {
    match kind {
        Kind::Service | Kind::Job | Kind::Worker => IDLE,
        Kind::Function => Duration::ZERO..=*IDLE.end(),
    }
}

/// Converts to a non-zero number, clamping 0 to 1.
fn at_least_one(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN)
}

/// Default concurrency limit per instance.
pub(super) fn default_concurrency(kind: Kind) -> NonZeroU32 {
    at_least_one(if kind == Kind::Service { 80 } else { 1 })
}

/// Default maximum instance count. Ten instances handle 800 concurrent events by default, yet a
/// runaway client cannot fill a typical cluster of 1-50 machines. Workers do not autoscale.
fn default_max_instances(kind: Kind, singleton: Singleton, writes: bool) -> u32 {
    if singleton != Singleton::No || writes || kind == Kind::Worker {
        1
    } else {
        10
    }
}

/// Default restart order: start-first, unless overlapping instances could corrupt files or conflict
/// on a port.
fn default_restart_order(
    singleton: Singleton,
    port: Option<NonZeroU16>,
    writes: bool,
) -> RestartOrder {
    if singleton == Singleton::Strict || port.is_some() || writes {
        RestartOrder::StopFirst
    } else {
        RestartOrder::StartFirst
    }
}

/// Returns the configured port: the `port` field, or else a service's `PORT` variable.
pub(super) fn named_port(
    kind: Kind,
    port: Option<NonZeroU16>,
    env: &BTreeMap<String, String>,
) -> Option<NonZeroU16> {
    let variable = || env.get(PORT_VARIABLE)?.parse().ok();
    port.or_else(|| variable().filter(|_| kind == Kind::Service))
}

/// Returns the fixed host port that instances listen on, if any.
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

/// Whether instances write to persistent storage, which concurrent instances could corrupt.
pub(super) fn writes_to(volumes: &[Volume], image_volumes: &[Volume]) -> bool {
    let is_written = |volume: &Volume| volume.kind != VolumeKind::Tmpfs && !volume.read_only;
    let mut written = volumes.iter().chain(uncovered(volumes, image_volumes));
    written.any(is_written)
}

/// Returns the image volumes that no explicit mount overrides.
pub(super) fn uncovered<'a>(
    volumes: &'a [Volume],
    image_volumes: &'a [Volume],
) -> impl Iterator<Item = &'a Volume> {
    let is_covered = |target: &str| volumes.iter().any(|volume| volume.target == target);
    image_volumes
        .iter()
        .filter(move |volume| !is_covered(&volume.target))
}
