//! Checks that a project fits beside the networks and containers that its hosts already have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_io::disk::on_disk;
use maelstrom_model::Component;
use maelstrom_model::component::{Locality, ProjectNetwork};
use maelstrom_node::binding::{Host, Hosts, combined_needs};
use maelstrom_node::status::{NodeInfo, StatusView};
use maelstrom_registry::rows::Definitions;
use maelstrom_runtime::docker::{ExistingNetwork, Inventory};
use serde::{Deserialize, Serialize};

use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::context::Context;

/// Describes what a project would find on the node's host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetInventory;

impl Rpc for GetInventory {
    const METHOD: &'static str = "get_inventory";
    const TIMEOUT: Duration = Duration::from_secs(10);
    type Response = Inventory;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        let runtime = &context.runtime;
        let Some(networks) = runtime.networks() else {
            return Ok(Inventory::default());
        };

        let mut inventory = networks.inventory().await.map_err(RpcError::remote)?;
        inventory.architecture = runtime.architecture().to_owned();

        // This also shows that the engine is on this host.
        if let Some(copier) = runtime.copier()
            && let Ok(spare) = copier.spare_space().await
        {
            inventory.spare_disk = Some(spare);
            inventory.listeners = on_disk(listeners).await.unwrap_or_default();
        }
        Ok(inventory)
    }
}

fn listeners() -> BTreeSet<SocketAddr> {
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    sockets
        .filter(|it| it.state == procfs::net::TcpState::Listen)
        .map(|it| it.local_address)
        .collect()
}

/// Something on a host that a service asks for.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// To reach the containers on the network of this name.
    Neighbors(String),
    Subnets(ProjectNetwork),
    ContainerName(String),
}

impl Claim {
    fn of(component: &Component) -> BTreeSet<Self> {
        // With `network`, the container is on a network of the host.
        let aliases = if component.network.is_none() {
            component.network_aliases.iter()
        } else {
            Default::default()
        };

        let endpoints = component.endpoints().into_iter();
        let name = component.fixed_container_name().map(str::to_owned);
        aliases
            .map(|alias| Self::Neighbors(alias.network.clone()))
            .chain(endpoints.map(|endpoint| Self::Subnets(endpoint.network)))
            .chain(name.map(Self::ContainerName))
            .collect()
    }

    /// Describes what is in the way on the host `node`, and the remedy.
    fn obstacle(&self, project: &ProjectName, node: &str, host: &Inventory) -> Option<String> {
        let own = |network: &ExistingNetwork| {
            let (owner, options) = network.owner.clone()?;
            (owner == *project).then_some(options)
        };
        let mut networks = host.networks.iter();
        let mut containers = host.containers.iter();

        Some(match self {
            Self::Neighbors(name) => {
                networks.find(|it| it.name == *name && own(it).is_none())?;
                let neighbor = containers.find(|it| {
                    it.networks.contains(name)
                        && it.compose_project.as_deref() != Some(project.as_str())
                })?;
                format!(
                    "network {name} on node {node} has containers that Maelstrom does not run and the project would not reach, such as {}; to join it, add `x-maelstrom: {{network: {name}, constraints: [node={node}]}}` to each service that names it, and deploy with `--allow network`",
                    neighbor.name
                )
            }
            Self::Subnets(wanted)
                if let Some(route) = host.routes.iter().find(|it| wanted.overlaps(it)) =>
            {
                format!(
                    "the subnet of network {} would cut node {node} off from its network {route}; choose another subnet",
                    wanted.name
                )
            }
            Self::Subnets(wanted) => {
                let other = networks.find(|it| {
                    let is_replaced =
                        own(it).is_some_and(|old| old == *wanted || old.excludes(wanted));
                    !is_replaced && it.subnets.iter().any(|subnet| wanted.overlaps(subnet))
                })?;
                format!(
                    "the subnet of network {} is used by Docker network {other} on node {node}; choose another subnet, or, if Docker Compose left that network behind, run `docker network rm {other}` there",
                    wanted.name,
                    other = other.name
                )
            }
            Self::ContainerName(name) => {
                containers.find(|it| it.name == *name)?;
                format!(
                    "another container on node {node} has the container_name {name}; the service gets that name when it restarts after that container was removed"
                )
            }
        })
    }
}

