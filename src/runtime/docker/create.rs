//! Pure conversions from an instance spec to a container create request, and from Docker's response
//! to an address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, DeviceMapping, DeviceRequest, EndpointSettings,
    HostConfig, HostConfigLogConfig, Mount, MountBindOptions, MountType,
    MountVolumeOptionsDriverConfig, NetworkingConfig, PortBinding, ResourcesUlimits, RestartPolicy,
    RestartPolicyNameEnum,
};
use maelstrom_base::id::{ClusterId, InstanceId};
use maelstrom_base::text::Join;
use maelstrom_model::cfg::DIRECTORY_VARIABLE;
use maelstrom_model::component::{
    CREATE, Component, ContainerOptions, Image, Kind, NOCOPY, Volume, VolumeKind, ulimit,
};
use maelstrom_model::component::{PORT, PORT_VARIABLE, STOP_SIGNAL, Workload};
use maelstrom_model::failure::Phase;
use maelstrom_supervisor::parking::{PARKED_ARG, PARKING_DIR};
use serde_json::Value;

use super::super::files::SettingsFiles;
use super::super::{InstanceOwner, InstanceSpec, RuntimeError, supervisor};
use super::image::ImageMetadata;
use super::marker;
use crate::mesh_names::qualified_hostname;

/// The label with the id of the node that started a container.
pub(crate) const LABEL_NODE: &str = "maelstrom.node";
/// The label with the id of the cluster that created a container, a volume or a network.
pub const LABEL_CLUSTER: &str = "maelstrom.cluster";
/// The label with the name of the component.
pub(crate) const LABEL_COMPONENT: &str = "maelstrom.component";
/// The label with the id of the instance.
pub(crate) const LABEL_INSTANCE: &str = "maelstrom.instance";
/// The label with the version of the definition.
pub(crate) const LABEL_VERSION: &str = "maelstrom.version";
/// The label with the port inside the container, so that an adopted container can be reached
/// without its definition.
pub(crate) const LABEL_PORT: &str = "maelstrom.port";
/// The name that the container takes if it is free.
pub(super) const LABEL_NAME: &str = "maelstrom.name";
/// For a container that outlives its runs, the hash from [`super::retention::attachments`]. Empty for
/// all others, which overrides a label of the image.
pub(super) const LABEL_RETAINED: &str = "maelstrom.retained";
/// The label of a container that was created parked. Labels are immutable, so it outlasts the claim.
const LABEL_PARKED: &str = "maelstrom.parked";

/// Placeholder address for a container that has no network, or exited before it got an IP address.
/// TCP connections to the broadcast address fail at once. A loopback address would lead to the
/// node's own ports, since callers can choose the port.
const UNREACHABLE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 1);

/// The mount point for settings files without an explicit path. It is under `/run`, where images
/// store nothing.
const SETTINGS_MOUNT_PATH: &str = "/run/maelstrom/cfg";

/// Directory of Lambda extensions in an image.
pub(super) const EXTENSIONS: &str = "/opt/extensions";

/// In-container mount path of the supervisor binary for jobs and functions.
const SUPERVISOR: &str = "/run/maelstrom/supervisor";

/// Its mount path in a container that needs it only while parked; see [`PARKING_DIR`].
const PARKING_SUPERVISOR: &str = "/dev/.maelstrom/supervisor";

/// Its path for `exec`, in the root directory because any other may be a mount.
pub(super) const EXEC_SUPERVISOR: &str = "/.maelstrom-exec";

/// In-container mount point of the directory with the daemon's service mesh socket, to which the
/// supervisor connects.
const MESH_MOUNT_PATH: &str = "/run/maelstrom/calls";

/// The smallest memory reservation that Docker accepts. A smaller one is left out, as it would
/// reserve next to nothing.
const SMALLEST_RESERVATION: u64 = 6 * 1024 * 1024;

/// Default PID limit per container: twice Podman's default, and an eighth of a small machine's
/// limit.
const PROCESSES_MAX: i64 = 4096;

/// Rotation limits for Docker's otherwise unbounded log files. A burst waits in them until the log store has
/// it, and a million lines fit.
const LOG_ROTATION_OPTIONS: [(&str, &str); 2] = [("max-size", "100m"), ("max-file", "2")];

pub(super) fn container_name(id: &InstanceId) -> String {
    format!("maelstrom-{id}")
}

