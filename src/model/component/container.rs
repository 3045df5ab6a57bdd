//! Container options passed through to Docker, such as user and capabilities. Names and syntax
//! follow Compose.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::LazyLock;

use crate::component::publish::{PortMapping, read_mappings};
use crate::component::{DeviceRequest, VolumeDriver, values, volumes};
use crate::fields::fields;
use crate::reader::{Errors, Field};
use crate::units::parse_bytes;
use crate::validation::ValueError;

/// Well-known container engine socket paths, whose mounts require `host_access`.
pub const ENGINE_SOCKET_PATHS: [&str; 3] = [
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/containerd",
];

/// The maximum number of processes on Linux.
pub const PID_MAX: u32 = 4_194_304;

/// Container options. Unset ones use the image's or Docker's defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContainerOptions {
    /// `USER` or `USER:GROUP`, by name or number.
    pub user: Option<String>,
    /// The working directory.
    pub cwd: Option<String>,
    pub hostname: Option<String>,
    /// Whether the root filesystem is read-only.
    pub read_only: bool,
    /// Whether the container gets all capabilities and host devices.
    pub privileged: bool,
    /// Whether the container may mount the Docker socket or the node's data directory.
    pub host_access: bool,
    /// Names of Linux capabilities, such as `NET_ADMIN`.
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    /// Security options, such as `no-new-privileges`.
    pub security_opt: Vec<String>,
    /// Limits by resource, such as `nofile`, in the syntax of [`ulimit`].
    pub ulimits: BTreeMap<String, String>,
    pub sysctls: BTreeMap<String, String>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
    /// Maximum number of processes and threads.
    pub pids_limit: Option<NonZeroU32>,
    /// Extra `/etc/hosts` entries, as `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// Devices of the node, each as `PATH:PATH_INSIDE:PERMISSIONS`.
    pub devices: Vec<String>,
    pub publish: Vec<PortMapping>,
    pub tty: bool,
    pub stdin_open: bool,
    pub internal: bool,
    /// Variables of the image that the container does not get.
    pub unset_env: Vec<String>,
    pub domainname: Option<String>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
    pub dns_opt: Vec<String>,
    pub group_add: Vec<String>,
    pub pid: Option<String>,
    pub ipc: Option<String>,
    pub uts: Option<String>,
    pub userns_mode: Option<String>,
    pub cgroup: Option<String>,
    pub cpu_shares: Option<u32>,
    pub cpuset: Option<String>,
    pub memswap_limit: Option<i64>,
    pub mem_swappiness: Option<u32>,
    pub oom_score_adj: Option<i64>,
    pub oom_kill_disable: bool,
    pub device_cgroup_rules: Vec<String>,
    pub gpus: Vec<DeviceRequest>,
    pub runtime: Option<String>,
    pub volume_drivers: Vec<VolumeDriver>,
}

impl ContainerOptions {
    /// Container-only fields: all except `cwd` and `user`.
    pub(super) fn exclusive_fields() -> &'static [&'static str] {
        static FIELDS: LazyLock<Vec<&str>> = LazyLock::new(|| {
            let all = ContainerOptions::specs().into_iter().map(|spec| spec.path);
            all.filter(|name| *name != "cwd").collect()
        });
        &FIELDS
    }
}

