//! The RPCs with which a node describes itself and announces a restart.

use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Monitor, load};
use crate::admin::api::{NodeState, NodeView};
use crate::base::clock::Clock;
use crate::daemon::agent::Services;
use crate::daemon::agent::memory::memory;
use crate::daemon::agent::task::{ComponentStatus, Message};
use crate::daemon::cluster::restarts::AnnouncedRestarts;
use crate::daemon::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::daemon::config::Config;
use crate::gossip::Peer;
use crate::model::node_mode::NodeMode;

/// Tells a peer whether a successor will replace the calling process after it leaves.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AnnounceRestart {
    pub(crate) peer: Peer,
    pub(crate) is_restarting: bool,
}

impl Rpc for AnnounceRestart {
    const METHOD: &'static str = "announce_restart";
    type Response = ();
    type State = AnnouncedRestarts;

    async fn handle(self, restarts: Arc<AnnouncedRestarts>) -> RpcResult<Self> {
        if self.is_restarting {
            restarts.lock().insert(self.peer.node, self.peer.start);
        } else {
            restarts.lock().remove(&self.peer.node);
        }
        Ok(())
    }
}

/// Handler state for the RPCs that describe and diagnose this node.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(super) services: Arc<Services>,
    pub(super) monitor: Arc<Monitor>,
    pub(super) config: Config,
    /// The address of the HTTP listener.
    address: String,
    /// The externally reachable address of the admin API.
    api: Option<String>,
}

impl LocalNode {
    pub(crate) fn new(
        config: &Config,
        services: &Arc<Services>,
        monitor: &Arc<Monitor>,
        http: SocketAddr,
    ) -> Self {
        let mut api = config.api.filter(|api| !api.ip().is_loopback());
        if let Some(api) = api.as_mut().filter(|api| api.ip().is_unspecified()) {
            api.set_ip(services.me.address.ip());
        }
        Self {
            services: Arc::clone(services),
            monitor: Arc::clone(monitor),
            config: config.clone(),
            address: http.to_string(),
            api: api.map(|api| api.to_string()),
        }
    }
}

/// Returns the node's view of itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DescribeNode;

impl Rpc for DescribeNode {
    const METHOD: &'static str = "describe_node";
    type Response = NodeView;
    type State = LocalNode;

    async fn handle(self, node: Arc<LocalNode>) -> RpcResult<Self> {
        let services = &node.services;
        let (reply, response) = oneshot::channel();
        services
            .messages
            .send(Message::Total { reply })
            .await
            .map_err(|_| RpcError::Stopping)?;
        let totals = response.await.map_err(|_| RpcError::Stopping)?;
        let components = services.catalog.read().names().len();
        let age_ms = Clock::wall().0.saturating_sub(node.monitor.started.0);
        let (bound, leaving) = drain_progress(services).await?;
        let uploads = match leaving {
            Some(_) => Some(
                services
                    .blobs
                    .count_leaving()
                    .await
                    .map_err(RpcError::remote)?,
            ),
            None => None,
        };
        let info = services.view.status().nodes.get(&services.me.node).cloned();
        Ok(NodeView {
            id: services.me.node.to_string(),
            name: services.cluster.name(services.me.node),
            address: node.address.clone(),
            state: NodeState::Alive,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            age_ms,
            runtime: services.runtime.name().to_owned(),
            processor: services.runtime.architecture().to_owned(),
            instances: u32::try_from(totals.instances).unwrap_or(u32::MAX),
            components: u32::try_from(components).unwrap_or(u32::MAX),
            load: load(),
            memory: memory(totals.reserved),
            disk: node.monitor.disks().data,
            docker_disk: node.monitor.disks().docker,
            peer: services.me.address.to_string(),
            own: true,
            since_ms: age_ms,
            rtt_ms: None,
            registry_lag_ms: None,
            clock_offset_ms: None,
            answered: true,
            mode: services.catalog.node_mode(services.me.node),
            bound,
            leaving,
            uploads,
            proposed_moves: Vec::new(),
            disk_pressure: info.as_ref().is_some_and(|info| {
                info.has_disk_pressure(services.catalog.node_mode(services.me.node))
            }),
            runtime_lost: info.as_ref().is_some_and(|info| info.is_runtime_lost),
            labels: info.map(|info| info.labels).unwrap_or_default(),
            api: node.api.clone(),
            secret: Some(services.catalog.cluster_key.keyring.borrow().newest().id()),
            controller_errors: services.controller_errors.lock().clone(),
        })
    }
}

/// If this node is draining, returns the components that stay on it and the number of instances
/// that have yet to leave.
async fn drain_progress(services: &Services) -> Result<(Vec<String>, Option<u32>), RpcError> {
    let is_drained = {
        let status = services.view.status();
        let info = status.nodes.get(&services.me.node);
        info.is_some_and(|info| info.mode == NodeMode::Draining)
    };
    if !is_drained {
        return Ok(Default::default());
    }
    // The statuses reflect the drain, because the node task replans for the new mode before it
    // responds to this query.
    let statuses = ComponentStatus::query(&services.messages, None).await;
    let statuses = statuses.ok_or(RpcError::Stopping)?;
    let (definitions, placement) = (services.catalog.read(), services.view.placement());
    let (kept, others): (Vec<_>, Vec<_>) = statuses.iter().partition(|status| {
        // A direct service is placed here until its project's node has been changed.
        let mut entry = definitions.component(&status.component).into_iter();
        status.is_kept
            && !entry.any(|one| {
                definitions.leaves_with_project(&one.value, services.me.node, &placement)
            })
    });
    let leaving: usize = others.iter().map(|status| status.instances.len()).sum();
    let kept = kept.into_iter().map(|status| status.component.to_string());
    Ok((kept.collect(), u32::try_from(leaving).ok()))
}
