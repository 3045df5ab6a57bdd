//! Detection of fields that grant host privileges. Roles, consent and previews all use the lists of
//! harmless values below; any other value is a privilege.
//!
//! The patterns here have no `..`, so a new field does not compile until it is given a role:
//! `field: _` opens it to `deploy`, and a field that yields a [`Privilege`] needs `admin`.

use crate::component::{
    Component, ContainerOptions, HealthCheckConfig, Image, LogOptions, RolloutStrategy, StopConfig,
    Volume, VolumeKind, Workload,
};

const DEFAULT_CPU_SHARES: u32 = 1024;

/// Host paths that may be mounted read-only. Not their contents, which can be symbolic links.
const HARMLESS_PATHS: [&str; 6] = [
    "/etc/localtime",
    "/etc/timezone",
    "/etc/ssl/certs",
    "/usr/share/ca-certificates",
    "/usr/share/fonts",
    "/usr/share/zoneinfo",
];

/// The capabilities that a container has by default, and gets back after `cap_drop: [ALL]`.
const HARMLESS_CAPABILITIES: [&str; 12] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Log drivers that write to the container's own directory, and their options for rotation.
const HARMLESS_LOG_DRIVERS: [&str; 3] = ["json-file", "local", "none"];
const HARMLESS_LOG_OPTIONS: [&str; 3] = ["compress", "max-file", "max-size"];

/// Docker accepts any network sysctl, but `proxy_arp`, for example, takes a neighbor's traffic.
const HARMLESS_SYSCTLS: [&str; 12] = [
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_max_syn_backlog",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_tw_reuse",
    "net.ipv6.conf.all.disable_ipv6",
];

/// A class of access to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrivilegeKind {
    DaemonUser,
    HostPath,
    Network,
    Privileged,
    HostAccess,
    Capability,
    Device,
    SecurityOption,
    Ulimit,
    Sysctl,
    Logging,
    HostNamespace,
    Priority,
    Runtime,
    VolumeDriver,
}

impl PrivilegeKind {
    const fn description(self) -> &'static str {
        match self {
            Self::DaemonUser => "the daemon's user",
            Self::HostPath => "a host path mount",
            Self::Network => "a host or custom Docker network",
            Self::Privileged => "privileged",
            Self::HostAccess => "host_access",
            Self::Capability => "cap_add",
            Self::Device => "devices",
            Self::SecurityOption => "security_opt",
            Self::Ulimit => "an rtprio or nice ulimit",
            Self::Sysctl => "a sysctl that can affect other containers",
            Self::Logging => "a custom log driver or log options",
            Self::HostNamespace => "a host namespace",
            Self::Priority => "raised CPU priority or OOM killer protection",
            Self::Runtime => "runtime",
            Self::VolumeDriver => "a volume driver or driver options",
        }
    }
}

/// A field value that only an admin may set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Privilege {
    pub kind: PrivilegeKind,
    /// Empty for a boolean field.
    pub value: String,
}

impl Privilege {
    fn new(kind: PrivilegeKind, value: impl Into<String>) -> Self {
        let value = value.into();
        Self { kind, value }
    }
}

impl Volume {
    fn privilege(&self) -> Option<Privilege> {
        let Self {
            kind,
            source,
            read_only,
            target: _,
            // `registry::access` counts it as a write to the volume.
            seed: _,
            options: _,
        } = self;
        // Relabeling the files would lock the node's own programs out.
        let is_harmless = *read_only
            && self.bind_flags().next().is_none()
            && HARMLESS_PATHS.contains(&source.as_str());
        match kind {
            VolumeKind::Bind if !is_harmless => {
                let parts = [source.as_str()]
                    .into_iter()
                    .chain(read_only.then_some("ro"));
                let value = parts.chain(self.bind_flags()).collect::<Vec<_>>().join(":");
                Some(Privilege::new(PrivilegeKind::HostPath, value))
            }
            VolumeKind::Bind | VolumeKind::Volume | VolumeKind::Tmpfs | VolumeKind::Files => None,
        }
    }
}

impl Image {
    fn privileges(&self) -> Vec<Privilege> {
        let Self {
            container,
            reference: _,
            pinned: _,
            command: _,
            entrypoint: _,
            init: _,
            pull: _,
            credentials: _,
        } = self;
        container.privileges()
    }
}

