//! Service mesh configuration: a component's dependencies, their host names, and port mapping to
//! callees.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use maelstrom_base::id::ComponentName;
use serde_json::Value;
use strum::{IntoStaticStr, VariantArray};

use crate::component::fields::fixed_port;
use crate::component::{Component, HealthPolicy, Kind, Workload, component_name};
use crate::fields::{NamedEnum, ToDocValue};
use crate::reader::{Errors, Field};
use crate::validation::ValueError;

/// Maximum dependencies per component. The largest of 98 real Compose files has 57 services.
const USES_MAX: usize = 100;

/// Maximum names in `peers`. A service often has several.
const PEERS_MAX: usize = 1000;

/// Maximum ports in `expose`. Each may need a socket in every caller.
const EXPOSE_MAX: usize = 32;

/// A service mesh dependency on another component.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceDependency {
    /// The host name by which the caller reaches the dependency.
    pub name: String,
    pub component: ComponentName,
    /// Ports that the caller connects to, such as those in its configuration files.
    pub ports: Vec<NonZeroU16>,
}

/// A component's name on a cluster-wide network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkAlias {
    pub network: String,
    pub name: String,
}

impl NetworkAlias {
    /// Parses `NAME@NETWORK`.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, network) = text.split_once('@')?;
        let is_valid = ServiceDependency::is_valid_name(name)
            && (1..=253).contains(&network.len())
            && network.bytes().all(|b| b.is_ascii_graphic());
        is_valid.then(|| Self {
            network: network.to_owned(),
            name: name.to_owned(),
        })
    }
}

impl ToDocValue for NetworkAlias {
    fn written(&self) -> Value {
        format!("{}@{}", self.name, self.network).into()
    }
}

/// A caller's own alias for a name on one of its networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkLink {
    pub name: String,
    pub alias: String,
}

impl ToDocValue for NetworkLink {
    fn written(&self) -> Value {
        format!("{}:{}", self.name, self.alias).into()
    }
}

/// The protocol of a component's main port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Protocol {
    /// Raw TCP. Each connection is pinned to one instance.
    Tcp,
    /// HTTP, load-balanced per request.
    Http,
}

impl NamedEnum for Protocol {}

impl ServiceDependency {
    /// Whether `name` can be the host name of a component.
    pub fn is_valid_name(name: &str) -> bool {
        let is_inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_.".contains(&b);
        // Require at least one letter, because resolvers parse an all-numeric name as an IP address.
        name.len() <= 253
            && name.bytes().all(is_inner)
            && name.bytes().any(|b| b.is_ascii_lowercase())
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name != "localhost"
    }

    /// Returns the prefix of the `_HOST` and `_PORT` variables: `DB` for `db`, `MY_API` for
    /// `my-api`.
    pub fn variable_prefix(&self) -> String {
        self.name.to_ascii_uppercase().replace(['-', '.'], "_")
    }

    /// The ports that follow this name in a text: 5432 in `postgres://shop@db:5432/shop`, and 80 in
    /// `http://db/`.
    pub fn ports_in<'a>(&'a self, text: &'a str) -> impl Iterator<Item = u16> + 'a {
        let is_inner = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        text.match_indices(&self.name)
            .filter_map(move |(at, name)| {
                let before = &text[..at];
                let after = &text[at + name.len()..];
                if before.ends_with(is_inner) || after.starts_with(is_inner) {
                    return None;
                }

                let Some(port) = after.strip_prefix(':') else {
                    return before.ends_with("http://").then_some(80);
                };
                let port = port.split(|c: char| !c.is_ascii_alphanumeric()).next()?;
                port.parse().ok().map(NonZeroU16::get)
            })
    }
}

impl Component {
    /// Whether instances use host networking rather than their own network namespace.
    pub fn uses_host_network(&self) -> bool {
        matches!(self.workload, Workload::Command(_)) || self.network.as_deref() == Some("host")
    }

    /// Whether `peers` is in effect. As in Docker, the host network has no service names.
    pub fn has_peers(&self) -> bool {
        (!self.peers.is_empty() || !self.network_aliases.is_empty()) && !self.uses_host_network()
    }

    /// The effective `peers` and the component's own aliases, by name.
    pub fn peer_names(&self) -> BTreeMap<String, ComponentName> {
        if !self.has_peers() {
            return BTreeMap::new();
        }

        let own = self
            .network_aliases
            .iter()
            .map(|alias| (alias.name.clone(), self.name.clone()));
        let peers = self
            .peers
            .iter()
            .map(|peer| (peer.name.clone(), peer.component.clone()));
        own.chain(peers).collect()
    }

