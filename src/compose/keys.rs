//! Support table for compose keys. `docs/reference/compose.md` is generated from it.
//!
//! Unlisted keys and values of another shape are errors, so no line is silently dropped; see
//! [`super::schema`].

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

/// The keys of a service, as `PATH` or `PATH:SHAPE`.
///
/// In a path, `[]` stands for the items of a list, and `*` for any name. A shape is one of:
/// - `text`, `bool`, `list` and `map`, or several of them with `|`. The default is `text`, also for
///   the items of a list and for the values of a map whose keys are not listed;
/// - `command`: text or a list, which an override file replaces as a whole;
/// - the allowed words, with commas;
/// - `any`, for what is ignored or is checked elsewhere.
#[rustfmt::skip]
pub(super) const SERVICE_KEYS: &[(&str, KeySupport)] = &[
    ("image", Supported("Sets the component field `image`. Without `build`, the image comes from its registry. If no node can look the tag up, your local image is uploaded to the cluster")),
    ("build:text|map build.context build.dockerfile build.args:list|map build.target build.network build.pull:bool build.no_cache:bool build.dockerfile_inline build.extra_hosts:list|map build.extra_hosts.*:text|list build.shm_size build.ulimits:map build.ulimits.*:text|map build.ulimits.*.soft build.ulimits.*.hard build.isolation platform", Supported("The image is built by your local Docker daemon and uploaded to the cluster")),
    ("build.additional_contexts:list|map build.secrets:list build.secrets[]:text|map build.secrets[].source build.secrets[].target build.ssh:list|map build.privileged:bool build.entitlements:list", Supported("Passed to `docker build` and requires Buildx. SSH access and entitlements require `--allow build`. A `service:` context is rejected")),
    ("pull_policy pull_refresh_after", Supported("`always` follows a moved tag on every deploy and scheduled update, or fails, and `missing` only with `--pull`. The default is `missing` for the tag of a service with a writable volume")),
    ("command:command entrypoint:command init:bool user hostname read_only:bool cap_add:list cap_drop:list security_opt:list ulimits:map ulimits.*:text|map ulimits.*.soft ulimits.*.hard sysctls:list|map shm_size pids_limit extra_hosts:list|map extra_hosts.*:text|list devices:list devices[]:text|map devices[].source devices[].target devices[].permissions labels:list|map", Supported("Maps to the component field of the same name")),
    ("working_dir", Supported("Sets the component field `cwd`")),
    ("environment:list|map env_file:text|list env_file[]:text|map env_file[].path env_file[].required:bool env_file[].format:raw,.env", Supported("Sets the component field `env`. Values from env files and the shell are encrypted, and so are those that appear to be passwords, tokens or keys")),
    ("ports:list ports[]:text|map ports[].target ports[].published ports[].host_ip ports[].protocol ports[].app_protocol", Supported("Publishes the port on the service's node, unless it has a route, belongs to a database, or the service is in the mesh")),
    ("expose:list", Supported("Sets the component field `expose`")),
    ("volumes:list volumes[]:text|map volumes[].type:bind,volume,tmpfs volumes[].source volumes[].target volumes[].read_only:bool volumes[].tmpfs:map volumes[].tmpfs.size volumes[].tmpfs.mode volumes[].bind:map volumes[].bind.create_host_path:bool volumes[].volume:map volumes[].volume.nocopy:bool volumes_from:list tmpfs:text|list", Supported("Sets the component field `volumes`")),
    ("secrets:list secrets[]:text|map secrets[].source secrets[].target secrets[].uid secrets[].gid secrets[].mode", Supported("Mounts a secret as a file. By default, it has the owner and mode of a `file` that not every user can read")),
    ("configs:list configs[]:text|map configs[].source configs[].target configs[].uid configs[].gid configs[].mode", Supported("Mounts a file that is uploaded with the release. As in Compose, `uid`, `gid` and `mode` do not apply to a `file`")),
    ("depends_on:list|map depends_on.*:map depends_on.*.condition:service_started,service_healthy,service_completed_successfully depends_on.*.required:bool depends_on.*.restart:bool", Supported("Determines the order in which services start, restart and are removed")),
    ("networks:list|map networks.*:map networks.*.aliases:list links:list", Supported("Attaches a direct service to the project's Docker networks, and defines the hostnames for service discovery")),
    ("container_name", Supported("A hostname of the service. If the service is replaced stop-first and the name is free, also the name of its container")),
    ("healthcheck:map healthcheck.test:command healthcheck.interval healthcheck.timeout healthcheck.retries healthcheck.start_period healthcheck.disable:bool", Supported("Sets the component field `health`. The check gates the release and `depends_on`. Later failures raise a problem, but do not restart the container")),
    ("restart:no,false,always,on-failure,unless-stopped deploy.restart_policy:map deploy.restart_policy.condition:none,on-failure,any,always,unless-stopped deploy.restart_policy.max_attempts", Supported("Sets the component fields `restart_policy` and `restart_limit`. Without a policy, a service is restarted only if it fails and has a port, an event source or a health check")),
    ("deploy:map deploy.mode:replicated,global,replicated-job deploy.replicas scale", Supported("Sets the component field `instances`")),
    ("deploy.resources:map deploy.resources.limits:map deploy.resources.limits.cpus deploy.resources.limits.memory deploy.resources.limits.pids deploy.resources.reservations:map deploy.resources.reservations.memory mem_limit mem_reservation cpus", Supported("Sets the component fields `memory`, `cpu` and `pids_limit`")),
    ("deploy.placement:map deploy.placement.constraints:list", Supported("Sets the component field `constraints`")),
    ("deploy.update_config.failure_action:rollback,pause,continue", Supported("`pause` halts a failed release once this service has changed, and `rollback` lets it roll back even after a new image has run on the service's volume")),
    ("deploy.update_config:map deploy.update_config.order", Supported("Sets the update strategy. With `start-first`, the service has no published ports or static address. Ignored for a well-known database")),
    ("stop_signal stop_grace_period", Supported("Sets the component field `stop`")),
    ("logging:map logging.driver logging.options:map", Supported("Sets the component field `log`")),
    ("profiles:list extends:text|map extends.service extends.file label_file:text|list", Supported("Works as in Docker Compose")),
    ("privileged:bool tty:bool stdin_open:bool domainname dns:text|list dns_search:text|list dns_opt:list group_add:list cpu_shares cpuset memswap_limit mem_swappiness oom_kill_disable:bool oom_score_adj device_cgroup_rules:list runtime volumes[].bind.propagation volumes[].bind.selinux", Supported("Passed to Docker. Values that affect the node require approval (`--allow`)")),
    ("network_mode pid ipc uts userns_mode cgroup", Supported("`host` requires approval (`--allow`). `service:NAME` and `container:NAME` are rejected")),
    ("gpus:text|list gpus[]:any deploy.resources.reservations.devices:list deploy.resources.reservations.devices[]:any", Supported("Sets the component field `gpus`")),
    ("cpu_period cpu_quota", Supported("Sets the component field `cpu`")),
    ("attach:bool develop:any annotations:list|map deploy.labels:list|map cpu_count cpu_percent deploy.endpoint_mode deploy.rollback_config:any deploy.placement.preferences:any deploy.update_config.parallelism deploy.update_config.delay deploy.update_config.monitor deploy.update_config.max_failure_ratio deploy.restart_policy.delay deploy.restart_policy.window deploy.resources.reservations.cpus healthcheck.start_interval ports[].mode ports[].name volumes[].consistency volumes[].volume.labels:list|map networks.*.priority build.cache_from:list build.cache_to:list build.tags:list build.labels:list|map build.platforms:list build.provenance build.sbom build.secrets[].uid build.secrets[].gid build.secrets[].mode", Harmless),
    ("networks.*.ipv4_address networks.*.ipv6_address", Supported("Gives a direct service a static address in a subnet of the file. The service is then replaced stop-first")),
    ("networks.*.gw_priority", Ignored("Docker chooses the default route")),
    ("networks.*.link_local_ips:list networks.*.mac_address networks.*.driver_opts:map networks.*.interface_name mac_address", Ignored("Maelstrom assigns container addresses; connect to the service by name")),
    ("external_links:list", Supported("Adds an alias for a service of another project on a shared network")),
    ("cpu_rt_period cpu_rt_runtime blkio_config:any storage_opt:map cgroup_parent", Ignored("only CPU and memory limits are supported; use `cpus` and `mem_limit`")),
    ("deploy.placement.max_replicas_per_node", Ignored("multiple instances may run on one node; to set a per-node limit, use `x-maelstrom: {instances: {per_node: N}}`")),
    ("build.no_cache_filter:text|list", Ignored("all stages use the cache; use `no_cache` instead")),
    ("volumes[].bind.recursive", Ignored("the Docker default is used; remove this key")),
    ("post_start:any pre_stop:any", Unsupported("remove the hook, and run its command from `command` or `entrypoint`")),
    ("volumes[].volume.subpath volumes[].image:any", Unsupported("only whole volumes can be mounted; use a separate volume")),
    ("isolation credential_spec:any", Unsupported("this key applies only to Windows containers; remove the key")),
    ("use_api_socket", Unsupported("to use the Docker API, mount /var/run/docker.sock instead (registry credentials are not copied into containers)")),
    ("deploy.resources.reservations.generic_resources:any", Unsupported("this key applies only to Docker Swarm; request a GPU with `gpus: all` instead")),
    ("models:any provider:any", Unsupported("Docker Compose plugins do not run on the nodes; define the dependency as a regular service with an image")),
    ("pre_start:any", Unsupported("move each step into a separate service, and depend on it with `condition: service_completed_successfully`")),
];

