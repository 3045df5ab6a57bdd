//! Docker runtime. Containers survive the daemon and are adopted by its successor. It never leaks
//! containers or touches those of other nodes, clusters or tools.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::models::SystemInfo;
use bollard::query_parameters::RemoveImageOptions;
use maelstrom_base::id::{InstanceId, NodeId};
use maelstrom_io::disk::on_disk;
use maelstrom_model::Component;
use maelstrom_model::component::{GPU_LABEL, Image, PullPolicy, runtime_label};
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::ResourceUsage;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_session::Exec;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::exec::Pipes;
use super::files::InstanceFiles;
use super::freezer::Freezer;
use super::supervisor::SupervisorKey;
use super::{
    AdoptedInstance, BlobFetcher, BoxFuture, ComposeMount, ImageDigest, InstanceOwner,
    InstanceSpec, LogStore, ProgressCallback, RetainedContainer, RunningInstance, Runtime,
    RuntimeError, RuntimeEvent, VolumeWriter, listening,
};
use crate::{CheckError, ExecError};

mod adopt;
mod capture;
mod check;
mod client;
mod copier;
mod create;
mod digest;
mod events;
mod exec;
mod firewall;
mod former_volumes;
mod guest;
mod image;
mod image_load;
mod instance;
mod inventory;
mod local_image;
mod log_stream;
mod login;
mod marker;
mod network;
mod parking;
mod project_networks;
mod pull;
mod quiesce;
mod retention;
mod retry;
mod signals;
mod start;
mod termination;
mod volumes;

pub use volumes::undeclared as undeclared_volumes;

pub use super::volume::CopyError;
pub use copier::{
    Displaced, Export, LeftCopy, PendingImport, Round, StagedSet, StagingResult, VolumeCopier,
    VolumeSet,
};
pub use create::LABEL_CLUSTER;
pub use inventory::{ExistingNetwork, Inventory};
pub use parking::ParkedContainers;
pub use project_networks::{NetworkOwner, ProjectNetworks};
pub use quiesce::run_thaw_watchdog;
pub(crate) use termination::kill_container;

use client::{CallError, Client, LONG_TIMEOUT};
use image::ImageCache;
use instance::{ContainerTable, FreezeState};
use network::PrivateNetwork;
use pull::ImagePuller;

use super::process::tree;

/// Where the containerd image store is by default, which is outside Docker's data root.
const CONTAINERD_ROOT: &str = "/var/lib/containerd";

/// Runs components as Docker containers. Dropping it ends its tasks; the containers keep running.
#[derive(Debug)]
pub struct DockerRuntime(Arc<Shared>);

/// The state that all parts of the runtime share.
#[derive(Debug)]
struct Shared {
    client: Arc<Client>,
    owner: InstanceOwner,
    logs: Arc<LogStore>,
    events: mpsc::Sender<RuntimeEvent>,
    table: ContainerTable,
    retained: retention::Retained,
    pool: parking::Pool,
    pulls: ImagePuller,
    images: ImageCache,
    image_files: former_volumes::ImageFiles,
    files: InstanceFiles,
    supervisor_key: SupervisorKey,
    network: PrivateNetwork,
    /// The engine's data root, if the engine runs on this host.
    data_root: Option<PathBuf>,
    /// Whether the engine keeps its images in [`CONTAINERD_ROOT`].
    uses_host_containerd: bool,
    /// The directory of the engine's volumes, if this process can see it.
    volumes_dir: Option<PathBuf>,
    freeze_locks: quiesce::FreezeLocks,
    /// The engine's default log driver.
    log_driver: String,
    labels: BTreeMap<String, String>,
    /// CPU architecture of the Docker host (OCI name). Empty if unknown.
    processor: &'static str,
    /// Whether `adopt` was called. Until then, untracked containers must not be removed as orphans.
    adopted: AtomicBool,
    exited_before_adoption: std::sync::OnceLock<Vec<InstanceId>>,
    /// Set if this node is a [`guest`].
    guest_image_list: std::sync::OnceLock<PathBuf>,
    /// Canceled when the daemon stops, to end all tasks of the runtime.
    closed: CancellationToken,
}