impl ContainerOptions {
    fn privileges(&self) -> Vec<Privilege> {
        let Self {
            privileged,
            host_access,
            cap_add,
            devices,
            security_opt,
            ulimits,
            pid,
            ipc,
            uts,
            userns_mode,
            cgroup,
            cpu_shares,
            oom_score_adj,
            oom_kill_disable,
            device_cgroup_rules,
            gpus,
            runtime,
            volume_drivers,
            sysctls,
            tty: _,
            stdin_open: _,
            internal: _,
            unset_env: _,
            domainname: _,
            dns: _,
            dns_search: _,
            dns_opt: _,
            group_add: _,
            cpuset: _,
            memswap_limit: _,
            mem_swappiness: _,
            user: _,
            cwd: _,
            hostname: _,
            read_only: _,
            cap_drop: _,

            shm_size: _,
            pids_limit: _,
            extra_hosts: _,
            // `registry::access` checks who owns each port.
            publish: _,
        } = self;

        let mut all = Vec::new();
        let mut add = |kind, value: &str| all.push(Privilege::new(kind, value));
        if *privileged {
            add(PrivilegeKind::Privileged, "");
        }
        if *host_access {
            add(PrivilegeKind::HostAccess, "");
        }
        for name in cap_add {
            let short = name.to_ascii_uppercase();
            if !HARMLESS_CAPABILITIES.contains(&short.strip_prefix("CAP_").unwrap_or(&short)) {
                add(PrivilegeKind::Capability, name);
            }
        }
        for name in sysctls
            .keys()
            .filter(|name| !HARMLESS_SYSCTLS.contains(&name.as_str()))
        {
            add(PrivilegeKind::Sysctl, name);
        }

        for device in devices {
            add(PrivilegeKind::Device, device);
        }
        for rule in device_cgroup_rules {
            add(PrivilegeKind::Device, rule);
        }
        for request in gpus {
            add(PrivilegeKind::Device, &request.describe());
        }
        if let Some(name) = runtime {
            add(PrivilegeKind::Runtime, name);
        }

        // The options of the `local` driver can mount any path or device of the node.
        for driver in volume_drivers {
            add(PrivilegeKind::VolumeDriver, &driver.describe());
        }

        let namespaces = ["pid", "ipc", "uts", "userns_mode", "cgroup"];
        for (field, mode) in namespaces
            .into_iter()
            .zip([pid, ipc, uts, userns_mode, cgroup])
        {
            if mode.as_deref() == Some("host") {
                add(PrivilegeKind::HostNamespace, field);
            }
        }
        for (field, is_raised) in [
            ("cpu_shares", *cpu_shares > Some(DEFAULT_CPU_SHARES)),
            ("oom_score_adj", oom_score_adj.is_some_and(i64::is_negative)),
            ("oom_kill_disable", *oom_kill_disable),
        ] {
            if is_raised {
                add(PrivilegeKind::Priority, field);
            }
        }

        for option in security_opt {
            if !matches!(
                option.strip_prefix("no-new-privileges"),
                Some("" | ":true" | "=true")
            ) {
                add(PrivilegeKind::SecurityOption, option);
            }
        }
        for (name, limit) in ulimits {
            // Like CAP_SYS_NICE, these let a container starve the daemon of CPU time.
            if ["rtprio", "nice"].contains(&name.as_str()) {
                add(PrivilegeKind::Ulimit, &format!("{name}={limit}"));
            }
        }
        all
    }
}

