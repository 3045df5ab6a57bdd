//! Translates `ports`. HTTP ports get a host name, since node ports would collide between projects.
//! Databases stay private, and Docker publishes the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;

use serde_json::{Value as Json, json};

use super::call_graph::ServiceRole;
use super::proxy_labels::is_protected;
use super::service::{Service, image_name};
use super::yaml::Node;
use crate::model::component::{Image, PortMapping};

/// Usual container ports of web applications. Listed in `docs/guides/migrate-from-compose.md`.
const WEB_PORTS: [u16; 17] = [
    80, 81, 3000, 3001, 4000, 4200, 5000, 5173, 8000, 8001, 8025, 8080, 8081, 8888, 9000, 9090,
    15672,
];

const HTTPS_PORTS: [u16; 3] = [443, 8443, 9443];

/// Well-known ports of databases, caches and brokers.
const DATASTORE_PORTS: [u16; 15] = [
    1433, 1521, 2181, 2379, 3306, 4222, 5432, 5672, 6379, 9042, 9092, 9200, 11211, 26257, 27017,
];

/// Well-known image names of databases, caches and brokers.
const DATASTORE_IMAGES: &str = "postgres postgis pgvector timescaledb mysql mysql-server mariadb redis valkey keydb dragonfly \
                            memcached mongo rabbitmq elasticsearch opensearch cassandra zookeeper nats";

/// Well-known ports of protocols such as SSH and mail, which are no candidates for `--host`.
const NON_HTTP_PORTS: [u16; 25] = [
    21, 22, 23, 25, 53, 110, 143, 389, 465, 514, 587, 636, 993, 995, 1025, 1883, 2222, 2525, 3478,
    5044, 5222, 6881, 8883, 22000, 25565,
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
    /// The host address.
    address: Option<IpAddr>,
    is_udp: bool,
}

impl PublishedPort {
    /// The host address, unless it is a wildcard.
    pub(super) fn bound_address(&self) -> Option<IpAddr> {
        self.address.filter(|address| !address.is_unspecified())
    }

    fn app_protocol(&self) -> Option<String> {
        self.node
            .get_text("app_protocol")
            .map(str::to_ascii_lowercase)
    }

    fn mapping(&self) -> Option<PortMapping> {
        Some(PortMapping {
            host_port: NonZeroU16::new(self.published?)?,
            container_port: NonZeroU16::new(self.target)?,
            is_udp: self.is_udp,
            address: self.address,
        })
    }
}

/// How clients reach a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exposure {
    Route,
    Publish,
    /// Published, unless it is the only port that could serve the project's host name.
    Candidate,
    Private,
    /// Configured in `x-maelstrom`.
    Explicit,
}

fn is_datastore_image(name: &str) -> bool {
    DATASTORE_IMAGES.split(' ').any(|known| known == name)
}

fn is_datastore_port(port: u16, is_store: bool) -> bool {
    // 15672 is RabbitMQ's web UI.
    DATASTORE_PORTS.contains(&port) || (is_store && port != 15672)
}

/// The database ports that a container publishes to other machines.
pub(super) fn public_database_ports(image: &Image) -> impl Iterator<Item = &PortMapping> {
    let is_store = is_datastore_image(image_name(&image.reference));
    image.container.publish.iter().filter(move |mapping| {
        is_datastore_port(mapping.container_port.get(), is_store)
            && mapping.address.is_none_or(|address| !address.is_loopback())
    })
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
    let address = match address {
        None | Some("") => None,
        Some("localhost") => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        Some(text) => Some(text.trim_matches(['[', ']']).parse().ok()?),
    };
    let port = |(index, target)| PublishedPort {
        node: node.clone(),
        target,
        published: published.get(index).copied(),
        address,
        is_udp: protocol.is_some_and(|one| one.eq_ignore_ascii_case("udp")),
    };
    let is_known = |one: &str| ["tcp", "udp"].contains(&&*one.to_ascii_lowercase());
    protocol.is_none_or(is_known).then_some(())?;
    Some(range(target)?.into_iter().enumerate().map(port).collect())
}

