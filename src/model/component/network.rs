//! The options of a project's Docker networks, and a direct service's addresses on them. Names
//! follow Compose.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::component::engine::driver_options;
use crate::fields::ToDocValue;
use crate::reader::{Errors, Field, Object};
use crate::schema::{FieldSpec, FieldType};
use crate::validation::ValueError;

pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// The node always sets this option, because its firewall rules match the name.
pub const BRIDGE_NAME_OPTION: &str = "com.docker.network.bridge.name";

/// A Docker network of a project. Docker cannot change a network, so other options mean another one.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProjectNetwork {
    /// The network's name under Docker Compose.
    pub name: String,
    /// Whether the network has no outbound connectivity.
    pub internal: bool,
    pub enable_ipv6: bool,
    /// Options of Docker's bridge driver.
    pub options: BTreeMap<String, String>,
    /// Without an IPv4 subnet, the node chooses a /24.
    pub subnets: Vec<Subnet>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subnet {
    pub subnet: IpNet,
    pub gateway: Option<IpAddr>,
}

/// A service's place on a network. Invariant: its static addresses are in the network's subnets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Endpoint {
    #[serde(flatten)]
    pub network: ProjectNetwork,
    pub ipv4_address: Option<Ipv4Addr>,
    pub ipv6_address: Option<Ipv6Addr>,
}

impl ProjectNetwork {
    /// The IPv4 subnet that the file chose.
    pub fn ipv4_subnet(&self) -> Option<Ipv4Net> {
        self.subnets.iter().find_map(|entry| match entry.subnet {
            IpNet::V4(subnet) => Some(subnet),
            IpNet::V6(_) => None,
        })
    }

    pub fn overlaps(&self, other: &IpNet) -> bool {
        let mut own = self.subnets.iter();
        own.any(|own| own.subnet.contains(other) || other.contains(&own.subnet))
    }

    /// Whether a project must give up one of the two networks to get the other.
    pub fn excludes(&self, other: &Self) -> bool {
        let mut theirs = other.subnets.iter();
        self != other
            && (self.name == other.name || theirs.any(|entry| self.overlaps(&entry.subnet)))
    }

    /// The options that can affect the host or other projects. A subnet becomes a route of the host,
    /// and IPv6 makes it a router, which ignores router advertisements.
    pub(super) fn privileges(&self) -> impl Iterator<Item = String> {
        let subnets = self.subnets.iter().map(|entry| entry.subnet.to_string());
        let options = self.options.iter().filter(|(key, _)| *key != MTU_OPTION);
        subnets
            .chain(options.map(|(key, value)| format!("{key}={value}")))
            .chain(self.enable_ipv6.then(|| "enable_ipv6=true".to_owned()))
    }
}

impl Subnet {
    fn read(object: &Object<'_>, e: &mut Errors) -> Option<Self> {
        const FORM: &str = "a subnet such as 10.5.0.0/24";
        let gateway = object.get("gateway");
        let subnet = object.get("subnet").required(e, FORM, |text| {
            let subnet = text.parse::<IpNet>().ok();
            subnet.ok_or_else(|| ValueError::new("is not a subnet", FORM))
        })?;
        let mut entry = Self {
            subnet: subnet.trunc(),
            gateway: None,
        };
        entry.gateway = gateway.parsed(e, |text| address_in(&[entry], text));
        Some(entry)
    }
}

fn address_in<A: FromStr + Into<IpAddr> + Copy>(
    subnets: &[Subnet],
    text: &str,
) -> Result<A, ValueError> {
    let is_inside = |address: &A| {
        let address: IpAddr = (*address).into();
        subnets.iter().any(|entry| entry.subnet.contains(&address))
    };
    text.parse().ok().filter(is_inside).ok_or_else(|| {
        ValueError::new(
            "is not an address of the network",
            "an address in a subnet of its `ipam.config`",
        )
    })
}

impl Endpoint {
    pub(super) fn read_all(field: &Field<'_>, e: &mut Errors) -> Vec<Self> {
        let items = field.items(e, "a list of networks");
        let all = items.iter().filter_map(|item| item.object(e, Self::read));
        all.collect()
    }

    fn read(object: &Object<'_>, e: &mut Errors) -> Option<Self> {
        let items = object.get("subnets").items(e, "a list of subnets");
        let subnets: Vec<_> = items
            .iter()
            .filter_map(|item| item.object(e, Subnet::read))
            .collect();
        let name = object.get("name");
        Some(Self {
            ipv4_address: object
                .get("ipv4_address")
                .parsed(e, |it| address_in(&subnets, it)),
            ipv6_address: object
                .get("ipv6_address")
                .parsed(e, |it| address_in(&subnets, it)),
            network: ProjectNetwork {
                internal: object.get("internal").flag(e).unwrap_or_default(),
                enable_ipv6: object.get("enable_ipv6").flag(e).unwrap_or_default(),
                options: driver_options(object, e),
                subnets,
                name: name.required(e, "a network name", |text| Ok(text.to_owned()))?,
            },
        })
    }

    pub fn static_addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let ipv4 = self.ipv4_address.map(IpAddr::V4);
        ipv4.into_iter().chain(self.ipv6_address.map(IpAddr::V6))
    }

    /// The IPv4 address of the service with this host number. If the node chooses the subnet, the
    /// network part is zero.
    pub fn fixed_address(&self, host_number: u8) -> Ipv4Addr {
        let subnet = self.network.ipv4_subnet().unwrap_or_default();
        let numbered = subnet.network() | Ipv4Addr::from_bits(host_number.into());
        self.ipv4_address.unwrap_or(numbered)
    }
}

impl ToDocValue for Endpoint {
    fn written(&self) -> Value {
        json!(self)
    }

    fn field_type() -> FieldType {
        let subnet = ["subnet", "gateway"].map(FieldSpec::scalar).into();
        FieldType::Object(vec![
            FieldSpec::scalar("name").with_help("Network name"),
            FieldSpec::new("internal", FieldType::Boolean).with_help("No outbound connectivity"),
            FieldSpec::new("enable_ipv6", FieldType::Boolean).with_help("Assign IPv6 addresses"),
            FieldSpec::new("options", FieldType::Map).with_help("Bridge driver options"),
            FieldSpec::new("subnets", FieldType::List(FieldType::Object(subnet).into()))
                .with_help("Subnets [default: a free /24]"),
            FieldSpec::scalar("ipv4_address").with_help("Static IPv4 address"),
            FieldSpec::scalar("ipv6_address").with_help("Static IPv6 address"),
        ])
    }
}
