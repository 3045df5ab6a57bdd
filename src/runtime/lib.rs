//! Runtimes start, freeze and stop instances: [`process`] for plain processes, [`docker`] for
//! containers. Both pass the same contract test (`tests/support/contract.rs`).
//!
//! They provide mechanism only; policy is up to the caller.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use futures_util::future::BoxFuture;
use maelstrom_base::id::{ClusterId, InstanceId, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_model::Component;
use maelstrom_model::blob::Artifact;
use maelstrom_model::cfg::{InjectionMode, SettingValue};
use maelstrom_model::component::Image;
use maelstrom_model::component::Workload;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::ResourceUsage;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_session::Exec;
use serde::{Deserialize, Serialize};

use crate::blobs::BlobStore;

pub mod ballast;
pub mod blobs;
pub mod delivery;
pub mod docker;
mod error;
pub mod exec;
pub mod fence;
mod files;
mod freezer;
pub mod listening;
pub mod logs;
pub mod mesh_names;
pub mod probe;
pub mod process;
mod supervisor;
pub mod volume;

pub use error::{CheckError, ExecError};
pub use files::InstanceFiles;
pub use logs::LogStore;
pub use process::set_file_limit;

/// Everything a runtime needs to start one instance.
#[derive(Debug, Clone)]
pub struct InstanceSpec {
    /// Given to the instance as `MAELSTROM_INSTANCE_ID`, and to its container as a label.
    pub id: InstanceId,
    pub component: Arc<Component>,
    /// The version of the definition. An adopted instance of another version is replaced.
    pub version: String,
    /// The settings of the instance with their values.
    pub cfg: Vec<SettingValue>,
}

impl InstanceSpec {
    /// Builds an instance spec. In the command, entrypoint and health command, `$(NAME)` expands to
    /// the setting injected as the variable `NAME`, so a secret can be an argument without
    /// appearing in the definition.
    pub fn new(
        id: InstanceId,
        mut component: Arc<Component>,
        version: String,
        cfg: Vec<SettingValue>,
    ) -> Self {
        if !cfg.is_empty() {
            let Component {
                workload, health, ..
            } = Arc::make_mut(&mut component);
            let mut commands = vec![&mut health.command];
            match workload {
                Workload::Image(image) => {
                    commands.extend([&mut image.command, &mut image.entrypoint])
                }
                Workload::Command(command) => commands.push(&mut command.argv),
            }
            for word in commands.into_iter().flatten() {
                *word = with_settings(word, &cfg);
            }
        }

        Self {
            id,
            component,
            version,
            cfg,
        }
    }

    pub(crate) fn keeps_container(&self) -> bool {
        self.component.keeps_container() && !self.is_temporary()
    }

    /// The environment that the user defined: that of the definition, overridden by the settings.
    pub(crate) fn variables(&self) -> BTreeMap<&str, &str> {
        let env = self
            .component
            .env
            .iter()
            .map(|(name, value)| (&**name, &**value));
        let setting = self.cfg.iter().filter_map(|setting| match &setting.to {
            // A value that is not UTF-8 cannot become a variable.
            InjectionMode::Variable(name) => {
                Some((&**name, std::str::from_utf8(&setting.value).ok()?))
            }
            InjectionMode::File { .. } => None,
        });
        env.chain(setting).collect()
    }
}

/// Expands each `$(NAME)` that refers to a setting, non-recursively.
fn with_settings(word: &str, cfg: &[SettingValue]) -> String {
    let value = |name: &str| {
        let setting = cfg.iter().find(
            |setting| matches!(&setting.to, InjectionMode::Variable(known) if **known == *name),
        );
        std::str::from_utf8(&setting?.value).ok()
    };

    let mut parts = word.split("$(");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .split_once(')')
            .and_then(|(name, rest)| Some([value(name)?, rest]))
        {
            Some(texts) => filled.extend(texts),
            None => filled.extend(["$(", part]),
        }
    }
    filled
}

#[cfg(test)]
impl InstanceSpec {
    /// Returns a test spec for a component that runs `image`.
    fn example(image: &str) -> Self {
        let name = "api".parse().expect("a name");
        let component = Component::parse(&name, &serde_json::json!({"image": image}));
        Self {
            id: InstanceId::new(&name, 1),
            component: Arc::new(component.expect("a component")),
            version: "v1".into(),
            cfg: Vec::new(),
        }
    }
}

