//! Translates the keys that configure a container's namespaces, devices and access to its node.
//! `permissions` derives the required consent from the resulting definition.

use std::path::Path;

use maelstrom_model::component::{
    BIND_FLAGS, CREATE, DATABASE_PORTS, ENGINE_SOCKET_PATHS, PID_MAX,
};
use maelstrom_model::units::parse_docker_bytes;
use serde_json::{Value as Json, json};

use super::mounts::short_options;
use super::service::{Service, is_secret};
use super::yaml::Node;

/// Keys that have a component field of the same name, by type.
const FLAG_KEYS: &str = "init read_only privileged tty stdin_open oom_kill_disable";
const LIST_KEYS: &str = "dns dns_search dns_opt group_add device_cgroup_rules";
const SCALAR_KEYS: &str = "domainname runtime cpuset cpu_shares mem_swappiness oom_score_adj";
const NAMESPACE_KEYS: &str = "pid ipc uts userns_mode cgroup";

/// The default CFS period in microseconds.
const CPU_PERIOD: f64 = 100_000.0;

/// The data directory of a node that runs as root.
const DATA_DIR: &str = "/var/lib/maelstrom";

impl Service<'_> {
    /// Ignores `start-first` for a database, as Docker Compose does: a second server would corrupt its files.
    pub(super) fn keep_database_single(&mut self) {
        let has_port = || {
            self.declared_ports()
                .iter()
                .any(|port| DATABASE_PORTS.contains(port))
        };
        if self.node.get_text("deploy.update_config.order") != Some("start-first")
            || !(self.is_store() || (self.node.get("volumes").is_some() && has_port()))
        {
            return;
        }

        let deploy = self.node.get_mut("deploy");
        if let Some(order) = deploy.and_then(|it| it.get_mut("update_config")?.take("order")) {
            let text = format!(
                "{} is a database, so it stops before its replacement starts, as under Docker Compose",
                self.name
            );
            self.diagnostics.note(&order, text);
        }
    }

    pub(super) fn read_options(&mut self, node: &Node) {
        let given = |keys: &'static str| {
            let all = keys
                .split(' ')
                .filter_map(move |key| Some((key, node.get(key)?)));
            all.filter(|(_, value)| value.text() != Some(""))
        };
        for (key, value) in given(FLAG_KEYS) {
            self.set(key, value, value.is_true());
        }
        for (key, value) in given(LIST_KEYS) {
            let items = value.items().iter().filter(|item| item.text() != Some(""));
            self.set(key, value, items.map(Node::json).collect::<Json>());
        }
        for (key, value) in given(SCALAR_KEYS) {
            self.set(key, value, value.json());
        }

        for (key, value) in given(NAMESPACE_KEYS).chain(given("network_mode")) {
            match value.text().unwrap_or_default() {
                mode if mode.contains(':') => self.reject_shared_namespace(key, value, mode),
                mode if key == "network_mode" => self.read_network_mode(value, mode),
                _ => self.set(key, value, value.json()),
            }
        }

        self.read_limits(node);
        self.read_gpus(node);
    }

    fn reject_shared_namespace(&self, key: &str, at: &Node, mode: &str) {
        // Removing `network_mode` is no remedy: traffic would bypass a VPN sidecar.
        let remedy = if key == "network_mode" {
            "run both services outside Maelstrom: add `profiles: [local]` so that `maelctl deploy` skips them, and start them on a node with \
             `docker compose up -d --no-deps SERVICE...`"
                .to_owned()
        } else {
            format!(
                "set `{key}: host` and the same `node.hostname` placement constraint in both services"
            )
        };
        let text = format!(
            "`{key}: {mode}` is not supported, because containers are placed and replaced independently; {remedy}"
        );
        self.diagnostics.error(at, text);
    }

    fn read_network_mode(&mut self, at: &Node, mode: &str) {
        if self.extension("network").is_some() || ["bridge", "default"].contains(&mode) {
            return;
        }

        self.set("network", at, mode);
        if mode == "host" {
            let text = format!(
                "service {} uses the host network: it can reach another service on localhost \
                 only if Docker publishes that service's port on the same node (routed ports \
                 are not published)",
                self.name
            );
            self.diagnostics.note(at, text);
        }

        if self.is_detached() {
            self.node.take("expose");
            if let Some(ports) = self.node.take("ports") {
                let text = format!("`ports` has no effect with `network_mode: {mode}`");
                self.diagnostics.note(&ports, text);
            }
        }
    }

    /// Whether the service is on no Docker network, and so neither has nor resolves service names.
    pub(super) fn is_detached(&self) -> bool {
        matches!(self.node.get_text("network_mode"), Some("host" | "none"))
            && self.extension("network").is_none()
    }

    fn read_limits(&mut self, node: &Node) {
        let number = |key| node.get_text(key)?.parse().ok().filter(|n: &f64| *n > 0.0);
        if let Some((at, quota)) = node.get("cpu_quota").zip(number("cpu_quota")) {
            let cpus = quota / number("cpu_period").unwrap_or(CPU_PERIOD);
            self.set("cpu", at, format!("{cpus:.3}"));
        }

        for key in ["pids_limit", "deploy.resources.limits.pids"] {
            if let Some(at) = node
                .get(key)
                .filter(|at| matches!(at.text(), Some("0" | "-1")))
            {
                self.set("pids_limit", at, PID_MAX);
            }
        }

        let at = node.get("memswap_limit").unwrap_or(node);
        match node
            .get_text("memswap_limit")
            .map(|text| (text, parse_docker_bytes(text)))
        {
            Some((text @ "-1", _) | (text, None)) => self.set("memswap_limit", at, text),
            Some((_, Some(size @ 1..))) => self.set("memswap_limit", at, size),
            // By default, Docker allows as much swap as memory.
            None | Some((_, Some(0))) => {
                if let Some(limit) = self.doc["memory"]["limit"].as_u64()
                    && self.doc["image"].is_string()
                {
                    self.set("memswap_limit", at, limit.saturating_mul(2));
                }
            }
        }
    }

    fn read_gpus(&mut self, node: &Node) {
        for device in node.list("gpus") {
            let mut request = device.json();
            if let Some(Json::Array(capabilities)) = request.get_mut("capabilities") {
                capabilities.push("gpu".into());
            }
            self.push("gpus", device, request);
        }
        for device in node.list("deploy.resources.reservations.devices") {
            self.push("gpus", device, device.json());
        }
    }

    /// Translates the driver of the top-level volume `declared`, whose name in the cluster is `name`.
    pub(super) fn read_volume_driver(&mut self, name: &str, declared: &Node) {
        let driver = declared.get_text("driver").unwrap_or("local");
        let options = declared
            .get("driver_opts")
            .filter(|all| !all.entries().is_empty());
        if driver == "local" && options.is_none() {
            return;
        }

        let text = format!(
            "volume {name} cannot be snapshotted or moved to another node because it sets `driver` or `driver_opts`"
        );
        self.diagnostics.note(declared, text);
        for (key, value) in options.into_iter().flat_map(Node::entries) {
            if is_secret(key, value.text().unwrap_or_default()) {
                let text = "`driver_opts` would show a password in `maelctl comp show`; create the \
                            volume with `docker volume create`, and set `external: true`";
                self.refuse_plain_secret(value, format!("volume:{name}"), text);
            }
        }

        let entry = json!({"volume": name, "driver": driver, "options": options.map(Node::json)});
        self.push("volume_drivers", declared, entry);
    }

    /// Requests `host_access` if a host path needs it, and returns the options of its bind mount.
    pub(super) fn read_bind_options(&mut self, mount: &Node, source: &Path) -> Option<String> {
        let overlaps =
            |path: &&str| source.starts_with(path) || Path::new(path).starts_with(source);
        let is_socket = source.ends_with("docker.sock");
        if is_socket || ENGINE_SOCKET_PATHS.iter().chain(&[DATA_DIR]).any(overlaps) {
            self.set("host_access", mount, true);
        }
        if is_socket {
            let text = "the mounted Docker socket exposes only the local node's containers; \
                        tools that find containers by name or stop them may not work, because \
                        Maelstrom names most containers maelstrom-INSTANCE and replaces any \
                        that are stopped";
            self.diagnostics.warn(mount, text);
        }

        let is_system = ["/dev", "/proc", "/sys", "/etc/localtime", "/etc/timezone"]
            .iter()
            .any(|path| source.starts_with(path));
        let creates = mount.text().is_some() || mount.is_on("bind.create_host_path");
        let short = short_options(mount).filter(|flag| BIND_FLAGS.contains(flag));
        let long = ["bind.propagation", "bind.selinux"]
            .into_iter()
            .filter_map(|key| mount.get_text(key));
        let create = (creates && !is_system && !is_socket).then_some(CREATE);
        let options: Vec<_> = create.into_iter().chain(short).chain(long).collect();
        (!options.is_empty()).then(|| options.join(","))
    }
}
