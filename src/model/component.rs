//! The component definition: a workload that a user deploys. `component/fields.rs` declares each
//! field's document name, allowed values and default.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, ProjectName};
use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::blob::Digest;
use crate::cfg::SettingRef;
use crate::constraint::Constraint;
use crate::overrides::OperatorOverrides;
use crate::seed::Seed;
use crate::volume_move::VolumeMove;

mod container;
mod database;
mod direct;
mod document;
mod engine;
mod fields;
mod locality;
mod mesh;
mod network;
mod node_binding;
mod privileges;
mod publish;
mod restart;
mod rules;
mod settings;
mod sleep;
#[cfg(test)]
mod tests;
mod values;
mod volumes;
mod warnings;
mod workload;

pub use container::{ContainerOptions, ENGINE_SOCKET_PATHS, PID_MAX, ulimit};
pub use database::{DATABASE_PORTS, is_database_image};
pub use direct::HOST_NUMBERS;
pub use document::merge;
pub use engine::{DeviceRequest, GPU_LABEL, VolumeDriver, runtime_label};
pub(crate) use fields::REQUEST_TIMEOUTS;
pub use fields::{PORT, PORT_VARIABLE, START_TIMEOUT, STOP_SIGNAL};
pub use locality::Locality;
pub use mesh::{NetworkAlias, NetworkLink, Protocol, ServiceDependency};
pub use network::{BRIDGE_NAME_OPTION, Endpoint, MTU_OPTION, ProjectNetwork};
pub use node_binding::NodeBinding;
pub use privileges::{Privilege, PrivilegeKind};
pub use publish::PortMapping;
pub use restart::RestartLimit;
pub use sleep::{SLEEP_AFTER_RANGE, WAKE_TIMEOUT};
pub(crate) use values::component_name;
pub(crate) use volumes::absolute_path;
pub use volumes::check_name as check_volume_name;

/// Label of the idle job that `maelctl run` defines for a service that is not deployed. The value is
/// the service's own kind.
pub const ONE_OFF_LABEL: &str = "one-off-kind";

