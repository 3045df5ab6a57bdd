//! Infers the call graph between services, and from it whether each is a server or a worker,
//! which compose files do not specify.

use std::collections::{BTreeMap, BTreeSet};

use super::service::Service;
use super::yaml::Node;
use crate::model::component::ServiceDependency;

/// Substrings of a variable name that indicate a host name value.
const HOST_WORDS: [&str; 9] = [
    "HOST", "SERVER", "ADDR", "URL", "URI", "ENDPOINT", "UPSTREAM", "BACKEND", "SERVICE",
];

/// The inferred workload type of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceRole {
    Server,
    Worker,
    /// Runs to completion during a release.
    Job,
    /// A server or a worker, depending on whether the service opens a port at its first start. If
    /// other services depend on it (`is_awaited`), it gets longer to open the port.
    Unknown {
        is_awaited: bool,
    },
}

/// The references between a project's services.
pub(super) struct CallGraph<'a, 'n> {
    pub(super) services: &'a [Service<'n>],
}

impl Service<'_> {
    /// The names of the services listed in `depends_on` and `links`, each with its YAML node.
    pub(super) fn dependencies(&self) -> Vec<(String, Node)> {
        let links = self.node.list("links").iter();
        let links = links
            .filter_map(|link| Some((link.text()?.split(':').next()?.to_owned(), link.clone())));
        self.node
            .get("depends_on")
            .map(Node::pairs)
            .unwrap_or_default()
            .into_iter()
            .chain(links)
            .collect()
    }

    pub(super) fn networks(&self) -> BTreeMap<String, Option<Node>> {
        let named = self
            .node
            .get("networks")
            .map(Node::pairs)
            .unwrap_or_default();
        let mut all = BTreeMap::from_iter(named.into_iter().map(|(name, node)| (name, Some(node))));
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
        let (mut shared, theirs) = (self.networks(), caller.networks());
        shared.retain(|name, _| theirs.contains_key(name));
        let aliases = shared
            .values()
            .flatten()
            .flat_map(|network| network.list("aliases"))
            .filter_map(Node::text);
        let links = caller
            .node
            .list("links")
            .iter()
            .filter_map(|link| link.text()?.split_once(':'));
        let links = links.filter_map(|(service, alias)| (service == self.name).then_some(alias));
        let own = ["container_name", "hostname"]
            .iter()
            .filter_map(|key| self.node.get_text(key));
        let all = aliases
            .chain(links)
            .chain(own)
            .chain([self.name])
            .filter(|_| !shared.is_empty());
        all.map(str::to_ascii_lowercase)
            .filter(|name| ServiceDependency::is_valid_name(name))
            .collect()
    }

    fn all_texts(&self) -> impl Iterator<Item = &String> {
        self.texts.iter().chain(self.environment.values())
    }

    /// Whether `name` appears as a whole word in the service's variables, commands or files.
    fn mentions(&self, name: &str) -> bool {
        self.all_texts()
            .any(|text| word_occurrences(text, name).next().is_some())
    }

    /// Whether the service's configuration uses `name` as a host name.
    fn calls(&self, name: &str) -> bool {
        let is_host = |(before, after): (&str, &str)| {
            let has_port = after
                .strip_prefix(':')
                .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
            has_port
                || ["//", "@", "-h ", "host=", "host ", "Host=", "Server="]
                    .iter()
                    .any(|end| before.ends_with(end))
        };
        let is_variable = |(variable, value): (&String, &String)| {
            value == name
                && HOST_WORDS
                    .iter()
                    .any(|word| variable.to_ascii_uppercase().contains(word))
        };
        self.environment.iter().any(is_variable)
            || self
                .all_texts()
                .any(|text| word_occurrences(text, name).any(is_host))
    }

    fn restart(&self) -> Option<&str> {
        self.node
            .get_text("restart")
            .or_else(|| self.node.get_text("deploy.restart_policy.condition"))
    }

    /// Reports an explicit limit on restarts, because failed instances are always replaced.
    pub(super) fn warn_about_restart_limit(&self) {
        let is_limit = |at: &&Node| {
            at.text().is_some_and(|text| {
                matches!(text, "no" | "false" | "none") || text.starts_with("on-failure:")
            })
        };
        let policy = ["restart", "deploy.restart_policy.condition"]
            .iter()
            .filter_map(|key| self.node.get(key))
            .find(is_limit);
        if let Some(at) = policy.or_else(|| self.node.get("deploy.restart_policy.max_attempts")) {
            let text = "restarts cannot be disabled or limited: a failed service is always restarted with backoff; to run the service only once, add `x-maelstrom: {kind: job}`";
            self.diagnostics.warn(at, text);
        }
    }

    pub(super) fn is_always_restarted(&self) -> bool {
        matches!(self.restart(), Some("always" | "unless-stopped" | "any"))
    }
}

