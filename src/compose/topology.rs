//! How a project's services relate: their kinds, their names, and which of them are direct services.
//! All of it follows from what the file declares.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_model::component::{Kind, ServiceDependency};

use super::service::Service;
use super::yaml::Node;

/// The keys of `x-maelstrom` that only a server has.
const SERVER_KEYS: &str = "port expose protocol health.path sources http tcp cron sqs";

/// The services of a project.
pub(super) struct Topology<'a, 'n> {
    pub(super) services: &'a [Service<'n>],
}

impl Service<'_> {
    /// The names of the services listed in `depends_on` and `links`, each with its YAML node.
    pub(super) fn dependencies(&self) -> Vec<(String, Node)> {
        let links =
            self.node.list("links").iter().filter_map(|link| {
                Some((link.text()?.split(':').next()?.to_owned(), link.clone()))
            });
        let depends_on = self.node.pairs_at("depends_on");
        depends_on.into_iter().chain(links).collect()
    }

    pub(super) fn networks(&self) -> BTreeMap<String, Option<Node>> {
        let named = self.node.pairs_at("networks");
        let mut all: BTreeMap<_, _> = named
            .into_iter()
            .map(|(name, node)| (name, Some(node)))
            .collect();
        if all.is_empty() && !self.is_detached() {
            // `network_mode: bridge` takes a service off the project's default network.
            let name = self
                .node
                .get_text("network_mode")
                .filter(|mode| *mode == "bridge");
            all.insert(name.unwrap_or("default").to_owned(), None);
        }
        all
    }

    /// The host names under which `caller` can reach this service. Empty if they share no network.
    fn names_for(&self, caller: &Self) -> BTreeSet<String> {
        let mut shared = self.networks();
        let theirs = caller.networks();
        shared.retain(|name, _| theirs.contains_key(name));
        if shared.is_empty() {
            return BTreeSet::new();
        }

        let aliases = shared
            .values()
            .flatten()
            .flat_map(|network| network.list("aliases"))
            .filter_map(Node::text);
        let links = caller
            .node
            .list("links")
            .iter()
            .filter_map(|link| link.text()?.split_once(':'))
            .filter_map(|(service, alias)| (service == self.name).then_some(alias));
        let own = ["container_name", "hostname"]
            .iter()
            .filter_map(|key| self.node.get_text(key));

        aliases
            .chain(links)
            .chain(own)
            .chain([self.name])
            .map(str::to_ascii_lowercase)
            .filter(|name| ServiceDependency::is_valid_name(name))
            .collect()
    }

    /// A key of `x-maelstrom.instances`, or its short form.
    pub(super) fn instances(&self, key: &str) -> Option<&Node> {
        self.extension(key)
            .or_else(|| self.extension(&format!("instances.{key}")))
    }

    pub(super) fn replicas(&self) -> Option<&Node> {
        self.node
            .get("deploy.replicas")
            .or_else(|| self.node.get("scale"))
    }

    /// The minimum and maximum number of instances. `None` for a global service.
    fn scale(&self) -> (Option<&str>, Option<&str>) {
        if self.node.get_text("deploy.mode") == Some("global")
            || self.instances("global").is_some_and(Node::is_true)
        {
            return (None, None);
        }
        let replicas = self.replicas().map_or(Some("1"), Node::text);
        let [min, max] = ["min", "max"].map(|key| self.instances(key).map_or(replicas, Node::text));
        (min, max)
    }

    /// Whether traffic starts or thaws instances.
    fn runs_on_demand(&self) -> bool {
        let (min, max) = self.scale();
        let freezes = self.extension("idle.freeze").and_then(Node::text);
        min == Some("0")
            || (self.instances("max").is_some() && min != max)
            || freezes.is_some_and(|after| after != "never")
    }

    /// Whether the file asks for old and new containers to overlap.
    pub(super) fn starts_first(&self) -> bool {
        let orders = [
            self.extension("update_order"),
            self.node.get("deploy.update_config.order"),
        ];
        orders.into_iter().flatten().next().and_then(Node::text) == Some("start-first")
    }

    /// Whether the service needs the proxy of the service mesh in front of it, wherever it runs.
    fn needs_mesh(&self, kind: Kind) -> bool {
        self.doc.get("image").is_none()
            || kind == Kind::Function
            || self.scale() != (Some("1"), Some("1"))
            || self.runs_on_demand()
    }

    pub(super) fn constraints(&self) -> BTreeSet<String> {
        let translated = self.doc["constraints"].as_array().into_iter().flatten();
        let own = self.node.list("x-maelstrom.constraints").iter();
        let all = translated.filter_map(|constraint| constraint.as_str());
        all.chain(own.filter_map(Node::text))
            .map(|text| text.replace("==", "="))
            .collect()
    }

    /// Says whether a failed release may revert this service, if the default rule does not apply.
    pub(super) fn read_failure_action(&mut self, is_application: bool) {
        let node = self.node.clone();
        let action = node.get("deploy.update_config.failure_action");
        let at = action.unwrap_or(&node);
        match node.get_text("deploy.update_config.failure_action") {
            Some("rollback") => self.set("rollout.rollback", at, true),
            // A release that halts still starts all that it can.
            Some(_) => self.set("rollout.rollback", at, false),
            None if is_application => self.set("rollout.rollback", at, true),
            None => {}
        }
    }

    /// Sets the restart policy and limit of a service with a fixed number of containers.
    pub(super) fn read_restart(&mut self, kind: Kind) {
        let node = self.node.clone();
        let given = node
            .get("restart")
            .or_else(|| node.get("deploy.restart_policy.condition"));
        let text = given.and_then(Node::text).unwrap_or_default();
        let policy = match text.split(':').next() {
            Some("always" | "unless-stopped" | "any") => "always",
            Some("no" | "false" | "none") => "no",
            Some(_) | None => "on-failure",
        };
        self.set("restart_policy", &node, policy);

        let in_policy = given.zip(text.split_once(':').map(|(_, count)| count));
        let attempts = node.get("deploy.restart_policy.max_attempts");
        let count = in_policy.or_else(|| attempts.zip(attempts.and_then(Node::text)));
        // To Docker, 0 means no limit.
        match count.filter(|(_, count)| !["", "0"].contains(count)) {
            Some((at, count)) if policy == "on-failure" => self.set("restart_limit", at, count),
            Some((at, _)) if policy == "always" => {
                let text = "as in Docker, only the restart policy `on-failure` can have a limit";
                self.diagnostics.warn(at, text);
            }
            None if text.is_empty() && self.may_be_script(kind) => {
                self.set("restart_limit", &node, "auto");
            }
            Some(_) | None => {}
        }
    }

    /// Whether nothing in the file says that the service is meant to keep running.
    fn may_be_script(&self, kind: Kind) -> bool {
        let check = self.doc["health"]["command"][0].as_str();
        kind == Kind::Worker
            && check.is_none_or(str::is_empty)
            && self.declared_ports().is_empty()
            && !self.declares_udp()
            && self.node.get("deploy.restart_policy").is_none()
            && self.extension("restart_policy").is_none()
    }
}