    /// Whether TCP connections are proxied to instances. A worker on the host network has no ports
    /// of its own.
    pub fn accepts_connections(&self) -> bool {
        match self.kind {
            Kind::Service => true,
            Kind::Worker => !self.uses_host_network() && self.min_instances > 0,
            Kind::Job | Kind::Function => false,
        }
    }

    /// Whether this is a Compose service whose neighbors can reach it only through the mesh. As under
    /// Docker, they do so once it listens, because its health may depend on them, as in an etcd
    /// cluster. A connection that wakes a service waits until that is ready.
    pub fn is_reachable_before_ready(&self) -> bool {
        self.health.policy == HealthPolicy::Report
            && self.min_instances > 0
            && self.fixed_host_number().is_none()
    }

    /// Returns the fixed host port that instances listen on, if any.
    pub fn host_port(&self) -> Option<NonZeroU16> {
        if !self.uses_host_network() {
            return None;
        }
        fixed_port(&self.workload, self.named_port(), &self.network)
    }

    /// Maps the port that a caller dialed to an instance port. `None` means the main port. With
    /// host networking, ports not in `expose` belong to other processes and are never reached.
    pub fn port_for_caller(&self, port: u16) -> Option<u16> {
        let is_named = self.named_port().map(|named| named.get() == port);
        let is_exposed = self.expose.iter().any(|exposed| exposed.get() == port);
        let may_be_main = self.speaks_http() && (is_named.is_none() || port == 80);
        let is_other = is_exposed || !(self.uses_host_network() || may_be_main);
        (is_other && is_named != Some(true)).then_some(port)
    }

    /// Whether the main port speaks HTTP. A health check path implies that it does.
    pub fn speaks_http(&self) -> bool {
        match self.protocol {
            Some(protocol) => protocol == Protocol::Http,
            None => matches!(self.kind, Kind::Job | Kind::Function) || self.health.path.is_some(),
        }
    }

    /// The ports declared in the component's definition.
    pub fn declared_ports(&self) -> impl Iterator<Item = u16> {
        let main = self.named_port().or_else(|| self.host_port());
        let all = main.into_iter().chain(self.expose.iter().copied());
        all.map(NonZeroU16::get)
    }
}

/// Reads `uses`, ordered by name.
pub(super) fn read_uses(field: &Field<'_>, e: &mut Errors) -> Vec<ServiceDependency> {
    read_names(field, e, USES_MAX)
}

/// Reads `peers`, ordered by name.
pub(super) fn read_peers(field: &Field<'_>, e: &mut Errors) -> Vec<ServiceDependency> {
    read_names(field, e, PEERS_MAX)
}

pub(super) fn read_aliases(field: &Field<'_>, e: &mut Errors) -> Vec<NetworkAlias> {
    read_set(
        field,
        e,
        "a list of NAME@NETWORK, such as db@backend",
        NetworkAlias::parse,
    )
}

pub(super) fn read_links(field: &Field<'_>, e: &mut Errors) -> Vec<NetworkLink> {
    read_set(
        field,
        e,
        "a list of NAME:ALIAS, such as shop-db-1:db",
        |text| {
            let (name, alias) = text.split_once(':')?;
            [name, alias]
                .into_iter()
                .all(ServiceDependency::is_valid_name)
                .then(|| NetworkLink {
                    name: name.to_owned(),
                    alias: alias.to_owned(),
                })
        },
    )
}

fn read_set<T: Ord>(
    field: &Field<'_>,
    e: &mut Errors,
    form: &'static str,
    parse: fn(&str) -> Option<T>,
) -> Vec<T> {
    let parse =
        |text: &str| parse(text).ok_or_else(|| ValueError::new("is not a valid entry", form));
    let all: BTreeSet<_> = field.list(e, form, parse).into_iter().collect();
    if all.len() > USES_MAX {
        field.reject(e, "has too many entries", format!("at most {USES_MAX}"));
    }
    all.into_iter().collect()
}

fn read_names(field: &Field<'_>, e: &mut Errors, max: usize) -> Vec<ServiceDependency> {
    let mut all = field.list(e, "a list of [NAME=]COMPONENT[:PORT]", parse);
    all.sort();
    all.dedup();

    if let Some(pair) = all.windows(2).find(|pair| pair[0].name == pair[1].name) {
        let problem = format!("contains the duplicate name {}", pair[0].name);
        field.reject(e, problem, "unique names");
    }
    if all.len() > max {
        field.reject(e, "has too many entries", format!("at most {max}"));
    }
    all
}