/// The label filters that select the containers of this owner and nothing else.
pub(super) fn owner_filter(owner: &InstanceOwner) -> Vec<String> {
    vec![
        format!("{LABEL_NODE}={}", owner.node),
        format!("{LABEL_CLUSTER}={}", owner.cluster),
    ]
}

/// The listen port assigned to the instance. `exposed` is the port exposed by its image.
pub(super) fn port(component: &Component, exposed: Option<u16>) -> u16 {
    component
        .named_port()
        .map(std::num::NonZeroU16::get)
        .or(exposed)
        .unwrap_or(PORT)
}

/// The network mode for host networking.
pub(super) const HOST: &str = "host";

/// The host port on which a container listens, if it uses host networking.
pub(super) fn host_port(inspected: &ContainerInspectResponse, port: u16) -> Option<u16> {
    (network_mode(inspected) == HOST).then_some(port)
}

fn network_mode(inspected: &ContainerInspectResponse) -> &str {
    let host = inspected.host_config.as_ref();
    host.and_then(|host| host.network_mode.as_deref())
        .unwrap_or("default")
}

/// The request that creates a container. `default_driver` is the engine's default log driver.
///
/// # Errors
/// The definition names a network on which requests cannot reach an instance.
pub(super) fn body(
    spec: &InstanceSpec,
    image: &Image,
    owner: &InstanceOwner,
    default_driver: &str,
    port: u16,
) -> Result<ContainerCreateBody, RuntimeError> {
    let component = &*spec.component;
    if let Some(network) = component.network.as_deref()
        && ((network == "none" && component.kind != Kind::Worker)
            || network.starts_with("container:"))
    {
        let reason = format!(
            "network {network:?} is not supported, because instances need an IP address; use \
             `bridge`, `host` or a named network"
        );
        return Err(RuntimeError::new(Phase::Start, reason));
    }

    let container = &image.container;
    let mut host_config = build_host_config(component, image, owner.cluster, default_driver);

    // A temporary container runs next to the instance that has the ports.
    if !spec.is_temporary() {
        publish_ports(container, &mut host_config);
    }

    let mut exposed: BTreeSet<_> = host_config
        .port_bindings
        .iter()
        .flat_map(|ports| ports.keys().cloned())
        .collect();
    // A project's own proxy finds the port of a container among those that it exposes.
    if component.locality().is_direct() {
        exposed.extend(component.declared_ports().map(|port| format!("{port}/tcp")));
    }

    let (hostname, domainname) = host_and_domain(spec, container);
    Ok(ContainerCreateBody {
        exposed_ports: (!exposed.is_empty()).then(|| exposed.into_iter().collect()),
        image: Some(image.resolved_reference()),
        cmd: Some(image.command.clone()).filter(|words| !words.is_empty()),
        entrypoint: match &image.entrypoint[..] {
            [] => None,
            [word] if word.is_empty() => Some(Vec::new()),
            words => Some(words.to_vec()),
        },
        user: container.user.clone(),
        working_dir: container.cwd.clone(),
        hostname,
        domainname,
        tty: container.tty.then_some(true),
        open_stdin: container.stdin_open.then_some(true),
        env: Some(env(spec, owner, port)),
        labels: Some(labels(spec, owner, port).collect()),
        // Defaults to the image's stop signal.
        stop_signal: Some(component.stop.signal.clone()).filter(|signal| signal != STOP_SIGNAL),
        host_config: Some(host_config),
        networking_config: if spec.is_temporary() {
            None
        } else {
            networking_config(component)
        },
        ..ContainerCreateBody::default()
    })
}