impl DockerRuntime {
    /// Connects to Docker and starts watching for container exits. `host` is a socket path or a
    /// `DOCKER_HOST` (`unix://PATH`, `tcp://HOST:PORT`), and defaults to `/var/run/docker.sock`.
    ///
    /// `data_dir` must exist. `events` should have capacity for one event per instance: a full
    /// channel delays events but drops none.
    ///
    /// # Errors
    /// Docker is unreachable (`unavailable`), or the kind of host is unsupported.
    pub async fn connect(
        host: Option<&str>,
        data_dir: &Path,
        owner: InstanceOwner,
        logs: Arc<LogStore>,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> Result<Self, RuntimeError> {
        tracing::debug!(?host, ?data_dir, "connecting to Docker");
        let client = Client::connect(host)
            .await
            .map_err(|error| error.at(Phase::Start))?;
        let info = client
            .call("info", LONG_TIMEOUT, async |docker| docker.info().await)
            .await
            .map_err(|error| error.at(Phase::Start))?;

        // `--gpus` needs only this hook, which Docker does not report.
        let has_hook = || Path::new("/usr/bin/nvidia-container-runtime-hook").exists();
        let labels = engine_labels(
            &info,
            client.is_local() && on_disk(has_hook).await == Some(true),
        );

        let socket = info
            .containerd
            .as_ref()
            .and_then(|it| it.address.as_deref());
        let mut driver = info.driver_status.iter().flatten().flatten();
        let uses_host_containerd = client.is_local()
            && socket == Some("/run/containerd/containerd.sock")
            && driver.any(|it| it == "io.containerd.snapshotter.v1");

        let data_root = if client.is_local() {
            info.docker_root_dir.map(PathBuf::from)
        } else {
            None
        };
        let volumes_dir = data_root.as_ref().map(|root| root.join("volumes"));
        let volumes_dir = on_disk(move || volumes_dir.filter(|dir| dir.is_dir()))
            .await
            .flatten();

        let shared = Arc::new(Shared {
            data_root,
            uses_host_containerd,
            volumes_dir,
            labels,
            freeze_locks: quiesce::FreezeLocks::new(data_dir),
            client: Arc::new(client),
            owner,
            logs,
            events,
            table: ContainerTable::default(),
            retained: retention::Retained::default(),
            pool: parking::Pool::default(),
            pulls: ImagePuller::default(),
            images: ImageCache::default(),
            image_files: former_volumes::ImageFiles::default(),
            files: InstanceFiles::new(&owner),
            supervisor_key: SupervisorKey::open(data_dir)?,
            network: PrivateNetwork::default(),
            log_driver: info.logging_driver.unwrap_or_default(),
            processor: match info.architecture.as_deref() {
                Some("x86_64") => "amd64",
                Some("aarch64") => "arm64",
                Some(_) | None => "",
            },
            adopted: AtomicBool::new(false),
            exited_before_adoption: std::sync::OnceLock::new(),
            guest_image_list: std::sync::OnceLock::new(),
            closed: CancellationToken::new(),
        });

        maelstrom_io::telemetry::spawn_critical("docker-events", events::run(Arc::clone(&shared)));
        Ok(Self(shared))
    }

    /// Makes the runtime refuse the volumes, networks and containers of others, and remove no image.
    /// It appends the names of the images that it may bring to the file `image_list`.
    #[must_use]
    pub fn into_guest(self, image_list: PathBuf) -> Self {
        _ = self.0.guest_image_list.set(image_list);
        self
    }

    /// Checks whether Docker is reachable on `host`.
    ///
    /// # Errors
    /// Docker does not respond. The message suggests a fix.
    pub async fn ping(host: Option<&str>) -> Result<(), RuntimeError> {
        Client::connect(host)
            .await
            .map(drop)
            .map_err(|error| error.at(Phase::Start))
    }
}

fn engine_labels(info: &SystemInfo, has_gpu_hook: bool) -> BTreeMap<String, String> {
    let runtimes = || {
        info.runtimes
            .iter()
            .flatten()
            .map(|(name, _)| name.as_str())
    };
    let has_gpu = has_gpu_hook || runtimes().any(|name| ["nvidia", "amd"].contains(&name));
    let labels = runtimes()
        .filter_map(runtime_label)
        .chain(has_gpu.then(|| GPU_LABEL.to_owned()));
    labels.map(|label| (label, "true".to_owned())).collect()
}

impl Drop for DockerRuntime {
    fn drop(&mut self) {
        self.detach();
    }
}

impl Runtime for DockerRuntime {
    fn name(&self) -> &'static str {
        "docker"
    }

    fn labels(&self) -> BTreeMap<String, String> {
        self.0.labels.clone()
    }

