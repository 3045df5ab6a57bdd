//! Translates published ports. HTTP ports get a host name, since node ports would collide between
//! projects. Other protocols get a port on every node, and databases stay private.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};

use super::service::Service;
use super::yaml::Node;

/// Well-known ports of databases, caches and brokers.
const DATASTORE_PORTS: [u16; 15] = [
    1433, 1521, 2181, 2379, 3306, 4222, 5432, 5672, 6379, 9042, 9092, 9200, 11211, 26257, 27017,
];

/// Well-known image names of databases, caches and brokers.
const DATASTORE_IMAGES: &str = "postgres postgis pgvector timescaledb mysql mysql-server mariadb redis valkey keydb dragonfly \
                            memcached mongo rabbitmq elasticsearch opensearch cassandra zookeeper nats";

/// Well-known ports of protocols other than plain HTTP, such as SSH, mail and TLS.
const NON_HTTP_PORTS: [u16; 27] = [
    21, 22, 23, 25, 53, 110, 143, 389, 443, 465, 514, 587, 636, 993, 995, 1025, 1883, 2222, 2525,
    3478, 5044, 5222, 6881, 8443, 8883, 22000, 25565,
];

/// Maximum size of a port range.
const RANGE_MAX: u16 = 32;

/// One port in `ports`.
#[derive(Debug, Clone)]
pub(super) struct PublishedPort {
    node: Node,
    /// The container port.
    pub(super) target: u16,
    /// The host port.
    published: Option<u16>,
    is_loopback: bool,
    /// Whether the port is published on a specific host address.
    has_address: bool,
    is_udp: bool,
}

/// Parses a port or port range.
fn range(text: &str) -> Option<Vec<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
    (first > 0 && last.checked_sub(first)? < RANGE_MAX).then(|| Vec::from_iter(first..=last))
}

fn parse(node: &Node) -> Option<Vec<PublishedPort>> {
    let (address, published, target, protocol) = match node.text() {
        Some(text) => {
            let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let mut parts = text.rsplitn(3, ':');
            let (target, published) = (parts.next()?, parts.next());
            (parts.next(), published, target, Some(protocol))
        }
        None => (
            node.get_text("host_ip"),
            node.get_text("published"),
            node.get_text("target")?,
            node.get_text("protocol"),
        ),
    };
    let published = match published.filter(|text| !["", "0"].contains(text)) {
        Some(text) => range(text)?,
        None => Vec::new(),
    };
    let port = |(index, target)| PublishedPort {
        node: node.clone(),
        target,
        published: published.get(index).copied(),
        is_loopback: address.is_some_and(|one| {
            one.starts_with("127.") || ["localhost", "[::1]", "::1"].contains(&one)
        }),
        has_address: address.is_some_and(|one| !["", "0.0.0.0", "[::]", "::"].contains(&one)),
        is_udp: protocol.is_some_and(|one| one.eq_ignore_ascii_case("udp")),
    };
    let is_known = |one: &str| ["tcp", "udp"].contains(&&*one.to_ascii_lowercase());
    protocol.is_none_or(is_known).then_some(())?;
    Some(range(target)?.into_iter().enumerate().map(port).collect())
}

impl Service<'_> {
    pub(super) fn is_store(&self) -> bool {
        self.node.get("build").is_none()
            && DATASTORE_IMAGES
                .split(' ')
                .any(|name| name == self.image_name())
    }

    /// The service's published TCP ports, deduplicated.
    pub(super) fn published(&self) -> Vec<PublishedPort> {
        let mut all = Vec::new();
        for node in self.node.list("ports") {
            let text = format!(
                "this is not [[ADDRESS:]PUBLISHED:]PORT[/tcp], with at most {RANGE_MAX} ports in a range"
            );
            all.extend(parse(node).unwrap_or_else(|| {
                self.diagnostics.error(node, text);
                Vec::new()
            }));
        }
        for node in self.node.list("expose") {
            if node
                .text()
                .and_then(|text| range(text.split('/').next()?))
                .is_none()
            {
                self.diagnostics.error(
                    node,
                    format!("this is not a port, or a range of at most {RANGE_MAX} ports"),
                );
            }
        }
        let (udp, mut tcp): (Vec<_>, Vec<_>) = all.into_iter().partition(|port| port.is_udp);
        for PublishedPort { node, .. } in udp.iter().filter(|_| self.extension("network").is_none())
        {
            let text = "the nodes pass on no UDP; to listen on the node itself, add `x-maelstrom: {network: host}`";
            if tcp.is_empty() {
                self.diagnostics.error(node, text)
            } else {
                self.diagnostics
                    .warn(node, format!("this port is left out: {text}"))
            }
        }
        let mut seen = BTreeSet::new();
        tcp.retain(|port| seen.insert(port.target));
        tcp
    }

    /// The TCP ports in `expose`.
    pub(super) fn exposed(&self) -> impl Iterator<Item = u16> {
        let texts = self.node.list("expose").iter().filter_map(Node::text);
        texts
            .filter_map(|text| range(text.trim_end_matches("/tcp")))
            .flatten()
    }

    fn is_private(&self, port: &PublishedPort) -> bool {
        DATASTORE_PORTS.contains(&port.target) || (self.is_store() && port.target != 15672)
    }

    fn speaks_http(&self, port: &PublishedPort) -> bool {
        match port.node.get_text("app_protocol") {
            Some(protocol) => protocol.eq_ignore_ascii_case("http"),
            None => !self.is_private(port) && !NON_HTTP_PORTS.contains(&port.target),
        }
    }
}