/// The resource limits, container options and mounts of a component.
fn build_host_config(
    component: &Component,
    image: &Image,
    cluster: ClusterId,
    default_driver: &str,
) -> HostConfig {
    let limit = component.memory_limit.map(signed);
    let mut host_config = HostConfig {
        memory: limit,
        // Swap is opt-in. By default Docker allows swap equal to the memory limit, which would
        // defeat the limit.
        memory_swap: limit.map(|limit| match image.container.memswap_limit {
            Some(-1) => -1,
            total => total.unwrap_or(limit).max(limit),
        }),
        memory_reservation: Some(component.memory_reserve)
            .filter(|reserve| *reserve >= SMALLEST_RESERVATION)
            .map(signed),
        nano_cpus: component
            .cpu
            .map(|milli| i64::from(milli.get()) * 1_000_000),
        network_mode: component.network.clone(),
        log_config: log_config(component, default_driver),
        // Disable Docker's restart policy, which would create unmanaged instances. The activation
        // handles restarts.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        // `None` uses the engine's configuration, which adds no init process by default.
        init: image.init.then_some(true),
        ..options(&image.container, component.uses_host_network())
    };

    for volume in component
        .volumes
        .iter()
        .chain(component.persistent_image_volumes())
    {
        mount(volume, cluster, &mut host_config);
    }
    add_volume_drivers(&image.container, &mut host_config);
    host_config
}

fn publish_ports(container: &ContainerOptions, host_config: &mut HostConfig) {
    for mapping in &container.publish {
        let protocol = if mapping.is_udp { "udp" } else { "tcp" };
        let ports = host_config.port_bindings.get_or_insert_default();
        let bindings = ports
            .entry(format!("{}/{protocol}", mapping.container_port))
            .or_default();
        bindings.get_or_insert_default().push(PortBinding {
            host_ip: mapping.address.map(|address| address.to_string()),
            host_port: Some(mapping.host_port.to_string()),
        });
    }
}

/// The hostname and the domain name that Docker is given.
fn host_and_domain(
    spec: &InstanceSpec,
    container: &ContainerOptions,
) -> (Option<String>, Option<String>) {
    // Docker rejects a hostname in the node's UTS namespace.
    if container.uts.is_some() {
        return (None, None);
    }

    let (host, domain) = qualified_hostname(&spec.component)
        .and_then(|name| name.split_once('.'))
        .unzip();
    let mut hostname = host.or(container.hostname.as_deref()).map(str::to_owned);
    // In /etc/hosts, it would hide the service from a command such as `psql -h db`.
    hostname.take_if(|name| spec.is_temporary() && spec.component.peer_names().contains_key(name));

    (
        hostname,
        container
            .domainname
            .as_deref()
            .or(domain)
            .map(str::to_owned),
    )
}

/// Maps container options to a `HostConfig`. Unset options are omitted, except for the PID limit
/// and dropped capabilities.
fn options(container: &ContainerOptions, is_on_host: bool) -> HostConfig {
    fn non_empty<T>(items: impl IntoIterator<Item = T>) -> Option<Vec<T>> {
        let all: Vec<_> = items.into_iter().collect();
        (!all.is_empty()).then_some(all)
    }

    let ulimits = container.ulimits.iter().filter_map(|(name, text)| {
        let (soft, hard) = ulimit(text).ok()?;
        Some(ResourcesUlimits {
            name: Some(name.clone()),
            soft: Some(soft),
            hard: Some(hard),
        })
    });

    let devices = container.devices.iter().map(|text| {
        let mut parts = text.split(':').map(str::to_owned);
        DeviceMapping {
            path_on_host: parts.next(),
            path_in_container: parts.next(),
            cgroup_permissions: parts.next(),
        }
    });

    let gpus = container.gpus.iter().map(|request| DeviceRequest {
        driver: request.driver.clone(),
        count: request
            .device_ids
            .is_empty()
            .then(|| request.count.map_or(-1, i64::from)),
        device_ids: non_empty(request.device_ids.clone()),
        capabilities: non_empty(request.capabilities.clone()).map(|all| vec![all]),
        options: non_empty(request.options.clone()).map(|pairs| pairs.into_iter().collect()),
    });

    HostConfig {
        readonly_rootfs: container.read_only.then_some(true),
        privileged: container.privileged.then_some(true),
        cap_add: non_empty(container.cap_add.clone()),
        cap_drop: non_empty(dropped_capabilities(container, is_on_host)),
        security_opt: non_empty(container.security_opt.clone()),
        ulimits: non_empty(ulimits),
        sysctls: non_empty(container.sysctls.clone()).map(|pairs| pairs.into_iter().collect()),
        shm_size: container.shm_size.map(signed),
        pids_limit: Some(
            container
                .pids_limit
                .map_or(PROCESSES_MAX, |limit| limit.get().into()),
        ),
        extra_hosts: non_empty(container.extra_hosts.clone()),
        devices: non_empty(devices),
        device_requests: non_empty(gpus),
        device_cgroup_rules: non_empty(container.device_cgroup_rules.clone()),
        dns: non_empty(container.dns.clone()),
        dns_search: non_empty(container.dns_search.clone()),
        dns_options: non_empty(container.dns_opt.clone()),
        group_add: non_empty(container.group_add.clone()),
        runtime: container.runtime.clone(),
        pid_mode: container.pid.clone(),
        ipc_mode: container.ipc.clone(),
        uts_mode: container.uts.clone(),
        userns_mode: container.userns_mode.clone(),
        cpuset_cpus: container.cpuset.clone(),
        cgroupns_mode: container.cgroup.as_ref().and_then(|mode| mode.parse().ok()),
        cpu_shares: container.cpu_shares.map(i64::from),
        memory_swappiness: container.mem_swappiness.map(i64::from),
        oom_score_adj: container.oom_score_adj,
        oom_kill_disable: container.oom_kill_disable.then_some(true),
        ..HostConfig::default()
    }
}

