//! How the change of one service affects others, apart from what `depends_on` declares.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::component::{ONE_OFF_LABEL, PortMapping, ProjectNetwork};

use super::{Service, Services};

/// Something that two services cannot safely use at once, unless a file says that they can.
#[derive(Debug, PartialEq, strum::Display)]
enum Resource<'a> {
    #[strum(to_string = "volume {0}")]
    Volume(&'a str),
    #[strum(to_string = "host path {0}")]
    Path(&'a str),
    #[strum(to_string = "published port {0}")]
    Port(&'a PortMapping),
    #[strum(to_string = "container name {0}")]
    Name(&'a str),
    #[strum(to_string = "the name or subnet of a network")]
    Network(ProjectNetwork),
    #[strum(to_string = "an address on network {network}")]
    Address { network: String, address: IpAddr },
}

impl<'a> Resource<'a> {
    fn of(component: &'a Component) -> Vec<Self> {
        let volumes = component
            .named_volumes()
            .map(|volume| Self::Volume(&volume.source));
        let paths = component.kept_paths().into_iter().map(Self::Path);
        let ports = component.workload.published_ports().iter().map(Self::Port);
        let mut all: Vec<_> = volumes.chain(paths).chain(ports).collect();
        all.extend(component.fixed_container_name().map(Self::Name));

        for endpoint in component.endpoints() {
            if let Some(number) = component.fixed_host_number() {
                let addresses = [IpAddr::V4(endpoint.fixed_address(number))]
                    .into_iter()
                    .chain(endpoint.ipv6_address.map(IpAddr::V6));
                all.extend(addresses.map(|address| Self::Address {
                    network: endpoint.network.name.clone(),
                    address,
                }));
            }
            all.push(Self::Network(endpoint.network));
        }
        all
    }

    fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Path(left), Self::Path(right)) => {
                Path::new(left).starts_with(right) || Path::new(right).starts_with(left)
            }
            (Self::Port(left), Self::Port(right)) => left.conflicts_with(right),
            _ => self == other,
        }
    }

    /// Whether the users of this resource must stop before those of `other` start. Services share a
    /// network, but not with those of the network that replaces it.
    fn blocks(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Network(old), Self::Network(new)) => old.excludes(new),
            _ => self.overlaps(other),
        }
    }
}

/// A resource that one service gives up and another takes.
pub(super) struct Handover<'a> {
    pub(super) from: &'a ComponentName,
    pub(super) to: &'a ComponentName,
    pub(super) resource: String,
}

pub(super) fn handovers<'a>(old: &'a Services, new: &'a Services) -> Vec<Handover<'a>> {
    let taken = used_only_in(new, old);
    let mut handovers = Vec::new();
    for (from, given) in used_only_in(old, new) {
        // A one-off job is still in the file, and is defined anew before it runs.
        if old[from].component.labels.contains_key(ONE_OFF_LABEL) {
            continue;
        }
        let takers = taken.iter().filter(|(_, taken)| given.blocks(taken));
        handovers.extend(takers.map(|(to, resource)| Handover {
            from,
            to,
            resource: resource.to_string(),
        }));
    }
    handovers
}

/// The resources that each service uses in `state`, but not in `other`.
fn used_only_in<'a>(
    state: &'a Services,
    other: &'a Services,
) -> Vec<(&'a ComponentName, Resource<'a>)> {
    let mut all = Vec::new();
    for (name, service) in state {
        let kept = other.get(name).map(|it| Resource::of(&it.component));
        let mut own = Resource::of(&service.component);
        own.retain(|resource| !kept.iter().flatten().any(|it| resource.overlaps(it)));
        all.extend(own.into_iter().map(|resource| (name, resource)));
    }
    all
}

/// Returns (caller, callee) for each direct service that may look up and cache an address which a name of
/// the callee no longer has. A mesh address stays valid, so only fixed addresses count. The callee's
/// own dependencies are exempt, because a server does not call its clients. A database calls only other
/// databases and its own dependencies.
pub(super) fn stale_callers<'a>(
    old: &'a Services,
    new: &'a Services,
) -> Vec<(&'a ComponentName, &'a ComponentName)> {
    let mut stale = Vec::new();
    for (name, Service { component, .. }) in new {
        let old_peers = old.get(name).map_or(&[][..], |was| &was.component.peers);
        // No restart would give an address to the name of a removed service.
        let is_other = |callee: &ComponentName| callee != name && new.contains_key(callee);
        let may_call = |callee: &ComponentName| {
            !component.has_database_image()
                || new[callee].component.is_database()
                || dependencies(new, name).contains(callee)
        };

        let peers = component.peers.iter();
        for peer in peers.filter(|it| is_other(&it.component) && may_call(&it.component)) {
            // The name may have belonged to another service, as after a rename with an alias.
            let before = old_peers.iter().find(|before| before.name == peer.name);
            let cached = addresses(component, old.get(&before.unwrap_or(peer).component));
            let valid = addresses(component, new.get(&peer.component));
            if !cached.is_subset(&valid) && !dependencies(new, &peer.component).contains(name) {
                stale.push((name, &peer.component));
            }
        }
    }
    stale
}

/// The fixed addresses at which `caller` reaches `callee`, each with its network.
fn addresses(caller: &Component, callee: Option<&Service>) -> BTreeSet<(ProjectNetwork, Ipv4Addr)> {
    let networks = caller.project_networks();
    let endpoints = callee.iter().flat_map(|it| it.component.endpoints());
    endpoints
        .filter(|endpoint| networks.contains_key(&*endpoint.network.name))
        .filter_map(|endpoint| {
            let address = endpoint.fixed_address(callee?.component.fixed_host_number()?);
            Some((endpoint.network, address))
        })
        .collect()
}

/// All services that `name` depends on, directly or not.
pub fn dependencies<'a>(
    services: &'a Services,
    name: &'a ComponentName,
) -> BTreeSet<&'a ComponentName> {
    let mut found = BTreeSet::new();
    let mut pending = vec![name];
    while let Some(next) = pending.pop() {
        let direct = services
            .get(next)
            .into_iter()
            .flat_map(|service| service.depends_on.keys());
        pending.extend(direct.filter(|dependency| found.insert(*dependency)));
    }
    found
}