/// Yields the text before and after each whole-word occurrence of `name`.
fn word_occurrences<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let is_inner = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let all = text
        .match_indices(name)
        .map(move |(at, _)| (&text[..at], &text[at + name.len()..]));
    all.filter(move |(before, after)| !before.ends_with(is_inner) && !after.starts_with(is_inner))
}

impl<'n> CallGraph<'_, 'n> {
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

    pub(super) fn role(&self, service: &Service<'n>) -> ServiceRole {
        let node = &service.node;
        match service.extension("kind").and_then(Node::text) {
            Some("job") => return ServiceRole::Job,
            Some("worker") => return ServiceRole::Worker,
            Some(_) => return ServiceRole::Server,
            None => {}
        }
        if self.must_complete(service)
            || node
                .get_text("deploy.mode")
                .is_some_and(|mode| mode == "replicated-job")
        {
            return ServiceRole::Job;
        }
        let is_called = |other: &Service<'_>| {
            service
                .names_for(other)
                .iter()
                .any(|name| other.calls(name))
        };
        let has_command = node
            .get("command")
            .or_else(|| node.get("entrypoint"))
            .is_some();
        let is_awaited = !self.awaited(service).is_empty();
        let has_port = !service.published().is_empty()
            || service.exposed().next().is_some()
            || [
                "port",
                "expose",
                "protocol",
                "health.path",
                "sources",
                "http",
                "tcp",
                "cron",
                "sqs",
            ]
            .iter()
            .any(|key| service.extension(key).is_some());
        if service.is_detached() && !has_port {
            return ServiceRole::Worker;
        }
        let origin =
            |one: &Service<'_>| ["image", "build"].map(|key| one.node.get(key).map(Node::json));
        let shares_image = self
            .others(service)
            .any(|other| origin(other) == origin(service));
        let is_store = service.is_store() && !(has_command && shares_image);
        if !has_port && !is_store && service.udp_port().is_some() {
            // A server would wait forever for a TCP port to open.
            ServiceRole::Worker
        } else if has_port || is_store || self.others(service).any(is_called) {
            ServiceRole::Server
        } else if has_command && (shares_image || !is_awaited) {
            ServiceRole::Worker
        } else {
            ServiceRole::Unknown { is_awaited }
        }
    }

    /// This service's ports that other services reference.
    pub(super) fn called_ports(&self, service: &Service<'n>) -> BTreeSet<u16> {
        let mut ports = BTreeSet::new();
        let Ok(component) = service.component.parse::<crate::base::id::ComponentName>() else {
            return ports;
        };
        for other in self.others(service) {
            for name in service.names_for(other) {
                let one = ServiceDependency {
                    name,
                    component: component.clone(),
                    ports: Vec::new(),
                };
                ports.extend(other.all_texts().flat_map(|text| one.ports_in(text)));
            }
        }
        ports
    }

    /// Whether `service` transitively depends on `other`.
    fn depends_on(&self, service: &Service<'_>, other: &str) -> bool {
        let (mut seen, mut open) = (BTreeSet::new(), service.dependencies());
        while let Some((name, _)) = open.pop() {
            let found = self.services.iter().find(|one| one.name == name);
            if seen.insert(name) {
                open.extend(found.into_iter().flat_map(Service::dependencies));
            }
        }
        seen.contains(other)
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

    /// The subset of [`Self::peers`] that `caller` probably depends on: the servers, except that a
    /// database depends only on those that it references, and no service on a dependent that it
    /// does not mention.
    pub(super) fn uses(
        &self,
        caller: &Service<'n>,
        roles: &[ServiceRole],
    ) -> BTreeMap<String, String> {
        let mut uses = BTreeMap::new();
        for (callee, role) in self.services.iter().zip(roles) {
            let names = callee.names_for(caller);
            let is_needed = !(caller.is_store() || self.depends_on(callee, caller.name))
                || self.depends_on(caller, callee.name)
                || names.iter().any(|name| caller.mentions(name));
            if is_needed
                && callee.name != caller.name
                && matches!(role, ServiceRole::Server | ServiceRole::Unknown { .. })
            {
                for name in names {
                    // A service name takes precedence over another service's alias.
                    if name == callee.name || !uses.contains_key(&name) {
                        uses.insert(name, callee.component.clone());
                    }
                }
            }
        }
        uses.retain(|name, component| {
            let mut named = self.services.iter().filter(|one| one.name == name.as_str());
            named.all(|one| one.component == *component || one.names_for(caller).is_empty())
        });
        uses
    }
}