fn add_volume_drivers(container: &ContainerOptions, host_config: &mut HostConfig) {
    for mount in host_config.mounts.iter_mut().flatten() {
        let mut drivers = container.volume_drivers.iter();
        if let Some(driver) = drivers.find(|driver| mount.source.as_ref() == Some(&driver.volume)) {
            mount.volume_options.get_or_insert_default().driver_config =
                Some(MountVolumeOptionsDriverConfig {
                    name: Some(driver.driver.clone()),
                    options: Some(driver.options.clone().into_iter().collect()),
                });
        }
    }
}

/// Drops `NET_RAW` unless the definition asks for it: raw sockets allow ARP spoofing on the shared
/// bridge, which `enable_icc=false` does not filter. `ping` can use ICMP datagram sockets instead,
/// which Docker enables since 20.10.
fn dropped_capabilities(container: &ContainerOptions, is_on_host: bool) -> Vec<String> {
    const NET_RAW: &str = "NET_RAW";
    let mut dropped = container.cap_drop.clone();
    let mut named = container.cap_add.iter().chain(&container.cap_drop);

    // iptables and network discovery need raw sockets, and only an admin can grant these.
    let manages_network = container.privileged
        || is_on_host
        || container.cap_add.iter().any(|name| name == "NET_ADMIN");
    if !manages_network && !named.any(|name| name == NET_RAW || name == "ALL") {
        dropped.push(NET_RAW.to_owned());
    }
    dropped
}

/// Adds the component name as a DNS alias on user-defined networks, as Compose does. Built-in
/// networks do not support aliases.
fn networking_config(component: &Component) -> Option<NetworkingConfig> {
    let network = component
        .network
        .as_deref()
        .filter(|name| ![HOST, "bridge", "none", "default"].contains(name))?;
    let endpoint = EndpointSettings {
        aliases: Some(vec![component.name.to_string()]),
        ..EndpointSettings::default()
    };
    Some(NetworkingConfig {
        endpoints_config: Some([(network.to_owned(), endpoint)].into()),
    })
}

/// Adds service mesh names to a container. Returns the supervisor's mesh configuration, if any.
pub(super) fn add_mesh_names(
    body: &mut ContainerCreateBody,
    spec: &InstanceSpec,
    settings_files: &SettingsFiles,
    port: u16,
) -> Option<Value> {
    let (names, dir) = settings_files.calls.as_ref()?;
    let variables = names.variables(spec, port).into_iter();
    let env = body.env.get_or_insert_default();
    env.extend(variables.map(|(name, value)| format!("{name}={value}")));

    let host_config = body.host_config.get_or_insert_default();
    let hosts = names
        .hosts(spec)
        .map(|(dependency, address)| format!("{}:{address}", dependency.name));
    host_config
        .extra_hosts
        .get_or_insert_default()
        .extend(hosts);

    // Mount the socket's directory instead of the socket itself, because the socket is recreated
    // whenever the daemon restarts.
    let mounts = host_config.mounts.get_or_insert_default();
    mounts.push(read_only(dir, MESH_MOUNT_PATH));

    Some(supervisor::calls(
        names,
        Some(Path::new(MESH_MOUNT_PATH)),
        None,
    ))
}