/// Returns what keeps the placed `components` from being released, and adds to `warnings`. Only new
/// claims count, so that what appears on a host later cannot block the releases of a running project.
pub(crate) async fn host_conflicts(
    context: &Context,
    project: &ProjectName,
    components: &[Component],
    direct_node: Option<NodeId>,
    warnings: &mut Vec<String>,
) -> BTreeSet<String> {
    let home = |component: &Component| Some(component.home.as_ref()?.node);
    let mut claims = BTreeSet::new();
    for new in components {
        let definitions = context.catalog.read();
        let old = definitions
            .component(&new.name)
            .map(|old| Claim::of(&old.value))
            .unwrap_or_default();
        let added = Claim::of(new).into_iter().filter(|it| !old.contains(it));
        let node = if new.locality().is_colocated() {
            direct_node
        } else {
            None
        };
        claims.extend(added.map(|claim| (claim, node.or_else(|| home(new)))));
    }

    let mut conflicts = BTreeSet::new();
    if claims.is_empty() {
        return conflicts;
    }

    let hosts = context.cluster.gather_all(&GetInventory).await;
    for node in context.cluster.names(&hosts.missing) {
        warnings.push(format!("cannot check the Docker networks of node {node}"));
    }

    for (node, host) in hosts.responses {
        for (claim, home) in &claims {
            let obstacle = claim.obstacle(project, &context.cluster.name(node), &host);
            let is_elsewhere = home.is_some_and(|home| home != node);
            match claim {
                Claim::Subnets(_) | Claim::ContainerName(_) if is_elsewhere => {}
                Claim::Neighbors(_) | Claim::Subnets(_) => conflicts.extend(obstacle),
                Claim::ContainerName(_) => warnings.extend(obstacle),
            }
        }
    }
    conflicts
}

/// The hosts' inventories, less what the choices so far have taken.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostSurvey {
    /// Only `nodes` is copied, so that choosing does not block the node task.
    pub(crate) status: Arc<StatusView>,
    inventories: BTreeMap<NodeId, Arc<Inventory>>,
    /// Bytes of memory and of disk space.
    promised: BTreeMap<NodeId, (u64, u64)>,
}

impl HostSurvey {
    /// A node that does not respond is judged by the cluster state alone.
    pub(crate) async fn gather(context: &Context, mut nodes: BTreeSet<NodeId>) -> Self {
        let mut status = StatusView::default();
        status.nodes.clone_from(&context.view.status().nodes);
        nodes.retain(|node| status.nodes.get(node).is_some_and(|it| !it.is_runtime_lost));

        let responses = context.cluster.gather(nodes, &GetInventory).await.responses;
        Self {
            inventories: responses
                .into_iter()
                .map(|(node, it)| (node, Arc::new(it)))
                .collect(),
            status: Arc::new(status),
            promised: BTreeMap::new(),
        }
    }

    /// Empty if unknown.
    pub(crate) fn architecture(&self, node: NodeId) -> &str {
        self.inventories
            .get(&node)
            .map_or("", |it| &it.architecture)
    }

    /// Describes the nodes with regard to `members`, which have run on `architecture`.
    pub(crate) fn hosts(
        &self,
        definitions: &Definitions,
        members: &[&Component],
        architecture: &str,
    ) -> Hosts {
        let conflicting = definitions.conflicting_nodes(members);
        let mut hosts = Hosts::new();
        for (node, NodeInfo { name, .. }) in &self.status.nodes {
            let inventory = self.inventories.get(node);
            let (memory, disk) = self.promised.get(node).copied().unwrap_or_default();
            let own = self.architecture(*node);
            let obstacle =
                inventory.and_then(|host| members.iter().find_map(|it| obstacle(it, name, host)));
            let taken = || {
                format!("another component on node {name} has the same published port or subnet")
            };
            hosts.insert(
                *node,
                Host {
                    obstacle: obstacle.or_else(|| conflicting.contains(node).then(taken)),
                    spare_disk: inventory.and_then(|it| Some(it.spare_disk?.saturating_sub(disk))),
                    promised_memory: memory,
                    has_other_architecture: !own.is_empty()
                        && !architecture.is_empty()
                        && own != architecture,
                },
            );
        }
        hosts
    }

    /// Records that `members` go to `node` with `data` bytes, for the next choices of the same plan.
    pub(crate) fn promise(&mut self, node: NodeId, members: &[&Component], data: u64) {
        let mut awake = members.to_vec();
        awake.retain(|member| !member.sleeps_with_project());
        let (memory, disk) = self.promised.entry(node).or_default();
        *memory = memory.saturating_add(combined_needs(&awake).reserve);
        *disk = disk.saturating_add(data);
    }
}

