//! Creates and starts one container with as few calls as possible: create, start, and inspect for
//! its address. The image is only pulled when Docker reports that it is missing. A retained
//! container is only started.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, ContainerInspectResponse};
use bollard::query_parameters::{CreateContainerOptionsBuilder, RenameContainerOptionsBuilder};
use maelstrom_base::id::InstanceId;
use maelstrom_io::disk::on_disk;
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_model::component::{Image, Kind, PullPolicy, VolumeKind, Workload};
use maelstrom_model::failure::Phase;
use tokio::sync::oneshot;

use super::client::{CallError, LONG_TIMEOUT};
use super::image::ImageMetadata;
use super::instance::Instance;
use super::project_networks::Endpoints;
use super::termination::{find_own, kill_unknown, release_with_retries, remove, report};
use super::{
    Shared, VolumeCopier, capture, create, events, former_volumes, local_image, parking, pull,
    retention, volumes,
};
use crate::files::{FileAccess, SettingsFiles};
use crate::mesh_names::MeshNames;
use crate::{
    InstanceSpec, Progress, ProgressCallback, RetainedContainer, RunningInstance, RuntimeError,
    supervisor,
};

/// Poll interval for the cleanup after an instance's previous run, which takes milliseconds.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts an instance and sends the result to `reply`. If nobody waits for the result any more, the
/// instance is removed again.
pub(super) async fn start(
    shared: Arc<Shared>,
    spec: InstanceSpec,
    progress: ProgressCallback,
    mut reply: oneshot::Sender<Result<RunningInstance, RuntimeError>>,
) {
    let claimed = parking::claim(&shared, &spec, || reply.is_closed()).await;
    let (instance, result) = match claimed {
        Ok(Some((instance, address))) => {
            progress(Progress::Creating);
            (instance, Ok(address))
        }
        Ok(None) => {
            let inserted = if spec.keeps_container() {
                insert(&shared, &spec.id).await
            } else {
                shared.table.insert(&spec.id)
            };
            let Some(instance) = inserted else {
                let reason = format!("instance {} already exists", spec.id);
                // Nothing to clean up if the receiver was dropped.
                return drop(reply.send(Err(RuntimeError::new(Phase::Start, reason))));
            };
            let launched =
                restart_or_create(&shared, &spec, &instance, &progress, &mut reply).await;
            (instance, launched)
        }
        Err(error) => return drop(reply.send(Err(error))),
    };

    let undelivered = match result {
        Ok(address) => {
            let started = RunningInstance {
                address,
                handle: instance.container().unwrap_or_default().to_owned(),
                warnings: instance.warnings.get().cloned().unwrap_or_default(),
            };
            if let Ok(has_exited) = instance.announce_start(|| reply.send(Ok(started))) {
                if has_exited {
                    report(&shared, instance);
                }
                return;
            }
            None
        }
        Err(error) => Some((reply, error)),
    };

    // No exit event is emitted, because the instance never started.
    let _: bool = instance.set_ended(None);
    // Search for it if Docker has not returned an ID, since the create call may still be in
    // flight.
    let container = match instance.container() {
        Some(container) => Some(container.to_owned()),
        None => find_own(&shared, &spec.id).await.ok().flatten(),
    };

    let mut may_run = false;
    let removed = match &container {
        Some(container) => {
            // If this fails, reconciliation finds the container.
            let killed = kill_unknown(&shared, container).await;
            may_run = killed.is_err_and(|error| error.unavailable);
            retention::release(&shared, container).await.is_ok()
        }
        None => true,
    };

    // Docker may yet complete the start, so a watchdog needs the record until the next adoption.
    if !may_run {
        shared.files.remove(&spec.id);
    }
    shared.table.remove(&instance);

    // Reply only now, so that the caller can stop the instance or start it again at once.
    if let Some((reply, error)) = undelivered {
        drop(reply.send(Err(error)));
    }

    // This can take an hour, for which the entry must not hold up a stop.
    if let Some(container) = container
        && !removed
    {
        release_with_retries(&shared, &container).await;
    }
}

