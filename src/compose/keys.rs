//! Support table for compose keys. `docs/reference/compose.md` is generated from it.
//!
//! Unlisted keys are errors, so none is silently dropped.

use maelstrom_model::suggest::{did_you_mean, nearest};

use super::diagnostics::Diagnostics;
use super::yaml::{Node, Value};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeySupport {
    /// Supported; describes what the key maps to.
    Supported(&'static str),
    /// Not applicable, and safe to ignore.
    Harmless,
    /// Ignored with a warning that gives the consequence and an alternative.
    Ignored(&'static str),
    /// Rejected with an error, because ignoring the key would break the project.
    Unsupported(&'static str),
}

use KeySupport::{Harmless, Ignored, Supported, Unsupported};

/// The keys of a service. `[]` stands for the items of a list, and `*` for any name.
#[rustfmt::skip]
pub(super) const SERVICE_KEYS: &[(&str, KeySupport)] = &[
    ("image", Supported("Sets the component field `image`. Without `build`, the image comes from its registry if that has the tag. Otherwise, your local image is uploaded to the cluster")),
    ("build build.context build.dockerfile build.args build.target build.network build.pull build.no_cache build.dockerfile_inline build.extra_hosts build.shm_size build.ulimits build.isolation platform", Supported("The image is built by your local Docker daemon and uploaded to the cluster")),
    ("build.additional_contexts build.secrets build.ssh build.privileged build.entitlements", Supported("Passed to `docker build` and requires Buildx. SSH access and entitlements require `--allow build`. A `service:` context is rejected")),
    ("pull_policy pull_refresh_after", Supported("`always` follows a moved tag on every deploy, and `missing` only with `--pull`. The default is `missing` for the tag of a service with a writable volume")),
    ("command entrypoint init user hostname read_only cap_add cap_drop security_opt ulimits sysctls shm_size pids_limit extra_hosts devices labels", Supported("Maps to the component field of the same name")),
    ("working_dir", Supported("Sets the component field `cwd`")),
    ("environment env_file env_file[].path env_file[].required env_file[].format", Supported("Sets the component field `env`. Variables that appear to contain passwords, tokens or keys are stored as encrypted secrets")),
    ("ports ports[].target ports[].published ports[].host_ip ports[].protocol ports[].app_protocol", Supported("Publishes the port on the service's node, unless it has a route, belongs to a database, or the service is in the mesh")),
    ("expose", Supported("Sets the component field `expose`")),
    ("volumes volumes[].type volumes[].source volumes[].target volumes[].read_only volumes[].tmpfs volumes[].tmpfs.size volumes[].tmpfs.mode volumes[].bind volumes[].bind.create_host_path volumes[].volume volumes[].volume.nocopy volumes_from tmpfs", Supported("Sets the component field `volumes`")),
    ("secrets secrets[].source secrets[].target", Supported("Mounts a secret as a file")),
    ("configs configs[].source configs[].target", Supported("Mounts a file that is uploaded with the release")),
    ("depends_on depends_on.*.condition depends_on.*.required depends_on.*.restart", Supported("Determines the order in which services start, restart and are removed")),
    ("networks networks.*.aliases links", Supported("Attaches a direct service to the project's Docker networks, and defines the hostnames for service discovery")),
    ("container_name", Supported("A hostname of the service. If the service is replaced stop-first and the name is free, also the name of its container")),
    ("healthcheck healthcheck.test healthcheck.interval healthcheck.timeout healthcheck.retries healthcheck.start_period healthcheck.disable", Supported("Sets the component field `health`. The check gates the release and `depends_on`. Later failures raise a problem, but do not restart the container")),
    ("restart deploy.restart_policy deploy.restart_policy.condition", Supported("Sets the component field `restart_policy`. Without `always` or `unless-stopped`, a service that exits with code 0 is not restarted. A service that fails is restarted, unless the policy is `no`")),
    ("deploy deploy.mode deploy.replicas scale", Supported("Sets the component field `instances`")),
    ("deploy.resources deploy.resources.limits deploy.resources.limits.cpus deploy.resources.limits.memory deploy.resources.limits.pids deploy.resources.reservations deploy.resources.reservations.memory mem_limit mem_reservation cpus", Supported("Sets the component fields `memory`, `cpu` and `pids_limit`")),
    ("deploy.placement deploy.placement.constraints", Supported("Sets the component field `constraints`")),
    ("deploy.update_config.failure_action", Supported("`pause` halts a failed release once this service has changed, and `rollback` lets it roll back even after a new image has run on the service's volume")),
    ("deploy.update_config deploy.update_config.order", Supported("Sets the update strategy. With `start-first`, the service has no published ports or static address")),
    ("stop_signal stop_grace_period", Supported("Sets the component field `stop`")),
    ("logging logging.driver logging.options", Supported("Sets the component field `log`")),
    ("profiles extends label_file", Supported("Works as in Docker Compose")),
    ("privileged tty stdin_open domainname dns dns_search dns_opt group_add cpu_shares cpuset memswap_limit mem_swappiness oom_kill_disable oom_score_adj device_cgroup_rules runtime volumes[].bind.propagation volumes[].bind.selinux", Supported("Passed to Docker. Values that affect the node require approval (`--allow`)")),
    ("network_mode pid ipc uts userns_mode cgroup", Supported("`host` requires approval (`--allow`). `service:NAME` and `container:NAME` are rejected")),
    ("gpus deploy.resources.reservations.devices", Supported("Sets the component field `gpus`")),
    ("cpu_period cpu_quota", Supported("Sets the component field `cpu`")),
    ("attach develop annotations deploy.labels cpu_count cpu_percent deploy.endpoint_mode deploy.rollback_config deploy.placement.preferences deploy.update_config.parallelism deploy.update_config.delay deploy.update_config.monitor deploy.update_config.max_failure_ratio deploy.restart_policy.delay deploy.restart_policy.max_attempts deploy.restart_policy.window deploy.resources.reservations.cpus healthcheck.start_interval ports[].mode ports[].name volumes[].consistency networks.*.priority build.cache_from build.cache_to build.tags build.labels build.platforms build.provenance build.sbom secrets[].uid secrets[].gid secrets[].mode configs[].uid configs[].gid configs[].mode", Harmless),
    ("networks.*.ipv4_address networks.*.ipv6_address", Supported("Gives a direct service a static address in a subnet of the file. The service is then replaced stop-first")),
    ("networks.*.gw_priority", Ignored("Docker chooses the default route")),
    ("networks.*.link_local_ips networks.*.mac_address networks.*.driver_opts networks.*.interface_name mac_address", Ignored("Maelstrom assigns container addresses; connect to the service by name")),
    ("external_links", Supported("Adds an alias for a service of another project on a shared network")),
    ("cpu_rt_period cpu_rt_runtime blkio_config storage_opt cgroup_parent", Ignored("only CPU and memory limits are supported; use `cpus` and `mem_limit`")),
    ("deploy.placement.max_replicas_per_node", Ignored("multiple instances may run on one node; to set a per-node limit, use `x-maelstrom: {instances: {per_node: N}}`")),
    ("volumes[].bind.recursive", Ignored("the Docker default is used; remove this key")),
    ("post_start pre_stop", Unsupported("remove the hook, and run its command from `command` or `entrypoint`")),
    ("volumes[].volume.subpath volumes[].image", Unsupported("only whole volumes can be mounted; use a separate volume")),
    ("isolation credential_spec", Unsupported("this key applies only to Windows containers; remove the key")),
    ("use_api_socket", Unsupported("to use the Docker API, mount /var/run/docker.sock instead (registry credentials are not copied into containers)")),
    ("deploy.resources.reservations.generic_resources", Unsupported("this key applies only to Docker Swarm; request a GPU with `gpus: all` instead")),
    ("models provider", Unsupported("Docker Compose plugins do not run on the nodes; define the dependency as a regular service with an image")),
    ("pre_start", Unsupported("move each step into a separate service, and depend on it with `condition: service_completed_successfully`")),
];

/// The top-level keys.
#[rustfmt::skip]
pub(super) const TOP_LEVEL_KEYS: &[(&str, KeySupport)] = &[
    ("name", Supported("Sets the project name")),
    ("services", Supported("Creates components named `PROJECT-service`")),
    ("volumes volumes.*.name volumes.*.external volumes.*.driver volumes.*.driver_opts", Supported("Creates volumes named `PROJECT_volume`")),
    ("networks networks.*.external networks.*.name networks.*.internal networks.*.driver", Supported("Creates a Docker network for the project. Projects that use the same name reach each other through the service mesh. The `macvlan` and `ipvlan` drivers are rejected")),
    ("secrets secrets.*.file secrets.*.environment secrets.*.external secrets.*.name", Supported("Defines secrets that services can mount")),
    ("configs configs.*.file configs.*.content configs.*.environment configs.*.external configs.*.name", Supported("Defines configuration files that services can mount")),
    ("networks.*.driver_opts networks.*.enable_ipv6 networks.*.ipam networks.*.ipam.config networks.*.ipam.config[].subnet networks.*.ipam.config[].gateway", Supported("Passed to Docker for direct services. All but the MTU require `--allow network`")),
    ("networks.*.enable_ipv4 networks.*.ipam.options networks.*.ipam.config[].ip_range networks.*.ipam.config[].aux_addresses", Ignored("services without a static address get any IPv4 address of the subnet")),
    ("version volumes.*.labels networks.*.attachable networks.*.labels networks.*.ipam.driver secrets.*.labels configs.*.labels", Harmless),
    ("include", Supported("Works as in Docker Compose for local files")),
    ("models", Unsupported("Docker Model Runner is not available; add the model server as a service")),
];

/// Keys whose value must be a scalar.
const SCALAR_KEYS: &str = "image user hostname working_dir restart container_name network_mode stop_signal \
                      stop_grace_period shm_size mem_limit mem_reservation cpus scale deploy.replicas deploy.mode \
                      pull_policy platform privileged read_only init";

/// The keys that must be a map.
const MAP_KEYS: &str =
    "deploy healthcheck logging ulimits deploy.resources deploy.resources.limits services";

/// Keys with enumerated values. A value may have a `:count` suffix.
#[rustfmt::skip]
const ENUM_KEYS: [(&str, &str); 4] = [
    ("restart", "no, false, always, on-failure, unless-stopped"),
    ("deploy.mode", "replicated, global, replicated-job"),
    ("deploy.restart_policy.condition", "none, on-failure, any, always, unless-stopped"),
    ("depends_on.*.condition", "service_started, service_healthy, service_completed_successfully"),
];

/// Returns the key's allowed values if `value` is not among them.
fn choices(path: &str, value: &Node) -> Option<&'static str> {
    let (_, allowed) = ENUM_KEYS.iter().find(|(key, _)| *key == path)?;
    let word = value
        .text()?
        .split(':')
        .next()
        .filter(|word| !word.is_empty())?;
    allowed
        .split(", ")
        .all(|choice| choice != word)
        .then_some(allowed)
}

/// Reports unknown, unsupported and malformed keys under `node`.
pub(super) fn check(
    table: &[(&str, KeySupport)],
    node: &Node,
    prefix: &str,
    diagnostics: &Diagnostics,
) {
    let all = || {
        table
            .iter()
            .flat_map(|(keys, how)| keys.split(' ').map(move |key| (key, *how)))
    };
    let has_below = |start: &str| all().any(|(key, _)| key.starts_with(start));
    for (name, value) in node.entries() {
        if name.starts_with("x-") {
            if let Some(near) = nearest(name, ["x-maelstrom"]).filter(|near| near != name) {
                diagnostics.warn(value, format!("{name} is ignored; did you mean {near}?"));
            }
            continue;
        }
        let path = format!("{prefix}{name}");
        let display_name = path.replace("[]", "").replace(".*", "");
        match all().find(|(key, _)| *key == path).map(|(_, how)| how) {
            None => {
                let siblings = all().filter_map(|(key, _)| key.strip_prefix(prefix));
                let near = nearest(name, siblings.filter(|key| !key.contains('.')));
                let near = did_you_mean(';', near);
                diagnostics.error(
                    value,
                    format!("{display_name} is not a valid Compose key{near}"),
                );
            }
            Some(_) if matches!(value.value, Value::Null) => {}
            Some(Harmless) => diagnostics.harmless(&display_name),
            Some(Ignored(reason)) => {
                diagnostics.warn(value, format!("{display_name} is ignored: {reason}"))
            }
            Some(Unsupported(reason)) => {
                diagnostics.error(value, format!("{display_name} is not supported: {reason}"))
            }
            Some(Supported(_))
                if SCALAR_KEYS.split(' ').any(|key| key == path) && value.text().is_none() =>
            {
                diagnostics.error(
                    value,
                    format!("`{display_name}` must be a single value, not a list or map"),
                );
            }
            Some(Supported(_)) if MAP_KEYS.split(' ').any(|key| key == path) && !value.is_map() => {
                diagnostics.error(value, format!("`{display_name}` must be a map"));
            }
            Some(Supported(_)) if let Some(allowed) = choices(&path, value) => {
                diagnostics.error(value, format!("`{display_name}` must be one of {allowed}"));
            }
            Some(Supported(_)) => {
                let below = |node, prefix: String| check(table, node, &prefix, diagnostics);
                if has_below(&format!("{path}[].")) {
                    value
                        .items()
                        .iter()
                        .for_each(|item| below(item, format!("{path}[].")));
                } else if has_below(&format!("{path}.*.")) {
                    value
                        .entries()
                        .iter()
                        .for_each(|(_, child)| below(child, format!("{path}.*.")));
                } else if has_below(&format!("{path}.")) {
                    below(value, format!("{path}."));
                }
            }
        }
    }
}