/// A validated component definition.
///
/// # Examples
/// ```
/// use maelstrom_model::Component;
/// use serde_json::json;
///
/// let name = "web".parse()?;
/// let web = Component::parse(&name, &json!({"image": "nginx:1.27", "max": 5}))?;
/// assert_eq!(web.name, name);
///
/// let error = Component::parse(&name, &json!({"image": "nginx", "max": "many"})).unwrap_err();
/// assert!(error.to_string().contains("max"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Component {
    /// The component name, unique in the cluster.
    pub name: ComponentName,
    pub workload: Workload,
    /// Operator overrides, stored in a separate registry row from the definition.
    pub overrides: OperatorOverrides,
    /// Node binding, resolved by the cluster rather than set in the definition.
    pub home: Option<Arc<NodeBinding>>,
    /// The latest move of each volume. Not part of the definition.
    pub moves: Vec<Arc<VolumeMove>>,
    /// Volumes declared by the image, discovered when an instance starts. Not part of the
    /// definition. [`Self::persistent_image_volumes`] returns those that persist.
    pub image_volumes: Vec<Volume>,
    /// Whether `instances.max` and `update_order` were set explicitly. Their defaults change once the
    /// image's volumes are known.
    is_max_set: bool,
    is_update_order_set: bool,
    pub kind: Kind,
    /// A function's entry point, such as `app.handler`.
    pub handler: Option<String>,
    /// A function's timeout per event, measured from when it receives the event.
    pub event_timeout: Duration,
    /// Payload format of HTTP requests to a function.
    pub events: EventFormat,
    /// The component that receives a function's failed asynchronous events.
    pub dead_letter: Option<ComponentName>,
    /// The explicitly configured listen port; see [`Component::named_port`].
    pub port: Option<NonZeroU16>,
    /// Whether instances receive their port in `PORT`. If not, and no port is configured, the first
    /// port opened is the main port.
    pub port_variable: bool,
    /// Additional ports exposed to callers.
    pub expose: Vec<NonZeroU16>,
    /// The explicitly configured protocol of the main port; see [`Component::speaks_http`].
    pub protocol: Option<Protocol>,
    /// The components that this component may call, ordered by name.
    pub uses: Vec<ServiceDependency>,
    /// The names on a container's networks, ordered by name. Unlike `uses`, they imply no dependency
    /// and no permission to run a job, and changes apply to running instances.
    pub peers: Vec<ServiceDependency>,
    /// The component's names on cluster-wide networks, whose members are peers of each other.
    pub network_aliases: Vec<NetworkAlias>,
    pub network_links: Vec<NetworkLink>,
    /// The project that `direct` and `sleep_after` refer to. A service in the mesh need not name its
    /// project; only the project's row lists all members.
    pub project: Option<ProjectName>,
    /// Whether the definition asks to join the project's Docker networks. [`Component::locality`] says
    /// whether it does.
    direct: bool,
    /// Time without use after which the project goes to sleep.
    pub sleep_after: Option<Duration>,
    /// See [`Component::fixed_host_number`].
    pub host_number: Option<u32>,
    /// The networks of `network_aliases` that have options; see [`Component::endpoints`].
    pub network_options: Vec<Endpoint>,
    /// See [`Component::fixed_container_name`].
    pub container_name: Option<String>,
    /// Environment variables. The `MAELSTROM_` prefix is reserved.
    pub env: BTreeMap<String, String>,
    /// The settings that each instance gets. The component's own settings are given to it without
    /// being listed here.
    pub cfg: Vec<SettingRef>,
    /// Memory in bytes that placement reserves per instance.
    pub memory_reserve: u64,
    /// Memory in bytes above which an instance is killed; never below the reserve.
    pub memory_limit: Option<u64>,
    /// CPU limit in millicores.
    pub cpu: Option<NonZeroU32>,
    /// Maximum concurrent events per instance. Excess events are queued.
    pub concurrency: Option<NonZeroU32>,
    /// Events per instance at which scaling adds another instance; never above `concurrency`.
    pub concurrency_target: NonZeroU32,
    /// Maximum WebSockets and event streams per instance, in addition to requests.
    pub connections: NonZeroU32,
    pub affinity: Affinity,
    /// The access log format, or `None` if access logging is disabled.
    pub access_log: Option<AccessLogFormat>,
    /// Whether the node buffers bodies, so that slow clients do not tie up instances.
    pub buffer: bool,
    /// Whether every eligible node runs one instance.
    pub is_global: bool,
    /// Minimum number of instances, which keep running even when idle.
    pub min_instances: u32,
    /// The maximum number of instances in the cluster; never below `min_instances`.
    pub max_instances: NonZeroU32,
    /// The maximum number of instances on one node.
    pub max_per_node: NonZeroU32,
    /// Whether two instances may run at once. A singleton has a maximum of one.
    pub singleton: Singleton,
    /// Idle time until an instance is frozen; `None` never freezes. Zero or `None` for functions,
    /// which signal idleness themselves.
    pub freeze_after: Option<Duration>,
    /// `None` for `auto`; see [`Component::stops_after`].
    pub idle_timeout: Option<Duration>,
    /// Time from the start of an instance until it must be ready.
    pub start_timeout: Duration,
    /// Time from the arrival of a request to the last byte of the response head, queue and cold
    /// start included.
    pub request_timeout: Duration,
    /// Maximum number of events queued for a permit.
    pub queue_limit: u32,
    /// Maximum time that a client request waits for a permit.
    pub queue_timeout: Duration,
    /// The largest request body in bytes; `None` for no limit.
    pub max_body: Option<u64>,
    pub health: HealthCheckConfig,
    /// A pre-deploy job that runs before a changed definition takes effect. If it fails, the change
    /// is aborted.
    pub before: Option<ComponentName>,
    /// Whether a changed component starts new instances before it stops old ones.
    pub update_order: UpdateOrder,
    pub restart_policy: RestartPolicy,
    /// See [`Component::allowed_restarts`].
    pub restart_limit: Option<RestartLimit>,
    /// Rollout strategy.
    pub rollout: RolloutStrategy,
    pub volumes: Vec<Volume>,
    /// Container network; `None` for the runtime's default.
    pub network: Option<String>,
    /// Log driver and options of the container runtime. Maelstrom captures the output in any case.
    pub log: LogOptions,
    /// Conditions on the labels of a node, all of which must be met for it to run the component.
    pub constraints: Vec<Constraint>,
    /// The user's labels, passed on to containers.
    pub labels: BTreeMap<String, String>,
    pub stop: StopConfig,
}

