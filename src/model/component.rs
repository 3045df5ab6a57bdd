//! A component: the program that a user deploys. `component/fields.rs` has an entry for each field:
//! its name in documents, what is allowed, and its default.
//!
//! Knows nothing of events, nodes or instances.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::base::id::ComponentName;
use crate::model::cfg::CfgUse;
use crate::model::constraint::Constraint;
use crate::model::orders::Orders;
use crate::model::volume_move::VolumeMove;

mod calls;
mod container;
mod document;
mod fields;
mod home;
mod notes;
mod privileges;
mod rules;
mod settings;
#[cfg(test)]
mod tests;
mod values;
mod volumes;
mod workload;

pub use calls::{Protocol, Use};
pub use container::{Container, ulimit};
pub use document::merge;
pub(in crate::model) use fields::REQUEST_TIMEOUTS;
pub use fields::{PORT, PORT_VARIABLE, START_TIMEOUT, STOP_SIGNAL};
pub use home::Home;
pub use privileges::User;
pub(in crate::model) use values::component_name;
pub(in crate::model) use volumes::absolute_path;

/// A validated component definition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Component {
    /// Unique in the cluster.
    pub name: ComponentName,
    pub workload: Workload,
    /// Not part of the definition: the registry has them in a row of their own.
    pub orders: Orders,
    /// The node to which it is bound. Not part of the definition: the cluster finds it.
    pub home: Option<Arc<Home>>,
    /// The last moves of its volumes. Not part of the definition either.
    pub moves: Vec<Arc<VolumeMove>>,
    /// The volumes that its image declares. Not part of the definition: the cluster learns of them when
    /// an instance starts. [`Self::kept_image_volumes`] are the ones that it uses.
    pub image_volumes: Vec<Volume>,
    /// Whether its author has set `instances.max`, and `restart`. Their defaults change when the volumes
    /// of the image become known.
    is_max_set: bool,
    is_restart_set: bool,
    pub kind: Kind,
    /// The part of a function that handles events, such as `app.handler`.
    pub handler: Option<String>,
    /// How long a function may take for one event, from the moment when it has the event.
    pub event_timeout: Duration,
    /// The form in which a function gets HTTP requests.
    pub events: EventFormat,
    /// The component that gets the asynchronous events at which a function has failed.
    pub dead_letter: Option<ComponentName>,
    /// The port on which an instance listens, as the field says it; see [`Component::named_port`].
    pub port: Option<NonZeroU16>,
    /// Whether an instance gets its port in the variable `PORT`. If not, and if no port is named, its main
    /// port is the first one that it opens.
    pub port_variable: bool,
    /// Further ports that callers may reach.
    pub expose: Vec<NonZeroU16>,
    /// What callers send to the main port, as the field says it; see [`Component::speaks_http`].
    pub protocol: Option<Protocol>,
    /// The components that its instances may call, ordered by name.
    pub uses: Vec<Use>,
    /// The environment of each instance. Names that start with `MAELSTROM_` are reserved and
    /// refused.
    pub env: BTreeMap<String, String>,
    /// The settings that each instance gets. The component's own settings are given to it without
    /// being listed here.
    pub cfg: Vec<CfgUse>,
    /// Memory in bytes that the plan sets aside for one instance.
    pub memory_reserve: u64,
    /// Memory in bytes above which an instance is killed; never below the reserve.
    pub memory_limit: Option<u64>,
    /// Processor time in thousandths of a core.
    pub cpu: Option<NonZeroU32>,
    /// Events that one instance handles at once. More of them wait in the queue.
    pub concurrency: NonZeroU32,
    /// Events per instance at which scaling adds another instance; never above `concurrency`.
    pub concurrency_target: NonZeroU32,
    /// How many WebSockets and event streams each instance may have beside its requests.
    pub connections: NonZeroU32,
    pub affinity: Affinity,
    /// The format of the access log; `None` if there is none.
    pub access_log: Option<AccessLog>,
    /// Whether the node takes the bodies of slow clients, so that they keep no instance busy.
    pub buffer: bool,
    /// Whether each node that may run it has one instance, or runs it once if it is a job.
    pub is_global: bool,
    /// Instances that are kept even when idle.
    pub min_instances: u32,
    /// The maximum number of instances in the cluster; never below `min_instances`.
    pub max_instances: NonZeroU32,
    /// The maximum number of instances on one node.
    pub max_per_node: NonZeroU32,
    /// Whether two instances may run at once. A singleton has a maximum of one.
    pub singleton: Singleton,
    /// Idle time until an instance is frozen; `None` never freezes. For a function it is zero or
    /// `None`, because the function says itself when it is idle.
    pub freeze_after: Option<Duration>,
    /// Idle time until an instance is stopped.
    pub idle_timeout: Duration,
    /// Time from the start of an instance until it must be ready.
    pub start_timeout: Duration,
    /// Time from the arrival of a request to the last byte of the response head, queue and cold
    /// start included.
    pub request_timeout: Duration,
    /// Events that may wait for a permit.
    pub queue_limit: u32,
    /// The largest request body in bytes; `None` for no limit.
    pub max_body: Option<u64>,
    pub health: Health,
    /// The job that runs before a changed definition takes effect. If it fails, nothing changes.
    pub before: Option<ComponentName>,
    /// Whether a changed component starts new instances before it stops old ones.
    pub restart_order: RestartOrder,
    /// How a change is rolled out to the nodes.
    pub rollout: Rollout,
    pub volumes: Vec<Volume>,
    /// Container network; `None` for the runtime's default.
    pub network: Option<String>,
    /// Log driver and options of the container runtime. Maelstrom captures the output in any case.
    pub log: LogOptions,
    /// Conditions on the labels of a node, all of which must be met for it to run the component.
    pub constraints: Vec<Constraint>,
    /// The user's labels, passed on to containers.
    pub labels: BTreeMap<String, String>,
    pub stop: Stop,
}