    fn architecture(&self) -> &'static str {
        self.0.processor
    }

    fn storage_dirs(&self) -> Vec<PathBuf> {
        // The volumes directory is often a mount point of its own.
        let root = self.0.data_root.iter();
        let images = self.0.uses_host_containerd.then(|| CONTAINERD_ROOT.into());
        root.flat_map(|root| [root.clone(), root.join("volumes")])
            .chain(images)
            .collect()
    }

    fn files(&self) -> Option<&InstanceFiles> {
        Some(&self.0.files)
    }

    fn supervisor_secret(&self, id: &InstanceId) -> String {
        self.0.supervisor_key.secret(id)
    }

    fn set_blobs(&self, blobs: std::sync::Weak<dyn BlobFetcher>) {
        _ = self.0.pulls.blobs.set(blobs);
    }

    fn exposed_ports<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Vec<u16>> {
        Box::pin(async move {
            let metadata = self.0.local_metadata(image).await;
            metadata.map(|it| it.ports).unwrap_or_default()
        })
    }

    fn is_server_image<'a>(
        &'a self,
        image: &'a Image,
        uses_check: bool,
    ) -> BoxFuture<'a, Option<bool>> {
        Box::pin(async move {
            let metadata = self.0.local_metadata(image).await?;
            Some(metadata.has_ports || (uses_check && metadata.check.is_some()))
        })
    }

    fn detach(&self) {
        self.0.closed.cancel();
    }

    fn digest<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Result<ImageDigest, RuntimeError>> {
        Box::pin(digest::digest(&self.0.client, image))
    }

    fn images(&self) -> BoxFuture<'_, Option<Vec<String>>> {
        Box::pin(async {
            let found = image::list(&self.0.client).await;
            found
                .inspect_err(|error| tracing::debug!(%error, "cannot list Docker images"))
                .ok()
        })
    }

    fn images_changed(&self, since: maelstrom_base::time::Wall) -> BoxFuture<'_, ()> {
        Box::pin(image::changed(&self.0.client, since))
    }

    fn volumes(&self) -> BoxFuture<'_, Option<BTreeSet<String>>> {
        Box::pin(async {
            let found = volumes::list(&self.0.client).await;
            found
                .inspect_err(|error| tracing::debug!(%error, "cannot list Docker volumes"))
                .ok()
        })
    }

    fn volume_uses(&self) -> BoxFuture<'_, Result<BTreeMap<String, bool>, RuntimeError>> {
        Box::pin(async {
            let found = volumes::uses(&self.0.client).await;
            found.map_err(|error| error.at(Phase::Start))
        })
    }

    fn volume_state<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<VolumeState, RuntimeError>> {
        Box::pin(async move {
            let state = marker::state(&self.0.client, name).await;
            state.map_err(|error| error.at(Phase::Start))
        })
    }

    fn is_foreign_volume<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, RuntimeError>> {
        Box::pin(async move {
            let is_foreign = marker::is_foreign(&self.0.client, name).await;
            is_foreign.map_err(|error| error.at(Phase::Start))
        })
    }

    fn mark_volume<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<VolumeState, RuntimeError>> {
        Box::pin(async move {
            guest::check_volume(&self.0, name).await?;
            let state = marker::mark(&self.0.client, name).await;
            state.map_err(|error| error.at(Phase::Start))
        })
    }

    fn volume_writers<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<VolumeWriter>, RuntimeError>> {
        Box::pin(async move {
            let found = volumes::writers(&self.0.client, self.0.owner.cluster, names).await;
            found.map_err(|error| error.at(Phase::Start))
        })
    }

    fn compose_mounts<'a>(
        &'a self,
        project: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ComposeMount>, RuntimeError>> {
        Box::pin(async move {
            let found = volumes::compose_mounts(&self.0.client, project).await;
            found.map_err(|error| error.at(Phase::Start))
        })
    }

    fn remove_volume<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            guest::check_volume(&self.0, name).await?;
            retention::unmount(&self.0, name).await?;
            let removed = volumes::remove(&self.0.client, name).await;
            removed.map_err(|error| error.at(Phase::Start))
        })
    }

    fn admit<'a>(&'a self, components: &'a [Component]) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(guest::admit(&self.0, components))
    }

    fn copier(&self) -> Option<VolumeCopier> {
        Some(VolumeCopier(Arc::clone(&self.0)))
    }

    fn networks(&self) -> Option<ProjectNetworks> {
        Some(ProjectNetworks(Arc::clone(&self.0)))
    }

    fn parked(&self) -> Option<ParkedContainers> {
        self.0
            .client
            .is_local()
            .then(|| ParkedContainers(Arc::clone(&self.0)))
    }

    fn remove_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            if self.0.guest_image_list.get().is_some() {
                let reason = "the image may belong to another cluster".to_owned();
                return Err(RuntimeError::new(Phase::Pull, reason));
            }

            let options: Option<RemoveImageOptions> = None;
            let call = self
                .0
                .client
                .call("remove image", LONG_TIMEOUT, async |docker| {
                    docker.remove_image(name, options, None).await
                });
            call.await.map(drop).map_err(|error| error.at(Phase::Pull))
        })
    }

    fn start<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        progress: ProgressCallback,
    ) -> BoxFuture<'a, Result<RunningInstance, RuntimeError>> {
        let shared = Arc::clone(&self.0);
        let spec = spec.clone();
        // Spawned for cancellation safety: anything created is cleaned up even if the caller is
        // canceled.
        let (reply, result) = oneshot::channel();
        maelstrom_io::telemetry::spawn("docker-start", start::start(shared, spec, progress, reply));
        Box::pin(async move { result.await.unwrap_or_else(|_| Err(panicked())) })
    }

    fn freeze<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(self.0.freeze(id))
    }

    fn thaw<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let Some(instance) = self.0.table.get(id).filter(|instance| !instance.is_ended())
            else {
                return Err(unknown(id));
            };
            let mut frozen = instance.frozen.lock().await;
            let container = instance.container().ok_or_else(|| unknown(id))?;
            Ok(thaw(&self.0, container, &mut frozen).await?)
        })
    }

    fn wait_for_snapshot<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<u64>> {
        Box::pin(async move { Some(self.0.table.get(id)?.wait_for_snapshot().await) })
    }

    fn stop<'a>(
        &'a self,
        id: &'a InstanceId,
        signal: &'a str,
        grace: Duration,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        let shared = Arc::clone(&self.0);
        let id = id.clone();
        let signal = signal.to_owned();
        // Spawned so that the stop completes even if the caller is canceled.
        let task = maelstrom_io::telemetry::spawn("docker-stop", async move {
            termination::stop(&shared, &id, &signal, grace).await
        });
        Box::pin(async move { task.await.unwrap_or_else(|_| Err(panicked())) })
    }

    fn is_running<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let instance = self.0.table.get(id);
            let Some(container) = instance.as_ref().and_then(|it| it.container()) else {
                return false;
            };

            let inspected = self.0.client.inspect(container).await.ok();
            inspected.and_then(|it| it.state?.running) == Some(true)
        })
    }

    fn listening<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<Vec<SocketAddr>>> {
        Box::pin(async move {
            if !self.0.client.is_local() {
                return None;
            }

            let instance = self.0.table.get(id)?;
            // Skip containers with host networking, where the list would include the sockets of
            // unrelated processes.
            let pid = Some(instance.pid()).filter(|pid| *pid != 0 && !instance.is_on_host())?;
            let list_sockets = move || listening::of_network(pid);
            let mut found = tokio::task::spawn_blocking(list_sockets).await.ok()??;

            // With `IP_FREEBIND`, a container can listen on any address, to which the node would
            // then send its requests.
            let is_plain = |address: &SocketAddr| {
                let ip = address.ip().to_canonical();
                ip.is_unspecified() || ip.is_loopback()
            };
            if !found.iter().all(is_plain) {
                let inspected = self.0.client.inspect(instance.container()?).await.ok()?;
                found.retain(|address| {
                    is_plain(address) || create::has_ip(&inspected, address.ip().to_canonical())
                });
            }

            Some(found)
        })
    }

    fn check_port<'a>(
        &'a self,
        id: &'a InstanceId,
        address: SocketAddr,
    ) -> BoxFuture<'a, Result<(), CheckError>> {
        Box::pin(async move {
            let instance = self
                .0
                .table
                .get(id)
                .filter(|instance| instance.is_on_host() && self.0.client.is_local());

            // Inspecting a container's sockets requires root and the same PID namespace as the
            // engine.
            let pid = instance.and_then(|instance| {
                let pid = i32::try_from(instance.pid()).ok()?;
                let container = instance.container()?;
                // Unlike its environment, a process cannot change its cgroup.
                let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
                let is_inspectable = std::fs::read_link(format!("/proc/{pid}/ns/net")).is_ok();
                (groups.contains(container) && is_inspectable).then_some(pid)
            });
            let Some(pid) = pid else {
                return Ok(());
            };

            let pids = move || {
                tree::with_descendants(pid)
                    .into_iter()
                    .filter_map(rustix::process::Pid::from_raw)
                    .collect()
            };
            let trusted = listening::privileged_users();
            tokio::task::spawn_blocking(move || listening::check_owner(address, &trusted, pids))
                .await?
        })
    }

    fn queued<'a>(&'a self, id: &'a InstanceId, port: u16) -> BoxFuture<'a, Option<u32>> {
        Box::pin(async move {
            if !self.0.client.is_local() {
                return None;
            }
            let instance = self.0.table.get(id)?;
            let pid = Some(instance.pid()).filter(|pid| *pid != 0)?;
            let count = move || listening::queued(Some(pid), port);
            tokio::task::spawn_blocking(count).await.ok()?
        })
    }

    fn check<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<Result<(), CheckError>>> {
        Box::pin(async move {
            let instance = self.0.table.get(id)?;
            let check = instance.check.get()?.clone();
            Some(check::run(&self.0, instance.container()?, check.command, check.timeout).await)
        })
    }

    fn check_interval(&self, id: &InstanceId) -> Duration {
        let instance = self.0.table.get(id);
        let interval = instance.and_then(|instance| Some(instance.check.get()?.interval));
        interval.unwrap_or_default()
    }

    fn check_patience(&self, id: &InstanceId) -> Duration {
        let instance = self.0.table.get(id);
        let patience = instance.and_then(|instance| Some(instance.check.get()?.patience));
        patience.unwrap_or_default()
    }

    fn pull<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async {
            let progress: ProgressCallback = Arc::new(|_| {});
            start::provide(&self.0, image, &progress).await.map(drop)
        })
    }

    fn declared_volumes<'a>(
        &'a self,
        image: &'a Image,
    ) -> BoxFuture<'a, Result<Vec<String>, RuntimeError>> {
        Box::pin(async {
            let mut image = image.clone();
            if image.pull == PullPolicy::Always {
                image.pull = PullPolicy::Missing;
            }
            let progress: ProgressCallback = Arc::new(|_| {});
            let (_, metadata, _) = start::provide(&self.0, &image, &progress).await?;
            Ok(metadata.volumes)
        })
    }

    fn run_in_instance<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        _: SocketAddr,
        command: &'a [String],
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), CheckError>> {
        Box::pin(async move {
            let instance = self.0.table.get(&spec.id);
            let container = instance
                .as_ref()
                .and_then(|instance| instance.container())
                .ok_or(CheckError::ContainerGone)?;
            check::run(&self.0, container, command.to_vec(), limit).await
        })
    }

    fn exec<'a>(
        &'a self,
        spec: &'a InstanceSpec,
        _: SocketAddr,
        exec: &'a Exec,
    ) -> BoxFuture<'a, Result<Pipes, ExecError>> {
        Box::pin(exec::start(&self.0, spec, exec))
    }

    fn usage<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<ResourceUsage>> {
        Box::pin(async move {
            let instance = self.0.table.get(id)?;
            self.0.client.usage(instance.container()?).await
        })
    }

    fn adopt(&self) -> BoxFuture<'_, Result<Vec<AdoptedInstance>, RuntimeError>> {
        Box::pin(async move {
            let found = adopt::adopt(&self.0)
                .await
                .map_err(|error| error.at(Phase::Start))?;
            if !self.0.adopted.swap(true, Ordering::AcqRel) {
                adopt::warn_about_foreign(&self.0).await;
            }
            Ok(found)
        })
    }

    fn retained(&self) -> Vec<RetainedContainer> {
        self.0.retained.all()
    }

    fn collect(&self, container: RetainedContainer) -> BoxFuture<'_, Result<(), RuntimeError>> {
        let shared = Arc::clone(&self.0);
        // Spawned so that the instance's ID is freed even if the caller is canceled.
        let task = maelstrom_io::telemetry::spawn("docker-remove", async move {
            Ok(retention::collect(&shared, &container).await?)
        });
        Box::pin(async move { task.await.unwrap_or_else(|_| Err(panicked())) })
    }

    fn exited_before_adoption(&self) -> &[InstanceId] {
        self.0
            .exited_before_adoption
            .get()
            .map_or(&[], Vec::as_slice)
    }

    fn own_exit<'a>(&'a self, id: &'a InstanceId) -> BoxFuture<'a, Option<(String, i32)>> {
        Box::pin(events::own_exit(&self.0, id))
    }

    fn run_by_other_nodes(&self) -> BoxFuture<'_, Result<Vec<String>, RuntimeError>> {
        Box::pin(async move {
            let others = adopt::of_other_nodes(&self.0).await;
            others.map_err(|error| error.at(Phase::Start))
        })
    }

    fn remove_left_by<'a>(
        &'a self,
        gone: &'a BTreeSet<NodeId>,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            for &node in gone.iter().filter(|node| **node != self.0.owner.node) {
                let left = events::list(
                    &self.0,
                    &InstanceOwner {
                        node,
                        ..self.0.owner
                    },
                )
                .await;
                for container in left.map_err(|error| error.at(Phase::Start))? {
                    events::stop_orphan(&self.0, &container);
                }
            }
            Ok(())
        })
    }
}