impl<'n> Topology<'_, 'n> {
    fn others(&self, service: &Service<'_>) -> impl Iterator<Item = &Service<'n>> {
        let name = service.name.to_owned();
        self.services.iter().filter(move |other| other.name != name)
    }

    /// The dependency entries that point to this service.
    fn awaited(&self, service: &Service<'_>) -> Vec<Node> {
        let all = self.others(service).flat_map(Service::dependencies);
        all.filter_map(|(name, entry)| (name == service.name).then_some(entry))
            .collect()
    }

    pub(super) fn must_complete(&self, service: &Service<'_>) -> bool {
        let mut awaited = self.awaited(service).into_iter();
        awaited.any(|entry| entry.get_text("condition") == Some("service_completed_successfully"))
    }

    /// Whether the `sqs.endpoint` of another service names this one.
    pub(super) fn is_queue_server(&self, service: &Service<'_>) -> bool {
        self.others(service).any(|other| {
            let named = other.node.entries_at("x-maelstrom.sources");
            let listed = other.extension("sources").map(Node::items);
            let mut sources = named
                .iter()
                .map(|(_, source)| source)
                .chain(listed.unwrap_or_default())
                .chain(other.node.get("x-maelstrom"));
            sources.any(|source| {
                let rest = source
                    .get_text("sqs.endpoint")
                    .and_then(|url| url.strip_prefix("http://"));
                rest.and_then(|rest| rest.split([':', '/']).next()) == Some(service.name)
            })
        })
    }

    /// A service is a worker unless it declares a port or needs traffic to start. Others can connect
    /// to a worker too, but its readiness does not depend on a port.
    pub(super) fn kind(&self, service: &Service<'n>) -> Kind {
        match service.extension("kind").and_then(Node::text) {
            Some("job") => return Kind::Job,
            Some("worker") => return Kind::Worker,
            Some("function") => return Kind::Function,
            Some(_) => return Kind::Service,
            None => {}
        }

        if self.must_complete(service)
            || service.node.get_text("deploy.mode") == Some("replicated-job")
        {
            return Kind::Job;
        }

        let has_port = !service.declared_ports().is_empty()
            || !service.host_routes.is_empty()
            || SERVER_KEYS
                .split(' ')
                .any(|key| service.extension(key).is_some());
        if has_port || self.is_queue_server(service) || service.runs_on_demand() {
            Kind::Service
        } else {
            Kind::Worker
        }
    }

    /// Whether a service runs the code that the project builds for a routed service. Unlike a
    /// database, such code rarely changes the format of its files.
    pub(super) fn is_application(&self, service: &Service<'n>) -> bool {
        let routed = self.services.iter().filter(|it| it.has_own_source("http"));
        routed.filter(|it| it.dockerfile.is_some()).any(|it| {
            it.dockerfile == service.dockerfile || it.doc["image"] == service.doc["image"]
        })
    }

    /// Whether each service is a direct service, given their `kinds`.
    pub(super) fn direct(&self, kinds: &[Kind]) -> Vec<bool> {
        let all = self.services.iter().zip(kinds);
        let constraints: Vec<_> = all
            .map(|(service, kind)| (!service.needs_mesh(*kind)).then(|| service.constraints()))
            .collect();

        let is_shared = |own: &BTreeSet<String>| {
            constraints
                .iter()
                .flatten()
                .all(|other| own.is_subset(other))
        };
        constraints
            .iter()
            .map(|own| own.as_ref().is_some_and(is_shared))
            .collect()
    }

    /// Maps all host names on the networks of `caller`, including its own, to their components.
    pub(super) fn peers(&self, caller: &Service<'n>) -> BTreeMap<String, String> {
        let mut peers = BTreeMap::new();
        // An alias that the caller shares with another service refers to the other one.
        for callee in self.others(caller).chain([caller]) {
            for name in callee.names_for(caller) {
                // A service name takes precedence over another service's alias.
                if name == callee.name || !peers.contains_key(&name) {
                    peers.insert(name, callee.component.clone());
                }
            }
        }
        peers
    }
}
