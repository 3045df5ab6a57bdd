//! Computes an instance's current names and the destination of each mesh address, from the names
//! that it started with, its component's `peers` and networks, and the running replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_model::component::Locality;
use maelstrom_model::instance::InstanceState;
use maelstrom_registry::access::{shared_aliases, visible_names};
use maelstrom_registry::rows::Definitions;
use maelstrom_runtime::mesh_names::{MeshNames, dynamic_address};
use maelstrom_supervisor::dns::{DnsTable, OWN_ADDRESS};

use super::MeshDestination;
use crate::context::Context;

/// Maximum addressable replicas per component.
const REPLICAS_MAX: usize = 256;

pub(super) type Routes = BTreeMap<Ipv4Addr, MeshDestination>;

/// The services that an instance may call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Directory {
    names: BTreeMap<String, ComponentName>,
    shared_aliases: BTreeMap<String, BTreeSet<ComponentName>>,
    replicas: BTreeMap<ComponentName, BTreeSet<InstanceId>>,
    /// The callees that the instance reaches without the mesh, at these addresses.
    direct: BTreeMap<ComponentName, Ipv4Addr>,
}

impl Directory {
    /// Returns the current directory of an instance of `caller`.
    pub(super) fn read(context: &Context, caller: &ComponentName, mesh: &MeshNames) -> Self {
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

        let direct = names
            .values()
            .filter_map(|callee| {
                let address = fixed_address(&definitions, context.me.node, mesh, callee)?;
                Some((callee.clone(), address))
            })
            .collect();
        let shared = current.map(|entry| shared_aliases(&definitions, &entry.value, &names));
        drop(definitions);

        let status = context.view.status();
        let replicas = if mesh.is_on_host {
            BTreeMap::new()
        } else {
            names
                .values()
                .collect::<BTreeSet<_>>()
                .into_iter()
                .map(|component| {
                    let ids = status
                        .instance_reports(component)
                        .filter(|report| {
                            matches!(report.state, InstanceState::Ready | InstanceState::Frozen)
                        })
                        .filter_map(|report| report.id.parse::<InstanceId>().ok());
                    (
                        component.clone(),
                        ids.take(REPLICAS_MAX).collect::<BTreeSet<_>>(),
                    )
                })
                .collect()
        };

        Self {
            names,
            shared_aliases: shared.unwrap_or_default(),
            replicas,
            direct,
        }
    }

    pub(super) fn name_count(&self) -> u32 {
        u32::try_from(self.names.len()).unwrap_or(u32::MAX)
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
        for (name, callee) in &self.names {
            // As in Docker, so that a server can bind to its own name.
            let address = if callee == caller && !mesh.is_temporary {
                OWN_ADDRESS
            } else {
                // The mesh address stays valid for clients that have cached it.
                let in_mesh = route(name, callee, None);
                self.direct.get(callee).copied().unwrap_or(in_mesh)
            };
            table.names.insert(name.clone(), vec![address]);
            address_of.insert(callee, address);
        }

        table.shared_aliases.clear();
        for (name, callees) in &self.shared_aliases {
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

            // Skip qualified names: `tasks.example.com` may exist in public DNS.
            for (name, _) in self
                .names
                .iter()
                .filter(|(name, of)| *of == callee && !name.contains('.'))
            {
                table
                    .names
                    .entry(format!("tasks.{name}"))
                    .or_insert_with(|| addresses.clone());
            }
        }
        routes
    }
}

/// The fixed address of `callee`, if it is on a Docker network of an instance on the node `me`. It
/// need not be running: Docker would pass the name of a stopped service to public DNS.
fn fixed_address(
    definitions: &Definitions,
    me: NodeId,
    mesh: &MeshNames,
    callee: &ComponentName,
) -> Option<Ipv4Addr> {
    let project = mesh.project.as_ref()?;
    let callee = definitions.current_or_planned(callee)?;
    let is_neighbor = callee.locality() == Locality::Direct(project)
        && callee.home.as_ref().is_none_or(|home| home.node == me);
    if !is_neighbor {
        return None;
    }

    let number = callee.fixed_host_number()?;
    callee.endpoints().iter().find_map(|endpoint| {
        let subnet = mesh.subnets.get(&endpoint.network.name)?;
        Some(subnet | endpoint.fixed_address(number))
    })
}