/// The top-level keys.
#[rustfmt::skip]
pub(super) const TOP_LEVEL_KEYS: &[(&str, KeySupport)] = &[
    ("name", Supported("Sets the project name")),
    ("services:map services.*:map", Supported("Creates components named `PROJECT-service`")),
    ("volumes:map volumes.*:map volumes.*.name volumes.*.external:bool|map volumes.*.external.name volumes.*.driver volumes.*.driver_opts:map", Supported("Creates volumes named `PROJECT_volume`")),
    ("networks:map networks.*:map networks.*.external:bool|map networks.*.external.name networks.*.name networks.*.internal:bool networks.*.driver", Supported("Creates a Docker network for the project. Projects that use the same name reach each other through the service mesh. The `macvlan` and `ipvlan` drivers are rejected")),
    ("secrets:map secrets.*:map secrets.*.file secrets.*.environment secrets.*.external:bool|map secrets.*.external.name secrets.*.name", Supported("Defines secrets that services can mount")),
    ("configs:map configs.*:map configs.*.file configs.*.content configs.*.environment configs.*.external:bool|map configs.*.external.name configs.*.name", Supported("Defines configuration files that services can mount")),
    ("networks.*.driver_opts:map networks.*.enable_ipv6:bool networks.*.ipam:map networks.*.ipam.config:list networks.*.ipam.config[]:map networks.*.ipam.config[].subnet networks.*.ipam.config[].gateway", Supported("Passed to Docker for direct services. All but the MTU require `--allow network`")),
    ("networks.*.enable_ipv4:bool networks.*.ipam.options:map networks.*.ipam.config[].ip_range networks.*.ipam.config[].aux_addresses:map", Ignored("services without a static address get any IPv4 address of the subnet")),
    ("version volumes.*.labels:list|map networks.*.attachable:bool networks.*.labels:list|map networks.*.ipam.driver secrets.*.labels:list|map configs.*.labels:list|map", Harmless),
    ("include:list include[]:text|map include[].path:text|list include[].env_file:text|list include[].project_directory", Supported("Works as in Docker Compose for local files")),
    ("models:any", Unsupported("Docker Model Runner is not available; add the model server as a service")),
];
