//! Parked containers: started ahead of time and blocked before `exec`, which takes Docker off the
//! path of a cold start.
//!
//! A parked container is created like any other, with the ID of a future instance. The start of that
//! instance claims it only if the spec, the image and the mount sources are unchanged. Its
//! socket exists until the claim, which tells the next daemon not to adopt it.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Wall;
use maelstrom_io::disk::{on_disk, try_on_disk};
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::{Image, Kind, PullPolicy, VolumeKind, Workload};
use maelstrom_model::failure::Phase;
use maelstrom_supervisor::socket_holder::{SOCKET, socket_path};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use super::client::{LONG_TIMEOUT, SHORT_TIMEOUT};
use super::instance::Instance;
use super::termination::release_with_retries;
use super::{Shared, create, local_image, start};
use crate::mesh_names::SHARED_NETWORK;
use crate::{InstanceSpec, ProgressCallback, RuntimeError};

/// Number of discarded IDs to remember. An ID is safe to reuse once its cleanup has finished.
const DISCARDED_MAX: usize = 1024;

/// Handle to a node's parked containers. [`crate::Runtime::start`] claims them.
#[derive(Debug, Clone)]
pub struct ParkedContainers(pub(super) Arc<Shared>);

#[derive(Debug, Default)]
pub(super) struct Pool {
    state: Mutex<PoolState>,
    /// Creations and removals in progress. Closed at shutdown.
    tasks: TaskTracker,
}

#[derive(Debug, Default)]
struct PoolState {
    parked: BTreeMap<InstanceId, Arc<Parked>>,
    discarded: VecDeque<InstanceId>,
}

#[derive(Debug)]
struct Parked {
    spec: InstanceSpec,
    instance: Arc<Instance>,
    address: SocketAddr,
    image_id: Option<String>,
    /// The host paths behind the component's mounts, and their inodes before they were mounted.
    sources: Vec<PathBuf>,
    inodes: Vec<Option<(u64, u64)>>,
    is_on_shared_network: bool,
    connection: UnixStream,
}

impl ParkedContainers {
    /// Whether a container of this component holds nothing that others may need: a volume, a host
    /// port, a device, a user-defined network or the memory of a sandbox runtime.
    pub fn supports(component: &Component) -> bool {
        let Workload::Image(image) = &component.workload else {
            return false;
        };

        let mut volumes = component.volumes.iter();
        component.kind != Kind::Worker
            && component.named_volumes().next().is_none()
            && volumes.all(|volume| volume.kind != VolumeKind::Bind || volume.read_only)
            && matches!(component.network.as_deref(), None | Some("bridge"))
            && !component.locality().is_direct()
            && component.fixed_container_name().is_none()
            && image.pull != PullPolicy::Always
            && image.container.publish.is_empty()
            && image.container.devices.is_empty()
            && image.container.gpus.is_empty()
            && image.container.runtime.is_none()
    }

    /// Parks a container for a future start of `spec`.
    ///
    /// # Errors
    /// The image is not on this node, or the container does not start. It is then removed.
    pub async fn park(&self, spec: InstanceSpec) -> Result<(), RuntimeError> {
        let shared = Arc::clone(&self.0);
        // Spawned so that the container is cleaned up even if the caller is canceled.
        let task = self.0.pool.tasks.track_future(async move {
            let instance = shared
                .table
                .insert(&spec.id)
                .ok_or_else(|| failed("the instance already exists"))?;

            let created = Box::pin(create_parked(&shared, spec, &instance)).await;
            let added = created.and_then(|parked| {
                let mut state = shared.pool.state.lock();
                if shared.pool.tasks.is_closed() || instance.is_ended() {
                    return Err(failed("the container was stopped"));
                }
                state.parked.insert(instance.id.clone(), Arc::new(parked));
                Ok(())
            });
            added.inspect_err(|_| remove(&shared, instance))
        });
        let result = telemetry::spawn("docker-park", task).await;
        result.unwrap_or_else(|_| Err(super::panicked()))
    }

    /// Whether this instance's container is still parked.
    pub fn contains(&self, id: &InstanceId) -> bool {
        self.0.pool.state.lock().parked.contains_key(id)
    }

    /// Whether a container is parked with this spec.
    pub fn matches(&self, spec: &InstanceSpec) -> bool {
        let state = self.0.pool.state.lock();
        state
            .parked
            .get(&spec.id)
            .is_some_and(|parked| parked.matches(spec))
    }