/// The node and the cluster that instances belong to. Stored with each instance, so that those of
/// another node or program are never touched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceOwner {
    pub node: NodeId,
    pub cluster: ClusterId,
}

/// A running instance, which is not necessarily ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningInstance {
    /// The instance's listen address, which may not be bound yet.
    pub address: SocketAddr,
    /// PID or container ID, for display.
    pub handle: String,
    /// What the user should know about this start, such as that a former volume is not mounted.
    pub warnings: BTreeSet<String>,
}

/// An instance of this node that was already running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptedInstance {
    pub id: InstanceId,
    /// Version of the definition that the instance was started with.
    pub version: String,
    pub started: RunningInstance,
    /// When the instance started, if the runtime knows.
    pub started_at: Option<Wall>,
    pub frozen: bool,
}

/// A container that stays when its instance stops; see [`Component::keeps_container`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetainedContainer {
    pub id: InstanceId,
    /// Version of the definition that the container was created with.
    pub version: String,
    /// The container ID.
    pub handle: String,
}

/// A running or paused container that mounts a volume read-write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeWriter {
    pub volume: String,
    /// Whether the container is not an instance of this cluster.
    pub is_foreign: bool,
    /// The name of the container.
    pub container: String,
    /// The compose service, if docker compose started the container.
    pub compose_service: Option<String>,
}

/// A writable mount of a container that Docker Compose created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeMount {
    pub container: String,
    pub service: String,
    pub is_running: bool,
    /// The project directory on the node.
    pub directory: String,
    /// The volume name or absolute host path. `None` for an anonymous volume.
    pub source: Option<String>,
    pub target: String,
}

/// Exit code of a process killed by SIGKILL.
const SIGKILL: i32 = 128 + 9;

/// Exit status of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstanceExit {
    /// Exit code, or 128 + signal.
    pub code: Option<i32>,
    /// Whether the instance was OOM-killed.
    pub out_of_memory: bool,
    /// Whether a host-wide or daemon-cgroup OOM kill occurred around the same time.
    pub is_host_oom: bool,
    /// Whether this runtime stopped a container, or it exited with code 0 after a signal.
    pub is_graceful_stop: bool,
    /// Image and host CPU architectures, if they differ.
    pub architectures: Option<(String, String)>,
}

impl InstanceExit {
    /// Whether the instance was asked to stop, and did not exit in time.
    pub fn was_killed_by_stop(&self) -> bool {
        self.is_graceful_stop && self.code == Some(SIGKILL) && !self.out_of_memory
    }
}

impl fmt::Display for InstanceExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.out_of_memory, self.code) {
            (true, _) => f.write_str(
                "ran out of memory and was killed (raise `memory.limit`, or `mem_limit` in Compose)",
            ),
            (false, Some(SIGKILL)) if self.is_host_oom => {
                f.write_str("was killed by signal 9, probably because the host ran out of memory")
            }
            (false, Some(code)) if code > 128 && code < 192 => {
                write!(f, "was killed by signal {}", code - 128)
            }
            (false, Some(code)) => write!(f, "exited with code {code}"),
            (false, None) => f.write_str("exited with an unknown exit code"),
        }?;

        match &self.architectures {
            Some((image, machine)) => write!(
                f,
                " (the image is built for {image}, but this host is {machine})"
            ),
            None => Ok(()),
        }
    }
}

/// An operation of a runtime failed. After a failed `start`, nothing of the instance is left.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct RuntimeError {
    /// `Pull` or `Start` for a failed start, `Ready` for everything later.
    pub phase: Phase,
    /// Actionable user-facing message.
    pub reason: String,
    /// Whether the runtime or image registry is unreachable, so the component is not at fault.
    pub unavailable: bool,
    /// Image-declared volumes not yet recorded for the component, as names by path. They must be
    /// recorded before a start because they constrain placement and scaling.
    pub undeclared: BTreeMap<String, String>,
}

impl RuntimeError {
    /// Creates an error for a failed operation on a runtime that is still reachable.
    pub fn new(phase: Phase, reason: String) -> Self {
        Self {
            phase,
            reason,
            unavailable: false,
            undeclared: BTreeMap::new(),
        }
    }
}

/// An asynchronous notification from a runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// An instance exited, whether or not it was asked to stop. Reported exactly once per started
    /// or adopted instance.
    Exited(InstanceId, InstanceExit),
    /// The kernel OOM-killed at least one process of an instance that is still running.
    ChildOomKilled(InstanceId),
    /// The runtime cannot be reached. Its instances may still be running.
    Disconnected(String),
    /// The runtime is reachable again. Call [`Runtime::adopt`] to list the running instances.
    Reconnected,
}

