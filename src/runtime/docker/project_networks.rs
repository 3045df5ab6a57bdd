//! The Docker networks of direct services: one bridge for each project and declared network.
//!
//! Each is a /24 that the node chooses, because Docker's default pools end at about 30 networks,
//! and a fixed address needs an explicit subnet. Networks are found by label and attached by ID,
//! since their names may be taken by Docker Compose or by another node on the engine.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bollard::models::{
    ContainerCreateBody, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, Network,
    NetworkConnectRequest, NetworkCreateRequest, NetworkingConfig,
};
use ipnet::Ipv4Net;
use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_model::Component;

use super::Shared;
use super::client::{CallError, LONG_TIMEOUT, SHORT_TIMEOUT};
use super::create::{LABEL_CLUSTER, LABEL_NODE};
use super::network::{BRIDGE_NAME_OPTION, BRIDGE_PREFIX};
use crate::InstanceSpec;
use crate::mesh_names::{SHARED_NETWORK, host_address};

const LABEL_PROJECT: &str = "maelstrom.project";
const LABEL_NETWORK: &str = "maelstrom.network";

/// Docker's built-in pools from 172.17 to 172.31. Office networks and VPNs rely on its leaving 172.16 alone.
const DEFAULT_POOLS: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(172, 17, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 18, 0, 0), 15),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 20, 0, 0), 14),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13),
];

/// Attempts to create a network. Docker or another node may take the chosen subnet first.
const CREATE_ATTEMPTS: usize = 5;

/// Routes with a shorter prefix stand in for the default route, as those of a VPN do.
const ROUTE_PREFIX_MIN: u8 = 8;

/// What a network is for. Projects never share one, even if their files give it the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkOwner {
    pub node: NodeId,
    pub project: ProjectName,
    /// The network's name under Docker Compose.
    name: String,
    is_internal: bool,
}

impl NetworkOwner {
    /// The networks that a component joins on `node`. Internal ones come last, because ports are
    /// published through the first.
    pub fn all_of(component: &Component, node: NodeId) -> Vec<Self> {
        let owner = |name: &str| {
            Some(Self {
                node,
                project: component.direct_project()?.clone(),
                name: name.to_owned(),
                is_internal: component
                    .internal_networks
                    .iter()
                    .any(|internal| internal == name),
            })
        };
        let mut all: Vec<_> = component
            .project_networks()
            .into_keys()
            .filter_map(owner)
            .collect();
        all.sort_by_key(|network| network.is_internal);
        all
    }

    /// `None` for a network that this cluster did not create.
    fn read(network: &Network, shared: &Shared) -> Option<Self> {
        let labels = network.labels.as_ref()?;
        (*labels.get(LABEL_CLUSTER)? == shared.owner.cluster.to_string()).then_some(())?;
        Some(Self {
            node: labels.get(LABEL_NODE)?.parse().ok()?,
            project: labels.get(LABEL_PROJECT)?.parse().ok()?,
            name: labels.get(LABEL_NETWORK)?.clone(),
            is_internal: network.internal.unwrap_or_default(),
        })
    }
}

/// The project networks of a [`super::DockerRuntime`].
#[derive(Debug, Clone)]
pub struct ProjectNetworks(pub(super) Arc<Shared>);

impl ProjectNetworks {
    /// Sets the range that subnets are taken from, in place of Docker's address pools.
    pub fn set_pool(&self, pool: Ipv4Net) {
        _ = self.0.network.pool.set(pool);
    }

    /// Removes this cluster's networks that are not needed. Returns whether all of those are gone:
    /// a network is kept while a container runs on it, or may be about to.
    pub async fn retain(&self, is_needed: impl Fn(&NetworkOwner) -> bool) -> bool {
        let shared = &self.0;
        let _guard = shared.network.creation_lock.lock().await;
        if Arc::strong_count(&shared.network.starts) > 1 {
            return false;
        }
        let Ok(all) = list(shared).await else {
            return false;
        };
        let mut is_done = true;
        for network in all {
            if NetworkOwner::read(&network, shared).is_some_and(|owner| !is_needed(&owner)) {
                let id = &network.id.unwrap_or_default();
                let call = shared
                    .client
                    .call("remove network", LONG_TIMEOUT, async |docker| {
                        docker.remove_network(id).await
                    });
                is_done &= call.await.is_ok();
            }
        }
        is_done
    }
}

/// An instance's endpoints on its project's networks.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    /// By network ID.
    settings: Vec<(String, EndpointSettings)>,
    /// The first address of each subnet, by network name.
    pub(super) subnets: BTreeMap<String, Ipv4Addr>,
    /// Keeps the networks until the container runs. Docker protects them from then on.
    start: Option<Arc<()>>,
}