impl Shared {
    /// The metadata of an image, if this node has it.
    async fn local_metadata(&self, image: &Image) -> Option<image::ImageMetadata> {
        let own = local_image::find(&self.client, image).await;
        let image = own.as_ref().unwrap_or(image);
        self.images.metadata(&self.client, image).await.ok()
    }

    async fn freeze(&self, id: &InstanceId) -> Result<(), RuntimeError> {
        let Some(instance) = self.table.get(id).filter(|instance| !instance.is_ended()) else {
            return Err(unknown(id));
        };
        let container = instance.container().ok_or_else(|| unknown(id))?;

        let mut frozen = instance.frozen.lock().await;
        if instance.is_stopping() {
            return Err(unknown(id));
        }
        if *frozen != FreezeState::Thawed {
            return Ok(());
        }

        if let Some(freezer) = self.freezer(instance.pid(), container) {
            match freezer.freeze().await {
                Ok(()) => {
                    *frozen = FreezeState::Cgroup(freezer);
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(
                        %id, %error,
                        "cannot use the cgroup freezer; falling back to `docker pause`"
                    )
                }
            }
        }

        let call = self.client.call("pause", LONG_TIMEOUT, async |docker| {
            docker.pause_container(container).await
        });
        call.await?;
        *frozen = FreezeState::Paused;
        Ok(())
    }