impl Component {
    /// Lists the host privileges that this definition requires.
    pub fn privileges(&self) -> Vec<Privilege> {
        let Self {
            workload,
            volumes,
            network,
            name: _,
            overrides: _,
            home: _,
            moves: _,
            image_volumes: _,
            is_max_set: _,
            is_update_order_set: _,
            kind: _,
            handler: _,
            event_timeout: _,
            events: _,
            dead_letter: _,
            port: _,
            port_variable: _,
            expose: _,
            protocol: _,
            uses: _,
            peers: _,
            network_aliases: _,
            network_links: _,
            // The registry writer checks that the component belongs to this project.
            project: _,
            direct: _,
            sleep_after: _,
            host_number: _,
            network_options,
            // The release planner gives a name to only one component.
            container_name: _,
            env: _,
            cfg: _,
            memory_reserve: _,
            memory_limit: _,
            cpu: _,
            concurrency: _,
            concurrency_target: _,
            connections: _,
            affinity: _,
            access_log: _,
            buffer: _,
            is_global: _,
            min_instances: _,
            max_instances: _,
            max_per_node: _,
            singleton: _,
            freeze_after: _,
            idle_timeout: _,
            start_timeout: _,
            request_timeout: _,
            queue_limit: _,
            queue_timeout: _,
            max_body: _,
            health:
                HealthCheckConfig {
                    path: _,
                    host: _,
                    headers: _,
                    command: _,
                    interval: _,
                    timeout: _,
                    failures: _,
                    start_period: _,
                    policy: _,
                },
            before: _,
            update_order: _,
            restart_policy: _,
            restart_limit: _,
            rollout:
                RolloutStrategy {
                    order: _,
                    rollback: _,
                    deadline: _,
                    bake_time: _,
                },
            log: LogOptions { driver, options },
            constraints: _,
            labels: _,
            stop: StopConfig {
                signal: _,
                grace: _,
            },
        } = self;

        let mut all = match workload {
            Workload::Image(image) => image.privileges(),
            Workload::Command(_) => {
                return vec![Privilege::new(PrivilegeKind::DaemonUser, "")];
            }
        };

        all.extend(volumes.iter().filter_map(Volume::privilege));
        all.extend(
            network
                .iter()
                .filter(|name| *name != "none")
                .map(|name| Privilege::new(PrivilegeKind::Network, name)),
        );
        for endpoint in network_options {
            let options = endpoint.network.privileges();
            all.extend(options.map(|option| Privilege::new(PrivilegeKind::Network, option)));
        }

        let driver = driver
            .iter()
            .filter(|name| !HARMLESS_LOG_DRIVERS.contains(&name.as_str()));
        all.extend(driver.map(|name| Privilege::new(PrivilegeKind::Logging, name)));
        // The values of options are omitted, because they include tokens.
        let options = options
            .keys()
            .filter(|name| !HARMLESS_LOG_OPTIONS.contains(&name.as_str()));
        all.extend(options.map(|name| Privilege::new(PrivilegeKind::Logging, name)));

        all.sort();
        all.dedup();
        all
    }

    /// Describes the first of [`Self::privileges`], if any.
    pub fn privilege(&self) -> Option<&'static str> {
        Some(self.privileges().first()?.kind.description())
    }

    /// Returns the bind-mounted host paths.
    pub fn host_paths(&self) -> impl Iterator<Item = &str> {
        let binds = self
            .volumes
            .iter()
            .filter(|volume| volume.kind == VolumeKind::Bind);
        binds.map(|volume| &*volume.source)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn container_options_that_affect_the_node_need_admin() {
        let admin = serde_json::json!({
            "pid": "host", "ipc": "host", "uts": "host", "userns_mode": "host", "cgroup": "host",
            "cpu_shares": 1025, "oom_score_adj": -1, "oom_kill_disable": true, "runtime": "runc",
            "gpus": [{}], "cap_add": ["NET_RAW"], "log": {"options": {"tag": "x"}},
            "sysctls": {"net.ipv4.conf.all.proxy_arp": "1"}, "volumes": ["/etc/localtime:/t"],
            "device_cgroup_rules": ["b *:* rwm"],
            "volume_drivers": [{"volume": "v", "options": {"o": "bind", "device": "/"}}],
        });
        let deploy = serde_json::json!({
            "ipc": "private", "cpu_shares": 1024, "oom_score_adj": 1, "tty": true, "network": "none",
            "dns": ["192.0.2.2", "192.0.2.1"], "memswap_limit": "1GiB",
            "cap_add": ["NET_BIND_SERVICE"], "sysctls": {"net.core.somaxconn": "4096"},
            "log": {"driver": "json-file", "options": {"max-size": "10m"}},
            "volumes": ["/etc/localtime:/etc/localtime:ro"],
        });
        let parse = |doc: &Value| Component::parse(&"a".parse().unwrap(), doc);
        for (fields, expected) in [(admin, true), (deploy, false)] {
            for (field, value) in fields.as_object().unwrap() {
                let doc = serde_json::json!({"image": "app:1", "kind": "worker", field: value});
                let component = parse(&doc).unwrap();
                assert_eq!(component.privilege().is_some(), expected, "{field}");
                assert_eq!(parse(&component.to_doc()).unwrap(), component);
            }
        }
        for field in ["pid", "ipc"] {
            parse(&serde_json::json!({"image": "app:1", field: "container:other"})).unwrap_err();
        }
    }

    #[test]
    fn scheduling_ulimits_need_admin() {
        for (limit, expected) in [("rtprio", true), ("nice", true), ("nofile", false)] {
            let doc = serde_json::json!({"image": "app:1", "ulimits": {limit: "40"}});
            let component = Component::parse(&"a".parse().unwrap(), &doc).unwrap();
            assert_eq!(component.privilege().is_some(), expected, "{limit}");
        }
    }
}