/// Adds an instance to the table, once its previous run has left it.
async fn insert(shared: &Shared, id: &InstanceId) -> Option<Arc<Instance>> {
    let inserted = async {
        loop {
            if let Some(instance) = shared.table.insert(id) {
                return instance;
            }
            tokio::time::sleep(CLEANUP_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, inserted).await.ok()
}

/// Starts the instance's retained container, or else a new one. Returns its listen address.
async fn restart_or_create(
    shared: &Arc<Shared>,
    spec: &InstanceSpec,
    instance: &Arc<Instance>,
    progress: &ProgressCallback,
    reply: &mut oneshot::Sender<Result<RunningInstance, RuntimeError>>,
) -> Result<SocketAddr, RuntimeError> {
    let failed = |error: CallError| error.at(Phase::Start);
    let found = retention::find(shared, &spec.id)
        .await
        .map_err(failed)?
        .unwrap_or_default();
    let plan = prepare(shared, spec, instance, found.image, progress, reply).await?;

    if let Some(container) = found.id {
        if found.state.and_then(|state| state.running) == Some(true) {
            kill_unknown(shared, &container).await.map_err(failed)?;
        }

        let attachments = found
            .config
            .and_then(|it| it.labels?.remove(create::LABEL_RETAINED));
        let mut body = plan.body.clone();
        create::keep_supervisor(&mut body, found.host_config.unwrap_or_default());
        // Docker 29.0 to 29.9 drops a network from a container whose start fails, as on a taken port.
        let networks = found.network_settings.and_then(|it| it.networks);
        let has_networks =
            networks.unwrap_or_default().len() >= plan.endpoints.network_ids().count();
        if has_networks && attachments == Some(retention::attachments(&body, &plan.endpoints)) {
            progress(Progress::Creating);
            // A release that was rolled back has taken the name.
            if found
                .name
                .is_some_and(|name| name.ends_with(spec.id.as_str()))
            {
                apply_name(shared, spec, &container).await;
            }

            let inspected = start_container(shared, spec, instance, &container, reply).await?;
            shared.capture(instance, &inspected, false);
            return Ok(create::address(&inspected, plan.port));
        }
        tracing::info!(instance = %spec.id, "replacing a stopped container, because it has lost a network, or its networks, host entries or mounts have changed");
        remove(shared, &container).await.map_err(failed)?;
    }

    let (_, address) = launch(shared, spec, instance, plan, progress, reply).await?;
    Ok(address)
}

/// Writes an instance's settings and service mesh files. `ports` are the ports that the instance
/// listens on.
fn write_instance_files(
    shared: &Shared,
    spec: &InstanceSpec,
    ports: &[u16],
    endpoints: &Endpoints,
) -> Result<SettingsFiles, RuntimeError> {
    let names = MeshNames::of(spec).map(|mut names| {
        names.own_ports.extend(ports);
        names.subnets.clone_from(&endpoints.subnets);
        names
    });
    let settings_files = shared.files.write_files(spec, FileAccess::Anyone, names)?;

    let has_files = settings_files.dir.is_some() || !settings_files.files.is_empty();
    if has_files && !shared.client.is_local() {
        let reason = format!(
            "cannot mount settings as files for component {}: not supported with a remote Docker \
             host; use environment variables instead",
            spec.component.name
        );
        return Err(RuntimeError::new(Phase::Start, reason));
    }
    Ok(settings_files)
}

/// Locates the supervisor binary to mount into job containers and service mesh clients.
pub(super) fn find_supervisor(
    shared: &Shared,
    spec: &InstanceSpec,
) -> Result<PathBuf, RuntimeError> {
    let reason = if !shared.client.is_local() {
        "jobs, functions and the service mesh are not supported with a remote Docker host"
    } else if let Some(binary) = supervisor::installed() {
        return Ok(binary);
    } else {
        "maelstrom-supervisor is not installed in the same directory as maelstromd"
    };
    let reason = format!("component {} cannot start: {reason}", spec.component.name);
    Err(RuntimeError::new(Phase::Start, reason))
}

/// Reserves a host port. Otherwise requests could be routed to another process listening there.
fn claim_port(shared: &Shared, instance: &Instance, port: u16) -> Result<(), RuntimeError> {
    // Port conflicts can only be detected when Docker runs on this host.
    let is_taken = || {
        let bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port));
        shared.client.is_local()
            && bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    if shared.table.claim_port(instance, port) && !is_taken() {
        return Ok(());
    }
    let reason = format!(
        "host port {port} is in use by another component or process; stop that process, or use a \
         different port (host networking requires unique ports)"
    );
    Err(RuntimeError::new(Phase::Start, reason))
}

fn cancelled(spec: &InstanceSpec) -> RuntimeError {
    let reason = format!("startup of instance {} was canceled", spec.id);
    RuntimeError::new(Phase::Start, reason)
}

/// Runs a step of a start that may take long, unless nobody waits for the result any more.
async fn unless_cancelled<T>(
    spec: &InstanceSpec,
    reply: &mut oneshot::Sender<Result<RunningInstance, RuntimeError>>,
    step: impl Future<Output = Result<T, RuntimeError>>,
) -> Result<T, RuntimeError> {
    tokio::select! {
        biased;
        result = step => result,
        () = reply.closed() => Err(cancelled(spec)),
    }
}

/// Makes an image available according to its pull policy. Returns it as this node knows it, its
/// metadata, and whether it was fetched.
pub(super) async fn provide(
    shared: &Arc<Shared>,
    image: &Image,
    progress: &ProgressCallback,
) -> Result<(Image, ImageMetadata, bool), RuntimeError> {
    let mut image = image.clone();
    let mut fetched = image.pull == PullPolicy::Always;
    if fetched {
        shared.pulls.pull(&shared.client, &image, progress).await?;
    }
    loop {
        match shared.images.metadata(&shared.client, &image).await {
            Ok(metadata) => return Ok((image, metadata, fetched)),
            Err(error) if error.is_missing() && !fetched => {
                image = find_or_fetch(shared, &image, progress).await?;
                fetched = true;
            }
            Err(error) => return Err(to_runtime_error(&image, error)),
        }
    }
}

/// Obtains an image that Docker cannot find by digest. Uses a locally built or loaded image if
/// there is one, and otherwise pulls it.
async fn find_or_fetch(
    shared: &Arc<Shared>,
    image: &Image,
    progress: &ProgressCallback,
) -> Result<Image, RuntimeError> {
    if image.pull == PullPolicy::Never {
        return Err(pull::missing_image_error(image));
    }
    if let Some(own) = local_image::find(&shared.client, image).await {
        return Ok(own);
    }
    shared.pulls.pull(&shared.client, image, progress).await?;
    let own = match image.pull {
        PullPolicy::Cluster => local_image::find(&shared.client, image).await,
        PullPolicy::Always | PullPolicy::Missing | PullPolicy::Never | PullPolicy::Local => None,
    };
    Ok(own.unwrap_or_else(|| image.clone()))
}

/// Fetches and mounts the instance's `files` volumes from the blob store, and its single-file volumes.
async fn add_files(
    shared: &Arc<Shared>,
    spec: &InstanceSpec,
    body: &mut ContainerCreateBody,
    progress: &ProgressCallback,
) -> Result<(), RuntimeError> {
    for volume in spec
        .component
        .volumes
        .iter()
        .filter(|volume| volume.is_single_file())
    {
        let path = VolumeCopier(Arc::clone(shared))
            .file_path(&volume.source)
            .await
            .map_err(|error| {
                RuntimeError::new(
                    Phase::Start,
                    format!("cannot mount single-file volume {}: {error}", volume.source),
                )
            })?;
        let mut mount = create::read_only(&path, &volume.target);
        mount.read_only = Some(volume.read_only);
        create::mounts_of(body).push(mount);
    }

    let volumes = spec.component.volumes.iter();
    for volume in volumes.filter(|volume| volume.kind == VolumeKind::Files) {
        let failed = |reason: String| {
            RuntimeError::new(
                Phase::Pull,
                format!(
                    "cannot mount the uploaded files at {}: {reason}",
                    volume.target
                ),
            )
        };
        if !shared.client.is_local() {
            return Err(failed("not supported with a remote Docker host".to_owned()));
        }

        let digest = volume
            .source
            .parse::<Digest>()
            .map_err(|refusal| failed(refusal.problem))?;
        let blobs = shared.pulls.blobs()?;
        let fetched = blobs.fetch(Artifact::Archive(digest), Arc::clone(progress));
        fetched.await.map_err(|error| failed(error.reason))?;

        let path = on_disk(move || blobs.store().unpacked(digest))
            .await
            .ok_or_else(super::panicked)?
            .map_err(|error| failed(format!("cannot unpack the archive: {error}")))?;
        create::mounts_of(body).push(create::read_only(&path, &volume.target));
    }
    Ok(())
}

/// A container that is ready to be created.
pub(super) struct ContainerPlan {
    pub(super) body: ContainerCreateBody,
    pub(super) metadata: ImageMetadata,
    image: Image,
    endpoints: Endpoints,
    /// Whether the image has already been fetched for this start.
    fetched: bool,
    port: u16,
}

/// Provides an instance's image, network and files, and builds its create request. `image_id` is
/// the image of its retained container, which needs no registry.
pub(super) async fn prepare(
    shared: &Arc<Shared>,
    spec: &InstanceSpec,
    instance: &Arc<Instance>,
    image_id: Option<String>,
    progress: &ProgressCallback,
    reply: &mut oneshot::Sender<Result<RunningInstance, RuntimeError>>,
) -> Result<ContainerPlan, RuntimeError> {
    let Workload::Image(image) = &spec.component.workload else {
        let reason = format!(
            "cannot run component {} as a host process: this node runs only containers (`--runtime docker`); use an image, or a node with `--runtime process`",
            spec.component.name
        );
        return Err(RuntimeError::new(Phase::Start, reason));
    };

    for volume in spec.component.named_volumes() {
        let checked = super::guest::check_volume(shared, &volume.source).await;
        checked.map_err(|error| error.at(Phase::Start))?;
    }

    let (image, metadata, fetched) = if let Some(id) = image_id
        && let Ok(metadata) = shared.images.metadata_of(&shared.client, id).await
    {
        (image.clone(), metadata, false)
    } else {
        unless_cancelled(spec, reply, provide(shared, image, progress)).await?
    };

    let undeclared = volumes::undeclared(shared.owner.cluster, &spec.component, &metadata.volumes);
    if !undeclared.is_empty() {
        let reason = format!(
            "the volumes declared by image {} are not yet recorded in the cluster state",
            image.reference
        );
        return Err(RuntimeError {
            undeclared,
            ..RuntimeError::new(Phase::Start, reason)
        });
    }

    let is_supervised = spec.component.kind.is_supervised() && !spec.is_temporary();
    let port = listen_port(spec, &metadata, is_supervised);
    record_image(shared, instance, &metadata, is_supervised);

    let mut body = create::body(spec, &image, &shared.owner, &shared.log_driver, port)?;
    let warnings = former_volumes::unmount_hiding(shared, &spec.component, &metadata, &mut body);
    let warnings = warnings.await.map_err(|error| error.at(Phase::Start))?;
    _ = instance.warnings.set(warnings);
    add_files(shared, spec, &mut body, progress).await?;

    if spec.component.network.as_deref() == Some(create::HOST)
        && spec.component.kind != Kind::Worker
        && !spec.is_temporary()
    {
        claim_port(shared, instance, port)?;
    }

    let endpoints = attach_networks(shared, spec, &image, &mut body)
        .await
        .map_err(|error| error.at(Phase::Start))?;

    let mut plan = ContainerPlan {
        body,
        metadata,
        image,
        endpoints,
        fetched,
        port,
    };
    add_settings_and_supervisor(shared, spec, &mut plan, is_supervised)?;
    Ok(plan)
}

/// Records what health checks, `exec` and the exit message need to know about an instance's image.
fn record_image(
    shared: &Shared,
    instance: &Instance,
    metadata: &ImageMetadata,
    is_supervised: bool,
) {
    _ = instance.image.set(metadata.clone());
    if let Some(check) = metadata.check.clone()
        && !is_supervised
    {
        // This is the only writer, so `set` cannot fail.
        _ = instance.check.set(check);
    }

    // Record an architecture mismatch for the exit message, but do not fail: the image may run
    // under emulation.
    if let Some(processor) = &metadata.processor
        && ![processor.as_str(), ""].contains(&shared.processor)
    {
        _ = instance
            .architectures
            .set((processor.clone(), shared.processor.to_owned()));
    }
}

/// Puts a container on its project's networks, or on the node's own if its definition names none.
async fn attach_networks(
    shared: &Shared,
    spec: &InstanceSpec,
    image: &Image,
    body: &mut ContainerCreateBody,
) -> Result<Endpoints, CallError> {
    let endpoints = Endpoints::prepare(shared, spec, body).await?;
    if spec.component.network.is_none() && endpoints.subnets.is_empty() {
        let is_internal = image.container.internal;
        super::guest::check_default_network(shared, is_internal).await?;
        let network = shared
            .network
            .name(&shared.client, shared.owner.cluster, is_internal)
            .await?;
        body.host_config.get_or_insert_default().network_mode = network;
    }
    Ok(endpoints)
}

/// Writes and mounts an instance's settings and service mesh files, and wraps its command in the
/// supervisor if it needs one.
fn add_settings_and_supervisor(
    shared: &Shared,
    spec: &InstanceSpec,
    plan: &mut ContainerPlan,
    is_supervised: bool,
) -> Result<(), RuntimeError> {
    let port = plan.port;
    let body = &mut plan.body;

    let own_ports = match spec.component.kind {
        Kind::Service => [&plan.metadata.ports[..], &[port]].concat(),
        Kind::Job | Kind::Function => vec![port],
        Kind::Worker => Vec::new(),
    };
    let mut settings_files = write_instance_files(shared, spec, &own_ports, &plan.endpoints)?;
    // A container without dependencies also runs where the supervisor is unavailable.
    settings_files
        .calls
        .take_if(|_| spec.component.uses.is_empty() && find_supervisor(shared, spec).is_err());
    create::add_settings(body, &settings_files);
    let mesh_config = create::add_mesh_names(body, spec, &settings_files, port);

    if is_supervised || mesh_config.is_some() {
        let binary = find_supervisor(shared, spec)?;
        let host_config = body.host_config.get_or_insert_default();
        let is_on_own_bridge =
            spec.component.network.is_none() && host_config.network_mode.is_some();
        let launch_options = supervisor::LaunchOptions {
            listen: (Ipv4Addr::UNSPECIFIED, port).into(),
            secret: &shared.supervisor_key.secret(&spec.id),
            is_listening: false,
            exit_file: None,
            extensions: Some(create::EXTENSIONS),
            is_metadata_blocked: is_on_own_bridge && shared.network.blocks_metadata(),
        };
        create::add_supervisor(
            body,
            &binary,
            spec,
            &plan.metadata,
            launch_options,
            mesh_config,
        );
    }

    if let Ok(binary) = find_supervisor(shared, spec) {
        create::add_exec_supervisor(body, &binary);
    }
    Ok(())
}

/// The port on which an instance is expected to listen.
fn listen_port(spec: &InstanceSpec, metadata: &ImageMetadata, is_supervised: bool) -> u16 {
    // Supervisors do not use the image's exposed port, which may be privileged and unavailable to
    // the image's user.
    let default_port = if is_supervised {
        // Move the supervisor off the default port 8080 if the component has service mesh
        // dependencies, which may need that port.
        (!spec.component.uses.is_empty()).then_some(CALL_PORT + 1)
    } else if spec.component.port_variable {
        metadata.port()
    } else {
        // Without `PORT`, expect the server on a port that the definition or the image exposes, and
        // preferably on one that both do.
        let declared: Vec<_> = spec.component.declared_ports().collect();
        let all = declared.iter().chain(&metadata.ports).copied();
        all.min_by_key(|port| {
            (
                !declared.contains(port),
                !metadata.ports.contains(port),
                *port,
            )
        })
    };
    create::port(&spec.component, default_port)
}

/// Creates and starts a container, and returns it with its listen address.
pub(super) async fn launch(
    shared: &Arc<Shared>,
    spec: &InstanceSpec,
    instance: &Arc<Instance>,
    plan: ContainerPlan,
    progress: &ProgressCallback,
    reply: &mut oneshot::Sender<Result<RunningInstance, RuntimeError>>,
) -> Result<(ContainerInspectResponse, SocketAddr), RuntimeError> {
    let ContainerPlan {
        mut body,
        mut image,
        mut fetched,
        endpoints,
        port,
        ..
    } = plan;

    if spec.keeps_container() {
        let attachments = retention::attachments(&body, &endpoints);
        let labels = body.labels.get_or_insert_default();
        labels.insert(create::LABEL_RETAINED.to_owned(), attachments);
    }

    progress(Progress::Creating);
    let container = loop {
        match create_container(shared, spec, &body).await {
            Ok(container) => break container,
            Err(error) if is_no_image(&error) && !fetched => {
                let fetch = find_or_fetch(shared, &image, progress);
                image = unless_cancelled(spec, reply, fetch).await?;
                body.image = Some(image.resolved_reference());
                fetched = true;
                progress(Progress::Creating);
            }
            Err(error) => return Err(to_runtime_error(&image, error)),
        }
    };
    _ = instance.container.set(container.clone());

    apply_name(shared, spec, &container).await;
    let connected = endpoints.connect(shared, &container).await;
    connected.map_err(|error| error.at(Phase::Start))?;

    let inspected = start_container(shared, spec, instance, &container, reply).await?;
    shared.capture(instance, &inspected, true);

    if spec.keeps_container() {
        shared.retained.insert(RetainedContainer {
            id: spec.id.clone(),
            version: spec.version.clone(),
            handle: container,
        });
    }
    let address = create::address(&inspected, port);
    Ok((inspected, address))
}

/// Gives a container its `container_name`, if it has one and that is free.
async fn apply_name(shared: &Shared, spec: &InstanceSpec, container: &str) {
    // A renamed container is recognized by its mount of the supervisor.
    if let Some(name) = spec.component.fixed_container_name()
        && !spec.is_temporary()
        && find_supervisor(shared, spec).is_ok()
        && let Err(error) = take_name(shared, container, name).await
    {
        tracing::warn!(instance = %spec.id, name, %error, "cannot use the `container_name`");
    }
}

/// Renames a container. Its stopped predecessor may still have the name.
async fn take_name(shared: &Shared, container: &str, name: &str) -> Result<(), CallError> {
    for other in events::list(shared, &shared.owner).await? {
        if volumes::name_of(&other) == name
            && !events::is_running(&other)
            && let Some((id, predecessor)) = events::instance_of(&other).zip(other.id)
        {
            free_name(shared, &id, &predecessor).await;
        }
    }
    rename(shared, container, name).await
}

/// Frees the name of a stopped container. If one is renamed during its removal, Docker may keep the
/// name reserved until the engine restarts.
async fn free_name(shared: &Shared, id: &InstanceId, container: &str) {
    // The entry excludes the removal of a retained container. That of any other is completed first.
    let Some(entry) = insert(shared, id).await else {
        return;
    };
    _ = retention::release(shared, container).await;

    // This fails if the container is gone by now, which has freed the name too.
    _ = rename(shared, container, &create::container_name(id)).await;
    shared.table.remove(&entry);
}

async fn rename(shared: &Shared, container: &str, name: &str) -> Result<(), CallError> {
    let options = RenameContainerOptionsBuilder::new().name(name).build();
    let call = shared.client.call("rename", LONG_TIMEOUT, async |docker| {
        docker.rename_container(container, options).await
    });
    call.await
}

/// Starts a container that exists, once no snapshot is copying its volumes.
async fn start_container(
    shared: &Arc<Shared>,
    spec: &InstanceSpec,
    instance: &Arc<Instance>,
    container: &str,
    reply: &oneshot::Sender<Result<RunningInstance, RuntimeError>>,
) -> Result<ContainerInspectResponse, RuntimeError> {
    let writable = spec.component.writable_volumes();
    let _no_freeze = shared.freeze_locks.for_start(&writable).await;
    if reply.is_closed() {
        return Err(cancelled(spec));
    }

    // Until the start, Docker would confirm a late event about the end of the previous run.
    let _starting = instance.frozen.lock().await;
    _ = instance.container.set(container.to_owned());
    shared.files.record(&spec.id, Some(container))?;

    let call = shared.client.call("start", LONG_TIMEOUT, async |docker| {
        docker.start_container(container, None).await
    });
    call.await.map_err(|error| error.at(Phase::Start))?;

    let inspected = shared
        .client
        .inspect(container)
        .await
        .map_err(|error| error.at(Phase::Start))?;
    let state = inspected.state.as_ref();
    if let Some(pid) = state.and_then(|state| state.pid) {
        _ = instance.pid.set(pid);
    }
    Ok(inspected)
}

impl Shared {
    /// Spawns a task that copies an instance's output to the log store until daemon shutdown.
    pub(super) fn capture(
        self: &Arc<Self>,
        instance: &Arc<Instance>,
        inspected: &ContainerInspectResponse,
        is_new: bool,
    ) {
        let inspected = inspected.clone();
        let shared = Arc::clone(self);
        let instance = Arc::clone(instance);
        maelstrom_io::telemetry::spawn("docker-logs", async move {
            tokio::select! {
                () = shared.closed.cancelled() => {}
                () = capture::follow(&shared, &instance, &inspected, is_new) => {}
            }
        });
    }
}

/// Creates the container. On a name conflict with a leftover container of this node, removes the
/// leftover and retries once.
async fn create_container(
    shared: &Shared,
    spec: &InstanceSpec,
    body: &ContainerCreateBody,
) -> Result<String, CallError> {
    let name = create::container_name(&spec.id);
    let mut cleared = false;
    loop {
        let options = CreateContainerOptionsBuilder::new().name(&name).build();
        let body = body.clone();
        let call = shared.client.call("create", LONG_TIMEOUT, async |docker| {
            docker.create_container(Some(options), body).await
        });

        match call.await {
            Ok(created) => {
                for warning in created.warnings {
                    tracing::debug!(instance = %spec.id, warning, "Docker returned a warning");
                }
                return Ok(created.id);
            }
            Err(error) if error.is_conflict() && !cleared => {
                cleared = true;
                let Some(leftover) = find_own(shared, &spec.id).await? else {
                    let message = format!(
                        "container name {name} is in use by an unmanaged container; remove that \
                         container with `docker rm {name}` (Docker: {error})"
                    );
                    return Err(CallError { message, ..error });
                };

                tracing::info!(
                    name,
                    "removing a leftover container, because a new instance needs its name"
                );
                shared.thaw_unknown(&leftover).await;
                remove(shared, &leftover).await?;
            }
            Err(error) => return Err(error),
        }
    }
}

fn is_no_image(error: &CallError) -> bool {
    error.is_missing() && error.message.to_lowercase().contains("no such image")
}

fn to_runtime_error(image: &Image, error: CallError) -> RuntimeError {
    if is_no_image(&error) {
        // Someone removed the image right after it was pulled.
        let reason = format!(
            "image {} was removed while an instance was being created; try again",
            image.reference
        );
        return RuntimeError::new(Phase::Pull, reason);
    }
    error.at(Phase::Start)
}