impl Component {
    /// Whether this is a service without a concurrency limit, whose limit then adapts to latency.
    pub fn has_adaptive_concurrency(&self) -> bool {
        self.kind == Kind::Service && self.concurrency.is_none()
    }

    /// Whether the responses of a new revision decide about its rollout. A job's runs are too rare and
    /// too long for that.
    pub fn has_bake_time(&self) -> bool {
        matches!(self.kind, Kind::Service | Kind::Function) && !self.rollout.bake_time.is_zero()
    }

    /// The concurrency per instance that scaling assumes: the limit, or the default of the kind.
    pub fn nominal_concurrency(&self) -> NonZeroU32 {
        fields::nominal_concurrency(self.concurrency, self.kind)
    }

    /// The number of permits of an instance that the adaptive limit does not throttle.
    pub fn max_concurrency(&self) -> NonZeroU32 {
        if self.has_adaptive_concurrency() {
            fields::at_least_one(fields::CONCURRENCY_MAX)
        } else {
            self.nominal_concurrency()
        }
    }

    /// Idle time until an instance is stopped. `is_last` says whether it is the component's last one.
    pub fn stops_after(&self, is_last: bool) -> Duration {
        self.idle_timeout.unwrap_or(if is_last {
            fields::LAST_FUNCTION_IDLE_TIMEOUT
        } else {
            fields::IDLE_TIMEOUT
        })
    }

    /// Whether an instance must stop before its replacement starts: the definition asks for that, or
    /// both would listen on the same port of the host.
    pub fn stops_first(&self) -> bool {
        let has_fixed_port = match self.workload {
            Workload::Command(_) => self.named_port().is_some(),
            Workload::Image(_) => self.network.as_deref() == Some("host"),
        };
        has_fixed_port || self.update_order == UpdateOrder::StopFirst
    }

    /// Whether an instance that exits may have completed, and is then not replaced.
    pub fn can_complete(&self) -> bool {
        self.restart_policy != RestartPolicy::Always
            && matches!(self.kind, Kind::Service | Kind::Worker)
            && !self.is_global
    }

    /// Whether all replicas of the current revision have completed.
    pub fn is_completed(&self) -> bool {
        self.overrides.completed >= self.min_instances.max(1)
    }

    /// Whether an instance proves itself by staying up, as a worker without a health check does.
    pub fn is_ready_by_uptime(&self) -> bool {
        self.kind == Kind::Worker && !self.health.has_command()
    }

    /// Whether this is a worker scaled to 0, which no event starts.
    pub fn is_unwanted_worker(&self) -> bool {
        self.kind == Kind::Worker && self.min_instances == 0
    }

    /// The minimum instance count, less the replicas that have completed.
    pub fn remaining_min(&self) -> u32 {
        self.min_instances.saturating_sub(self.overrides.completed)
    }

    /// Returns the grace period between the stop signal and SIGKILL.
    pub fn stop_grace(&self) -> Duration {
        let default_grace = self.kind.default_grace();
        self.stop.grace.unwrap_or(default_grace)
    }

