//! RPCs about the instances and components on a node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_admin::api::{InstanceView, rfc3339};
use maelstrom_base::id::{ComponentName, InstanceId, ProjectName};
use maelstrom_base::time::millis;
use maelstrom_model::Component;
use maelstrom_model::component::Workload;
use maelstrom_node::ClusterView;
use maelstrom_node::sleep::LastUse;
use maelstrom_node::status::ComponentCounters;
use maelstrom_runtime::delivery::TerminationSignal;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Agent;
use super::deliveries::{JobLocation, JobSearch};
use super::task::Message;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use crate::context::Context;

/// Lists the node's instances of one component, or of all.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListInstances(pub(crate) Option<ComponentName>);

impl Rpc for ListInstances {
    const METHOD: &'static str = "list_instances";
    type Response = Vec<InstanceView>;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        let statuses = agent.statuses(self.0).await.ok_or(RpcError::Stopping)?;
        let context = &agent.context;
        let now = context.clock.mono();
        let node = context.view.status().node_name(context.me.node);

        let instances = statuses.iter().flat_map(|status| {
            let component = &status.component;
            status
                .instances
                .iter()
                .map(move |instance| (component, instance))
        });
        let view =
            |(component, instance): (&ComponentName, &maelstrom_activation::InstanceView)| {
                InstanceView {
                    id: instance.id.to_string(),
                    component: component.to_string(),
                    version: instance.fingerprint.clone(),
                    state: instance.state.into(),
                    unhealthy: instance.unhealthy,
                    node: node.clone(),
                    address: instance.address.map(|address| address.to_string()),
                    handle: (!instance.handle.is_empty()).then(|| instance.handle.clone()),
                    runtime: context.runtime.name().to_owned(),
                    started_at: rfc3339(instance.started_at),
                    in_flight: instance.in_flight,
                    connections: instance.connections,
                    memory: Some(instance.memory).filter(|bytes| *bytes > 0),
                    served: instance.served,
                    last_used_ms_ago: (instance.served > 0)
                        .then(|| millis(now.since(instance.last_used))),
                }
            };
        Ok(instances.map(view).collect())
    }
}

/// Lists the ports on which others can reach an instance.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListOpenPorts(pub(crate) InstanceId);

impl Rpc for ListOpenPorts {
    const METHOD: &'static str = "list_open_ports";
    type Response = Option<BTreeSet<u16>>;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        Ok(open_ports(&context, &self.0).await)
    }
}

/// `None` if the instance's sockets cannot be listed.
pub(super) async fn open_ports(context: &Context, id: &InstanceId) -> Option<BTreeSet<u16>> {
    let sockets = context.runtime.listening(id).await?;
    let reachable = sockets
        .iter()
        .filter(|socket| !socket.ip().to_canonical().is_loopback());
    Some(reachable.map(SocketAddr::port).collect())
}

/// Stops an instance, without waiting for it to exit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StopInstance(pub(crate) InstanceId);

impl Rpc for StopInstance {
    const METHOD: &'static str = "stop_instance";
    type Response = ();
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        let message = Message::Input(self.0.component(), ActivationInput::Terminate(self.0));
        let sent = agent.messages.send(message).await;
        sent.map_err(|_| RpcError::Stopping)
    }
}

/// Finds the job that handles an event, and signals it if `end` is set.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindJob {
    /// The job component to search; `None` searches all jobs.
    pub(crate) component: Option<ComponentName>,
    /// The delivery ID of the event.
    pub(crate) id: String,
    pub(crate) end: Option<TerminationSignal>,
}

impl Rpc for FindJob {
    const METHOD: &'static str = "find_job";
    /// The timeout allows the node to query each of its jobs.
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Response = Option<JobLocation>;
    type State = JobSearch;

    async fn handle(self, jobs: Arc<JobSearch>) -> RpcResult<Self> {
        Ok(jobs.find_here(&self).await)
    }
}

/// Returns the node's request counters of a component.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetCounters(pub(crate) ComponentName);

impl Rpc for GetCounters {
    const METHOD: &'static str = "get_counters";
    type Response = ComponentCounters;
    type State = ClusterView;

    async fn handle(self, view: Arc<ClusterView>) -> RpcResult<Self> {
        Ok(view.status().counters(&self.0, view.me()))
    }
}

/// Asks the node of a project that sleeps. Each request changes the answer, so it is not gossiped.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetLastUse(pub(crate) ProjectName);

impl Rpc for GetLastUse {
    const METHOD: &'static str = "get_last_use";
    type Response = Option<LastUse>;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        let now = agent.context.clock.now();
        let last_use = agent.inspect(move |node| node.last_use(&self.0, now));
        last_use.await.ok_or(RpcError::Stopping)
    }
}

/// Makes the image of a component's definition available on the node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PullImage(pub(crate) ComponentName, pub(crate) Value);

impl Rpc for PullImage {
    const METHOD: &'static str = "pull_image";
    /// A large image on a slow link is not a failure, and a stalled pull has its own timeout.
    const TIMEOUT: Duration = Duration::from_hours(1);
    type Response = ();
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        let context = &agent.context;
        let component = Component::parse_stored(&self.0, &self.1, &[]).map_err(RpcError::remote)?;
        let component = context.catalog.with_login(Arc::new(component));
        let Workload::Image(image) = &component.workload else {
            return Ok(());
        };

        let mut pulled = context.runtime.pull(image).await;
        // Docker passes the kernel's error on only as text.
        if matches!(&pulled, Err(error) if error.reason.contains("no space left on device")) {
            agent.blobs.collect_garbage().await;
            pulled = context.runtime.pull(image).await;
        }
        pulled.map_err(|error| RpcError::Remote(error.reason))
    }
}

/// Returns the `VOLUME` paths of the image that a [`PullImage`] has made available.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListImageVolumes(pub(crate) ComponentName, pub(crate) Value);

impl Rpc for ListImageVolumes {
    const METHOD: &'static str = "list_image_volumes";
    const TIMEOUT: Duration = Duration::from_secs(60);
    type Response = Vec<String>;
    type State = Agent;

    async fn handle(self, agent: Arc<Agent>) -> RpcResult<Self> {
        let component = Component::parse_stored(&self.0, &self.1, &[]).map_err(RpcError::remote)?;
        let Workload::Image(image) = &component.workload else {
            return Ok(Vec::new());
        };
        let paths = agent.context.runtime.declared_volumes(image).await;
        paths.map_err(|error| RpcError::Remote(error.reason))
    }
}