fields! { ContainerOptions {
    /// User name or UID that the application runs as [default: the image's user]
    #[flag(Security, 1, "USER[:GROUP]")]
    user: "user" parsed(|text| values::key(text, "USER or USER:GROUP")),
    /// Working directory [default: the image's working directory; a temporary directory for a host
    /// process]
    #[flag(Runtime, 4, "DIR")]
    cwd: "cwd" parsed(volumes::absolute_path),
    /// Hostname of the container
    #[flag(Networking, 5, "NAME")]
    hostname: "hostname" parsed(hostname),
    /// Mount the container's root filesystem read-only
    #[flag(Security, 2, "BOOL", implicit_value = "true")]
    read_only: "read_only" flag() = false,
    /// Run a privileged container, which has all capabilities and access to all host devices
    #[flag(Security, 8, "BOOL", implicit_value = "true")]
    privileged: "privileged" flag() = false,
    /// Allow mounting the Docker socket or the node's data directory, which gives the container
    /// control of the whole cluster
    #[flag(Security, 9, "BOOL", implicit_value = "true")]
    host_access: live "host_access" flag() = false,
    /// Add a Linux capability, such as NET_ADMIN
    #[flag(Security, 3, "NAME")]
    cap_add: "cap_add" with(|field, e| list(field, e, capability)) = Vec::new(),
    /// Drop a Linux capability, or ALL. NET_RAW is dropped unless you add it or NET_ADMIN, or use
    /// the host network
    #[flag(Security, 4, "NAME")]
    cap_drop: "cap_drop" with(|field, e| list(field, e, capability)) = Vec::new(),
    /// Docker security option, such as no-new-privileges
    #[flag(Security, 5, "OPTION")]
    security_opt: "security_opt" with(|field, e| list(field, e, |text| Ok(text.to_owned())))
        = Vec::new(),
    /// Set a ulimit, such as nofile=4096:8192
    #[flag(Resources, 6, "NAME=SOFT[:HARD]", long = "ulimit")]
    ulimits: "ulimits" pairs(resource, |text| ulimit(text).map(drop)) = BTreeMap::new(),
    /// Set a kernel parameter in the container
    #[flag(Security, 6, "NAME=VALUE", long = "sysctl")]
    sysctls: "sysctls" pairs(|key| values::key(key, "a name"), |_| Ok(())) = BTreeMap::new(),
    /// Size of /dev/shm [default: 64MiB]
    #[flag(Resources, 5, "SIZE")]
    // The minimum is one memory page; a smaller value suggests that the user omitted the unit.
    shm_size: "shm_size" bytes(4096..=1 << 40),
    /// Maximum number of processes and threads in a container [default: 4096]
    #[flag(Resources, 4, "N")]
    pids_limit: "pids_limit" whole(1..=PID_MAX),
    /// Add an entry to the container's /etc/hosts file
    #[flag(Networking, 6, "NAME:ADDRESS", long = "add-host")]
    extra_hosts: "extra_hosts" with(|field, e| list(field, e, host_line)) = Vec::new(),
    /// Add a host device to the container
    #[flag(Security, 7, "PATH[:PATH][:rwm]", long = "device")]
    devices: "devices" with(|field, e| list(field, e, device)) = Vec::new(),
    /// Publish a container port on the instance's node, like `docker run -p` (repeatable). The
    /// server sees its clients' addresses. The component defaults to exactly one instance, which is
    /// pinned to its node and updated stop-first
    #[flag(Networking, 9, "[IP:]PORT:PORT[/udp]")]
    publish: "publish" with(read_mappings) = Vec::new(),
    /// Allocate a pseudo-TTY, which merges standard error into standard output
    #[flag(Runtime, 30, "BOOL", implicit_value = "true")]
    tty: "tty" flag() = false,
    /// Keep standard input open
    #[flag(Runtime, 30, "BOOL", implicit_value = "true")]
    stdin_open: "stdin_open" flag() = false,
    /// Block outbound traffic, as on an internal Docker network. Service discovery and routes still work
    #[flag(Networking, 30, "BOOL", implicit_value = "true")]
    internal: "internal" flag() = false,
    /// Remove an environment variable that the image sets
    unset_env: "unset_env" with(words) = Vec::new(),
    /// Domain name of the container
    #[flag(Networking, 30, "NAME")]
    domainname: "domainname" parsed(volumes::check_name),
    /// DNS servers for names other than service names
    #[flag(Networking, 30, "ADDRESS")]
    dns: "dns" with(|field, e| ordered(field, e, ip_address)) = Vec::new(),
    /// DNS search domains
    #[flag(Networking, 30, "DOMAIN")]
    dns_search: "dns_search" with(words) = Vec::new(),
    /// DNS resolver options
    #[flag(Networking, 30, "OPTION")]
    dns_opt: "dns_opt" with(words) = Vec::new(),
    /// Supplementary groups, by name or GID
    #[flag(Security, 30, "GROUP")]
    group_add: "group_add" with(words) = Vec::new(),
    /// Set to `host` to share the node's PID namespace
    #[flag(Security, 30, "MODE")]
    pid: "pid" parsed(|text| one_of(text, &["host"])),
    /// IPC namespace: `host`, `private`, `shareable` or `none`
    #[flag(Security, 30, "MODE")]
    ipc: "ipc" parsed(|text| one_of(text, &["host", "private", "shareable", "none"])),
    /// Set to `host` to share the node's hostname
    #[flag(Security, 30, "MODE")]
    uts: "uts" parsed(|text| one_of(text, &["host"])),
    /// Set to `host` to disable the engine's user namespace remapping
    #[flag(Security, 30, "MODE")]
    userns_mode: "userns_mode" parsed(|text| one_of(text, &["host"])),
    /// Cgroup namespace: `host` or `private`
    #[flag(Security, 30, "MODE")]
    cgroup: "cgroup" parsed(|text| one_of(text, &["host", "private"])),
    /// CPU weight relative to other containers [default: 1024]
    #[flag(Resources, 30, "N")]
    cpu_shares: "cpu_shares" whole(0..=262_144),
    /// CPUs that the container may use, such as 0-3
    #[flag(Resources, 30, "CPUS")]
    cpuset: "cpuset" parsed(|text| values::key(text, "CPU numbers, such as 0-3 or 0,2")),
    /// Limit of memory plus swap, or -1 for unlimited swap [default: the memory limit]
    #[flag(Resources, 30, "SIZE")]
    memswap_limit: "memswap_limit" parsed(swap_limit),
    /// Tendency of the kernel to swap out the container's memory
    #[flag(Resources, 30, "N")]
    mem_swappiness: "mem_swappiness" whole(0..=100),
    /// OOM score adjustment, from -1000 to 1000
    #[flag(Resources, 30, "N")]
    oom_score_adj: "oom_score_adj" parsed(oom_score),
    /// Disable the OOM killer for the container
    #[flag(Resources, 30, "BOOL", implicit_value = "true")]
    oom_kill_disable: "oom_kill_disable" flag() = false,
    /// Device cgroup rules, such as `c 188:* rwm`
    #[flag(Security, 30, "RULE", long = "device-cgroup-rule")]
    device_cgroup_rules: "device_cgroup_rules" with(words) = Vec::new(),
    /// GPU requests, which require a node with the label `engine/gpu=true`
    #[flag(Resources, 30, "all|N|JSON")]
    gpus: "gpus" with(DeviceRequest::read_all) = Vec::new(),
    /// OCI runtime, which requires a node with the label `engine/runtime.NAME=true`
    #[flag(Runtime, 30, "NAME")]
    runtime: "runtime" parsed(volumes::check_name),
    /// Drivers with which Docker creates missing named volumes
    #[flag(Runtime, 30, "JSON", long = "volume-driver")]
    volume_drivers: "volume_drivers" with(VolumeDriver::read_all) = Vec::new(),
}}

