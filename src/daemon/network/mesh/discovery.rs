//! Computes an instance's current names and the destination of each mesh address, from the names
//! that it started with, its component's `peers` and networks, and the running replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, InstanceId, NodeId, ProjectName};
use maelstrom_model::component::Locality;
use maelstrom_registry::access::{shared_aliases, visible_names};
use maelstrom_registry::rows::Definitions;
use maelstrom_runtime::mesh_names::{MeshNames, dynamic_address};
use maelstrom_supervisor::dns::{DnsTable, OWN_ADDRESS};

use super::{MeshDestination, MeshState};
use crate::context::Context;

/// Maximum addressable replicas per component.
const REPLICAS_MAX: usize = 256;

pub(super) type Routes = BTreeMap<Ipv4Addr, MeshDestination>;

/// The services that an instance may call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Directory {
    callees: Arc<Callees>,
    replicas: BTreeMap<ComponentName, BTreeSet<InstanceId>>,
}

/// The part of a directory that follows from the definitions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Callees {
    names: BTreeMap<String, ComponentName>,
    shared_aliases: BTreeMap<String, BTreeSet<ComponentName>>,
    /// Each callee, with the address at which the instance reaches it without the mesh, if it does.
    direct: BTreeMap<ComponentName, Option<Ipv4Addr>>,
}

/// The fixed addresses of the direct services on this node, which all callers share.
#[derive(Debug, Default)]
pub(super) struct FixedAddresses {
    /// The number of changes to the definitions at which these were read.
    changes: u64,
    services: BTreeMap<ComponentName, Option<DirectService>>,
}

#[derive(Debug)]
struct DirectService {
    project: ProjectName,
    /// The host part of its address, by network name.
    addresses: Vec<(String, Ipv4Addr)>,
}

impl Callees {
    /// The callees of an instance of `caller`, after this number of `changes` to the definitions.
    pub(super) fn read(
        state: &MeshState,
        changes: u64,
        caller: &ComponentName,
        mesh: &MeshNames,
    ) -> Self {
        let context = &state.agent.context;
        let definitions = context.catalog.read();
        let current = if mesh.peers.is_empty() {
            None
        } else {
            definitions.component(caller)
        };
        let mut names = current
            .map(|entry| visible_names(&definitions, &entry.value))
            .unwrap_or_default();
        if names.is_empty() {
            // The instance is being removed or replaced, and needs its names until it exits.
            names.clone_from(&mesh.peers);
        }
        let fixed = mesh
            .callees
            .iter()
            .filter(|callee| mesh.peers.get(&callee.name) != Some(&callee.component));
        names.extend(fixed.map(|callee| (callee.name.clone(), callee.component.clone())));
        let shared = current.map(|entry| shared_aliases(&definitions, &entry.value, &names));

        let mut known = state.fixed_addresses.lock();
        if known.changes < changes {
            known.changes = changes;
            known.services.clear();
        }
        let mut direct = BTreeMap::new();
        for callee in names.values().collect::<BTreeSet<_>>() {
            let entry = known.services.entry(callee.clone());
            let service =
                entry.or_insert_with(|| DirectService::read(&definitions, context.me.node, callee));
            direct.insert(
                callee.clone(),
                service.as_ref().and_then(|it| it.address(mesh)),
            );
        }

        Self {
            names,
            shared_aliases: shared.unwrap_or_default(),
            direct,
        }
    }
}

impl Directory {
    /// Adds the replicas that serve now.
    pub(super) fn read(context: &Context, callees: Arc<Callees>, mesh: &MeshNames) -> Self {
        let status = context.view.status();
        let mut replicas = BTreeMap::new();
        for callee in callees.direct.keys().filter(|_| !mesh.is_on_host) {
            let serving = status.instance_reports(callee).filter(|it| it.serves());
            let ids = serving.filter_map(|it| it.id.parse().ok());
            replicas.insert(callee.clone(), ids.take(REPLICAS_MAX).collect());
        }
        Self { callees, replicas }
    }

    pub(super) fn name_count(&self) -> u32 {
        u32::try_from(self.callees.names.len()).unwrap_or(u32::MAX)
    }