/// Creates event sources for published ports and sets each service's main port. `host` is the
/// project's host name.
pub(super) fn route(services: &mut [Service<'_>], host: &str) -> BTreeMap<String, Json> {
    let published = Vec::from_iter(services.iter().map(Service::published));
    let http = |(service, ports): (&Service<'_>, &Vec<PublishedPort>)| {
        Vec::from_iter(
            ports
                .iter()
                .filter(|port| service.speaks_http(port))
                .cloned(),
        )
    };
    let mut http = Vec::from_iter(services.iter().zip(&published).map(http));
    let is_public = |ports: &&Vec<PublishedPort>| ports.iter().any(|port| !port.is_loopback);
    // A loopback port is assumed to be meant for a reverse proxy, unless the project has public
    // HTTP ports.
    if http.iter().any(|ports| is_public(&ports)) || http.iter().flatten().count() > 1 {
        let only = (http.iter().position(|ports| !ports.is_empty()))
            .filter(|_| !http.iter().any(|ports| is_public(&ports)));
        for (index, ports) in http.iter_mut().enumerate() {
            let first = ports
                .first()
                .map(|port| port.target)
                .filter(|_| only == Some(index));
            ports.retain(|port| !port.is_loopback || Some(port.target) == first);
        }
    }
    let is_only = http.iter().filter(|ports| !ports.is_empty()).count() == 1;
    let mut sources = BTreeMap::new();
    for ((service, ports), http) in services.iter_mut().zip(published).zip(http) {
        let (component, diagnostics) = (service.component.clone(), service.diagnostics);
        let label = service.name.to_ascii_lowercase().replace(['_', '.'], "-");
        let host = if is_only {
            host.to_owned()
        } else {
            format!("{label}.{host}")
        };
        for port in ports {
            let PublishedPort { node, target, .. } = &port;
            let position = http.iter().position(|one| one.target == *target);
            let kind = if position.is_some() { "http" } else { "tcp" };
            if position == Some(0) {
                service.set("port", node, *target);
                // Lift the request body size limit, to match Docker's published ports, which have
                // none.
                service.set("max_body", node, "unlimited");
            }
            let (name, section) = match (position, port.published) {
                _ if service.has_own_source(kind)
                    || service
                        .extension("network")
                        .is_some_and(|one| one.text() == Some("host")) =>
                {
                    continue;
                }
                (Some(0), _) => (component.clone(), json!({"host": host})),
                (Some(_), _) => (
                    format!("{component}-{target}"),
                    json!({"host": format!("{target}.{host}"), "port": target}),
                ),
                (None, Some(listen)) if !port.is_loopback && !service.is_private(&port) => (
                    format!("{component}-{target}"),
                    json!({"listen": listen, "port": target}),
                ),
                (None, _) => {
                    let how = format!(
                        "`maelctl port-forward {component} {target}` reaches it from this machine"
                    );
                    diagnostics.note(node, format!("port {target} stays private; {how}"));
                    continue;
                }
            };
            if position.is_some() && port.is_loopback {
                diagnostics.warn(node, format!("this port was only for its own machine, and is now reached as {host} on every node"));
            } else if port.has_address {
                diagnostics.warn(
                    node,
                    "the address is ignored: this port is reached on every address of every node",
                );
            }
            sources.insert(name, json!({"component": component, kind: section}));
        }
    }
    sources
}