/// Reads an unordered list, sorting and deduplicating it.
fn list(
    field: &Field<'_>,
    e: &mut Errors,
    parse: impl Fn(&str) -> Result<String, ValueError>,
) -> Vec<String> {
    let mut all = ordered(field, e, parse);
    all.sort();
    all.dedup();
    all
}

fn ordered(
    field: &Field<'_>,
    e: &mut Errors,
    parse: impl Fn(&str) -> Result<String, ValueError>,
) -> Vec<String> {
    field.list(e, "a list of strings", parse)
}

/// Reads an ordered list whose items Docker validates.
pub(super) fn words(field: &Field<'_>, e: &mut Errors) -> Vec<String> {
    ordered(field, e, |text| Ok(text.to_owned()))
}

fn one_of(text: &str, modes: &[&str]) -> Result<String, ValueError> {
    if !modes.contains(&text) {
        return Err(ValueError::new("is not a supported mode", modes.join(", ")));
    }
    Ok(text.to_owned())
}

fn ip_address(text: &str) -> Result<String, ValueError> {
    let address = text.parse::<IpAddr>().is_ok().then(|| text.to_owned());
    address.ok_or_else(|| {
        ValueError::new("is not a valid IP address", "an address such as 192.0.2.53")
    })
}

fn swap_limit(text: &str) -> Result<i64, ValueError> {
    match text {
        "-1" => Ok(-1),
        size => parse_bytes(size).map(|bytes| i64::try_from(bytes).unwrap_or(-1)),
    }
}