    /// The freezer of a container, if Docker runs on this machine and we may write the cgroup's
    /// file.
    fn freezer(&self, pid: i64, container: &str) -> Option<Freezer> {
        (self.client.is_local() && pid > 0)
            .then(|| Freezer::find(pid, container))
            .flatten()
    }

    /// Thaws an untracked container, since a frozen one cannot exit.
    async fn thaw_unknown(&self, container: &str) {
        let found = self.client.inspect(container).await;
        let state = found.ok().and_then(|found| found.state).unwrap_or_default();
        if state.paused == Some(true) {
            drop(thaw(self, container, &mut FreezeState::Paused).await);
        } else if let Some(freezer) = self.freezer(state.pid.unwrap_or(0), container)
            && freezer.is_frozen()
        {
            drop(freezer.thaw());
        }
    }
}

/// Thaws a container using the mechanism that froze it. A running container is not an error.
async fn thaw(shared: &Shared, container: &str, frozen: &mut FreezeState) -> Result<(), CallError> {
    match frozen {
        FreezeState::Thawed => return Ok(()),
        FreezeState::Cgroup(freezer) => match freezer.thaw() {
            Ok(()) => {}
            // Nothing to thaw: the cgroup was removed when the container's last process exited.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                let message = format!("cannot unpause container {container}: {error}");
                return Err(CallError::other(message));
            }
        },
        FreezeState::Paused => {
            let call = shared.client.call("unpause", LONG_TIMEOUT, async |docker| {
                docker.unpause_container(container).await
            });
            match call.await {
                Ok(()) => {}
                // The container was unpaused externally or has exited.
                Err(error) if error.is_missing() || error.message.contains("is not paused") => {}
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error),
            }
        }
    }

    *frozen = FreezeState::Thawed;
    Ok(())
}

fn unknown(id: &InstanceId) -> RuntimeError {
    RuntimeError::new(Phase::Ready, format!("instance {id} is not running"))
}

fn panicked() -> RuntimeError {
    let reason = "a Docker runtime task failed; this is a bug, see the maelstromd log".to_owned();
    RuntimeError::new(Phase::Start, reason)
}