impl Component {
    /// Whether each instance of this service has the default limit of events: nobody has said that
    /// it cannot handle more.
    pub fn may_exceed_concurrency(&self) -> bool {
        self.kind == Kind::Service && self.concurrency == fields::usual_concurrency(self.kind)
    }

    /// The time between the signal that asks an instance to stop and the kill.
    pub fn stop_grace(&self) -> Duration {
        let usual = self.kind.usual_grace();
        self.stop.grace.unwrap_or(usual)
    }

    /// The port on which an instance listens, from `port` or from `PORT` in `env`. `None`: a program
    /// gets a free port in `PORT`, and a container uses the port that its image exposes, else 8080.
    pub fn named_port(&self) -> Option<NonZeroU16> {
        fields::named_port(self.kind, self.port, &self.env)
    }

    /// Idle time until its node freezes an instance. A function is frozen by its supervisor, which
    /// knows when it is idle.
    pub fn freezes_after(&self) -> Option<Duration> {
        self.freeze_after.filter(|_| self.kind == Kind::Service)
    }
}

/// What a component does with an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema), schema(as = ComponentKind))]
pub enum Kind {
    /// A server that answers HTTP requests for as long as it runs.
    #[default]
    Service,
    /// A command that is started for one event and runs to its end.
    Job,
    /// A program made for AWS Lambda, which asks for one event after the other.
    Function,
    /// A program that finds its work by itself and has no port, such as a consumer of a queue.
    Worker,
}

/// The name of a component as AWS writes that of a function.
pub fn function_arn(name: &ComponentName) -> String {
    format!("arn:aws:lambda:us-east-1:000000000000:function:{name}")
}

impl Kind {
    /// How long an instance may take to end after the time for its event is over. The supervisor gives a
    /// job SIGTERM then, and SIGKILL 10 s later.
    pub const fn end_grace(self) -> Duration {
        match self {
            Self::Job => Duration::from_secs(11),
            Self::Service | Self::Function | Self::Worker => Duration::ZERO,
        }
    }

    /// The time to stop if nobody set it. A worker finishes what it has begun; systemd gives such programs
    /// a minute and a half. Others get Docker's default.
    const fn usual_grace(self) -> Duration {
        Duration::from_secs(match self {
            Self::Worker => 60,
            Self::Service | Self::Job | Self::Function => 10,
        })
    }

    /// How often a failed event that nobody waits for is tried again, unless its source says so. AWS does
    /// it for functions; others may not be safe to repeat.
    pub const fn usual_retries(self) -> u32 {
        match self {
            Self::Function => 2,
            Self::Service | Self::Job | Self::Worker => 0,
        }
    }
}

/// The form in which a function gets HTTP requests; each is that of an AWS service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum EventFormat {
    /// Function URLs and HTTP APIs.
    #[default]
    #[serde(rename = "2.0")]
    #[strum(serialize = "2.0")]
    V2,
    /// REST APIs.
    #[serde(rename = "1.0")]
    #[strum(serialize = "1.0")]
    V1,
    /// Application load balancers.
    #[serde(rename = "alb")]
    Alb,
}

/// What an instance runs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "a component has one, and is shared"
)]
pub enum Workload {
    Image(Image),
    /// A program that runs on the node itself.
    Command(Command),
}

/// A container image and how to get it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// `[registry/]name[:tag][@digest]`.
    pub reference: String,
    /// The digest to which the tag resolved when the component was put. `None` if that could not be
    /// found out, or if the reference itself has a digest.
    pub pinned: Option<String>,
    /// Replaces the image's command if not empty.
    pub command: Vec<String>,
    /// Replaces the image's entrypoint if not empty. One empty word removes it.
    pub entrypoint: Vec<String>,
    /// Whether Docker's own init process runs in front of the image's.
    pub init: bool,
    pub pull: PullPolicy,
    /// The login for a registry that requires one.
    pub credentials: Option<Credentials>,
    pub container: Container,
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

