//! How the change of one service affects others, apart from what `depends_on` declares.

use std::collections::BTreeSet;
use std::path::Path;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::component::PortMapping;

use super::{Service, Services};

/// Something that two services cannot safely use at once, unless a file says that they can.
#[derive(Debug, Clone, Copy, strum::Display)]
enum Resource<'a> {
    #[strum(to_string = "volume {0}")]
    Volume(&'a str),
    #[strum(to_string = "host path {0}")]
    Path(&'a str),
    #[strum(to_string = "published port {0}")]
    Port(&'a PortMapping),
}

impl<'a> Resource<'a> {
    fn of(component: &'a Component) -> impl Iterator<Item = Self> {
        let volumes = component.named_volumes();
        let volumes = volumes.map(|volume| Self::Volume(&volume.source));
        let paths = component.kept_paths().into_iter().map(Self::Path);
        let ports = component.workload.published_ports().iter().map(Self::Port);
        volumes.chain(paths).chain(ports)
    }

    fn overlaps(self, other: Self) -> bool {
        match (self, other) {
            (Self::Volume(left), Self::Volume(right)) => left == right,
            (Self::Path(left), Self::Path(right)) => {
                Path::new(left).starts_with(right) || Path::new(right).starts_with(left)
            }
            (Self::Port(left), Self::Port(right)) => left.conflicts_with(right),
            (Self::Volume(_) | Self::Path(_) | Self::Port(_), _) => false,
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
        let takers = taken.iter().filter(|(_, taken)| given.overlaps(*taken));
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
        let is_shared = |resource: &Resource<'a>| {
            let mut there = other.get(name).into_iter();
            there.any(|service| Resource::of(&service.component).any(|it| resource.overlaps(it)))
        };
        let own = Resource::of(&service.component).filter(|resource| !is_shared(resource));
        all.extend(own.map(|resource| (name, resource)));
    }
    all
}

/// Returns (caller, callee) for each direct service that may look up and cache an address which a name of
/// the callee no longer has. A mesh address stays valid, so only fixed addresses count. The callee's
/// own dependencies are exempt, because a database does not call its clients.
pub(super) fn stale_callers<'a>(
    old: &'a Services,
    new: &'a Services,
) -> Vec<(&'a ComponentName, &'a ComponentName)> {
    let mut stale = Vec::new();
    for (name, Service { component, .. }) in new {
        let old_peers = old.get(name).map_or(&[][..], |was| &was.component.peers);
        // No restart would give an address to the name of a removed service.
        let is_other = |callee: &ComponentName| callee != name && new.contains_key(callee);
        for peer in component.peers.iter().filter(|it| is_other(&it.component)) {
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

/// The fixed addresses at which `caller` reaches `callee`, as network and host number.
fn addresses<'a>(caller: &'a Component, callee: Option<&Service>) -> BTreeSet<(&'a str, u8)> {
    let networks = caller.project_networks().into_keys();
    networks
        .filter_map(|network| {
            let callee = &callee?.component;
            let is_shared = callee.project_networks().contains_key(network);
            Some((network, callee.fixed_host_number().filter(|_| is_shared)?))
        })
        .collect()
}

/// All services that `name` depends on, directly or not.
fn dependencies<'a>(
    services: &'a Services,
    name: &'a ComponentName,
) -> BTreeSet<&'a ComponentName> {
    let mut found = BTreeSet::new();
    let mut pending = vec![name];
    while let Some(next) = pending.pop() {
        let direct = services.get(next).into_iter();
        let direct = direct.flat_map(|service| service.depends_on.keys());
        pending.extend(direct.filter(|dependency| found.insert(*dependency)));
    }
    found
}