impl Endpoints {
    /// Finds or creates an instance's networks, and adds the first to its create request. Runs at
    /// every start, because `docker network prune` removes idle networks.
    pub(super) async fn prepare(
        shared: &Shared,
        spec: &InstanceSpec,
        body: &mut ContainerCreateBody,
    ) -> Result<Self, CallError> {
        let component = &*spec.component;
        let mut endpoints = Self::default();
        let names = component.project_networks();
        for owner in NetworkOwner::all_of(component, shared.owner.node) {
            endpoints.start = Some(Arc::clone(&shared.network.starts));
            let (id, subnet) = ensure(shared, &owner).await?;
            let mut settings = EndpointSettings::default();
            // A temporary container runs next to the instance that has the address and the names.
            if !spec.is_temporary() {
                // Docker's resolver serves these where the daemon cannot redirect queries.
                let aliases = names.get(owner.name.as_str()).into_iter().flatten();
                settings.aliases = Some(aliases.map(ToString::to_string).collect());
                settings.ipam_config =
                    component
                        .fixed_host_number()
                        .map(|number| EndpointIpamConfig {
                            ipv4_address: Some(host_address(subnet, number).to_string()),
                            ..EndpointIpamConfig::default()
                        });
            }
            endpoints.settings.push((id, settings));
            endpoints.subnets.insert(owner.name, subnet);
        }
        if let Some((id, settings)) = endpoints.settings.first().cloned() {
            body.host_config.get_or_insert_default().network_mode = Some(id.clone());
            body.networking_config = Some(NetworkingConfig {
                endpoints_config: Some([(id, settings)].into()),
            });
        }
        Ok(endpoints)
    }

    /// Connects a created container to its other networks. Before Docker 25, a create request can
    /// name only one.
    pub(super) async fn connect(&self, shared: &Shared, container: &str) -> Result<(), CallError> {
        for (id, settings) in self.settings.iter().skip(1) {
            let request = NetworkConnectRequest {
                container: container.to_owned(),
                endpoint_config: Some(settings.clone()),
            };
            let call = shared
                .client
                .call("connect network", LONG_TIMEOUT, async |docker| {
                    docker.connect_network(id, request).await
                });
            call.await?;
        }
        Ok(())
    }
}

async fn list(shared: &Shared) -> Result<Vec<Network>, CallError> {
    let call = shared
        .client
        .call("list networks", SHORT_TIMEOUT, async |docker| {
            docker.list_networks(None).await
        });
    call.await
}

/// Returns a network's ID and the first address of its subnet.
async fn ensure(shared: &Shared, owner: &NetworkOwner) -> Result<(String, Ipv4Addr), CallError> {
    let _guard = shared.network.creation_lock.lock().await;
    let mut attempts = 1..CREATE_ATTEMPTS;
    let (id, subnet, bridge) = loop {
        let all = list(shared).await?;
        let own = all
            .iter()
            .filter(|network| NetworkOwner::read(network, shared).as_ref() == Some(owner))
            .find_map(|network| {
                Some((
                    network.id.clone()?,
                    subnets(network).next()?,
                    bridge(network)?.clone(),
                ))
            });
        match own {
            Some(found) => break found,
            None => match create(shared, owner, &all).await {
                Ok(created) => break created,
                Err(error) if error.status.is_some() && attempts.next().is_some() => {}
                Err(error) => return Err(error),
            },
        }
    };
    if !owner.is_internal {
        shared.network.filter(&bridge).await?;
    }
    Ok((id, subnet.network()))
}

fn subnets(network: &Network) -> impl Iterator<Item = Ipv4Net> {
    let configs = network.ipam.iter().flat_map(|ipam| &ipam.config).flatten();
    configs.filter_map(|config| config.subnet.as_ref()?.parse().ok())
}

fn bridge(network: &Network) -> Option<&String> {
    network.options.as_ref()?.get(BRIDGE_NAME_OPTION)
}

/// The destinations of the host's main routing table. Docker does not check an explicit subnet
/// against them, and a bridge would make such a network unreachable.
fn host_routes() -> Vec<Ipv4Net> {
    let routes = procfs::net::route().unwrap_or_default().into_iter();
    let routes =
        routes.filter_map(|route| Ipv4Net::with_netmask(route.destination, route.mask).ok());
    routes
        .filter(|route| route.prefix_len() >= ROUTE_PREFIX_MIN)
        .collect()
}

/// The ranges that subnets are taken from. Docker's can change with each restart of the engine.
async fn pools(shared: &Shared) -> Result<Vec<Ipv4Net>, CallError> {
    if let Some(pool) = shared.network.pool.get() {
        return Ok(vec![*pool]);
    }
    let call = (shared.client).call("info", LONG_TIMEOUT, async |docker| docker.info().await);
    let configured = call.await?.default_address_pools.into_iter().flatten();
    let configured: Vec<_> = configured
        .filter_map(|pool| pool.base?.parse().ok())
        .collect();
    Ok(if configured.is_empty() {
        DEFAULT_POOLS.into()
    } else {
        configured
    })
}