    /// Whether this ID belonged to a container that was never claimed. A start needs another ID.
    pub fn was_discarded(&self, id: &InstanceId) -> bool {
        self.0.pool.state.lock().discarded.contains(id)
    }

    /// Removes a container in the background, unless it has been claimed.
    pub fn discard(&self, id: &InstanceId) {
        discard(&self.0, id);
    }

    /// Discards all parked containers, including those that are being created.
    pub fn close(&self) {
        self.0.pool.tasks.close();
        discard_all(&self.0);
    }

    /// Waits for the removals after [`Self::close`], unless Docker is unreachable.
    pub async fn removed(&self) {
        tokio::select! {
            _ = timeout(LONG_TIMEOUT, self.0.pool.tasks.wait()) => {}
            _ = self.0.client.lost() => {}
        }
    }
}

/// Lets the container that is parked for `spec` run its command. `None` if there never was one.
///
/// # Errors
/// The container is outdated or gone.
pub(super) async fn claim(
    shared: &Arc<Shared>,
    spec: &InstanceSpec,
    is_canceled: impl Fn() -> bool,
) -> Result<Option<(Arc<Instance>, SocketAddr)>, RuntimeError> {
    let unusable = || failed("the parked container is outdated or was removed");
    let parked = {
        let state = shared.pool.state.lock();
        match state.parked.get(&spec.id) {
            Some(parked) => Arc::clone(parked),
            None if state.discarded.contains(&spec.id) => return Err(unusable()),
            None => return Ok(None),
        }
    };

    if parked.matches(spec) && parked.revalidate(shared).await && !is_canceled() {
        let mut state = shared.pool.state.lock();
        if state.parked.contains_key(&spec.id) && parked.unpark(shared).is_ok() {
            state.parked.remove(&spec.id);
            return Ok(Some((Arc::clone(&parked.instance), parked.address)));
        }
    }

    discard(shared, &spec.id);
    Err(unusable())
}

/// Removes a container in the background if it is parked, and returns whether it was.
pub(super) fn discard(shared: &Arc<Shared>, id: &InstanceId) -> bool {
    let mut state = shared.pool.state.lock();
    let Some(parked) = state.parked.remove(id) else {
        return false;
    };

    state.discarded.truncate(DISCARDED_MAX - 1);
    state.discarded.push_front(id.clone());
    remove(shared, Arc::clone(&parked.instance));
    true
}

pub(super) fn discard_all(shared: &Arc<Shared>) {
    let ids: Vec<_> = shared.pool.state.lock().parked.keys().cloned().collect();
    for id in ids {
        discard(shared, &id);
    }
}

/// Whether this or an earlier daemon parked a container and never claimed it.
pub(super) fn is_unclaimed(shared: &Shared, id: &InstanceId) -> bool {
    shared
        .files
        .parking_dir(id)
        .is_ok_and(|dir| dir.join(SOCKET).exists())
}

/// When a parked container was claimed. Removing the socket is the last change to its directory.
pub(super) async fn claimed_at(shared: &Shared, id: &InstanceId) -> Option<Wall> {
    let dir = shared.files.parking_dir(id).ok()?;
    let modified = try_on_disk(move || fs::metadata(dir)?.modified()).await;
    Some(Wall(0).after(modified.ok()?.duration_since(UNIX_EPOCH).ok()?))
}

impl Parked {
    fn matches(&self, spec: &InstanceSpec) -> bool {
        let InstanceSpec {
            id: _,
            component,
            version,
            cfg,
        } = &self.spec;
        // The node adjusts this field, which does not affect the container.
        let mut component = Component::clone(component);
        component.overrides.clone_from(&spec.component.overrides);
        component == *spec.component && (version, cfg) == (&spec.version, &spec.cfg)
    }

    /// Repeats the steps of a normal start that depend on the host instead of the spec.
    async fn revalidate(&self, shared: &Shared) -> bool {
        let image = async {
            let Workload::Image(image) = &self.spec.component.workload else {
                return false;
            };
            // Only a tag can move.
            image.resolved_reference().contains('@')
                || image_id(shared, image).await == self.image_id
        };
        let firewall =
            async { !self.is_on_shared_network || shared.network.filter_shared().await.is_ok() };
        let (is_same_image, inodes, is_filtered) =
            tokio::join!(image, inodes(&self.sources), firewall);
        is_same_image && inodes == self.inodes && is_filtered
    }

