//! Protocol-independent admission control for the data plane. A permit comes directly from a live
//! instance, or from the node state machine, which queues the event and starts instances.
//!
//! The daemon implements [`Admission`]; tests implement it with a fixed instance.

use std::fmt;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Method};
pub use maelstrom_activation::Purpose;
pub use maelstrom_activation::endpoints::Use;
use maelstrom_activation::endpoints::{Endpoint, EndpointSet};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_model::Component;
use maelstrom_model::failure::Failure;
pub use maelstrom_placement::forwarding::Destination;
pub use maelstrom_placement::routes::OutstandingRequest;
use maelstrom_router::RouteTarget;
use tokio::sync::SemaphorePermit;

use crate::components::LiveComponent;

/// An event's request for a permit.
#[derive(Debug, Clone)]
pub struct PermitRequest {
    /// The component's live instances.
    pub endpoints: Arc<EndpointSet>,
    pub component: Arc<Component>,
    /// Deadline for the event's response.
    pub deadline: Mono,
    /// Bytes that the event holds in memory while it waits; the queue limits their sum.
    pub bytes: u64,
    /// The event has used up its forwarding attempts.
    pub must_not_forward: bool,
    /// No node had memory for another instance, so the event waits for memory on this node.
    pub waits_for_memory: bool,
    /// See [`maelstrom_placement::dispatch::DispatchState::is_last_resort`].
    pub is_last_resort: bool,
    /// The event comes from a schedule, a queue or an invocation, and not from a client.
    pub is_internal: bool,
    /// The client's sticky instance on this node.
    pub instance: Option<InstanceId>,
    /// The sticky client's address, if known. For IPv6, its /64 prefix.
    pub client: Option<IpAddr>,
    pub purpose: Purpose,
}

impl PermitRequest {
    /// The request of a task on this node, which waits here until `deadline`.
    pub fn internal(
        (component, endpoints): LiveComponent,
        deadline: Mono,
        purpose: Purpose,
    ) -> Self {
        Self {
            endpoints,
            component,
            deadline,
            bytes: 0,
            must_not_forward: true,
            waits_for_memory: false,
            is_last_resort: true,
            is_internal: true,
            instance: None,
            client: None,
            purpose,
        }
    }
}

/// The instance that issued the permit, or `None` if the event should be forwarded to a peer. After
/// `None`, the caller must call [`Admission::forward_ended`].
pub type WaitResult = Result<Option<Arc<Endpoint>>, Failure>;

/// A request that was slow or has failed.
#[derive(Debug)]
pub struct NotableRequest<'a> {
    pub route: &'a RouteTarget,
    pub method: &'a Method,
    /// Without the query.
    pub path: &'a str,
    pub status: u16,
    /// The time until the response began.
    pub took: Duration,
    pub is_error: bool,
    /// The instance that responded.
    pub instance: Option<&'a InstanceId>,
    /// The error code, if none did.
    pub error: Option<&'static str>,
}

