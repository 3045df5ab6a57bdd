//! Container options passed through to Docker, such as user and capabilities. Names and syntax
//! follow Compose.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;

use crate::model::component::publish::{PortMapping, read_mappings};
use crate::model::component::{values, volumes};
use crate::model::fields::fields;
use crate::model::reader::{Errors, Field};
use crate::model::validation::ValueError;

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
}

impl ContainerOptions {
    /// Container-only fields: all except `cwd` and `user`.
    pub(super) const FIELDS: [&str; 14] = [
        "host_access",
        "hostname",
        "read_only",
        "privileged",
        "cap_add",
        "cap_drop",
        "security_opt",
        "ulimits",
        "sysctls",
        "shm_size",
        "pids_limit",
        "extra_hosts",
        "devices",
        "publish",
    ];
}

fields! { ContainerOptions {
    /// User name or UID that the application runs as. For a host process, `--user own` runs the
    /// process as an unprivileged Linux user, mael-NAME, that Maelstrom creates for the component
    /// [default: a container runs as the image's user. If the daemon runs as root, a host process
    /// runs as the owner of its working directory or, if that owner is root, as an unprivileged
    /// Linux user that Maelstrom creates]
    #[flag(Security, 1, "USER[:GROUP]")]
    user: "user" parsed(|text| values::key(text, "USER or USER:GROUP")),
    /// Working directory [default: the image's working directory; a temporary directory for a host
    /// process]
    #[flag(Runtime, 4, "DIR", aliases = ["workdir", "working-dir"])]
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
    /// Drop a Linux capability, or ALL. NET_RAW is dropped unless you add it explicitly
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
    // The upper bound is Linux's maximum PID.
    pids_limit: "pids_limit" whole(1..=4_194_304),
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
}}

/// Reads an unordered list, sorting and deduplicating it.
fn list(
    field: &Field<'_>,
    e: &mut Errors,
    parse: impl Fn(&str) -> Result<String, ValueError>,
) -> Vec<String> {
    let items = field.items(e, "a list of texts");
    let mut all = Vec::from_iter(items.iter().filter_map(|item| item.parsed(e, &parse)));
    all.sort();
    all.dedup();
    all
}

fn hostname(text: &str) -> Result<String, ValueError> {
    let name = volumes::check_name(text).ok().filter(|_| text.len() <= 63);
    name.ok_or_else(|| {
        ValueError::new(
            "is not a host name",
            "up to 63 of A-Z, a-z, 0-9, _, . and -",
        )
    })
}

fn capability(text: &str) -> Result<String, ValueError> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
    let is_name = !name.is_empty() && name.bytes().all(|b| b.is_ascii_uppercase() || b == b'_');
    let error = || ValueError::new("is not a capability", "a name such as NET_ADMIN, or ALL");
    is_name.then(|| name.to_owned()).ok_or_else(error)
}

fn resource(text: &str) -> Result<String, ValueError> {
    const ALL: &str = "core, cpu, data, fsize, locks, memlock, msgqueue, nice, nofile, nproc, rss, \
                       rtprio, rttime, sigpending, stack";
    let known = ALL.split(", ").find(|name| *name == text);
    (known.map(str::to_owned)).ok_or_else(|| ValueError::new("is not a resource", ALL))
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
            "is not a limit",
            "LIMIT, or SOFT:HARD with SOFT not above HARD; -1 for no limit",
        )),
    }
}

fn host_line(text: &str) -> Result<String, ValueError> {
    let line = text.split_once(['=', ':']).and_then(|(name, address)| {
        let address = address.trim_matches(['[', ']']);
        let is_address = address == "host-gateway" || address.parse::<IpAddr>().is_ok();
        let name = volumes::check_name(name).ok().filter(|_| is_address)?;
        Some(format!("{name}:{address}"))
    });
    let allowed = "NAME:ADDRESS, or NAME:host-gateway for the node";
    line.ok_or_else(|| ValueError::new("is not a name with an address", allowed))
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
            "is not a device",
            "PATH[:PATH_INSIDE][:rwm], such as /dev/net/tun",
        )),
    }
}
