//! Translates `networks` and `external_links`. Networks have the names that Docker Compose gives
//! them, so that other projects can join them.

use std::collections::BTreeSet;

use maelstrom_model::component::{BRIDGE_NAME_OPTION, Kind, ServiceDependency};
use serde_json::{Map, Value as Json, json};

use super::ComposeFiles;
use super::mounts::is_external;
use super::service::Service;
use super::yaml::Node;

impl Service<'_> {
    pub(super) fn join_networks(
        &mut self,
        files: &ComposeFiles,
        top: &Node,
        kind: Kind,
        is_direct: bool,
    ) {
        let project = &files.name;
        let node = self.node.clone();
        if node.get_text("network_mode").is_some() {
            if let Some(links) = node.get("external_links") {
                let text = "`external_links` requires a shared network, which a service with `network_mode` cannot join; remove `network_mode`, and attach both services to the same external network";
                self.diagnostics.error(links, text);
            }
            return;
        }

        self.isolate(top);
        let replicas = self.replicas().and_then(Node::text);
        let generated = replicas
            .is_none_or(|count| count == "1")
            .then(|| format!("{project}-{}-1", self.name));
        let container = node.get_text("container_name").or(generated.as_deref());

        for (key, entry) in self.networks() {
            let entry = entry.as_ref().unwrap_or(&node);
            let network = top.get("networks").and_then(|all| all.child(&key));
            if let Some(network) = network {
                self.check_network(&key, network);
            } else if key != "default" {
                self.diagnostics.error(
                    entry,
                    format!("network {key} is not defined in the top-level `networks`"),
                );
            }

            if self.doc.get("image").is_none() {
                continue;
            }
            let name = network
                .and_then(|network| explicit_name(&key, network))
                .map_or_else(|| format!("{project}_{key}"), str::to_owned);

            let mut options = self.endpoint_options(entry, network, kind);
            if files.preview.is_some() {
                // The subnet and its addresses belong to the project that the preview copies.
                options.retain(|key, _| {
                    !["subnets", "ipv4_address", "ipv6_address"].contains(&&**key)
                });
            }

            if is_direct && !options.is_empty() {
                options.insert("name".to_owned(), name.as_str().into());
                self.push("network_options", entry, options);
            } else if options.keys().any(|key| key != "internal") {
                let text = format!(
                    "the subnet, addresses, MTU and other options of network {key} do not apply to {}, which is in the service mesh",
                    self.name
                );
                self.diagnostics.warn(entry, text);
            }

            let aliases = entry
                .list("aliases")
                .iter()
                .filter_map(Node::text)
                .chain([self.name])
                .chain(container)
                .chain(node.get_text("hostname"));
            for alias in aliases
                .map(str::to_ascii_lowercase)
                .collect::<BTreeSet<_>>()
            {
                if ServiceDependency::is_valid_name(&alias) {
                    self.push("network_aliases", entry, format!("{alias}@{name}"));
                }
            }
        }

        // A link without an alias adds nothing to the names of the shared network.
        for link in node.list("external_links") {
            if let Some(text) = link.text().filter(|text| text.contains(':')) {
                self.push("network_links", link, text.to_ascii_lowercase());
            }
        }
    }

    /// The options of a top-level `network`, and the static addresses in the service's `entry` for it.
    fn endpoint_options(
        &self,
        entry: &Node,
        network: Option<&Node>,
        kind: Kind,
    ) -> Map<String, Json> {
        let mut options = network.map_or_else(Map::new, |it| self.network_options(it));
        for key in ["ipv4_address", "ipv6_address"] {
            match entry.get(key) {
                Some(at)
                    if kind == Kind::Job
                        || self.starts_first()
                        || network.is_some_and(is_external) =>
                {
                    let text = format!(
                        "{key} is ignored for a job, with `start-first`, and on an external network; connect to the service by name"
                    );
                    self.diagnostics.warn(at, text);
                }
                Some(at) => _ = options.insert(key.to_owned(), at.json()),
                None => {}
            }
        }
        options
    }

    /// The keys of `network_options` that a top-level network sets.
    fn network_options(&self, network: &Node) -> Map<String, Json> {
        let mut options = Map::new();
        for key in ["internal", "enable_ipv6"] {
            if network.is_on(key) {
                options.insert(key.to_owned(), true.into());
            }
        }
        if let Some(mut given) = network.get("driver_opts").cloned() {
            if let Some(at) = given.take(BRIDGE_NAME_OPTION) {
                let text = "the bridge's name is ignored; in firewall rules, match its subnet";
                self.diagnostics.warn(&at, text);
            }
            options.insert("options".to_owned(), given.json());
        }

        if let Some(config) = network.get("ipam.config") {
            let subnets = config.items().iter().map(|entry| {
                json!({"subnet": entry.get_text("subnet"), "gateway": entry.get_text("gateway")})
            });
            options.insert("subnets".to_owned(), subnets.collect());
        }
        if network.is_on("enable_ipv6") {
            let text = "containers get IPv6, but service names resolve only to IPv4 addresses";
            self.diagnostics.warn(network, text);
        }
        options
    }

    /// Reports labels and variables that are meant for a reverse proxy, because the ingress ignores
    /// them.
    pub(super) fn warn_about_proxy_labels(&self) {
        let keys = ["labels", "deploy.labels", "environment"].into_iter();
        let pairs: Vec<_> = keys
            .filter_map(|key| self.node.get(key))
            .flat_map(Node::pairs)
            .filter(|(name, value)| {
                let text = value.text().or_else(|| self.doc["env"][name].as_str());
                text.is_some_and(|text| !text.is_empty())
            })
            .collect();
        let is_router = |name: &str| {
            name.starts_with("traefik.http.routers.")
                || ["caddy", "caddy_0", "VIRTUAL_HOST"].contains(&name)
        };

        if !self.has_own_source("http")
            && let Some((name, at)) = pairs.iter().find(|(name, _)| is_router(name))
        {
            let text = format!(
                "`{name}` creates no route: only a proxy in this project reads it, and only for a direct service; to serve {0} through the ingress, deploy with `--host HOST={0}:PORT`",
                self.name
            );
            self.diagnostics.warn(at, text);
        }
    }

    fn check_network(&self, key: &str, network: &Node) {
        if let Some(driver) = network.get("driver")
            && let Some(name @ ("macvlan" | "ipvlan")) = driver.text()
            && self.extension("network").is_none()
        {
            let text = format!(
                "cannot create a cluster-wide {name} network; run `docker network create` on each \
                 node, and add `x-maelstrom: {{network: NAME}}` to the services that use the \
                 network"
            );
            self.diagnostics.error(driver, text);
        }

        if is_external(network) && self.extension("network").is_none() {
            let text = format!(
                "external network {key} connects only the Maelstrom projects that name it, over TCP; it need not exist, so check its spelling"
            );
            self.diagnostics.note(network, text);
        }
    }

    /// Blocks the outbound traffic of a container whose networks are all internal.
    fn isolate(&mut self, top: &Node) {
        let internal = |key: &String| {
            let flag = top.get("networks")?.child(key)?.get("internal")?;
            flag.is_true().then_some(flag)
        };
        let flags: Option<Vec<&Node>> = self.networks().keys().map(internal).collect();
        if let Some([flag, ..]) = flags.as_deref()
            && self.doc.get("image").is_some()
            && self.extension("network").is_none()
        {
            self.set("internal", flag, true);
            if let Some(ports) = self.node.take("ports") {
                let text =
                    "`ports` has no effect because all of the service's networks are internal";
                self.diagnostics.note(&ports, text);
            }
        }
    }
}

/// The name of a top-level network that does not get the project's prefix.
fn explicit_name<'a>(key: &'a str, network: &'a Node) -> Option<&'a str> {
    network
        .get_text("name")
        .or_else(|| network.get_text("external.name"))
        .or_else(|| network.is_on("external").then_some(key))
}