/// The data plane's interface to the node state machine.
pub trait Admission: fmt::Debug + Send + Sync + 'static {
    /// Returns the current monotonic time.
    fn now(&self) -> Mono;

    /// Returns the time since which the cluster view has been up to date. `None` after a stall,
    /// when no events may be fired.
    fn current_since(&self) -> Option<Mono> {
        Some(Mono(0))
    }

    /// Returns a random number, e.g. for choosing an instance.
    fn random(&self) -> u64;

    /// Waits for a permit in the component's queue, and so raises demand. Dropping the future gives
    /// up the place in the queue.
    ///
    /// # Errors
    /// The queue is full, the deadline passed, the start failed, or the node is draining.
    fn wait(&self, request: PermitRequest)
    -> Pin<Box<dyn Future<Output = WaitResult> + Send + '_>>;

    /// The secret that the supervisor of a local job or function expects with each request.
    fn supervisor_secret(&self, instance: &InstanceId) -> Option<HeaderValue> {
        let _ = instance;
        None
    }

    /// This node's ID, if it is part of a multi-node cluster.
    fn node(&self) -> Option<NodeId> {
        None
    }

    /// Whether an operator is draining this node.
    fn is_drained(&self) -> bool {
        false
    }

    /// Whether this node has yet to reach the cluster that it is to join, and so has no routes.
    fn is_joining(&self) -> bool {
        false
    }

    /// Whether this node has not joined yet, or reaches fewer than half of the nodes, itself included.
    fn is_isolated(&self) -> bool {
        false
    }

    /// Reserves a slot in which an event can wait for its project to move. `None` if too many do.
    fn move_slot(&self) -> Option<SemaphorePermit<'_>> {
        None
    }

    /// Reserves a slot in which an event that no node accepts can wait for a restarting peer, or
    /// for the component to restart on its volume's new node. `None` if neither applies, or too
    /// many events are waiting.
    fn restart_slot(&self, component: &Component) -> Option<SemaphorePermit<'_>> {
        let _ = component;
        None
    }

    /// Like [`Self::restart_slot`], for a use of a sleeping project whose node does not respond. Asks
    /// for another node to take the project over. `None` if none can.
    fn takeover_slot(&self, component: &Component) -> Option<SemaphorePermit<'_>> {
        let _ = component;
        None
    }

    /// Whether `node` is down or has left, other than for a restart in place.
    fn is_lost(&self, node: NodeId) -> bool {
        let _ = node;
        false
    }

    /// A peer that is draining for a restart, and still has a ready instance of the component.
    fn restarting_host(&self, component: &ComponentName) -> Option<NodeId> {
        let _ = component;
        None
    }

    /// Routes an event that found no free local permit. `avoid` lists the nodes already tried.
    fn destination(&self, component: &ComponentName, avoid: &[NodeId]) -> Destination {
        let _ = (component, avoid);
        Destination::Local
    }

    /// Returns a peer that would serve a request clearly sooner than the instance `local`.
    fn balance(&self, component: &Component, local: &Endpoint) -> Option<NodeId> {
        let _ = (component, local);
        None
    }

    /// Counts a request as load of the peer to which it is forwarded.
    fn begin_hop(&self, component: &ComponentName, node: NodeId) -> Option<OutstandingRequest> {
        let _ = (component, node);
        None
    }

    /// Returns the node that runs this instance, unless it is stopping.
    fn host_of(&self, instance: &InstanceId) -> Option<NodeId> {
        let _ = instance;
        None
    }

    /// Reports that a redirected event was sent to a peer, was queued again or has ended.
    fn forward_ended(&self, component: &ComponentName) {
        let _ = component;
    }

    /// Reports a request that entered at this node, and was slow or has failed.
    fn notable(&self, request: &NotableRequest<'_>) {
        let _ = request;
    }

    /// Reports that an event was rejected for exceeding the component's body size limit.
    fn too_large(&self, component: &ComponentName) {
        let _ = component;
    }

    /// Reports that a local or remote permit was released while events are queued, or that an
    /// adaptive limit has changed.
    fn freed(&self, component: &ComponentName);

    /// Requests an immediate health check of an instance that is not accepting connections.
    fn suspect(&self, instance: &InstanceId, reason: &str);
}

/// The result of successful admission.
#[derive(Debug)]
pub enum AdmissionOutcome {
    Permit(Permit),
    /// Another node should take the event: it has a free permit, or the component already has all
    /// its instances on other nodes.
    Redirect(ForwardGuard),
}

/// Reserves peer capacity for a redirected event until dropped.
#[derive(Debug)]
pub struct ForwardGuard {
    admission: Arc<dyn Admission>,
    component: ComponentName,
}

impl Drop for ForwardGuard {
    fn drop(&mut self) {
        self.admission.forward_ended(&self.component);
    }
}

/// RAII permit to deliver one event to an instance. Hold it until the last byte of the response.
#[derive(Debug)]
pub struct Permit {
    endpoint: Arc<Endpoint>,
    endpoints: Arc<EndpointSet>,
    admission: Arc<dyn Admission>,
    /// The event is a WebSocket or event stream, which holds a connection slot instead of a request
    /// slot.
    is_connection: bool,
    /// Keeps the component's project awake.
    pub(crate) project_use: Option<Use>,
}