/// An interface name has 15 bytes, which leaves three hex digits for the subnet.
fn bridge_suffix(subnet: Ipv4Net) -> String {
    format!("{:03x}", (subnet.network().to_bits() >> 8) % 0x1000)
}

/// The first /24 of `pools` that overlaps nothing in `taken`, and whose bridge is not among `bridges`.
fn free_subnet(pools: &[Ipv4Net], taken: &[Ipv4Net], bridges: &[&String]) -> Option<Ipv4Net> {
    let mut subnets = pools
        .iter()
        .filter_map(|pool| pool.subnets(24).ok())
        .flatten();
    subnets.find(|subnet| {
        let overlaps = |other: &Ipv4Net| other.contains(subnet) || subnet.contains(other);
        !taken.iter().any(overlaps)
            && !bridges.contains(&&format!("{BRIDGE_PREFIX}{}", bridge_suffix(*subnet)))
    })
}

/// Creates a network beside the `existing` ones. Returns its ID, subnet and bridge.
async fn create(
    shared: &Shared,
    owner: &NetworkOwner,
    existing: &[Network],
) -> Result<(String, Ipv4Net, String), CallError> {
    let pools = pools(shared).await?;
    let mut taken: Vec<_> = existing.iter().flat_map(subnets).collect();
    if shared.client.is_local() {
        taken.extend(host_routes());
    }
    let bridges: Vec<_> = existing.iter().filter_map(bridge).collect();
    let subnet = free_subnet(&pools, &taken, &bridges).ok_or_else(|| {
        CallError::other(format!(
            "cannot create network {}: every /24 of {pools:?} is in use or routed elsewhere; set `subnet_pool` in the node's configuration to a free private range",
            owner.name
        ))
    })?;
    let suffix = bridge_suffix(subnet);
    let bridge = format!("{BRIDGE_PREFIX}{suffix}");
    // Labels for a project's own proxy refer to a network by name.
    let is_free = !owner.name.starts_with(SHARED_NETWORK)
        && existing
            .iter()
            .all(|network| network.name.as_ref() != Some(&owner.name));
    let labels = [
        (LABEL_CLUSTER, shared.owner.cluster.to_string()),
        (LABEL_NODE, owner.node.to_string()),
        (LABEL_PROJECT, owner.project.to_string()),
        (LABEL_NETWORK, owner.name.clone()),
    ];
    let address = |number| host_address(subnet.network(), number);
    let request = NetworkCreateRequest {
        name: if is_free {
            owner.name.clone()
        } else {
            format!("{}-{suffix}", owner.name)
        },
        driver: Some("bridge".to_owned()),
        internal: Some(owner.is_internal),
        ipam: Some(Ipam {
            config: Some(vec![IpamConfig {
                subnet: Some(subnet.to_string()),
                gateway: Some(address(1).to_string()),
                // Otherwise a new container could get the fixed address of a stopped service.
                ip_range: Some(format!("{}/25", address(128))),
                auxiliary_addresses: None,
            }]),
            ..Ipam::default()
        }),
        options: Some([(BRIDGE_NAME_OPTION.to_owned(), bridge.clone())].into()),
        labels: Some(labels.map(|(key, value)| (key.to_owned(), value)).into()),
        ..NetworkCreateRequest::default()
    };
    let call = shared
        .client
        .call("create network", LONG_TIMEOUT, async |docker| {
            docker.create_network(request).await
        });
    Ok((call.await?.id, subnet, bridge))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_free(pool: &str, taken: &[&str]) -> Option<String> {
        let parse = |text: &str| text.parse::<Ipv4Net>().expect("a subnet");
        let taken: Vec<_> = taken.iter().copied().map(parse).collect();
        free_subnet(&[parse(pool)], &taken, &[]).map(|subnet| subnet.to_string())
    }

    #[test]
    fn a_subnet_avoids_wider_and_narrower_routes() {
        let taken = ["172.16.0.0/23", "172.16.2.7/32", "10.0.0.0/8"];
        assert_eq!(
            first_free("172.16.0.0/12", &taken).as_deref(),
            Some("172.16.3.0/24")
        );
        assert_eq!(first_free("10.9.0.0/16", &taken), None);
    }

    #[test]
    fn later_pools_follow_and_no_two_subnets_share_a_bridge() {
        let pools =
            ["10.1.0.0/25", "10.2.0.0/24", "10.18.0.0/16"].map(|it| it.parse().expect("a pool"));
        let first = free_subnet(&pools, &[], &[]).expect("a subnet");
        assert_eq!(first, pools[1]);
        let bridge = format!("{BRIDGE_PREFIX}{}", bridge_suffix(first));
        let second = free_subnet(&pools, &[first], &[&bridge]).expect("a subnet");
        assert_eq!(second.to_string(), "10.18.1.0/24");
    }
}