fn oom_score(text: &str) -> Result<i64, ValueError> {
    let score = text
        .parse()
        .ok()
        .filter(|score| (-1000..=1000).contains(score));
    score.ok_or_else(|| ValueError::new("is not a valid OOM score adjustment", "-1000 to 1000"))
}

fn hostname(text: &str) -> Result<String, ValueError> {
    let name = if text.len() <= 63 {
        volumes::check_name(text).ok()
    } else {
        None
    };
    name.ok_or_else(|| {
        ValueError::new(
            "is not a valid hostname",
            "up to 63 characters of A-Z, a-z, 0-9, _, . and -",
        )
    })
}

fn capability(text: &str) -> Result<String, ValueError> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
    let is_name = !name.is_empty() && name.bytes().all(|b| b.is_ascii_uppercase() || b == b'_');
    if !is_name {
        return Err(ValueError::new(
            "is not a valid Linux capability",
            "a name such as NET_ADMIN, or ALL",
        ));
    }
    Ok(name.to_owned())
}

fn resource(text: &str) -> Result<String, ValueError> {
    const ALL: &str = "core, cpu, data, fsize, locks, memlock, msgqueue, nice, nofile, nproc, rss, \
                       rtprio, rttime, sigpending, stack";
    let known = ALL.split(", ").find(|name| *name == text);
    known
        .map(str::to_owned)
        .ok_or_else(|| ValueError::new("is not a known ulimit", ALL))
}

/// Parses `LIMIT` or `SOFT:HARD` into soft and hard limits. -1 means unlimited.
///
/// # Errors
/// The input is malformed, or the soft limit exceeds the hard limit.
pub fn ulimit(text: &str) -> Result<(i64, i64), ValueError> {
    let (soft, hard) = text.split_once(':').unwrap_or((text, text));
    match (soft.parse(), hard.parse()) {
        (Ok(soft @ -1..), Ok(hard)) if hard == -1 || (0..=hard).contains(&soft) => Ok((soft, hard)),
        _ => Err(ValueError::new(
            "is not a valid ulimit value",
            "LIMIT or SOFT:HARD, where SOFT must not exceed HARD; -1 for unlimited",
        )),
    }
}

fn host_line(text: &str) -> Result<String, ValueError> {
    let line = text.split_once(['=', ':']).and_then(|(name, address)| {
        let address = address.trim_matches(['[', ']']);
        let is_address = address == "host-gateway" || address.parse::<IpAddr>().is_ok();
        let name = volumes::check_name(name).ok()?;
        is_address.then(|| format!("{name}:{address}"))
    });
    let allowed = "NAME:ADDRESS, or NAME:host-gateway for the node's address";
    line.ok_or_else(|| ValueError::new("is not a valid /etc/hosts entry", allowed))
}

fn device(text: &str) -> Result<String, ValueError> {
    let is_mode = |mode: &str| !mode.is_empty() && mode.bytes().all(|b| b"rwm".contains(&b));
    let (path, inside, mode) = match text.split(':').collect::<Vec<_>>()[..] {
        [path] => (path, path, "rwm"),
        [path, mode] if is_mode(mode) => (path, path, mode),
        [path, inside] => (path, inside, "rwm"),
        [path, inside, mode] if is_mode(mode) => (path, inside, mode),
        _ => ("", "", ""),
    };
    match [path, inside].map(volumes::absolute_path) {
        [Ok(path), Ok(inside)] => Ok(format!("{path}:{inside}:{mode}")),
        _ => Err(ValueError::new(
            "is not a valid device mapping",
            "HOST_PATH[:CONTAINER_PATH][:rwm], such as /dev/net/tun",
        )),
    }
}
