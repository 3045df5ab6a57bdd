//! The instances of all nodes.

use std::collections::BTreeSet;

use axum::extract::State;

use super::{Answer, ApiContext, Context, millis, stopping};
use crate::activation::{self, Fact};
use crate::admin::api::{ApiError, Code, ComponentQuery, InstanceView, List, rfc3339};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::daemon::agent::task::{Message, Status};
use crate::daemon::rpc::request::PeerRequest;

/// Lists the instances of one component, or of all.
#[utoipa::path(
    get,
    path = "/v1/instances",
    params(ComponentQuery),
    responses((status = 200, body = List<InstanceView>))
)]
pub(super) async fn list_instances(
    State(context): Context,
    Query(ComponentQuery { component }): Query<ComponentQuery>,
) -> Answer<List<InstanceView>> {
    if let Some(name) = &component
        && context.catalog.read().component(name).is_none()
    {
        return Err(context.unknown_component(name));
    }
    let mut views = context.all_instances(component).await?;
    views.sort_by(|a, b| (&a.component, &a.node, &a.id).cmp(&(&b.component, &b.node, &b.id)));
    Ok(context.list(views))
}

/// Ends an instance. If it is a job, its event is not tried again.
#[utoipa::path(
    post,
    path = "/v1/instances/{name}/stop",
    responses((status = 200, body = InstanceView))
)]
pub(super) async fn stop_instance(
    State(context): Context,
    Name(instance): Name<InstanceId>,
    _: Query<()>,
) -> Answer<InstanceView> {
    let instances = context.all_instances(None).await?;
    let found = instances.iter().find(|one| one.id == instance.as_str());
    let found = found.cloned().ok_or_else(|| {
        let known = instances.iter().map(|one| one.id.as_str());
        ApiError::not_found("instance", instance.as_str(), known)
    })?;
    let host = context.view.status().host_of(&instance);
    match host.filter(|host| *host != context.node) {
        None => context.end_instance(instance).await?,
        Some(node) => {
            let request = PeerRequest::EndInstance(instance);
            if !context.is_granted(node, &request).await {
                let message = format!("node {} did not answer", found.node);
                let error = ApiError::new(Code::Unavailable, message);
                return Err(error.hint("`maelctl node ls` shows its state and version"));
            }
        }
    }
    Ok(Json(found))
}

impl ApiContext {
    /// Ends an instance of this node.
    pub(super) async fn end_instance(&self, instance: InstanceId) -> Result<(), ApiError> {
        let message = Message::Fact(instance.component(), Fact::End(instance));
        self.messages.send(message).await.map_err(|_| stopping())
    }

    pub(super) async fn all_instances(
        &self,
        component: Option<ComponentName>,
    ) -> Result<Vec<InstanceView>, ApiError> {
        let remote = self.remote_instances(component.clone());
        let (statuses, remote) = tokio::join!(self.statuses(component), remote);
        let mut views = self.instance_views(&statuses?);
        views.extend(remote);
        Ok(views)
    }

    /// How many WebSockets and event streams the instances of a component have open.
    pub(super) async fn connections(&self, component: &ComponentName) -> Result<u32, ApiError> {
        let instances = self.all_instances(Some(component.clone())).await?;
        let connections = instances.iter().map(|instance| instance.connections);
        Ok(connections.fold(0, u32::saturating_add))
    }

    pub(super) fn instance_views(&self, statuses: &[Status]) -> Vec<InstanceView> {
        let now = self.clock.mono();
        let node = self.view.status().node_name(self.node);
        let instances = statuses.iter().flat_map(|status| {
            let component = &status.component;
            status.instances.iter().map(move |shown| (component, shown))
        });
        let view = |(component, shown): (&ComponentName, &activation::InstanceView)| InstanceView {
            id: shown.id.to_string(),
            component: component.to_string(),
            version: shown.fingerprint.clone(),
            state: shown.state,
            node: node.clone(),
            address: shown.address.map(|address| address.to_string()),
            handle: (!shown.handle.is_empty()).then(|| shown.handle.clone()),
            runtime: self.runtime.name().to_owned(),
            started_at: rfc3339(shown.started_at),
            in_flight: shown.in_flight,
            connections: shown.connections,
            memory: Some(shown.memory).filter(|bytes| *bytes > 0),
            served: shown.served,
            last_used_ms_ago: (shown.served > 0).then(|| millis(now.since(shown.last_used))),
        };
        instances.map(view).collect()
    }

    /// Asks the nodes that have instances for them. A node that does not answer is left out.
    async fn remote_instances(&self, component: Option<ComponentName>) -> Vec<InstanceView> {
        let nodes: BTreeSet<NodeId> = {
            let status = self.view.status();
            let is_wanted = |name: &ComponentName| component.as_ref().is_none_or(|one| one == name);
            let loads = status.loads.iter().filter(|(name, _)| is_wanted(name));
            loads.flat_map(|(_, loads)| loads.keys().copied()).collect()
        };
        self.ask_nodes(&nodes, &PeerRequest::Instances(component))
            .await
    }
}