    /// The memory size that a function is told, in MiB (AWS's "MB"). Runtimes size their heap from it,
    /// so without a limit it is at least what a new AWS account allows.
    pub fn lambda_memory_size(&self) -> u64 {
        const UNLIMITED: u64 = 3008 << 20;
        let unlimited = self.memory_reserve.max(UNLIMITED);
        self.memory_limit.unwrap_or(unlimited) >> 20
    }

    /// Returns the listen port from `port`, or from `PORT` in `env`. If `None`, a process gets a
    /// free port in `PORT`, and a container uses its image's exposed port or 8080.
    pub fn named_port(&self) -> Option<NonZeroU16> {
        fields::named_port(self.kind, self.port, &self.env)
    }

    /// Returns the idle time after which the node freezes an instance. Functions are frozen by
    /// their supervisor instead.
    pub fn freezes_after(&self) -> Option<Duration> {
        if self.kind == Kind::Service {
            self.freeze_after
        } else {
            None
        }
    }
}

/// A component's execution model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ComponentKind))]
pub enum Kind {
    /// A long-running HTTP server.
    #[default]
    Service,
    /// A command that runs to completion for each event.
    Job,
    /// An AWS Lambda function, which polls the Runtime API for events.
    Function,
    /// A background process without a port, such as a queue consumer.
    Worker,
}

/// Formats a component name as a Lambda function ARN.
pub fn function_arn(name: &ComponentName) -> String {
    format!("arn:aws:lambda:us-east-1:000000000000:function:{name}")
}

impl Kind {
    /// Whether instances receive their events through a supervisor.
    pub const fn is_supervised(self) -> bool {
        matches!(self, Self::Job | Self::Function)
    }

    /// Grace period for an instance to exit after its event times out. The supervisor sends a job
    /// SIGTERM, then SIGKILL 10 s later.
    pub const fn end_grace(self) -> Duration {
        match self {
            Self::Job => Duration::from_secs(11),
            Self::Service | Self::Function | Self::Worker => Duration::ZERO,
        }
    }

    /// Default stop grace period. Workers get longer to finish their work (systemd allows 90 s);
    /// other kinds use Docker's default.
    const fn default_grace(self) -> Duration {
        Duration::from_secs(match self {
            Self::Worker => 60,
            Self::Service | Self::Job | Self::Function => 10,
        })
    }

    /// Default retry count for failed asynchronous events. Functions are retried as on AWS; other
    /// kinds may not be idempotent.
    pub const fn default_retries(self) -> u32 {
        match self {
            Self::Function => 2,
            Self::Service | Self::Job | Self::Worker => 0,
        }
    }
}

/// AWS payload format of HTTP requests to a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum EventFormat {
    /// The payload format of Lambda function URLs and API Gateway HTTP APIs.
    #[default]
    #[serde(rename = "2.0")]
    #[strum(serialize = "2.0")]
    V2,
    /// The payload format of API Gateway REST APIs.
    #[serde(rename = "1.0")]
    #[strum(serialize = "1.0")]
    V1,
    /// The payload format of Application Load Balancers.
    #[serde(rename = "alb")]
    Alb,
}

/// The image or command that an instance runs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "a component has one, and is shared"
)]
pub enum Workload {
    Image(Image),
    /// A process that runs directly on the host.
    Command(Command),
}

/// A container image and how to get it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// `[registry/]name[:tag][@digest]`.
    pub reference: String,
    /// Digest that the tag resolved to at deploy time. `None` if resolution failed or the reference
    /// already has a digest.
    pub pinned: Option<String>,
    /// Replaces the image's command if not empty.
    pub command: Vec<String>,
    /// Overrides the image's entrypoint if non-empty. A single empty string clears it.
    pub entrypoint: Vec<String>,
    /// Whether to run Docker's init process as PID 1.
    pub init: bool,
    pub pull: PullPolicy,
    /// The login for a registry that requires one.
    pub credentials: Option<Credentials>,
    pub container: ContainerOptions,
}

