//! The RPC with which a node describes itself.

use std::net::SocketAddr;
use std::sync::Arc;

use maelstrom_admin::api::{NodeState, NodeView};
use maelstrom_io::clock::Clock;
use serde::{Deserialize, Serialize};

use super::{Monitor, load};
use crate::agent::Agent;
use crate::agent::memory::memory;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::config::Config;
use crate::context::controller::ControllerErrors;
use crate::volumes::snapshots::evacuation;

/// Handler state for the RPCs that describe and diagnose this node.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(super) monitor: Arc<Monitor>,
    pub(super) config: Config,
    controller_errors: Arc<ControllerErrors>,
    /// The address of the HTTP listener.
    address: String,
    /// The externally reachable address of the admin API.
    api: Option<String>,
}

impl LocalNode {
    pub(crate) fn new(
        config: &Config,
        monitor: &Arc<Monitor>,
        controller_errors: &Arc<ControllerErrors>,
        http: SocketAddr,
    ) -> Self {
        let mut api = config.api.filter(|api| !api.ip().is_loopback());
        if let Some(api) = api.as_mut().filter(|api| api.ip().is_unspecified()) {
            api.set_ip(monitor.context.me.address.ip());
        }
        Self {
            monitor: Arc::clone(monitor),
            config: config.clone(),
            controller_errors: Arc::clone(controller_errors),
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
        let Monitor { context, agent, .. } = &*node.monitor;
        let totals = agent
            .inspect(|node| node.instances().totals())
            .await
            .ok_or(RpcError::Stopping)?;
        let components = context.catalog.read().names().len();
        let age_ms = Clock::wall().0.saturating_sub(node.monitor.started.0);
        let (bound, leaving) = drain_progress(agent).await?;
        let uploads = match leaving {
            Some(_) => Some(
                agent
                    .blobs
                    .count_leaving()
                    .await
                    .map_err(RpcError::remote)?,
            ),
            None => None,
        };

        let me = context.me.node;
        let mode = context.catalog.node_mode(me);
        let disks = node.monitor.disks();
        let info = context.view.status().nodes.get(&me).cloned();

        Ok(NodeView {
            id: me.to_string(),
            name: context.cluster.name(me),
            address: node.address.clone(),
            state: NodeState::Alive.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            age_ms,
            runtime: context.runtime.name().to_owned(),
            processor: context.runtime.architecture().to_owned(),
            instances: u32::try_from(totals.instances).unwrap_or(u32::MAX),
            components: u32::try_from(components).unwrap_or(u32::MAX),
            load: load(),
            memory: memory(totals.reserved),
            disk: disks.data,
            docker_disk: disks.docker,
            peer: context.me.address.to_string(),
            own: true,
            since_ms: age_ms,
            answered: true,
            mode: mode.into(),
            bound,
            leaving,
            uploads,
            snapshots: leaving.map(|_| evacuation::count_leaving(context)),
            disk_pressure: info
                .as_ref()
                .is_some_and(|info| info.has_disk_pressure(mode)),
            runtime_lost: info.as_ref().is_some_and(|info| info.is_runtime_lost),
            labels: info.map(|info| info.labels).unwrap_or_default(),
            api: node.api.clone(),
            secret: Some(context.catalog.cluster_key.keyring.borrow().newest().id()),
            controller_errors: node.controller_errors.lock().clone(),
            ..NodeView::default()
        })
    }
}

/// If this node is draining, returns the components that stay on it and the number of instances
/// that have yet to leave.
async fn drain_progress(agent: &Agent) -> Result<(Vec<String>, Option<u32>), RpcError> {
    let context = &agent.context;
    if !agent.admission.is_drained() {
        return Ok(Default::default());
    }

    // The statuses reflect the drain, because the node task replans for the new mode before it
    // responds to this query.
    let statuses = agent.statuses(None).await.ok_or(RpcError::Stopping)?;
    let definitions = context.catalog.read();
    let placement = context.view.placement();
    let (kept, others): (Vec<_>, Vec<_>) = statuses.iter().partition(|status| {
        // A direct service is placed here until its project's node has been changed.
        let mut entries = definitions.component(&status.component).into_iter();
        status.is_kept
            && !entries.any(|entry| {
                definitions.leaves_with_project(&entry.value, context.me.node, &placement)
            })
    });

    let leaving: usize = others.iter().map(|status| status.instances.len()).sum();
    let kept = kept.into_iter().map(|status| status.component.to_string());
    Ok((kept.collect(), u32::try_from(leaving).ok()))
}