/// When an image is fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum PullPolicy {
    /// Before every start.
    Always,
    /// If the node does not have it.
    #[default]
    Missing,
    /// Never; a missing image fails the start.
    Never,
    /// If the node does not have it, from the blob store of the cluster. `pinned` is its manifest there.
    Cluster,
}

/// A program on the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The program and its arguments; never empty. A program without `/` is looked up in `PATH`.
    pub argv: Vec<String>,
    /// Working directory; `None` for the instance's own scratch directory.
    pub cwd: Option<String>,
    /// The API fills in a default. `None` is the user of the daemon.
    pub user: Option<User>,
}

/// How an instance is checked for readiness and health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// The path that must answer a `GET` with 2xx or 3xx. `None`: an accepted connection is enough.
    pub path: Option<String>,
    /// The `Host` header of that request. `None`: the host under which clients reach the component.
    pub host: Option<String>,
    /// Other headers of that request, with their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The command that checks a worker or a service: exit code 0 means that it is healthy. Without one,
    /// a worker is healthy as long as it runs. One empty word also turns off the check of the image.
    pub command: Vec<String>,
    /// The time between two checks of a ready instance.
    pub interval: Duration,
    /// How long one check may take.
    pub timeout: Duration,
    /// Consecutive failures after which the instance is replaced.
    pub failures: NonZeroU32,
}

/// The host of requests to a component without a route. Frameworks allow it in development mode.
pub const LOCALHOST: &str = "localhost";

impl Health {
    pub fn has_command(&self) -> bool {
        self.command
            .first()
            .is_some_and(|program| !program.is_empty())
    }

    /// The host for requests that this node makes itself: Django, Rails and others answer 400 or 403 to
    /// one that they do not know. `route` is a host under which clients reach the component.
    pub fn host_or<'a>(&'a self, route: Option<&'a str>) -> &'a str {
        self.host.as_deref().or(route).unwrap_or(LOCALHOST)
    }
}

/// The order in which an instance is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum RestartOrder {
    /// The new instance is ready before the old one stops: no gap.
    #[default]
    StartFirst,
    /// The old one stops first: never two at once.
    StopFirst,
}

/// Whether a client gets the same instance again, as long as that lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Affinity {
    /// Once an answer shows that it concerns this client alone.
    #[default]
    Auto,
    /// From its first request on.
    Cookie,
    /// Never.
    None,
}

/// The format of the lines of an access log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum AccessLog {
    /// With the names that Caddy uses.
    Json,
    /// That of Apache and nginx.
    Combined,
}

/// Whether two instances of a component may run at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Singleton {
    /// Any number of instances may run.
    #[default]
    No,
    /// Never two instances. One runs only with a lease from more than half of the known nodes, and
    /// the next one starts only when the last one is known to be gone.
    Strict,
    /// One instance is wanted. Two may run for a moment when a node is cut off or an instance is
    /// replaced.
    BestEffort,
}

/// How a change is rolled out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollout {
    pub order: RolloutOrder,
    /// Whether a definition that fails is rolled back.
    pub rollback: bool,
    /// Time from the first start of a new definition until one of its instances must be ready.
    /// After that, the definition has failed.
    pub deadline: Duration,
    /// For how long at least the answers of a new definition are judged, and an old instance stays as a standby.
    /// Zero turns both off.
    pub trial: Duration,
}

/// The order in which the nodes replace their instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum RolloutOrder {
    /// All nodes at once.
    Parallel,
    /// One node after the other.
    Series,
    /// One node first and, once it works, all others at once. A broken definition affects one node,
    /// and a good one takes the time of two starts on any number of nodes.
    SeriesFirst,
}

/// A mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub kind: VolumeKind,
    /// Path on the host, name of the volume, or digest of the files; empty for tmpfs.
    pub source: String,
    /// Absolute path in the instance.
    pub target: String,
    pub read_only: bool,
    /// For tmpfs its mount options, such as `size=64m,exec`. For a path of the host [`CREATE`]. Usually empty.
    pub options: String,
}

/// The option of a path of the host that is created as a folder if it is missing.
pub const CREATE: &str = "create";

#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum VolumeKind {
    /// A path of the host.
    Bind,
    /// A named volume of the container runtime.
    Volume,
    /// A file system in memory.
    Tmpfs,
    /// A file or folder from the blob store, which cannot be changed.
    Files,
}

/// Options of the container runtime's own log driver.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogOptions {
    /// `None` for the runtime's default.
    pub driver: Option<String>,
    /// Passed on to the driver unchanged.
    pub options: BTreeMap<String, String>,
}

/// How an instance is asked to stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stop {
    /// Such as `SIGTERM`.
    pub signal: String,
    /// The time between the signal and the kill; `None` for the usual one, see
    /// [`Component::stop_grace`].
    pub grace: Option<Duration>,
}