impl Image {
    /// Whether a node that runs `old` may have to pull this image before it can start it.
    pub fn may_need_pull_after(&self, old: &Workload) -> bool {
        let is_same = |old: &Self| old.resolved_reference() == self.resolved_reference();
        self.pull == PullPolicy::Always || !matches!(old, Workload::Image(old) if is_same(old))
    }
}

/// A registry login. `Debug` does not show the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:***", self.username)
    }
}

/// Image pull policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum PullPolicy {
    /// Pull before every start.
    Always,
    /// Pull if the image is not present on the node.
    #[default]
    Missing,
    /// Never pull. The instance fails to start if the image is missing.
    Never,
    /// Load from the cluster's blob store if not present. `pinned` is the manifest digest.
    Cluster,
    /// Like `Missing`, but `pinned` is the ID of an image that was built or loaded on a node.
    Local,
}

/// A command that runs directly on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The program and its arguments; never empty. A program without `/` is looked up in `PATH`.
    pub argv: Vec<String>,
    /// Working directory; `None` for the instance's own scratch directory.
    pub cwd: Option<String>,
    /// The uploaded archive that is copied into each instance's scratch directory.
    pub files: Option<Digest>,
}

/// Readiness and liveness check configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheckConfig {
    /// The path that must answer a `GET` with 2xx or 3xx. `None`: an accepted connection is enough.
    pub path: Option<String>,
    /// `Host` header of the check. `None` uses the host of the component's route.
    pub host: Option<String>,
    /// Additional headers of the check, with lowercase names.
    pub headers: BTreeMap<String, String>,
    /// Health check command for a worker or service; exit code 0 means healthy. Without one, a
    /// running worker is healthy. A single empty string also disables the image's check.
    pub command: Vec<String>,
    /// The time between two checks of a ready instance.
    pub interval: Duration,
    /// Timeout per check.
    pub timeout: Duration,
    /// Consecutive failures after which the instance is unhealthy.
    pub failures: NonZeroU32,
    /// The time after the start during which failed checks do not count.
    pub start_period: Duration,
    pub policy: HealthPolicy,
}

/// What failing health checks do to an instance that has been ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum HealthPolicy {
    /// It is replaced, as by a liveness probe in Kubernetes.
    Replace,
    /// It is only reported, as by Docker. Checks that were written for Docker fail whenever a
    /// dependency does. Without a check of its own, a worker has that of its image.
    Report,
}

/// The default `Host` for a component without a route. Web frameworks have it in their default
/// host allowlist.
pub const LOCALHOST: &str = "localhost";

impl HealthCheckConfig {
    pub fn has_command(&self) -> bool {
        self.command
            .first()
            .is_some_and(|program| !program.is_empty())
    }

    /// The time after the start at which Docker calls an instance unhealthy, if no check has passed.
    pub fn patience(&self) -> Duration {
        self.start_period + self.interval * self.failures.get()
    }

    /// Returns the `Host` for node-originated requests. Django, Rails and others reject unknown
    /// hosts with 400 or 403. `route` is the host of one of the component's routes.
    pub fn host_or<'a>(&'a self, route: Option<&'a str>) -> &'a str {
        self.host.as_deref().or(route).unwrap_or(LOCALHOST)
    }
}

/// The order in which an instance is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new instance is ready before the old one stops, so there is no downtime.
    #[default]
    StartFirst,
    /// The old instance stops first, so the two never overlap.
    StopFirst,
}

/// When an instance that exits by itself is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum RestartPolicy {
    #[default]
    Always,
    /// Only if its exit code is not 0.
    OnFailure,
    /// Never.
    No,
}