impl Service<'_> {
    pub(super) fn is_store(&self) -> bool {
        self.node.get("build").is_none() && is_datastore_image(self.image_name())
    }

    /// The TCP ports in `ports`.
    pub(super) fn published(&self) -> Vec<PublishedPort> {
        self.ports()
            .into_iter()
            .filter(|port| !port.is_udp)
            .collect()
    }

    fn ports(&self) -> Vec<PublishedPort> {
        let mut all = Vec::new();
        for node in self.node.list("ports") {
            let text = format!(
                "invalid port mapping: expected [[ADDRESS:]PUBLISHED:]PORT[/udp], with at most {RANGE_MAX} \
                 ports in a range"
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
                    format!("invalid port: expected a port number or a range of at most {RANGE_MAX} ports"),
                );
            }
        }
        all
    }

    /// The TCP ports in `expose`.
    pub(super) fn exposed(&self) -> impl Iterator<Item = u16> {
        let texts = self.node.list("expose").iter().filter_map(Node::text);
        texts
            .filter_map(|text| range(text.trim_end_matches("/tcp")))
            .flatten()
    }

    /// The first UDP entry of `expose` or `ports`.
    pub(super) fn udp_port(&self) -> Option<Node> {
        let mut exposed = self.node.list("expose").iter();
        let exposed = exposed.find(|node| node.text().is_some_and(|text| text.ends_with("/udp")));
        exposed
            .cloned()
            .or_else(|| Some(self.ports().into_iter().find(|port| port.is_udp)?.node))
    }

    fn extension_text(&self, key: &str) -> Option<&str> {
        self.extension(key)?.text()
    }

    /// The entry for port 80 of a reverse proxy, which publishes both 80 and 443. It serves host
    /// names that only its own configuration knows, so a route for one host would break it.
    fn proxy_port(&self) -> Option<PublishedPort> {
        let find = |number| {
            self.published()
                .into_iter()
                .find(|port| port.published == Some(number) && port.bound_address().is_none())
        };
        let has_route = self.extension("http").is_some() || self.has_own_source("http");
        let is_on_host =
            self.extension_text("network") == Some("host") || self.doc.get("image").is_none();
        find(443).and_then(|_| find(80)).filter(|port| {
            !has_route && !is_on_host && port.app_protocol().is_none_or(|name| name != "http")
        })
    }

    /// Decides how each port in `ports` is reached.
    fn classify_ports(&self, role: ServiceRole) -> Vec<(PublishedPort, Exposure)> {
        let number = |text: Option<&str>| text?.parse::<u16>().ok();
        let is_database = |port: &PublishedPort| is_datastore_port(port.target, self.is_store());
        // `None` if the protocol is unknown.
        let speaks_http = |port: &PublishedPort| match port.app_protocol() {
            _ if port.is_udp || role == ServiceRole::Worker => Some(false),
            Some(name) => Some(name == "http" || name == "https"),
            None if is_database(port) || NON_HTTP_PORTS.contains(&port.target) => Some(false),
            None => WEB_PORTS.contains(&port.target).then_some(true),
        };
        let (ports, sources) = (self.ports(), self.own_sources());
        let first = |answer| {
            ports
                .iter()
                .find(|port| speaks_http(port) == answer)
                .map(|port| port.target)
        };
        let main = number(self.extension_text("port"))
            .or_else(|| [Some(true), None].into_iter().find_map(first));
        let is_on_demand =
            role == ServiceRole::Job || self.extension_text("kind") == Some("function");
        let is_main_http = is_on_demand || self.extension_text("protocol") == Some("http");
        let has_route = self.extension("http").is_some() || self.has_own_source("http");
        let is_on_host = self.extension_text("network") == Some("host");
        let is_process = self.doc.get("image").is_none() && self.extension("image").is_none();
        let explicit = self
            .extension("publish")
            .map(Node::items)
            .unwrap_or_default();
        let classify = |port: &PublishedPort| {
            let is_target_of = |kind: &str, default: Option<u16>| {
                let sections = sources.iter().filter_map(|(_, source)| source.get(kind));
                let mut sections = sections.filter(|one| one.get("redirect").is_none());
                !port.is_udp
                    && sections
                        .any(|one| number(one.get_text("port")).or(default) == Some(port.target))
            };
            let mut mappings = explicit
                .iter()
                .filter_map(|one| PortMapping::parse(one.text()?));
            let is_http = speaks_http(port) == Some(true)
                || (is_main_http && !port.is_udp && main == Some(port.target));
            let is_public = port.bound_address().is_none();
            if mappings
                .any(|one| (one.container_port.get(), one.is_udp) == (port.target, port.is_udp))
            {
                Exposure::Explicit
            } else if is_target_of("http", main) || (is_http && (is_public || is_on_host)) {
                Exposure::Route
            } else if is_target_of("tcp", main.or_else(|| first(Some(false)))) || is_on_host {
                Exposure::Explicit
            } else if is_process && is_public && speaks_http(port).is_none() {
                // A process binds its own port, so a route is all that can be added.
                Exposure::Route
            } else if is_database(port)
                || is_on_demand
                || is_process
                // Publishing the same site over TLS would bypass the route's access policy.
                || (has_route && is_public && HTTPS_PORTS.contains(&port.target))
            {
                Exposure::Private
            } else if speaks_http(port) != Some(false) {
                Exposure::Candidate
            } else {
                Exposure::Publish
            }
        };
        ports
            .iter()
            .map(|port| (port.clone(), classify(port)))
            .collect()
    }

    fn publish(&mut self, port: &PublishedPort) {
        let Some(mapping) = port.mapping() else {
            return self.keep_private(port);
        };
        self.push("publish", &port.node, mapping.to_string());
        if self.doc["update_order"] == "start-first" {
            // Two instances cannot bind one port. Docker Compose ignores the order too.
            self.set("update_order", &port.node, "stop-first");
        }
        let (target, listen) = (port.target, mapping.host_port);
        let mut text = format!(
            "Docker publishes {mapping} only on the node that runs {} (choose the node with the placement constraint `node.hostname==NAME`)",
            self.name
        );
        if !port.is_udp {
            text += &format!(
                "; to expose the port on all nodes instead, add `http: {{host: HOST, port: \
                 {target}}}` or `tcp: {{listen: {listen}, port: {target}}}` to `x-maelstrom`"
            );
        }
        self.diagnostics.note(&port.node, text);
    }

    fn keep_private(&self, port: &PublishedPort) {
        let (component, target) = (&self.component, port.target);
        let protocol = if port.is_udp { "/udp" } else { "" };
        let mapping = port.mapping().map_or_else(
            || format!("{target}:{target}{protocol}"),
            |one| one.to_string(),
        );
        let mut text = format!("port {target}{protocol} is not published");
        if !port.is_udp {
            text += &format!("; to connect, run `maelctl port-forward {component} {target}`");
        }
        if self.doc.get("image").is_some() {
            text +=
                &format!("; to publish the port, add `x-maelstrom: {{publish: ['{mapping}']}}`");
        }
        self.diagnostics.note(&port.node, text);
    }

    /// Returns the event source for an HTTP port, unless `x-maelstrom` replaces it.
    fn route(&mut self, port: &PublishedPort, host: &str, is_main: bool) -> Option<(String, Json)> {
        let (component, node, target) = (self.component.clone(), &port.node, port.target);
        let (name, mut http) = if is_main {
            self.set("port", node, target);
            // Docker's published ports have no limit on the size of a request body.
            self.set("max_body", node, "unlimited");
            (component.clone(), json!({"host": host}))
        } else {
            (
                format!("{component}-{target}"),
                json!({"host": format!("{target}.{host}"), "port": target}),
            )
        };
        if self.has_own_source("http") || self.extension_text("network") == Some("host") {
            return None;
        }
        if port
            .app_protocol()
            .map_or_else(|| HTTPS_PORTS.contains(&target), |name| name == "https")
        {
            http["upstream_tls"] = true.into();
        }
        let change = "to publish a plain TCP port instead, set `app_protocol: tcp` on the port";
        if let Some(address) = port.bound_address() {
            let text = format!(
                "bind address {address} is ignored: port {target} is routed as HTTP for {host} on every node; {change}"
            );
            self.diagnostics.warn(node, text);
        } else if port.app_protocol().is_none() {
            self.diagnostics
                .note(node, format!("port {target} is routed as HTTP; {change}"));
        }
        Some((name, json!({"component": component, "http": http})))
    }
}