/// Describes what has a port or a subnet of a component on the host `node`.
fn obstacle(component: &Component, node: &str, host: &Inventory) -> Option<String> {
    let published = component.workload.published_ports();
    let is_in_the_way = |listener: &&SocketAddr| {
        let overlaps = |address: IpAddr| {
            address == listener.ip() || address.is_unspecified() || listener.ip().is_unspecified()
        };
        let mut mappings = published.iter();
        mappings.any(|it| it.uses_tcp_port(listener.port()) && it.address.is_none_or(overlaps))
    };
    if let Some(listener) = host.listeners.iter().find(is_in_the_way) {
        return Some(format!("port {} is taken on node {node}", listener.port()));
    }

    let Locality::Direct(project) = component.locality() else {
        return None;
    };
    let mut networks = component.network_options.iter();
    networks.find_map(|it| Claim::Subnets(it.network.clone()).obstacle(project, node, host))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn obstacles(more: &Value) -> String {
        let own = ProjectNetwork {
            name: "shop_own".to_owned(),
            ..ProjectNetwork::default()
        };
        let host = json!({
            "networks": [
                {"name": "shared", "subnets": ["10.1.0.0/16"]},
                {"name": "empty", "subnets": []},
                {"name": "shop_old", "subnets": []},
                {"name": "shop_own", "subnets": ["10.2.0.0/24"], "owner": ["shop", own]},
            ],
            "routes": ["192.168.0.0/16"],
            "containers": [
                {"name": "olddb", "networks": ["shared", "shop_own"]},
                {"name": "shop-web-1", "networks": ["shop_old"], "compose_project": "shop"},
            ],
        });
        let host = serde_json::from_value(host).expect("an inventory");
        let mut doc = json!({
            "image": "app", "min": 1, "max": 1, "project": "shop", "direct": true, "host_number": 2,
            "network_aliases": ["web@empty", "web@shop_old", "web@shop_own"],
        });
        maelstrom_model::component::merge(&mut doc, more);
        let web = Component::parse(&"shop-web".parse().expect("a name"), &doc).expect("valid");
        let project = "shop".parse().expect("a name");
        let claims = Claim::of(&web).into_iter();
        claims
            .filter_map(|it| it.obstacle(&project, "n1", &host))
            .collect()
    }

    #[test]
    fn a_listener_takes_a_port_if_their_addresses_overlap() {
        for (listener, mapping, is_taken) in [
            ("0.0.0.0:5432", "127.0.0.1:5432:1", true),
            ("127.0.0.1:5432", "5432:1", true),
            ("127.0.0.1:5432", "127.0.0.1:5432:1", true),
            ("127.0.0.53:53", "10.0.0.1:53:1", false),
            ("0.0.0.0:53", "53:1/udp", false),
            ("0.0.0.0:53", "54:53", false),
        ] {
            let host = Inventory {
                listeners: [listener.parse().expect("an address")].into(),
                ..Inventory::default()
            };
            let doc = json!({"image": "db", "min": 1, "max": 1, "publish": [mapping]});
            let db = Component::parse(&"db".parse().expect("a name"), &doc).expect("valid");
            let found = obstacle(&db, "n1", &host);
            assert_eq!(found.is_some(), is_taken, "{listener} and {mapping}");
        }
    }

    #[test]
    fn only_what_belongs_to_others_is_in_the_way() {
        let subnet = |text| json!({"network_options": [{"name": "shop_own", "subnets": [{"subnet": text}]}]});
        for fitting in [
            json!({"container_name": "web"}),
            json!({"network_aliases": ["web@shared"], "network": "shared"}),
            subnet("10.2.0.0/16"),
        ] {
            assert_eq!(obstacles(&fitting), "", "{fitting}");
        }
        for (doc, text) in [
            (
                json!({"network_aliases": ["web@shared"]}),
                "network: shared",
            ),
            (json!({"container_name": "olddb"}), "container_name olddb"),
            (subnet("192.168.7.0/24"), "would cut node n1 off"),
            (subnet("10.1.7.0/24"), "network rm shared"),
            (subnet("10.0.0.0/8"), "network rm shared"),
        ] {
            assert!(obstacles(&doc).contains(text), "{doc}");
        }
    }
}
