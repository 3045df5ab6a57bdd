//! The Docker networks of direct services: one bridge for each project and declared network.
//!
//! Unless the file names a subnet, the node chooses a /24, because Docker's default pools end at about
//! 30 networks, and a fixed address needs an explicit subnet. Networks are found by label and attached
//! by ID, since their names may be taken by Docker Compose or by another node on the engine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::sync::Arc;

use bollard::models::{
    ContainerCreateBody, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, Network,
    NetworkConnectRequest, NetworkCreateRequest, NetworkingConfig,
};
use ipnet::{IpNet, Ipv4Net};
use maelstrom_base::id::{NodeId, ProjectName};
use maelstrom_model::component::{BRIDGE_NAME_OPTION, Locality, ProjectNetwork};

use super::Shared;
use super::client::{CallError, LONG_TIMEOUT, SHORT_TIMEOUT};
use super::create::{LABEL_CLUSTER, LABEL_NODE};
use super::network::{BRIDGE_PREFIX, default_options};
use crate::InstanceSpec;
use crate::mesh_names::SHARED_NETWORK;

const LABEL_PROJECT: &str = "maelstrom.project";
/// The [`ProjectNetwork`] in JSON.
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
    pub network: ProjectNetwork,
}

impl NetworkOwner {
    /// `None` for a network that this cluster did not create.
    pub(super) fn read(network: &Network, shared: &Shared) -> Option<Self> {
        let labels = network.labels.as_ref()?;
        if *labels.get(LABEL_CLUSTER)? != shared.owner.cluster.to_string() {
            return None;
        }

        Some(Self {
            node: labels.get(LABEL_NODE)?.parse().ok()?,
            project: labels.get(LABEL_PROJECT)?.parse().ok()?,
            network: serde_json::from_str(labels.get(LABEL_NETWORK)?).ok()?,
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
        remove_all(shared, |owner| !is_needed(owner)).await.is_ok()
    }
}

/// Tries to remove each of this cluster's networks that is obsolete, and returns the first error.
async fn remove_all(
    shared: &Shared,
    is_obsolete: impl Fn(&NetworkOwner) -> bool,
) -> Result<(), CallError> {
    let mut result = Ok(());
    for network in list(shared).await? {
        if NetworkOwner::read(&network, shared).is_some_and(|owner| is_obsolete(&owner)) {
            let id = &network.id.unwrap_or_default();
            let call = shared
                .client
                .call("remove network", LONG_TIMEOUT, async |docker| {
                    docker.remove_network(id).await
                });
            let removed = call.await;
            if removed.is_ok() {
                tracing::info!(
                    network.name,
                    "removed a network that its project no longer needs"
                );
            }
            result = result.and(removed);
        }
    }
    result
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
        let Locality::Direct(project) = component.locality() else {
            return Ok(endpoints);
        };

        for endpoint in component.endpoints() {
            let owner = NetworkOwner {
                node: shared.owner.node,
                project: project.clone(),
                network: endpoint.network.clone(),
            };
            endpoints.start = Some(Arc::clone(&shared.network.starts));
            let (id, subnet) = ensure(shared, &owner).await?;

            let mut settings = EndpointSettings::default();
            // A temporary container runs next to the instance that has the address and the names.
            if !spec.is_temporary() {
                // Docker's resolver serves these where the daemon cannot redirect queries.
                let aliases = names.get(&*owner.network.name).into_iter().flatten();
                settings.aliases = Some(aliases.map(ToString::to_string).collect());
                settings.ipam_config =
                    component
                        .fixed_host_number()
                        .map(|number| EndpointIpamConfig {
                            ipv4_address: Some(
                                (subnet | endpoint.fixed_address(number)).to_string(),
                            ),
                            ipv6_address: endpoint.ipv6_address.map(|it| it.to_string()),
                            ..EndpointIpamConfig::default()
                        });
            }

            endpoints.settings.push((id, settings));
            endpoints.subnets.insert(owner.network.name, subnet);
        }

        if let Some((id, settings)) = endpoints.settings.first().cloned() {
            body.host_config.get_or_insert_default().network_mode = Some(id.clone());
            body.networking_config = Some(NetworkingConfig {
                endpoints_config: Some([(id, settings)].into()),
            });
        }
        Ok(endpoints)
    }

    pub(super) fn network_ids(&self) -> impl Iterator<Item = &str> {
        self.settings.iter().map(|(id, _)| id.as_str())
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

pub(super) async fn list(shared: &Shared) -> Result<Vec<Network>, CallError> {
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
    let mut attempts = 0..CREATE_ATTEMPTS;
    let mut failure = CallError::other(format!("network {} was removed", owner.network.name));
    loop {
        for network in list(shared).await? {
            if NetworkOwner::read(&network, shared).as_ref() == Some(owner)
                && let Some(subnet) = subnets::<Ipv4Net>(&network).next()
                && let Some(bridge) = bridge(&network)
            {
                if !owner.network.internal {
                    let has_ipv6 = network.enable_ipv6 == Some(true);
                    shared.network.filter(bridge, has_ipv6).await?;
                }
                return Ok((network.id.clone().unwrap_or_default(), subnet.network()));
            }
        }

        if attempts.next().is_none() {
            return Err(failure);
        }
        match create(shared, owner).await {
            Ok(()) => {}
            Err(error) if error.status.is_some() => failure = error,
            Err(error) => return Err(error),
        }
    }
}

/// The subnets of a network that are of the type `N`.
pub(super) fn subnets<N: FromStr>(network: &Network) -> impl Iterator<Item = N> {
    let configs = network.ipam.iter().flat_map(|ipam| &ipam.config).flatten();
    configs.filter_map(|config| config.subnet.as_ref()?.parse().ok())
}

fn bridge(network: &Network) -> Option<&String> {
    network.options.as_ref()?.get(BRIDGE_NAME_OPTION)
}

/// The destinations of the host's main routing table. Docker does not check an explicit subnet
/// against them, and a bridge would make such a network unreachable.
pub(super) fn host_routes(shared: &Shared) -> Vec<Ipv4Net> {
    if !shared.client.is_local() {
        return Vec::new();
    }
    let routes = procfs::net::route()
        .unwrap_or_default()
        .into_iter()
        .filter_map(|route| Ipv4Net::with_netmask(route.destination, route.mask).ok());
    routes
        .filter(|route| route.prefix_len() >= ROUTE_PREFIX_MIN)
        .collect()
}

/// The ranges that subnets are taken from. Docker's can change with each restart of the engine.
async fn pools(shared: &Shared) -> Result<Vec<Ipv4Net>, CallError> {
    if let Some(pool) = shared.network.pool.get() {
        return Ok(vec![*pool]);
    }

    let call = shared
        .client
        .call("info", LONG_TIMEOUT, async |docker| docker.info().await);
    let configured: Vec<_> = call
        .await?
        .default_address_pools
        .into_iter()
        .flatten()
        .filter_map(|pool| pool.base?.parse().ok())
        .collect();
    Ok(if configured.is_empty() {
        DEFAULT_POOLS.into()
    } else {
        configured
    })
}

/// The first /24 of `pools` that overlaps nothing in `taken`.
fn free_subnet(pools: &[Ipv4Net], taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let mut subnets = pools
        .iter()
        .filter_map(|pool| pool.subnets(24).ok())
        .flatten();
    subnets.find(|subnet| {
        let overlaps = |other: &Ipv4Net| other.contains(subnet) || subnet.contains(other);
        !taken.iter().any(overlaps)
    })
}

/// The end of an unused bridge name. An interface name has 15 bytes, which leaves three hex digits.
/// They start from the subnet, so that engines which share a host choose different ones.
fn free_suffix(subnet: Ipv4Net, bridges: &[&String]) -> Option<String> {
    let numbers = (subnet.network().to_bits() >> 8..).take(0x1000);
    let mut suffixes = numbers.map(|number| format!("{:03x}", number % 0x1000));
    suffixes.find(|suffix| !bridges.contains(&&format!("{BRIDGE_PREFIX}{suffix}")))
}

/// Chooses the subnet of the network `name`, beside the `existing` ones.
async fn choose_subnet(
    shared: &Shared,
    name: &str,
    existing: &[Network],
) -> Result<Ipv4Net, CallError> {
    let pools = pools(shared).await?;
    let mut taken: Vec<_> = existing.iter().flat_map(subnets).collect();
    taken.extend(host_routes(shared));
    free_subnet(&pools, &taken).ok_or_else(|| {
        CallError::other(format!(
            "cannot create network {name}: every /24 of {pools:?} is in use or routed elsewhere; set `subnet_pool` in the node's configuration to a free private range"
        ))
    })
}

fn ipam_config(subnet: IpNet, gateway: Option<IpAddr>) -> IpamConfig {
    // Otherwise a new container could get the fixed address of a stopped service.
    let upper_half = IpNet::new(subnet.broadcast(), subnet.prefix_len() + 1).ok();
    let first = subnet.hosts().find(|address| *address != subnet.network());
    IpamConfig {
        subnet: Some(subnet.to_string()),
        gateway: gateway.or(first).map(|address| address.to_string()),
        // Before version 27, Docker cannot handle a range in a large IPv6 subnet.
        ip_range: upper_half
            .filter(|half| half.addr().is_ipv4())
            .map(|half| half.trunc().to_string()),
        auxiliary_addresses: None,
    }
}

async fn create(shared: &Shared, owner: &NetworkOwner) -> Result<(), CallError> {
    let declared = &owner.network;
    let is_replaced = |old: &NetworkOwner| {
        (old.node, &old.project) == (owner.node, &owner.project) && old.network.excludes(declared)
    };
    // The release has stopped their services. If another container keeps one, that matters only
    // if the subnets overlap.
    _ = remove_all(shared, is_replaced).await;

    // The plan checks this too, but a project can fail over to another node.
    let mut routes = host_routes(shared).into_iter().map(IpNet::V4);
    if let Some(route) = routes.find(|route| declared.overlaps(route)) {
        return Err(CallError::other(format!(
            "cannot create network {}: its subnet overlaps {route}, which this node already uses; choose another subnet",
            declared.name
        )));
    }

    let existing = list(shared).await?;
    let given = declared.subnets.iter();
    let mut config: Vec<_> = given.map(|it| ipam_config(it.subnet, it.gateway)).collect();
    let subnet = if let Some(subnet) = declared.ipv4_subnet() {
        subnet
    } else {
        let subnet = choose_subnet(shared, &declared.name, &existing).await?;
        config.push(ipam_config(subnet.into(), None));
        subnet
    };

    let bridges: Vec<_> = existing.iter().filter_map(bridge).collect();
    let suffix = free_suffix(subnet, &bridges)
        .ok_or_else(|| CallError::other("this node has too many networks".to_owned()))?;
    let mut options = default_options(&shared.client).await;
    options.extend(declared.options.clone());
    options.insert(
        BRIDGE_NAME_OPTION.into(),
        format!("{BRIDGE_PREFIX}{suffix}"),
    );

    // Labels for a project's own proxy refer to a network by name.
    let is_free = !declared.name.starts_with(SHARED_NETWORK)
        && existing
            .iter()
            .all(|network| network.name.as_ref() != Some(&declared.name));
    let labels = [
        (LABEL_CLUSTER, shared.owner.cluster.to_string()),
        (LABEL_NODE, owner.node.to_string()),
        (LABEL_PROJECT, owner.project.to_string()),
        (LABEL_NETWORK, serde_json::json!(declared).to_string()),
    ];
    let request = NetworkCreateRequest {
        name: if is_free {
            declared.name.clone()
        } else {
            format!("{}-{suffix}", declared.name)
        },
        driver: Some("bridge".to_owned()),
        internal: Some(declared.internal),
        enable_ipv6: declared.enable_ipv6.then_some(true),
        ipam: Some(Ipam {
            config: Some(config),
            ..Ipam::default()
        }),
        options: Some(options.into_iter().collect()),
        labels: Some(labels.map(|(key, value)| (key.to_owned(), value)).into()),
        ..NetworkCreateRequest::default()
    };

    let call = shared
        .client
        .call("create network", LONG_TIMEOUT, async |docker| {
            docker.create_network(request).await
        });
    call.await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_free(pool: &str, taken: &[&str]) -> Option<String> {
        let parse = |text: &str| text.parse::<Ipv4Net>().expect("a subnet");
        let taken: Vec<_> = taken.iter().copied().map(parse).collect();
        free_subnet(&[parse(pool)], &taken).map(|subnet| subnet.to_string())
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
        let first = free_subnet(&pools, &[]).expect("a subnet");
        assert_eq!(first, pools[1]);
        assert_eq!(free_subnet(&pools, &[first]), "10.18.0.0/24".parse().ok());
        let bridges = ["200", "202"].map(|suffix| format!("{BRIDGE_PREFIX}{suffix}"));
        assert_eq!(
            free_suffix(pools[2], &bridges.each_ref()).as_deref(),
            Some("201")
        );
    }
}
