//! Checks that a project fits beside the networks and containers that its hosts already have.

use std::collections::BTreeSet;

use maelstrom_admin::api::ApiError;
use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_model::Component;
use maelstrom_model::component::{Locality, ProjectNetwork};
use maelstrom_registry::rows::node_bindings::VolumeGroup;
use maelstrom_runtime::docker::{ExistingNetwork, Inventory};

use super::rpc::GetInventory;
use crate::context::Context;
use crate::volumes::conflict;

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

/// Checks that the subnets of `group` are free on `node`, before it is stopped in order to move there.
pub(crate) async fn check_subnets(
    context: &Context,
    group: &VolumeGroup,
    node: NodeId,
) -> Result<(), ApiError> {
    let mut claims = BTreeSet::new();
    for component in group.components.values() {
        let networks = component.network_options.iter().map(|it| &it.network);
        for network in networks.filter(|network| !network.subnets.is_empty()) {
            if let Locality::Direct(project) = component.locality() {
                claims.insert((project, Claim::Subnets(network.clone())));
            }
        }
    }
    if claims.is_empty() {
        return Ok(());
    }
    let name = context.cluster.name(node);
    let host = context
        .cluster
        .call(node, &GetInventory)
        .await
        .map_err(|error| {
            conflict(format!(
                "cannot check the Docker networks of node {name}: {error}"
            ))
        })?;
    let mut claims = claims.iter();
    let obstacle = claims.find_map(|(project, claim)| claim.obstacle(project, &name, &host));
    obstacle.map_or(Ok(()), |text| Err(conflict(text)))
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
            "image": "app", "min": 1, "max": 1, "project": "shop", "host_number": 2,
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
