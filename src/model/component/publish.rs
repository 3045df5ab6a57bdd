//! Container ports that Docker publishes on the instance's node. Their traffic bypasses the daemon,
//! so it keeps its source address, but cannot start an instance or follow it to another node.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde_json::Value;

use crate::component::{Component, Kind, Singleton, Workload};
use crate::fields::ToDocValue;
use crate::reader::{Errors, Field, Object};
use crate::validation::ValueError;

const FORM: &str = "[ADDRESS:]HOST_PORT:PORT[/udp], such as 2222:22";

/// Docker starts a proxy process for each published port.
const PUBLISH_MAX: usize = 128;

/// A published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortMapping {
    pub host_port: NonZeroU16,
    pub container_port: NonZeroU16,
    pub is_udp: bool,
    /// The host address; `None` for all.
    pub address: Option<IpAddr>,
}

impl PortMapping {
    /// Parses the syntax of `docker run --publish`, without ranges.
    pub fn parse(text: &str) -> Option<Self> {
        let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        ["tcp", "udp"].contains(&protocol).then_some(())?;

        let mut parts = text.rsplitn(3, ':');
        let container_port = parts.next()?;
        let host_port = parts.next()?;
        let address = parts
            .next()
            .map(|text| text.trim_matches(['[', ']']).parse::<IpAddr>());
        Some(Self {
            host_port: host_port.parse().ok()?,
            container_port: container_port.parse().ok()?,
            is_udp: protocol == "udp",
            address: address.transpose().ok()?,
        })
    }

    /// Whether one node cannot publish both.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let overlap = |(a, b): (IpAddr, IpAddr)| {
            a == b || (a.is_ipv4() == b.is_ipv4() && (a.is_unspecified() || b.is_unspecified()))
        };
        (self.host_port, self.is_udp) == (other.host_port, other.is_udp)
            && self.address.zip(other.address).is_none_or(overlap)
    }

    /// Whether this occupies a TCP port of the node.
    pub fn uses_tcp_port(&self, port: u16) -> bool {
        !self.is_udp && self.host_port.get() == port
    }
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        let protocol = if self.is_udp { "/udp" } else { "" };
        write!(f, "{}:{}{protocol}", self.host_port, self.container_port)
    }
}

impl ToDocValue for PortMapping {
    fn written(&self) -> Value {
        self.to_string().into()
    }
}

impl Workload {
    pub fn published_ports(&self) -> &[PortMapping] {
        match self {
            Self::Image(image) => &image.container.publish,
            Self::Command(_) => &[],
        }
    }

    pub fn publishes_ports(&self) -> bool {
        !self.published_ports().is_empty()
    }
}

impl Component {
    /// Whether clients connect to the address of the instance's node, to which DNS therefore points.
    pub fn uses_node_address(&self) -> bool {
        // A worker on the host network gets no routed traffic, so it may serve at that address. A
        // singleton asks to fail over instead, as one that claims a floating IP must.
        let is_on_host = self.kind == Kind::Worker
            && self.network.as_deref() == Some("host")
            && self.singleton == Singleton::No;
        self.workload.publishes_ports() || is_on_host
    }

    /// Whether that address is the only reason to keep the component on one node. A direct service
    /// has no binding of its own for it, but keeps its whole project there.
    pub fn is_pinned_by_ports(&self) -> bool {
        self.uses_node_address()
            && !self.spans_nodes()
            && !self.is_stateful()
            && !self.locality().is_colocated()
            && self.named_node().is_none()
    }

    pub(super) fn check_published_ports(&self, top: &Object<'_>, e: &mut Errors) {
        if !self.workload.publishes_ports() {
            return;
        }

        let (problem, allowed) = if matches!(self.kind, Kind::Job | Kind::Function) {
            (
                "is not supported for jobs and functions",
                "`kind: service` or `kind: worker`",
            )
        } else if self.uses_host_network() {
            (
                "has no effect with host networking",
                "either `publish` or `network: host`",
            )
        } else if self.kind == Kind::Service
            && (self.min_instances == 0 || self.freeze_after.is_some())
        {
            (
                "cannot be combined with scale-to-zero or freezing, because traffic to a published port does not start or resume an instance",
                "`instances.min` of at least 1 with `idle.freeze: never`, or a `tcp` event source instead of `publish`",
            )
        } else if self.spans_nodes() && !self.is_global && self.has_shared_writes() {
            (
                "cannot be combined with multiple instances and writable volumes, because each instance would run on a different node with separate data",
                "`instances.max: 1`, or a `tcp` event source instead of `publish`",
            )
        } else {
            return;
        };
        top.get("publish").reject(e, problem, allowed);
    }
}

/// Reads `publish`, sorted and deduplicated.
pub(super) fn read_mappings(field: &Field<'_>, e: &mut Errors) -> Vec<PortMapping> {
    let parse = |text: &str| {
        PortMapping::parse(text).ok_or_else(|| ValueError::new("is not a valid port mapping", FORM))
    };
    let all: BTreeSet<_> = field.list(e, FORM, parse).into_iter().collect();
    if all.len() > PUBLISH_MAX {
        field.reject(
            e,
            "has too many ports",
            format!("at most {PUBLISH_MAX} ports, or `network: host` instead of `publish`"),
        );
    }
    all.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::component::{UpdateOrder, merge};

    #[test]
    fn published_ports_imply_one_running_instance_that_stops_first() {
        let name = "dns".parse().unwrap();
        let doc = json!({"image": "dns:1", "publish": ["53:53/udp", "[::1]:953:953"]});
        let dns = Component::parse(&name, &doc).unwrap();
        assert_eq!(dns.to_doc(), doc);
        assert_eq!((dns.min_instances, dns.max_instances.get()), (1, 1));
        assert_eq!(dns.update_order, UpdateOrder::StopFirst);
        assert!(dns.is_pinned_by_ports());
        for conflict in [
            json!({"min": 0}),
            json!({"kind": "function"}),
            json!({"network": "host"}),
            json!({"update_order": "start-first"}),
            json!({"max": 2, "volumes": ["data:/data"]}),
            json!({"publish": ["53"]}),
        ] {
            let mut doc = doc.clone();
            merge(&mut doc, &conflict);
            assert!(Component::parse(&name, &doc).is_err(), "{conflict}");
        }
    }

    #[test]
    fn a_worker_on_the_host_network_is_pinned_unless_it_is_a_singleton() {
        let is_pinned = |doc: &Value| {
            let name = "claim".parse().expect("a name");
            let component = Component::parse(&name, doc).expect("a component");
            component.is_pinned_by_ports()
        };
        let mut doc = serde_json::json!({"image": "app", "kind": "worker", "network": "host"});
        assert!(is_pinned(&doc));
        doc["singleton"] = "strict".into();
        assert!(!is_pinned(&doc));
    }

    #[test]
    fn mappings_conflict_on_the_same_port_protocol_and_address() {
        let own = PortMapping::parse("127.0.0.1:53:53").unwrap();
        for (other, expected) in [
            ("53:1", true),
            ("0.0.0.0:53:1", true),
            ("53:53/udp", false),
            ("10.0.0.1:53:53", false),
        ] {
            assert_eq!(
                own.conflicts_with(&PortMapping::parse(other).unwrap()),
                expected,
                "{other}"
            );
        }
    }
}
