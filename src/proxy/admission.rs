//! Where the data plane gets a permit for an event: at once from a live instance, or from the core,
//! which queues the event and starts the missing instances.
//!
//! Knows nothing of HTTP. The daemon implements [`Admission`]; tests implement it with a fixed
//! instance.

use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use crate::activation::endpoints::{Endpoint, EndpointSet};
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::base::time::Mono;
use crate::model::Component;
use crate::model::failure::Failure;
pub use crate::placement::forwarding::Destination;
pub use crate::placement::routes::Outstanding;

/// An event that wants a permit.
#[derive(Debug, Clone)]
pub struct PermitRequest {
    /// The component's live instances.
    pub endpoints: Arc<EndpointSet>,
    pub component: Arc<Component>,
    /// After this, an answer to the event is no longer of use.
    pub deadline: Mono,
    /// Bytes that the event holds in memory while it waits; the queue limits their sum.
    pub bytes: u64,
    /// Must not be forwarded: it was already sent to as many nodes as is allowed.
    pub must_not_forward: bool,
    /// No node had memory for another instance, so it waits until this one has.
    pub waits_for_memory: bool,
    /// The event comes from a schedule, a queue or an invocation, and not from a client.
    pub is_internal: bool,
    /// The instance that the client had before, on this node.
    pub instance: Option<InstanceId>,
    /// The address of that client, if it is known. For IPv6, that of its /64 network.
    pub client: Option<IpAddr>,
}

/// The instance that gave an event a permit, or `None` if another node should take the event. Then
/// [`Admission::forward_ended`] must follow.
pub type WaitResult = Result<Option<Arc<Endpoint>>, Failure>;

/// The core as the data plane sees it.
pub trait Admission: fmt::Debug + Send + Sync + 'static {
    /// The monotonic clock.
    fn now(&self) -> Mono;

    /// Since when this node knows what the others do. `None` after a standstill: then it must fire
    /// nothing.
    fn current_since(&self) -> Option<Mono> {
        Some(Mono(0))
    }

    /// Random bits for the choice of an instance.
    fn random(&self) -> u64;

    /// Waits for a permit in the component's queue, and so raises demand. Dropping the future gives
    /// up the place in the queue.
    ///
    /// # Errors
    /// The queue is full, the deadline passed, the start failed, or the node is draining.
    fn wait(&self, request: PermitRequest)
    -> Pin<Box<dyn Future<Output = WaitResult> + Send + '_>>;

    /// This node, if it is one of several.
    fn node(&self) -> Option<NodeId> {
        None
    }

    /// Whether a user is taking this node out of service.
    fn is_drained(&self) -> bool {
        false
    }

    /// Which node should take an event that found no free permit here. `avoid`: nodes that were
    /// already tried for this event. `is_sent`: the core decided to forward it.
    fn destination(
        &self,
        component: &ComponentName,
        avoid: &[NodeId],
        is_sent: bool,
    ) -> Destination {
        let _ = (component, avoid, is_sent);
        Destination::Local
    }

    /// Counts a request as load of the peer to which it is forwarded.
    fn begin_hop(&self, component: &ComponentName, node: NodeId) -> Option<Outstanding> {
        let _ = (component, node);
        None
    }

    /// The node that has this instance, unless it is ending.
    fn host_of(&self, instance: &InstanceId) -> Option<NodeId> {
        let _ = instance;
        None
    }

    /// A ready instance of the same component that runs another version.
    fn other_version(&self, instance: &InstanceId) -> Option<InstanceId> {
        let _ = instance;
        None
    }

    /// An event that the core decided to forward has ended, answered or not.
    fn forward_ended(&self, component: &ComponentName) {
        let _ = component;
    }

    /// An event was refused, because its body is larger than the component allows.
    fn too_large(&self, component: &ComponentName) {
        let _ = component;
    }

    /// A permit was released while other events wait for one.
    fn freed(&self, component: &ComponentName);

    /// The instance does not accept connections although it should: check its health now.
    fn suspect(&self, instance: &InstanceId, reason: &str);
}

/// What an event gets that did not fail.
#[derive(Debug)]
pub enum Admitted {
    Permit(Permit),
    /// Another node should take the event: it has a free permit, or the component already has all
    /// its instances on other nodes.
    Elsewhere(ForwardGuard),
}

/// Counts an event that the core decided to forward, until dropped.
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

/// The right to hand one event to an instance, until dropped. Hold it until the last byte of the
/// answer.
#[derive(Debug)]
pub struct Permit {
    endpoint: Arc<Endpoint>,
    endpoints: Arc<EndpointSet>,
    admission: Arc<dyn Admission>,
    /// The event is a WebSocket or an event stream, and other events may use the permit.
    is_connection: bool,
}

impl Permit {
    /// Acquires a permit, or waits for one.
    ///
    /// # Errors
    /// As [`Admission::wait`].
    pub async fn acquire(
        admission: &Arc<dyn Admission>,
        request: PermitRequest,
    ) -> Result<Admitted, Failure> {
        if request.instance.is_none()
            && let Some(permit) = Self::try_acquire(admission, &request.endpoints, &[])
        {
            return Ok(Admitted::Permit(permit));
        }
        let endpoints = Arc::clone(&request.endpoints);
        Ok(match admission.wait(request).await? {
            Some(endpoint) => Admitted::Permit(Self::new(admission, &endpoints, endpoint, false)),
            None => Admitted::Elsewhere(ForwardGuard {
                component: endpoints.component.clone(),
                admission: Arc::clone(admission),
            }),
        })
    }

    /// Acquires a permit of an instance that is not in `avoid`, if one is free at once. This takes
    /// no lock and does not wait for the core's loop.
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

    /// Acquires a permit of the instance that the client had before. `connections`: it opens a
    /// WebSocket or an event stream, of which an instance may have so many.
    pub fn try_return(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        instance: &InstanceId,
        connections: Option<u32>,
    ) -> Option<Self> {
        let (endpoint, is_connection) = endpoints.try_return(instance, connections)?;
        Some(Self::new(admission, endpoints, endpoint, is_connection))
    }

    /// Acquires a permit of the standby, for a request that a revision on trial has failed.
    pub fn try_standby(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
    ) -> Option<Self> {
        Some(Self::new(
            admission,
            endpoints,
            endpoints.try_standby()?,
            false,
        ))
    }

    /// For a WebSocket or an event stream, of which an instance may have `limit` beside its
    /// requests: opens it at the instance that has the fewest.
    pub fn try_connect(
        admission: &Arc<dyn Admission>,
        endpoints: &Arc<EndpointSet>,
        avoid: &[InstanceId],
        limit: u32,
    ) -> Option<Self> {
        let endpoint = endpoints.try_connect(avoid, limit)?;
        Some(Self::new(admission, endpoints, endpoint, true))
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
        }
    }

    /// The request has become such a connection, or waits for nothing more of its instance, and
    /// another one may use its permit. Returns false if it still needs the permit.
    pub fn become_connection(&mut self, limit: u32) -> bool {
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

    /// The component's other events in flight and waiting on this node.
    pub fn other_events(&self) -> u32 {
        let own = u32::from(!self.is_connection);
        self.endpoints.events().saturating_sub(own)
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