/// Session affinity: whether a client sticks to one instance for that instance's lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Affinity {
    /// Sticky once a response turns out to be client-specific.
    #[default]
    Auto,
    /// Sticky from the first request.
    Cookie,
    /// No affinity.
    None,
}

/// Access log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum AccessLogFormat {
    /// JSON with Caddy's field names.
    Json,
    /// The combined log format of Apache and nginx.
    Combined,
}

/// Whether two instances of a component may run at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Singleton {
    /// Any number of instances may run.
    #[default]
    No,
    /// At most one instance. It needs a lease from a majority of the known nodes, and starts only
    /// once the previous instance is known to be gone.
    Strict,
    /// One instance is desired. Two may overlap briefly during a network partition or a
    /// replacement.
    BestEffort,
}

/// Rollout strategy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RolloutStrategy {
    pub order: RolloutOrder,
    /// Whether a definition that fails is rolled back.
    /// `None` rolls back unless a new image may have upgraded the files of a volume.
    pub rollback: Option<bool>,
    /// Time from the first start of a new definition until one of its instances must be ready.
    /// After that, the definition has failed.
    pub deadline: Duration,
    /// Time for which the responses of a new revision are evaluated. Zero disables that.
    pub bake_time: Duration,
}

/// The order in which the nodes replace their instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum RolloutOrder {
    /// All nodes at once.
    Parallel,
    /// One node at a time.
    Series,
    /// One canary node first, then all others at once. A broken definition affects one node, and a
    /// good one takes two startup times regardless of cluster size.
    SeriesFirst,
}

/// A file system mount of a container: a bind mount, named volume, tmpfs or uploaded files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub kind: VolumeKind,
    /// Path on the host, name of the volume, or digest of the files; empty for tmpfs.
    pub source: String,
    /// Absolute path in the instance.
    pub target: String,
    pub read_only: bool,
    /// Mount options, usually empty: e.g. `size=64m,exec` for tmpfs, or [`CREATE`] for a bind
    /// mount.
    pub options: String,
    /// The local files that a project's release brings to a named volume.
    pub seed: Option<Seed>,
}

/// Volume option: do not populate an empty volume from the image.
pub const NOCOPY: &str = "nocopy";

/// Volume option: mount only the volume's file [`crate::blob::CONTENT_ENTRY`].
pub const SINGLE_FILE: &str = "file";

impl Volume {
    pub fn is_single_file(&self) -> bool {
        self.kind == VolumeKind::Volume && self.options == SINGLE_FILE
    }

    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|candidate| candidate == option)
    }

    /// The options of a bind mount that are among [`BIND_FLAGS`].
    pub fn bind_flags(&self) -> impl Iterator<Item = &str> {
        self.options
            .split(',')
            .filter(|option| BIND_FLAGS.contains(option))
    }
}

/// Bind mount options that Docker interprets: propagation modes and relabeling.
pub const BIND_FLAGS: [&str; 8] = [
    "shared", "rshared", "slave", "rslave", "private", "rprivate", "z", "Z",
];

/// Bind mount option: create the host directory if it is missing.
pub const CREATE: &str = "create";

/// Bind mount option: the host path does not pin the component, for example because it is on NFS.
const UNPINNED: &str = "unpinned";

#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum VolumeKind {
    /// A bind mount of a host path.
    Bind,
    /// A named volume of the container runtime.
    Volume,
    /// A file system in memory.
    Tmpfs,
    /// A read-only file or directory from the blob store.
    Files,
}

/// Options of the container runtime's own log driver.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogOptions {
    /// The log driver; `None` for the runtime's default.
    pub driver: Option<String>,
    /// Driver-specific options, passed to the log driver unchanged.
    pub options: BTreeMap<String, String>,
}

/// Graceful shutdown configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StopConfig {
    /// The stop signal, such as `SIGTERM`.
    pub signal: String,
    /// Grace period before SIGKILL; `None` for the default, see [`Component::stop_grace`].
    pub grace: Option<Duration>,
}
