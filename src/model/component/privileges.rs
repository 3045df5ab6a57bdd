//! Detection of fields that grant host privileges.
//!
//! The patterns here have no `..`, so a new field does not compile until it is given a role:
//! `field: _` opens it to `deploy`, and a field that yields a [`Privilege`] needs `admin`.

use crate::model::component::{
    Component, ContainerOptions, HealthCheckConfig, Image, Kind, LogOptions, RolloutStrategy,
    StopConfig, Volume, VolumeKind, Workload,
};

const DEFAULT_CPU_SHARES: u32 = 1024;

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
    pub field: &'static str,
    /// Empty for a boolean field.
    pub value: String,
}

impl Privilege {
    fn new(kind: PrivilegeKind, field: &'static str, value: impl Into<String>) -> Self {
        let value = value.into();
        Self { kind, field, value }
    }
}

/// What authorization needs to know about a revision. It is the last digit of the fingerprint, so
/// it is known for adopted instances too, and no hash collision can change it.
#[derive(Debug, Clone, Copy)]
pub struct PrivilegeClass(pub(super) u8);

impl PrivilegeClass {
    const PRIVILEGED: u8 = 1;
    const JOB_OR_FUNCTION: u8 = 2;

    pub fn of(component: &Component) -> Self {
        let flag = |flag, is_set: bool| if is_set { flag } else { 0 };
        Self(
            flag(Self::PRIVILEGED, component.privilege().is_some())
                | flag(
                    Self::JOB_OR_FUNCTION,
                    matches!(component.kind, Kind::Job | Kind::Function),
                ),
        )
    }

    /// A malformed fingerprint counts as a privileged function.
    pub fn of_fingerprint(fingerprint: &str) -> Self {
        Self(
            fingerprint
                .get(16..)
                .and_then(|digit| digit.parse().ok())
                .unwrap_or(u8::MAX),
        )
    }

    pub fn is_privileged(self) -> bool {
        self.0 & Self::PRIVILEGED != 0
    }

    pub fn is_job_or_function(self) -> bool {
        self.0 & Self::JOB_OR_FUNCTION != 0
    }
}

impl Volume {
    fn privilege(&self) -> Option<Privilege> {
        let Self {
            kind,
            source,
            read_only,
            target: _,
            // Admitted as an artifact. Only a release writes it, which counts as filling the volume.
            seed: _,
            options: _,
        } = self;
        match kind {
            VolumeKind::Bind => {
                let parts = [source.as_str()]
                    .into_iter()
                    .chain(read_only.then_some("ro"));
                let value = Vec::from_iter(parts.chain(self.bind_flags())).join(":");
                Some(Privilege::new(PrivilegeKind::HostPath, "volumes", value))
            }
            VolumeKind::Volume | VolumeKind::Tmpfs | VolumeKind::Files => None,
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
            tty: _,
            stdin_open: _,
            internal: _,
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
            // Docker accepts only sysctls of the container's own namespaces.
            sysctls: _,
            shm_size: _,
            pids_limit: _,
            extra_hosts: _,
            // `registry::access` checks who owns each port.
            publish: _,
        } = self;
        let mut all = Vec::new();
        let mut add = |kind, field, value: &str| all.push(Privilege::new(kind, field, value));
        if *privileged {
            add(PrivilegeKind::Privileged, "privileged", "");
        }
        if *host_access {
            add(PrivilegeKind::HostAccess, "host_access", "");
        }
        for name in cap_add {
            add(PrivilegeKind::Capability, "cap_add", name);
        }
        for device in devices {
            add(PrivilegeKind::Device, "devices", device);
        }
        for rule in device_cgroup_rules {
            add(PrivilegeKind::Device, "device_cgroup_rules", rule);
        }
        for request in gpus {
            add(PrivilegeKind::Device, "gpus", &request.describe());
        }
        if let Some(name) = runtime {
            add(PrivilegeKind::Runtime, "runtime", name);
        }
        // The options of the `local` driver can mount any path or device of the node.
        for one in volume_drivers {
            add(
                PrivilegeKind::VolumeDriver,
                "volume_drivers",
                &one.describe(),
            );
        }
        let namespaces = ["pid", "ipc", "uts", "userns_mode", "cgroup"];
        for (field, mode) in namespaces
            .into_iter()
            .zip([pid, ipc, uts, userns_mode, cgroup])
        {
            if mode.as_deref() == Some("host") {
                add(PrivilegeKind::HostNamespace, field, field);
            }
        }
        for (field, is_raised) in [
            ("cpu_shares", *cpu_shares > Some(DEFAULT_CPU_SHARES)),
            ("oom_score_adj", oom_score_adj.is_some_and(i64::is_negative)),
            ("oom_kill_disable", *oom_kill_disable),
        ] {
            if is_raised {
                add(PrivilegeKind::Priority, field, field);
            }
        }
        for option in security_opt {
            if !matches!(
                option.strip_prefix("no-new-privileges"),
                Some("" | ":true" | "=true")
            ) {
                add(PrivilegeKind::SecurityOption, "security_opt", option);
            }
        }
        for (name, limit) in ulimits {
            // Like CAP_SYS_NICE, these let a container starve the daemon of CPU time.
            if ["rtprio", "nice"].contains(&name.as_str()) {
                add(PrivilegeKind::Ulimit, "ulimits", &format!("{name}={limit}"));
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
            host_number: _,
            internal_networks: _,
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
                },
            before: _,
            update_order: _,
            restart_policy: _,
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
                return vec![Privilege::new(PrivilegeKind::DaemonUser, "command", "")];
            }
        };
        all.extend(volumes.iter().filter_map(Volume::privilege));
        all.extend(
            network
                .iter()
                .filter(|name| *name != "none")
                .map(|name| Privilege::new(PrivilegeKind::Network, "network", name)),
        );
        all.extend(
            driver
                .iter()
                .map(|name| Privilege::new(PrivilegeKind::Logging, "log.driver", name)),
        );
        all.extend(options.iter().map(|(name, value)| {
            Privilege::new(
                PrivilegeKind::Logging,
                "log.options",
                format!("{name}={value}"),
            )
        }));
        all.sort();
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
            "gpus": [{}], "device_cgroup_rules": ["b *:* rwm"],
            "volume_drivers": [{"volume": "v", "options": {"o": "bind", "device": "/"}}],
        });
        let deploy = serde_json::json!({
            "ipc": "private", "cpu_shares": 1024, "oom_score_adj": 1, "tty": true, "network": "none",
            "dns": ["192.0.2.2", "192.0.2.1"], "memswap_limit": "1GiB",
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