    /// Fails if the container has exited. If the daemon crashes between the two steps, the container
    /// exits without running its command.
    fn unpark(&self, shared: &Shared) -> io::Result<()> {
        fs::remove_file(shared.files.parking_dir(&self.spec.id)?.join(SOCKET))?;
        (&self.connection).write_all(&[1])
    }
}

async fn create_parked(
    shared: &Arc<Shared>,
    spec: InstanceSpec,
    instance: &Arc<Instance>,
) -> Result<Parked, RuntimeError> {
    let binary = start::find_supervisor(shared, &spec)?;
    if let Workload::Image(image) = &spec.component.workload
        && image_id(shared, image).await.is_none()
        && local_image::find(&shared.client, image).await.is_none()
    {
        return Err(failed("the image is not present on this node"));
    }

    let progress: ProgressCallback = Arc::new(drop);
    let (mut reply, _never_canceled) = oneshot::channel();
    let mut plan = start::prepare(shared, &spec, instance, None, &progress, &mut reply).await?;

    let dir = shared.files.create_parking_dir(&spec.id).map_err(failed)?;
    let listener = listen(&dir).map_err(failed)?;
    create::add_parking_socket(
        &mut plan.body,
        &binary,
        &dir,
        &spec.component,
        &plan.metadata,
    );

    let host_config = plan.body.host_config.get_or_insert_default();
    let is_on_shared_network = host_config.network_mode.as_deref() == Some(SHARED_NETWORK);
    let sources: Vec<PathBuf> = spec
        .component
        .volumes
        .iter()
        .filter_map(|volume| {
            if volume.kind == VolumeKind::Bind {
                return Some(&volume.source);
            }
            let mut mounts = host_config.mounts.iter().flatten();
            mounts
                .find(|mount| mount.target.as_ref() == Some(&volume.target))?
                .source
                .as_ref()
        })
        .map(PathBuf::from)
        .collect();
    let inodes = inodes(&sources).await;

    let (inspected, address) =
        start::launch(shared, &spec, instance, plan, &progress, &mut reply).await?;
    let accepted = timeout(
        SHORT_TIMEOUT,
        instance.ended.run_until_cancelled(listener.accept()),
    )
    .await;
    let Ok(Some(Ok((connection, _)))) = accepted else {
        return Err(failed("maelstrom-supervisor did not connect to maelstromd"));
    };

    Ok(Parked {
        spec,
        instance: Arc::clone(instance),
        address,
        image_id: inspected.image,
        sources,
        inodes,
        is_on_shared_network,
        connection: connection.into_std().map_err(failed)?,
    })
}

fn listen(dir: &Path) -> io::Result<UnixListener> {
    let (path, _dir) = socket_path(dir)?;
    let listener = UnixListener::bind(&path)?;
    // The container may run as any user. The parent directories keep host users out.
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

async fn image_id(shared: &Shared, image: &Image) -> Option<String> {
    let name = image.resolved_reference();
    shared.client.inspect_image(&name).await.ok()?.id
}

/// The device and inode of each path. A bind mount does not follow a path that is replaced.
async fn inodes(paths: &[PathBuf]) -> Vec<Option<(u64, u64)>> {
    if paths.is_empty() {
        return Vec::new();
    }
    let paths = paths.to_vec();
    let inode = |path: PathBuf| {
        fs::metadata(path)
            .ok()
            .map(|found| (found.dev(), found.ino()))
    };
    on_disk(move || paths.into_iter().map(inode).collect::<Vec<_>>())
        .await
        .unwrap_or_default()
}

fn remove(shared: &Arc<Shared>, instance: Arc<Instance>) {
    let shared = Arc::clone(shared);
    let tracked = shared.pool.tasks.token();
    telemetry::spawn("docker-remove", async move {
        // If Docker created a container without returning its ID, reconciliation removes it.
        if let Some(container) = instance.container() {
            release_with_retries(&shared, container).await;
        }

        // No exit event is emitted, because the instance never started.
        let _: bool = instance.set_ended(None);
        shared.files.remove(&instance.id);
        shared.table.remove(&instance);
        drop(tracked);
    });
}

fn failed(reason: impl std::fmt::Display) -> RuntimeError {
    RuntimeError::new(Phase::Start, reason.to_string())
}
