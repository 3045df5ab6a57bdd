//! Slow path of admission: requests a permit from the node task and waits for the reply.
//!
//! On the fast path, [`maelstrom_proxy::admission::Permit::acquire`] takes a free permit without a
//! message.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderValue;
use maelstrom_activation::ActivationInput;
use maelstrom_activation::endpoints::Endpoint;
use maelstrom_activation::queue::Waiter;
use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::failure::Failure;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_node::ClusterView;
use maelstrom_placement::scheduler;
use maelstrom_proxy::admission::{
    Admission, Destination, NotableRequest, OutstandingRequest, PermitRequest, WaitResult,
};
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_runtime::logs::LogStore;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};

use super::request_log::RequestLog;
use super::task::{INBOX_CAPACITY, Message};
use crate::context::Context;

/// Maximum number of events that wait for restarting nodes, and of those that wait for moves.
const RESTART_WAITERS_MAX: usize = 4096;

/// The data plane's handle to the node task.
#[derive(Debug)]
pub(crate) struct AdmissionHandle {
    context: Arc<Context>,
    // Copied from the context, because every request uses them.
    clock: Clock,
    view: Arc<ClusterView>,
    messages: mpsc::Sender<Message>,
    /// Set when a message is dropped because the node task's queue is full. It may have been a
    /// permit release, so the node task then rechecks every component with queued events.
    missed: Arc<AtomicBool>,
    tickets: AtomicU64,
    restart_waiters: Semaphore,
    /// Separate, so that a long move leaves room for the events of other projects.
    move_waiters: Semaphore,
    request_log: Arc<RequestLog>,
}

impl AdmissionHandle {
    pub(crate) fn new(
        context: &Arc<Context>,
        messages: mpsc::Sender<Message>,
        missed: Arc<AtomicBool>,
        logs: &Arc<LogStore>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            clock: context.clock,
            view: Arc::clone(&context.view),
            messages,
            missed,
            tickets: AtomicU64::new(1),
            restart_waiters: Semaphore::new(RESTART_WAITERS_MAX),
            move_waiters: Semaphore::new(RESTART_WAITERS_MAX),
            request_log: RequestLog::new(logs),
        }
    }

    /// Fails unless this node runs or could run an instance of the component, which is required to
    /// queue an event here.
    fn check_can_run(&self, component: &Component) -> Result<(), Failure> {
        // The component may have moved to this node, or away from it, since the event arrived.
        let live = self.context.catalog.live(&component.name);
        let component = live.as_ref().map_or(component, |(current, _)| current);
        if self.view.can_wait(component) {
            return Ok(());
        }

        let placement = self.view.placement();
        let mut reason = placement.explain_no_fit(&scheduler::needs(component));
        if let Some(binding) = &component.home
            && !self.view.status().nodes.contains_key(&binding.node)
        {
            // Replaces the per-node reasons, because problem texts are truncated. Gives no advice to
            // restore, because `status` still quotes this error after the node has returned.
            let node = &binding.name;
            reason = match binding.volumes.first() {
                Some(volume) => {
                    format!("node {node}, which stores volume {volume}, is unavailable")
                }
                None => format!("its node {node} is unavailable"),
            };
        }
        Err(Failure::Nowhere {
            component: component.name.clone(),
            reason,
        })
    }

    fn send(&self, component: &ComponentName, input: ActivationInput) {
        let message = Message::Input(component.clone(), input);
        if self.messages.try_send(message).is_err() {
            self.missed.store(true, Ordering::Release);
        }
    }
}

/// A queued permit request. Dropping it before the reply cancels it.
struct QueuedRequest<'a> {
    admission: &'a AdmissionHandle,
    component: &'a ComponentName,
    ticket: u64,
    response: oneshot::Receiver<WaitResult>,
    is_resolved: bool,
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        if self.is_resolved {
            return;
        }

        self.response.close();
        match self.response.try_recv() {
            // A grant raced with the cancellation, so release the permit.
            Ok(Ok(Some(endpoint))) => {
                endpoint.release(self.admission.now());
                self.admission.freed(self.component);
            }
            Ok(Ok(None)) => self.admission.forward_ended(self.component),
            Ok(Err(_)) => {}
            // Cancel the queued request. If this message is dropped, a later grant finds no
            // receiver and the node task releases the permit.
            Err(_) => self
                .admission
                .send(self.component, ActivationInput::Cancel(self.ticket)),
        }
    }
}

impl Admission for AdmissionHandle {
    fn now(&self) -> Mono {
        self.clock.mono()
    }

    fn current_since(&self) -> Option<Mono> {
        self.view.current_since(self.clock.now())
    }

    fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    fn supervisor_secret(&self, instance: &InstanceId) -> Option<HeaderValue> {
        self.context
            .runtime
            .supervisor_secret(instance)
            .try_into()
            .ok()
    }