/// Wraps the command in the supervisor. `binary` is the binary's host path, and `mesh_config` comes from
/// [`add_mesh_names`].
pub(super) fn add_supervisor(
    body: &mut ContainerCreateBody,
    binary: &Path,
    spec: &InstanceSpec,
    metadata: &ImageMetadata,
    launch_options: supervisor::LaunchOptions<'_>,
    mesh_config: Option<Value>,
) {
    let component = &*spec.component;
    wrap_command(body, SUPERVISOR, component, metadata);

    let host_config = body.host_config.get_or_insert_default();
    let config = match &mesh_config {
        Some(mesh_config) if !component.kind.is_supervised() || spec.is_temporary() => {
            supervisor::exec_config(mesh_config, None)
        }
        mesh_config => {
            // Disable Docker's init process: the supervisor already forwards signals and reaps
            // children.
            host_config.init = None;
            supervisor::config(component, launch_options, mesh_config.as_ref())
        }
    };
    body.env
        .get_or_insert_default()
        .push(format!("{}={config}", supervisor::VARIABLE));

    if component.kind == Kind::Function {
        // Lambda extensions bind their telemetry listeners to these hostnames.
        let names = ["sandbox", "sandbox.localdomain"].map(|name| format!("{name}:127.0.0.1"));
        host_config
            .extra_hosts
            .get_or_insert_default()
            .extend(names);
    }

    mounts_of(body).push(read_only(binary, SUPERVISOR));
}

/// Makes `wrapper` the entrypoint, with the container's full command line as its arguments.
fn wrap_command(
    body: &mut ContainerCreateBody,
    wrapper: &str,
    component: &Component,
    metadata: &ImageMetadata,
) {
    let (entrypoint, command) = command_line(component, metadata);
    body.entrypoint = Some(vec![wrapper.to_owned()]);
    body.cmd = Some([entrypoint, command].concat());
}

/// The entrypoint and the command of a component, with the defaults of its image.
pub(super) fn command_line<'a>(
    component: &'a Component,
    metadata: &'a ImageMetadata,
) -> (&'a [String], &'a [String]) {
    let Workload::Image(image) = &component.workload else {
        return (&[], &[]);
    };

    // As in Docker, overriding the entrypoint also discards the image's command. AWS Lambda images
    // take the handler as their command.
    let (entrypoint, default): (&[_], &[_]) = match &image.entrypoint[..] {
        [] => (&metadata.entrypoint, &metadata.command),
        [word] if word.is_empty() => (&[], &metadata.command),
        words => (words, &[]),
    };
    let own = [&image.command, component.handler.as_slice()];
    let command = own.into_iter().find(|words| !words.is_empty());
    (entrypoint, command.unwrap_or(default))
}

/// Makes a container wait on the socket in `dir` before it runs its command.
pub(super) fn add_parking_socket(
    body: &mut ContainerCreateBody,
    binary: &Path,
    dir: &Path,
    component: &Component,
    metadata: &ImageMetadata,
) {
    let mut mounts = vec![read_only(dir, PARKING_DIR)];
    if !matches!(body.entrypoint.as_deref(), Some([program]) if program == SUPERVISOR) {
        wrap_command(body, PARKING_SUPERVISOR, component, metadata);
        mounts.push(read_only(binary, PARKING_SUPERVISOR));
    }

    body.cmd
        .get_or_insert_default()
        .insert(0, PARKED_ARG.to_owned());
    mounts_of(body).extend(mounts);

    body.labels
        .get_or_insert_default()
        .insert(LABEL_PARKED.to_owned(), "true".to_owned());
    // Docker would run the image's health check while the container is parked. The node runs that
    // check itself and does not use Docker's result.
    body.healthcheck.get_or_insert_default().test = Some(vec!["NONE".to_owned()]);
}

pub(super) fn mounts_of(body: &mut ContainerCreateBody) -> &mut Vec<Mount> {
    let host_config = body.host_config.get_or_insert_default();
    host_config.mounts.get_or_insert_default()
}

pub(super) fn add_exec_supervisor(body: &mut ContainerCreateBody, binary: &Path) {
    mounts_of(body).push(read_only(binary, EXEC_SUPERVISOR));
}

