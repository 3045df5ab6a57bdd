//! What an engine already has, and a new project must fit beside.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ipnet::{IpNet, Ipv4Net};
use maelstrom_base::id::ProjectName;
use maelstrom_model::component::ProjectNetwork;
use serde::{Deserialize, Serialize};

use super::create::LABEL_CLUSTER;
use super::events::{instance_of, is_running};
use super::project_networks::{NetworkOwner, ProjectNetworks, host_routes, list, subnets};
use super::volumes::name_of;
use crate::RuntimeError;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    pub networks: Vec<ExistingNetwork>,
    pub containers: Vec<ForeignContainer>,
    /// The destinations that the host routes, apart from Docker's networks.
    pub routes: Vec<IpNet>,
    /// The TCP addresses on which something listens.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub listeners: BTreeSet<SocketAddr>,
    /// Bytes that volumes may take.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spare_disk: Option<u64>,
    /// See [`crate::Runtime::architecture`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub architecture: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ExistingNetwork {
    pub name: String,
    pub subnets: Vec<IpNet>,
    /// `None` if this cluster did not create the network for a project.
    pub owner: Option<(ProjectName, ProjectNetwork)>,
}

/// A container that is no instance of this cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForeignContainer {
    pub name: String,
    pub compose_project: Option<String>,
    /// Empty unless the container is running.
    pub networks: BTreeSet<String>,
}

impl ProjectNetworks {
    /// # Errors
    /// The engine is unreachable.
    pub async fn inventory(&self) -> Result<Inventory, RuntimeError> {
        let shared = &self.0;
        let mut inventory = Inventory::default();

        let mut routes = host_routes(shared);
        for network in list(shared).await? {
            routes.retain(|route| subnets::<Ipv4Net>(&network).all(|subnet| subnet != *route));
            inventory.networks.push(ExistingNetwork {
                subnets: subnets(&network).collect(),
                owner: NetworkOwner::read(&network, shared).map(|it| (it.project, it.network)),
                name: network.name.unwrap_or_default(),
            });
        }
        inventory.routes = routes.into_iter().map(IpNet::V4).collect();

        let cluster = shared.owner.cluster.to_string();
        for container in shared.client.list_labelled(Vec::new()).await? {
            let label = |key: &str| container.labels.as_ref()?.get(key);
            if label(LABEL_CLUSTER) == Some(&cluster) && instance_of(&container).is_some() {
                continue;
            }

            let attached = if is_running(&container) {
                container.network_settings.as_ref()
            } else {
                None
            };
            let networks = attached.into_iter().flat_map(|it| &it.networks).flatten();
            inventory.containers.push(ForeignContainer {
                name: name_of(&container),
                compose_project: label("com.docker.compose.project").cloned(),
                networks: networks.map(|(name, _)| name.clone()).collect(),
            });
        }
        Ok(inventory)
    }
}