impl Permit {
    /// Acquires a permit, or waits for one.
    ///
    /// # Errors
    /// As [`Admission::wait`].
    pub async fn acquire(
        admission: &Arc<dyn Admission>,
        request: PermitRequest,
    ) -> Result<AdmissionOutcome, Failure> {
        if request.instance.is_none()
            && request.purpose.is_admitted(&request.endpoints)
            && let Some(permit) = Self::try_acquire(admission, &request.endpoints, &[])
        {
            return Ok(AdmissionOutcome::Permit(permit));
        }

        let endpoints = Arc::clone(&request.endpoints);
        Ok(match admission.wait(request).await? {
            Some(endpoint) => {
                AdmissionOutcome::Permit(Self::new(admission, &endpoints, endpoint, false))
            }
            None => AdmissionOutcome::Redirect(ForwardGuard {
                component: endpoints.component.clone(),
                admission: Arc::clone(admission),
            }),
        })
    }

    /// Tries to acquire a permit from an instance not in `avoid`. Lock-free, and bypasses the node
    /// task.
    pub fn try_acquire(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        avoid: &[InstanceId],
    ) -> Option<Self> {
        let endpoint = if avoid.is_empty() {
            endpoints.try_acquire(admission.random())
        } else {
            let is_free = |endpoint: &&Arc<Endpoint>| {
                !avoid.contains(&endpoint.instance) && endpoint.try_acquire()
            };
            endpoints.live().iter().find(is_free).map(Arc::clone)
        };
        Some(Self::new(admission, endpoints, endpoint?, false))
    }

    /// Tries to acquire a permit from the client's sticky instance. For a WebSocket or event
    /// stream, `connections` is the per-instance limit.
    pub fn try_return(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        instance: &InstanceId,
        connections: Option<u32>,
    ) -> Option<Self> {
        let (endpoint, is_connection) = endpoints.try_return(instance, connections)?;
        Some(Self::new(admission, endpoints, endpoint, is_connection))
    }

    /// Tries to acquire a slot for a WebSocket or event stream, by least connections. `limit` is
    /// per instance, separate from requests.
    pub(crate) fn try_connect(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        avoid: &[InstanceId],
        limit: u32,
    ) -> Option<Self> {
        let endpoint = endpoints.try_connect(avoid, limit)?;
        Some(Self::new(admission, endpoints, endpoint, true))
    }

    /// A slot for a connection to an instance that is not ready, and therefore counts no load yet.
    pub(crate) fn uncounted(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        instance: InstanceId,
        address: SocketAddr,
    ) -> Self {
        let endpoint = Endpoint::new(instance, address, 1, admission.now());
        endpoint.try_connect(1);
        Self::new(admission, endpoints, Arc::new(endpoint), true)
    }

    fn new(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        endpoint: Arc<Endpoint>,
        is_connection: bool,
    ) -> Self {
        Self {
            endpoint,
            endpoints: Arc::clone(endpoints),
            admission: Arc::clone(admission),
            is_connection,
            project_use: None,
        }
    }

    /// Exchanges the request slot for a connection slot, once the request is long-lived or no
    /// longer occupies the instance. Returns false if no connection slot is free.
    pub(crate) fn become_connection(&mut self, limit: u32) -> bool {
        if self.is_connection || !self.endpoint.try_connect(limit) {
            return self.is_connection;
        }

        self.is_connection = true;
        self.endpoint.release(self.admission.now());
        if self.endpoints.waiting() > 0 {
            self.admission.freed(&self.endpoints.component);
        }
        true
    }

    /// Returns the number of the component's in-flight and queued events on this node, excluding
    /// this one.
    pub(crate) fn other_events(&self) -> u32 {
        let own = u32::from(!self.is_connection);
        self.endpoints.events().saturating_sub(own)
    }

    /// Returns a permit that continues this one, which the caller must drop next.
    pub(super) fn hand_over(&self) -> Self {
        self.endpoint.retain();
        let endpoint = Arc::clone(&self.endpoint);
        let mut next = Self::new(&self.admission, &self.endpoints, endpoint, false);
        next.project_use.clone_from(&self.project_use);
        next
    }

    pub(super) fn now(&self) -> Mono {
        self.admission.now()
    }

    pub(super) fn supervisor_secret(&self) -> Option<HeaderValue> {
        self.admission.supervisor_secret(&self.endpoint.instance)
    }

    pub(super) fn endpoints(&self) -> &EndpointSet {
        &self.endpoints
    }

    /// The instance that the permit is for.
    pub fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.is_connection {
            self.endpoint.disconnect(self.admission.now());
        } else {
            self.endpoint.release(self.admission.now());
        }
        if self.endpoints.waiting() > 0 || self.endpoint.is_ending() {
            self.admission.freed(&self.endpoints.component);
        }
    }
}