/// Makes `body` mount the supervisor of an existing container, unless that file is gone. Maelstrom may
/// be installed elsewhere now, which is no reason to lose the container's files. Like an instance that
/// outlives an upgrade, the container then has an older supervisor until it is replaced.
pub(super) fn keep_supervisor(body: &mut ContainerCreateBody, existing: HostConfig) {
    for old in existing.mounts.into_iter().flatten() {
        let is_supervisor = matches!(old.target.as_deref(), Some(SUPERVISOR | EXEC_SUPERVISOR));
        if is_supervisor
            && old.source.as_ref().is_some_and(|it| Path::new(it).exists())
            && let Some(new) = mounts_of(body)
                .iter_mut()
                .find(|it| it.target == old.target)
        {
            new.source = old.source;
        }
    }
}

/// Mounts an instance's settings files. Files without an explicit path share one directory.
pub(super) fn add_settings(body: &mut ContainerCreateBody, settings_files: &SettingsFiles) {
    let files = settings_files
        .files
        .iter()
        .map(|(file, path)| read_only(file, path));
    let dir = settings_files
        .dir
        .iter()
        .map(|dir| read_only(dir, SETTINGS_MOUNT_PATH));
    mounts_of(body).extend(files.chain(dir));

    let env = body.env.get_or_insert_default();
    env.extend(
        settings_files
            .dir
            .iter()
            .map(|_| format!("{DIRECTORY_VARIABLE}={SETTINGS_MOUNT_PATH}")),
    );
    env.extend(settings_files.variables.iter().map(|(variable, path)| {
        if path.starts_with('/') {
            format!("{variable}={path}")
        } else {
            format!("{variable}={SETTINGS_MOUNT_PATH}/{path}")
        }
    }));
}

pub(super) fn read_only(source: &Path, target: &str) -> Mount {
    Mount {
        target: Some(target.to_owned()),
        source: Some(source.to_string_lossy().into_owned()),
        typ: Some(MountType::BIND),
        read_only: Some(true),
        ..Mount::default()
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Builds the container's environment. Maelstrom's variables override the user's, except for
/// `PORT`.
fn env(spec: &InstanceSpec, owner: &InstanceOwner, port: u16) -> Vec<String> {
    let component = &*spec.component;
    let variables = spec.variables();

    // Docker unsets a variable that has no `=`.
    let mut env = match &component.workload {
        Workload::Image(image) => image.container.unset_env.clone(),
        Workload::Command(_) => Vec::new(),
    };
    env.retain(|name| !variables.contains_key(name.as_str()));

    env.extend(
        variables
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );
    if component.port_variable && !component.env.contains_key(PORT_VARIABLE) {
        env.push(format!("{PORT_VARIABLE}={port}"));
    }
    if let Some(name) = qualified_hostname(component)
        && !variables.contains_key("HOSTNAME")
    {
        env.push(format!("HOSTNAME={name}"));
    }

    env.push(format!("MAELSTROM_COMPONENT={}", component.name));
    env.push(format!("MAELSTROM_INSTANCE_ID={}", spec.id));
    env.push(format!("MAELSTROM_VERSION={}", spec.version));
    env.push(format!("MAELSTROM_NODE_ID={}", owner.node));
    env.push(format!("MAELSTROM_CLUSTER_ID={}", owner.cluster));
    env
}

/// Builds the container's labels. Maelstrom's labels override the user's, so that a container
/// cannot appear to belong to another node.
fn labels<'a>(
    spec: &'a InstanceSpec,
    owner: &InstanceOwner,
    port: u16,
) -> impl Iterator<Item = (String, String)> + 'a {
    let name = spec.component.fixed_container_name().unwrap_or_default();
    let ours = [
        (LABEL_NODE, owner.node.to_string()),
        (LABEL_CLUSTER, owner.cluster.to_string()),
        (LABEL_COMPONENT, spec.component.name.to_string()),
        (LABEL_INSTANCE, spec.id.to_string()),
        (LABEL_VERSION, spec.version.clone()),
        (LABEL_PORT, port.to_string()),
        (LABEL_NAME, name.to_owned()),
        (LABEL_RETAINED, String::new()),
    ];

    let users = spec
        .component
        .labels
        .iter()
        .map(|(name, value)| (name.clone(), value.clone()));
    users.chain(
        ours.into_iter()
            .map(|(name, value)| (name.to_owned(), value)),
    )
}