/// Progress of an instance start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// Bytes of the image fetched so far, and the total if known.
    Pulling(u64, Option<u64>),
    /// The image is on the node; the instance is being created.
    Creating,
}

/// Callback that receives the progress of an instance start. Must not block.
pub type ProgressCallback = Arc<dyn Fn(Progress) + Send + Sync>;

/// The digest that an image tag resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageDigest {
    pub digest: String,
    /// Whether `digest` is the ID of this node's image, because no registry returned a digest.
    pub is_local: bool,
    /// For a local image, why its registry has not said whether it has the tag.
    pub outage: Option<String>,
}

/// Fetches uploaded artifacts from any node that has them.
pub trait BlobFetcher: fmt::Debug + Send + Sync + 'static {
    /// The blobs on this node.
    fn store(&self) -> &BlobStore;

    /// Returns when all blobs of an artifact are in [`Self::store`].
    fn fetch(
        &self,
        artifact: Artifact,
        progress: ProgressCallback,
    ) -> BoxFuture<'_, Result<(), RuntimeError>>;
}

/// Starts, freezes and stops instances.
pub trait Runtime: fmt::Debug + Send + Sync + 'static {
    /// `process` or `docker`.
    fn name(&self) -> &'static str;

    /// Node labels that describe optional features of the engine.
    fn labels(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// CPU architecture required of images, such as `amd64`. Empty if unknown.
    fn architecture(&self) -> &'static str {
        ""
    }

    /// Directories on this host, outside the data directory, that hold images and volumes.
    fn storage_dirs(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Returns the manager of the files generated for each instance, including those for service
    /// mesh name resolution.
    fn files(&self) -> Option<&InstanceFiles> {
        None
    }

    /// The secret without which the supervisor of a job or function accepts no request.
    fn supervisor_secret(&self, id: &InstanceId) -> String {
        let _ = id;
        String::new()
    }

    /// Sets the source of `pull: cluster` images and `files` mounts. Called once, before the first
    /// start.
    fn set_blobs(&self, blobs: std::sync::Weak<dyn BlobFetcher>) {
        let _ = blobs;
    }

    /// The ports that an image exposes. Empty if this node does not have the image.
    fn exposed_ports<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Vec<u16>> {
        let _ = image;
        Box::pin(async { Vec::new() })
    }

    /// Whether an image exposes a port, or has a health check and `uses_check` is set. `None` if the
    /// image cannot be inspected.
    fn is_server_image<'a>(
        &'a self,
        image: &'a Image,
        uses_check: bool,
    ) -> BoxFuture<'a, Option<bool>> {
        let _ = (image, uses_check);
        Box::pin(async { None })
    }

    /// Resolves an image tag to its digest, which is the same on all nodes. Returns within seconds, or
    /// within half a minute for an image that is always pulled.
    ///
    /// Without a digest from the registry, this node's image of that name is used, unless `image` is
    /// already pinned. One that is always pulled needs the registry to say that it has no such tag. Any
    /// other answer makes the error `unavailable`.
    fn digest<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Result<ImageDigest, RuntimeError>> {
        let _ = image;
        let name = self.name();
        let reason = format!("this node uses the {name} runtime, which does not support images");
        let mut error = RuntimeError::new(Phase::Pull, reason);
        error.unavailable = true;
        Box::pin(async { Err(error) })
    }

    /// Lists the images on this node by tag or digest. Returns `None` if the runtime does not
    /// support images.
    fn images(&self) -> BoxFuture<'_, Option<Vec<String>>> {
        Box::pin(async { None })
    }

    /// Resolves once [`Self::images`] may have changed since the given time.
    fn images_changed(&self, since: Wall) -> BoxFuture<'_, ()> {
        let _ = since;
        Box::pin(std::future::pending())
    }

    /// Lists named volumes, excluding anonymous ones. `None` if unsupported or the runtime is
    /// unreachable.
    fn volumes(&self) -> BoxFuture<'_, Option<BTreeSet<String>>> {
        Box::pin(async { None })
    }

    /// Lists all volumes and whether each is in use by a container. Empty if unsupported.
    fn volume_uses(&self) -> BoxFuture<'_, Result<BTreeMap<String, bool>, RuntimeError>> {
        Box::pin(async { Ok(BTreeMap::new()) })
    }

    /// Inspects a volume on this node.
    fn volume_state<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<VolumeState, RuntimeError>> {
        let _ = name;
        Box::pin(async { Ok(VolumeState::Absent) })
    }

    /// Whether a volume could be any directory of the node, or another program's data: it has a driver
    /// or driver options, or Maelstrom has neither created nor adopted it.
    fn is_foreign_volume<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, RuntimeError>> {
        let _ = name;
        Box::pin(async { Ok(false) })
    }

    /// Adds the ownership marker to a volume, if it exists and supports one. Returns the volume's
    /// new state.
    fn mark_volume<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<VolumeState, RuntimeError>> {
        self.volume_state(name)
    }

    /// The containers that can write to these volumes now, whoever started them.
    fn volume_writers<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<VolumeWriter>, RuntimeError>> {
        let _ = names;
        Box::pin(async { Ok(Vec::new()) })
    }

    /// The writable mounts of a Docker Compose project's containers, including stopped ones.
    fn compose_mounts<'a>(
        &'a self,
        project: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ComposeMount>, RuntimeError>> {
        let _ = project;
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Removes a volume and its data. Fails if it is in use.
    fn remove_volume<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), RuntimeError>> {
        let _ = name;
        Box::pin(async { Ok(()) })
    }

    /// Checks the components of a release before it is planned.
    ///
    /// # Errors
    /// This node is a [guest](docker::DockerRuntime::into_guest), and they name what is not its own.
    fn admit<'a>(&'a self, components: &'a [Component]) -> BoxFuture<'a, Result<(), RuntimeError>> {
        let _ = components;
        Box::pin(async { Ok(()) })
    }

    /// Returns the volume copier. `None` if volumes are unsupported.
    fn copier(&self) -> Option<docker::VolumeCopier> {
        None
    }

    /// The Docker networks of projects. `None` if this is not the Docker runtime.
    fn networks(&self) -> Option<docker::ProjectNetworks> {
        None
    }

    /// Returns the handle for parking containers. `None` if parking is unsupported.
    fn parked(&self) -> Option<docker::ParkedContainers> {
        None
    }

    /// Removes a tag, and with it the image if nothing else refers to it.
    fn remove_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), RuntimeError>> {
        let _ = name;
        Box::pin(async { Ok(()) })
    }

    /// Fetches an image as a start would, so that the start need not. A runtime without images does
    /// nothing.
    fn pull<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Result<(), RuntimeError>> {
        let _ = image;
        Box::pin(async { Ok(()) })
    }

    /// The paths of the `VOLUME` instructions of an image that was pulled.
    fn declared_volumes<'a>(
        &'a self,
        image: &'a Image,
    ) -> BoxFuture<'a, Result<Vec<String>, RuntimeError>> {
        let _ = image;
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Fetches the image if it is missing, creates the instance and starts it. Returns once it
    /// runs; the caller checks its readiness. If the instance has a [`RetainedContainer`] that still
    /// fits its networks and mounts, starts that instead.
    fn start<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        progress: ProgressCallback,
    ) -> BoxFuture<'a, Result<RunningInstance, RuntimeError>>;

    /// Suspends the instance. It keeps its memory and sockets.
    fn freeze<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>>;

    /// Resumes a frozen instance.
    fn thaw<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>>;

    /// Waits until no volume snapshot freezes the instance. Returns a sequence number that changes
    /// with each such freeze, or `None` if the instance is unknown or volumes are unsupported.
    fn wait_for_snapshot<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<u64>> {
        let _ = id;
        Box::pin(async { None })
    }

    /// Sends `signal` to the instance, kills it after `grace`, and removes everything that is left
    /// of it except a [`RetainedContainer`], child processes included. An instance that is already
    /// gone is not an error.
    fn stop<'a>(
        &'a self,
        id: &'a InstanceId,
        signal: &'a str,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>>;

    /// Like [`Runtime::stop`], but signals only the main process, which shuts down its children
    /// gracefully. For containers, the two methods are equivalent.
    fn stop_main_process<'a>(
        &'a self,
        id: &'a InstanceId,
        signal: &'a str,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        self.stop(id, signal, grace)
    }

    /// Whether an instance still runs. A runtime whose reports of an exit can be late checks anew.
    fn is_running<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, bool> {
        let _ = id;
        Box::pin(async { true })
    }

    /// The addresses on which an instance listens. `None` if the runtime cannot see them.
    fn listening<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<Vec<SocketAddr>>> {
        let _ = id;
        Box::pin(async { None })
    }

    /// Returns the accept queue length of an instance's port. `None` if not listening or unknown.
    fn queued<'a>(&'a self, id: &'a InstanceId, port: u16) -> BoxFuture<'a, Option<u32>> {
        let _ = (id, port);
        Box::pin(async { None })
    }

    /// Verifies that the instance owns the listener at `address`; the error names the actual owner.
    /// Only an instance on the host network is checked.
    fn check_port<'a>(
        &'a self,
        id: &'a InstanceId,
        address: SocketAddr,
    ) -> BoxFuture<'a, Result<(), CheckError>> {
        let _ = (id, address);
        Box::pin(async { Ok(()) })
    }

    /// Restricts an instance's node-assigned port to loopback if it is bound to a wildcard address.
    /// Use [`Runtime::listening`] to verify the result.
    fn restrict_port<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, ()> {
        let _ = id;
        Box::pin(async {})
    }

    /// Runs the health check that the image of an instance defines, once. `None` if there is none;
    /// the error says how the check failed.
    fn check<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<Result<(), CheckError>>> {
        let _ = id;
        Box::pin(async { None })
    }

    /// The interval of the health check of an instance's image. Zero without such a check.
    fn check_interval(&self, id: &InstanceId) -> Duration {
        let _ = id;
        Duration::ZERO
    }

    /// The time after which Docker would call an instance unhealthy if the health check of its image
    /// never passed. Zero without such a check.
    fn check_patience(&self, id: &InstanceId) -> Duration {
        let _ = id;
        Duration::ZERO
    }

    /// Runs a command for at most `limit` with an instance's user, environment, files and working
    /// directory. Fails unless it exits with code 0.
    fn run_in_instance<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        started: SocketAddr,
        command: &'a [String],
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), CheckError>> {
        let _ = (spec, started, command, limit);
        Box::pin(async { Err(CheckError::Unsupported(self.name())) })
    }

    /// Starts an `exec` session in an unfrozen instance, with the same environment as
    /// [`Runtime::run_in_instance`]. The session's supervisor uses the frame protocol of
    /// [`maelstrom_session`] and terminates the command when its input is closed.
    fn exec<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        started: SocketAddr,
        exec: &'a Exec,
    ) -> BoxFuture<'a, Result<exec::Pipes, ExecError>> {
        let _ = (spec, started, exec);
        Box::pin(async { Err(ExecError::Unsupported(self.name())) })
    }

    /// Returns an instance's resource usage, if available.
    fn usage<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<ResourceUsage>> {
        let _ = id;
        Box::pin(async { None })
    }

    /// Adopts this node's running instances, including their exit events and logs, and cleans up
    /// after exited ones. Called at startup and after [`RuntimeEvent::Reconnected`].
    fn adopt(&self) -> BoxFuture<'_, Result<Vec<AdoptedInstance>, RuntimeError>>;

    /// Lists the retained containers, including those that run. Complete after [`Runtime::adopt`].
    fn retained(&self) -> Vec<RetainedContainer> {
        Vec::new()
    }

    /// Removes a retained container, unless its instance is starting or running.
    fn collect(&self, container: RetainedContainer) -> BoxFuture<'_, Result<(), RuntimeError>> {
        let _ = container;
        Box::pin(async { Ok(()) })
    }

    /// Returns the instances that the first [`Runtime::adopt`] found to have exited.
    fn exited_before_adoption(&self) -> &[InstanceId] {
        &[]
    }

    /// Returns the version and exit code of an instance that is known to have exited without being
    /// signaled.
    fn own_exit<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<(String, i32)>> {
        let _ = id;
        Box::pin(async { None })
    }

    /// Stops watching the instances, as dropping the runtime does. They keep running, and another
    /// process adopts them.
    fn detach(&self);

    /// The running instances of other nodes of the cluster that share volumes with this runtime, such
    /// as containers on the same Docker engine.
    fn run_by_other_nodes(&self) -> BoxFuture<'_, Result<Vec<String>, RuntimeError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Removes resources orphaned by these nodes, such as containers on a shared Docker engine. The
    /// nodes must be permanently gone.
    fn remove_left_by<'a>(
        &'a self,
        gone: &'a BTreeSet<NodeId>,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        let _ = gone;
        Box::pin(async { Ok(()) })
    }
}