fn parse(text: &str) -> Result<ServiceDependency, ValueError> {
    let mut parts = text.split(':');
    let text = parts.next().unwrap_or_default();
    let ports: Result<BTreeSet<NonZeroU16>, _> = parts.map(str::parse).collect();
    let Some(ports) = ports.ok().filter(|ports| ports.len() <= EXPOSE_MAX) else {
        let allowed = "[NAME=]COMPONENT[:PORT...], such as db, db=shop-db or api:8000";
        return Err(ValueError::new("has an invalid port number", allowed));
    };

    let (name, component) = text.split_once('=').unwrap_or((text, text));
    let component = component_name(component)?;
    if !ServiceDependency::is_valid_name(name) {
        return Err(ValueError::new(
            format!("uses the name {name:?}, which is not a valid hostname"),
            "NAME=COMPONENT where NAME consists of a-z, 0-9, -, _ and . and contains a letter, such as db=shop-db",
        ));
    }
    Ok(ServiceDependency {
        name: name.to_owned(),
        component,
        ports: ports.into_iter().collect(),
    })
}

impl ToDocValue for ServiceDependency {
    fn written(&self) -> Value {
        let mut text = if self.name == self.component.as_str() {
            self.name.clone()
        } else {
            format!("{}={}", self.name, self.component)
        };
        text.extend(self.ports.iter().map(|port| format!(":{port}")));
        text.into()
    }
}

/// Reads `expose`, in ascending order.
pub(super) fn read_ports(field: &Field<'_>, e: &mut Errors) -> Vec<NonZeroU16> {
    let items = field.items(e, "a list of ports");
    let ports: BTreeSet<NonZeroU16> = items
        .iter()
        .filter_map(|item| item.whole(e, 1..=65_535))
        .collect();
    if ports.len() > EXPOSE_MAX {
        field.reject(e, "has too many ports", format!("at most {EXPOSE_MAX}"));
    }
    ports.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn component(doc: &Value) -> Result<Component, String> {
        let name = component_name("web").map_err(|refusal| refusal.to_string())?;
        Component::parse(&name, doc).map_err(|error| error.to_string())
    }

    #[test]
    fn a_port_is_found_after_the_whole_name_only() {
        let db = parse("db").expect("a name");
        for (text, ports) in [
            ("postgres://shop:secret@db:5432/shop", &[5432][..]),
            ("db:1,db:2", &[1, 2]),
            ("http://db/path", &[80]),
            ("http://db", &[80]),
            ("mydb:1 db2:2 db.example:3 shop-db:4", &[]),
            ("postgres://db:5secret@other", &[]),
            ("db:0 db:99999 db: db", &[]),
        ] {
            assert_eq!(db.ports_in(text).collect::<Vec<_>>(), ports, "{text}");
        }
    }

    #[test]
    fn a_caller_reaches_any_port_of_a_container_and_only_the_declared_ones_of_a_node() {
        for (doc, port, reached) in [
            (json!({"image": "pg"}), 5432, Some(5432)),
            (json!({"image": "mq", "port": 5672}), 15672, Some(15672)),
            (json!({"image": "mq", "port": 5672}), 5672, None),
            (json!({"image": "a", "protocol": "http"}), 3000, None),
            (
                json!({"image": "a", "port": 1, "protocol": "http"}),
                80,
                None,
            ),
            (
                json!({"image": "a", "port": 1, "protocol": "http"}),
                2,
                Some(2),
            ),
            (json!({"image": "a", "network": "host"}), 22, None),
            (json!({"command": "pg", "port": 5432}), 22, None),
            (
                json!({"command": "mq", "expose": [15672]}),
                15672,
                Some(15672),
            ),
        ] {
            let callee = component(&doc).expect("a component");
            assert_eq!(callee.port_for_caller(port), reached, "{doc} at {port}");
        }
    }

    #[test]
    fn unresolvable_names_are_rejected() {
        for uses in [
            json!(["localhost=db"]),
            json!(["42"]),
            json!(["DB=db"]),
            json!(["a b=db"]),
            json!(["=db"]),
            json!(["db:shop-db"]),
            json!(["db=one", "db=two"]),
        ] {
            let error = component(&json!({"image": "a", "uses": uses})).expect_err("an error");
            assert!(error.contains("uses"), "{error}");
        }
        let doc = json!({"image": "a", "uses": ["db=shop-db:5432", "cache", "cache"]});
        let written = component(&doc).expect("a component").to_doc();
        assert_eq!(written["uses"], json!(["cache", "db=shop-db:5432"]));
    }
}