    /// Updates `table` and returns the matching routes. A name keeps its address, because clients
    /// cache addresses regardless of the TTL.
    pub(super) fn assign(
        &self,
        caller: &ComponentName,
        mesh: &MeshNames,
        table: &mut DnsTable,
    ) -> Routes {
        let mut previous = std::mem::take(&mut table.names);
        previous.extend(
            mesh.callees
                .iter()
                .map(|callee| (callee.name.clone(), vec![callee.address])),
        );
        let mut taken: BTreeSet<_> = previous.values().flatten().copied().collect();
        let mut routes: Routes = mesh
            .invoke_api
            .map(|at| (at, MeshDestination::InvokeApi))
            .into_iter()
            .collect();

        let mut route = |name: &str, callee: &ComponentName, instance: Option<&InstanceId>| {
            let address = match previous.get(name).map(Vec::as_slice) {
                Some(&[address]) if address.is_loopback() && !routes.contains_key(&address) => {
                    address
                }
                _ => dynamic_address(name, &mut taken),
            };
            let destination = MeshDestination::Component {
                callee: callee.clone(),
                instance: instance.cloned(),
                is_dependency: mesh.callees.iter().any(|used| used.component == *callee),
            };
            routes.insert(address, destination);
            address
        };

        let mut address_of = BTreeMap::new();
        let mut short_names = BTreeMap::<_, Vec<_>>::new();
        for (name, callee) in &self.callees.names {
            // As in Docker, so that a server can bind to its own name.
            let address = if callee == caller && !mesh.is_temporary {
                OWN_ADDRESS
            } else {
                // The mesh address stays valid for clients that have cached it.
                let in_mesh = route(name, callee, None);
                self.callees.direct[callee].unwrap_or(in_mesh)
            };
            table.names.insert(name.clone(), vec![address]);
            address_of.insert(callee, address);

            // Skip qualified names: `tasks.example.com` may exist in public DNS.
            if !name.contains('.') {
                short_names.entry(callee).or_default().push(name);
            }
        }

        table.shared_aliases.clear();
        for (name, callees) in &self.callees.shared_aliases {
            // As in Docker, a stopped service drops out.
            let running = callees.iter().filter(|callee| {
                self.replicas
                    .get(*callee)
                    .is_some_and(|instances| !instances.is_empty())
            });
            for address in running.filter_map(|callee| address_of.get(callee)) {
                let addresses = table.shared_aliases.entry(name.clone()).or_default();
                addresses.push(*address);
            }
        }

        for (callee, ids) in &self.replicas {
            let mut addresses = Vec::new();
            for id in ids {
                let address = route(id.as_str(), callee, Some(id));
                table
                    .names
                    .entry(id.to_string())
                    .or_insert_with(|| vec![address]);
                addresses.push(address);
            }

            for name in short_names.get(callee).into_iter().flatten() {
                table
                    .names
                    .entry(format!("tasks.{name}"))
                    .or_insert_with(|| addresses.clone());
            }
        }
        routes
    }
}

impl DirectService {
    /// `None` unless the service has fixed addresses on the node `me`. It need not be running: Docker would
    /// pass the name of a stopped service to public DNS.
    fn read(definitions: &Definitions, me: NodeId, name: &ComponentName) -> Option<Self> {
        let service = definitions.current_or_planned(name)?;
        let Locality::Direct(project) = service.locality() else {
            return None;
        };
        if service.home.as_ref().is_some_and(|home| home.node != me) {
            return None;
        }

        let number = service.fixed_host_number()?;
        let endpoints = service.endpoints().into_iter();
        let addresses = endpoints.map(|it| (it.network.name.clone(), it.fixed_address(number)));
        Some(Self {
            project: project.clone(),
            addresses: addresses.collect(),
        })
    }

    /// Its address on a Docker network of the instance with these names.
    fn address(&self, mesh: &MeshNames) -> Option<Ipv4Addr> {
        if mesh.project.as_ref() != Some(&self.project) {
            return None;
        }
        let mut all = self.addresses.iter();
        all.find_map(|(network, host)| Some(mesh.subnets.get(network)? | host))
    }
}