/// Routes or publishes the services' ports, and adds the routes to those of the labels in
/// `sources`. `host` is the project's host name,
/// and `is_host_given` is whether the user chose it.
pub(super) fn route(
    services: &mut [Service<'_>],
    roles: &[ServiceRole],
    host: &str,
    is_host_given: bool,
    sources: &mut BTreeMap<String, Json>,
) {
    warn_about_udp(services);
    let mut ports = Vec::from_iter(
        services
            .iter()
            .zip(roles)
            .map(|(one, role)| one.classify_ports(*role)),
    );
    let mut is_host_taken = sources.values().any(|one| one["http"]["host"] == host);
    for (service, ports) in services.iter_mut().zip(&mut ports) {
        let labeled = Vec::from_iter(
            sources
                .values()
                .filter(|one| one["component"] == *service.component),
        );
        let proxy_port = service.proxy_port().filter(|_| labeled.is_empty());
        // A second route would bypass the access policy of the labels.
        let has_policy = labeled.into_iter().any(is_protected);
        for (port, exposure) in ports.iter_mut().filter(|one| one.1 == Exposure::Route) {
            if has_policy && service.extension_text("network") == Some("host") {
                *exposure = Exposure::Explicit;
            } else if has_policy
                || (proxy_port.is_some() && matches!(port.published, Some(80 | 443)))
            {
                *exposure = Exposure::Publish;
            }
        }
        if let Some(port) = proxy_port {
            // For the route that replaces port 80 if the ingress has it.
            service.set("max_body", &port.node, "unlimited");
            is_host_taken = true;
        }
    }
    let has_route =
        |ports: &[(PublishedPort, Exposure)]| ports.iter().any(|one| one.1 == Exposure::Route);
    let routed_services =
        ports.iter().filter(|ports| has_route(ports)).count() + usize::from(is_host_taken);
    if is_host_given
        && routed_services == 0
        && sources.is_empty()
        && !services.iter().any(|one| one.has_own_source("http"))
    {
        let mut candidates = Vec::from_iter(
            ports
                .iter_mut()
                .flatten()
                .filter(|one| one.1 == Exposure::Candidate),
        );
        if candidates.iter().any(|one| one.0.bound_address().is_none()) {
            candidates.retain(|one| one.0.bound_address().is_none());
        }
        // A sole loopback port is meant for a reverse proxy, which the ingress replaces.
        if let [only] = &mut candidates[..]
            && only
                .0
                .bound_address()
                .is_none_or(|address| address.is_loopback())
        {
            only.1 = Exposure::Route;
        } else if let (Some(first), Some(service)) = (candidates.first(), services.first()) {
            let text = format!(
                "cannot determine the HTTP port for host {host}; set the port with `x-maelstrom: {{http: {{host: {host}, port: PORT}}}}`"
            );
            service.diagnostics.warn(&first.0.node, text);
        }
    }
    for (service, ports) in services.iter_mut().zip(ports) {
        let label = service.name.to_ascii_lowercase().replace(['_', '.'], "-");
        let host = if routed_services > 1 {
            format!("{label}.{host}")
        } else {
            host.to_owned()
        };
        let mut routed = BTreeSet::new();
        for (port, exposure) in ports {
            match exposure {
                Exposure::Route if routed.insert(port.target) => {
                    let route = service.route(&port, &host, routed.len() == 1);
                    let is_free = |(_, new): &(String, Json)| {
                        sources.values().all(|one| {
                            one["http"]["host"] != new["http"]["host"]
                                || one["http"]["path"].is_null()
                        })
                    };
                    let route = route.filter(is_free);
                    sources.extend(route);
                }
                Exposure::Publish | Exposure::Candidate => service.publish(&port),
                Exposure::Private => service.keep_private(&port),
                Exposure::Route | Exposure::Explicit => {}
            }
        }
    }
}

/// The service mesh carries only TCP.
fn warn_about_udp(services: &[Service<'_>]) {
    let texts = services
        .iter()
        .flat_map(|one| one.texts.iter().chain(one.environment.values()));
    let urls = texts.flat_map(|text| text.split("udp://").skip(1));
    let hosts = BTreeSet::from_iter(urls.filter_map(|url| url.split(':').next()));
    for service in services.iter().filter(|_| services.len() > 1) {
        let (name, port) = (service.name, service.udp_port());
        if port.is_some() || hosts.contains(name) {
            let text = format!(
                "UDP between services is not supported, so packets sent to hostname {name} are \
                 dropped; use TCP, or publish the UDP port and use the node's IP address"
            );
            service
                .diagnostics
                .warn(port.as_ref().unwrap_or(&service.node), text);
        }
    }
}