/// Adds a mount. tmpfs options, relabeling and creation of missing paths require Docker's legacy
/// mount syntax.
fn mount(volume: &Volume, cluster: ClusterId, host_config: &mut HostConfig) {
    let Volume {
        source,
        target,
        options,
        ..
    } = volume;
    let mode = if volume.read_only { "ro" } else { "rw" };
    let (typ, source) = match volume.kind {
        VolumeKind::Bind
            if [CREATE, "z", "Z"]
                .iter()
                .any(|option| volume.has_option(option)) =>
        {
            let mode = volume.bind_flags().chain([mode]).join(",");
            let binds = host_config.binds.get_or_insert_default();
            return binds.push(format!("{source}:{target}:{mode}"));
        }
        VolumeKind::Tmpfs if !options.is_empty() => {
            let all = host_config.tmpfs.get_or_insert_default();
            return drop(all.insert(target.clone(), format!("{mode},{options}")));
        }
        VolumeKind::Bind => (MountType::BIND, Some(source.clone())),
        VolumeKind::Volume => (MountType::VOLUME, Some(source.clone())),
        VolumeKind::Tmpfs => (MountType::TMPFS, None),
        // `files` volumes are mounted later, once their contents have been fetched.
        VolumeKind::Files => return,
    };

    let mut mount = Mount {
        target: Some(target.clone()),
        source,
        typ: Some(typ),
        read_only: Some(volume.read_only),
        bind_options: volume.bind_flags().next().map(|flag| MountBindOptions {
            propagation: flag.parse().ok(),
            ..MountBindOptions::default()
        }),
        volume_options: (volume.kind == VolumeKind::Volume)
            .then(|| marker::label(cluster, volume.read_only)),
        ..Mount::default()
    };
    if volume.is_single_file() {
        // The file is bound later. This mount tells Docker, and thus snapshots, that the volume is in use.
        mount.target = Some(format!("/run/maelstrom/volumes{target}"));
    } else if options == NOCOPY {
        mount.volume_options.get_or_insert_default().no_copy = Some(true);
    }

    host_config.mounts.get_or_insert_default().push(mount);
}

fn log_config(component: &Component, default_driver: &str) -> Option<HostConfigLogConfig> {
    let log = &component.log;
    let driver = log.driver.as_deref().unwrap_or(default_driver);
    let mut options = log.options.clone();
    if matches!(driver, "json-file" | "local") {
        for (name, value) in LOG_ROTATION_OPTIONS {
            options
                .entry(name.to_owned())
                .or_insert_with(|| value.to_owned());
        }
    } else if log.driver.is_none() && options.is_empty() {
        return None;
    }

    Some(HostConfigLogConfig {
        typ: Some(driver.to_owned()),
        config: Some(options.into_iter().collect()),
    })
}

/// The container's listen address. An exited container has none, so an address that refuses
/// connections is returned.
pub(super) fn address(inspected: &ContainerInspectResponse, port: u16) -> SocketAddr {
    let mode = network_mode(inspected);
    if mode == HOST {
        return (Ipv4Addr::LOCALHOST, port).into();
    }

    let preferred = if mode == "default" { "bridge" } else { mode };
    let Some(networks) = inspected
        .network_settings
        .as_ref()
        .and_then(|settings| settings.networks.as_ref())
    else {
        return UNREACHABLE_ADDRESS;
    };
    let first = networks.get(preferred).and_then(ip);
    first
        .or_else(|| networks.values().filter_map(ip).min())
        .map_or(UNREACHABLE_ADDRESS, |ip| (ip, port).into())
}

/// Whether an IP address was assigned to the container.
pub(super) fn has_ip(inspected: &ContainerInspectResponse, ip: IpAddr) -> bool {
    let networks = inspected
        .network_settings
        .iter()
        .flat_map(|settings| &settings.networks);
    let endpoints = networks.flat_map(|networks| networks.values());
    let mut assigned = endpoints
        .flat_map(|endpoint| [&endpoint.ip_address, &endpoint.global_ipv6_address])
        .flatten();
    assigned.any(|text| text.parse() == Ok(ip))
}

fn ip(endpoint: &EndpointSettings) -> Option<IpAddr> {
    let parse = |text: &Option<String>| text.as_deref().and_then(|text| text.parse().ok());
    parse(&endpoint.ip_address).or_else(|| parse(&endpoint.global_ipv6_address))
}

#[cfg(test)]
mod tests;