    fn wait(
        &self,
        request: PermitRequest,
    ) -> Pin<Box<dyn Future<Output = WaitResult> + Send + '_>> {
        Box::pin(async move {
            let component = &request.endpoints.component;
            self.check_can_run(&request.component)?;

            let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
            let waiter = Waiter {
                ticket,
                since: self.clock.mono(),
                deadline: request.deadline,
                bytes: request.bytes,
                must_not_forward: request.must_not_forward,
                waits_for_memory: request.waits_for_memory,
                is_last_resort: request.is_last_resort,
                is_internal: request.is_internal,
                instance: request.instance,
                client: request.client,
                purpose: request.purpose,
            };

            let (reply, response) = oneshot::channel();
            let message = Message::Wait {
                component: component.clone(),
                waiter,
                reply,
            };
            if let Err(error) = self.messages.try_send(message) {
                return Err(match error {
                    mpsc::error::TrySendError::Full(_) => Failure::QueueFull {
                        component: component.clone(),
                        what: format!(
                            "{} requests are queued, waiting for capacity",
                            INBOX_CAPACITY
                        ),
                        retry_after: Duration::from_secs(1),
                        is_shed: false,
                    },
                    mpsc::error::TrySendError::Closed(_) => Failure::Draining,
                });
            }

            let mut queued = QueuedRequest {
                admission: self,
                component,
                ticket,
                response,
                is_resolved: false,
            };
            let response = (&mut queued.response).await;
            queued.is_resolved = true;
            response.unwrap_or(Err(Failure::Draining))
        })
    }

    fn node(&self) -> Option<NodeId> {
        Some(self.view.me())
    }

    fn is_joining(&self) -> bool {
        self.context.cluster.members.load().known.is_joining
    }

    fn is_isolated(&self) -> bool {
        self.context.cluster.members.load().is_isolated()
    }

    fn move_slot(&self) -> Option<SemaphorePermit<'_>> {
        self.move_waiters.try_acquire().ok()
    }

    fn restart_slot(&self, component: &Component) -> Option<SemaphorePermit<'_>> {
        let restarting = self.context.cluster.restarting(self.now());
        let is_affected = match &component.home {
            Some(binding) => restarting.contains_key(&binding.node),
            None => !restarting.is_empty(),
        };
        let is_affected = is_affected || self.context.cluster.may_have_missed_restart(self.now());

        let now = self.clock.now().wall;
        let owner = self
            .context
            .catalog
            .read()
            .volume_moves
            .owner_in_handover(component, now);
        let status = self.view.status();
        let is_affected = is_affected || owner.is_some_and(|node| status.nodes.contains_key(&node));

        // Nodes that restart together would each wait for the other while draining their requests.
        let me = self.view.me();
        let is_stopping = status
            .nodes
            .get(&me)
            .is_some_and(|info| info.draining && info.mode != NodeMode::Draining);

        if !is_affected || is_stopping {
            return None;
        }
        self.restart_waiters.try_acquire().ok()
    }

    fn takeover_slot(&self, component: &Component) -> Option<SemaphorePermit<'_>> {
        if !self.context.request_takeover(component.sleeps_with()?) {
            return None;
        }
        self.restart_waiters.try_acquire().ok()
    }

    fn is_lost(&self, node: NodeId) -> bool {
        let cluster = &self.context.cluster;
        self.view.is_lost(node, self.clock.now())
            && !cluster.restarting(self.now()).contains_key(&node)
            && !cluster.may_have_missed_restart(self.now())
    }

    fn restarting_host(&self, component: &ComponentName) -> Option<NodeId> {
        let mut restarting = self.context.cluster.restarting(self.now()).into_keys();
        let status = self.view.status();
        restarting.find(|node| {
            status
                .load(component, *node)
                .is_some_and(|load| load.ready > 0)
        })
    }

    fn is_drained(&self) -> bool {
        let status = self.view.status();
        let info = status.nodes.get(&self.view.me());
        info.is_some_and(|info| info.mode == NodeMode::Draining)
    }

    fn destination(&self, component: &ComponentName, avoid: &[NodeId]) -> Destination {
        let Some((definition, _)) = self.context.catalog.live(component) else {
            return Destination::Local;
        };
        self.view
            .destination(&definition, avoid, self.now(), self.random())
    }

    fn balance(&self, component: &Component, local: &Endpoint) -> Option<NodeId> {
        self.view
            .balance(component, local, self.now(), self.random())
    }

    fn begin_hop(&self, component: &ComponentName, node: NodeId) -> Option<OutstandingRequest> {
        Some(self.view.status().routes.begin(component, node, self.now()))
    }

    fn host_of(&self, instance: &InstanceId) -> Option<NodeId> {
        self.view.status().host_of(instance)
    }

    fn forward_ended(&self, component: &ComponentName) {
        self.send(component, ActivationInput::ForwardEnded);
    }

    fn notable(&self, request: &NotableRequest<'_>) {
        self.request_log.record(request, |instance| {
            let status = self.view.status();
            let mut reports = status.loads.get(&instance.component())?.iter();
            let (node, _) = reports
                .find(|(_, load)| load.instances.iter().any(|it| it.id == instance.as_str()))?;
            Some(status.node_name(*node))
        });
    }

    fn too_large(&self, component: &ComponentName) {
        self.send(component, ActivationInput::TooLarge);
    }

    fn freed(&self, component: &ComponentName) {
        self.send(component, ActivationInput::PermitReleased);
    }

    fn suspect(&self, instance: &InstanceId, reason: &str) {
        tracing::info!(%instance, reason, "cannot connect to an instance");
        self.send(
            &instance.component(),
            ActivationInput::Suspect(instance.clone()),
        );
    }
}
