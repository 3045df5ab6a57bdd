//! Inputs and outputs of an [`Activation`](super::Activation).

use std::net::SocketAddr;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_model::Component;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failure::{Failure, Phase};
use maelstrom_model::instance::{InstanceState, ResourceUsage};
use maelstrom_model::node_target::NodeTarget;
use maelstrom_model::reason::{ProgramOutput, Reason};

use super::queue::{Waiter, WaiterId};
use super::sleep::GateState;
use super::start_order::UnreadyDependency;
use crate::endpoints::Endpoint;

/// A node's remaining capacity for new instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Headroom {
    /// Estimated bytes of memory not used by any instance.
    pub unused: u64,
    /// Memory available to new instances, in bytes.
    pub memory: u64,
    /// Number of additional concurrent starts allowed.
    pub starts: usize,
}

/// An input event. Many report the result of an effect: `Started` through `StartFailed` follow
/// [`Effect::Start`], for example.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActivationInput {
    /// The definition was created or updated. The fingerprint covers everything whose change
    /// requires replacing instances.
    Define(Arc<Component>, String),
    Remove,
    /// An event requests a permit.
    Wait(Waiter),
    /// A queued event was canceled.
    Cancel(WaiterId),
    /// A permit was released.
    PermitReleased,
    /// The image of a starting instance is being fetched.
    Pulling(InstanceId),
    /// The image is available; the instance is being created.
    Creating(InstanceId),
    /// The instance is running. Carries its listen address and its process or container id.
    Started(InstanceId, SocketAddr, String),
    /// A starting instance uses no CPU, so it waits for something else.
    StartIdle(InstanceId),
    /// The instance listens on an address other than the assigned one.
    AddressChanged(InstanceId, SocketAddr),
    /// The instance can take events.
    Ready(InstanceId),
    /// The instance gets events although it has failed its health check ever since its start.
    ReadyButFailing(InstanceId, Reason),
    /// The start failed. In [`Phase::Ready`] the instance is still running; in other phases there
    /// is nothing to clean up.
    StartFailed {
        id: InstanceId,
        phase: Phase,
        reason: Reason,
        /// Tail of the instance's output.
        log: Vec<String>,
    },
    /// The start failed because the runtime was unavailable, for the given reason. Not counted as a
    /// failure of the component's definition.
    NoRuntime(InstanceId, Phase, String),
    /// A starting instance is not ready yet, with a user-facing reason. It may still become ready.
    NotReady(InstanceId, Reason),
    /// Like `NotReady`, but the health check has ruled out that the instance becomes ready.
    Unhealthy(InstanceId, Reason),
    /// The instance is running but unreachable. Carries a user-facing reason, as in
    /// [`Self::NotReady`].
    Unreachable(InstanceId, String),
    /// Precedes the failure of a start that another service can explain.
    DependencyUnready(InstanceId, UnreadyDependency),
    /// The service for which a start was deferred has finished its own.
    Retry,
    /// The instance exited.
    Exited {
        id: InstanceId,
        /// Human-readable exit status.
        how: String,
        /// Whether the exit code was 0.
        is_success: bool,
        /// Tail of the instance's output.
        log: Vec<String>,
    },
    /// The instance exited and needs no replacement. A definition that counts it follows.
    Completed(InstanceId),
    /// The result of freezing the instance.
    Frozen(InstanceId, Result<(), EffectError>),
    /// The result of thawing the instance.
    Thawed(InstanceId, Result<(), EffectError>),
    /// The result of stopping the instance.
    Stopped(InstanceId, Result<(), EffectError>),
    /// The result of a health check.
    Checked(InstanceId, Result<(), Reason>),
    /// A resource usage sample, taken with each health check.
    UsageSampled(InstanceId, ResourceUsage),
    /// The data plane could not reach the instance.
    Suspect(InstanceId),
    /// An instance that was started before this daemon.
    Found {
        id: InstanceId,
        /// Fingerprint of the definition that the instance was started with.
        fingerprint: String,
        address: SocketAddr,
        /// The process or container id.
        handle: String,
        frozen: bool,
        /// When the instance started, if the runtime knows.
        started_at: Option<Wall>,
        /// Time until which requests from the previous daemon process may still use the instance.
        used_until: Mono,
    },
    /// A container that an earlier daemon kept, with its fingerprint and container ID.
    Retained(InstanceId, String, String),
    /// Sets this node's target from the placement plan.
    SetTarget(NodeTarget),
    /// Sets what the gate of the component's project asks of it.
    SetGate(GateState),
    /// Rejects the events that wait for that gate, by default with the failure of its last wake.
    RejectHeld(Option<Failure>),
    /// New expiry of the singleton lease, at which the instance must begin to stop. A time in the
    /// past means no lease is held.
    LeaseExtended(Mono),
    /// Peers have this many free permits right now.
    PeerCapacity(u32),
    /// A forwarded event was sent to a peer, was queued again or has ended.
    ForwardEnded,
    /// An event was rejected because its body exceeds the component's limit.
    TooLarge,
    /// Sets or clears the ID for the next instance, if that has this fingerprint. The runtime has a
    /// parked container with this ID.
    ReserveId(Option<(InstanceId, String)>),
    /// An operator requested termination of this instance.
    Terminate(InstanceId),
    /// The component's volumes were restored, so earlier start failures no longer apply.
    ResetBackoff,
    /// Stop an unused instance: the named component needs its memory.
    Evict(InstanceId, ComponentName),
    /// Drain an instance even if it is busy: the named component needs memory for its first one.
    Preempt(InstanceId, ComponentName),
    /// The node needs current memory usage figures for this component's instances.
    SampleUsage,
    /// The memory for the next start will not become free soon.
    InsufficientMemory {
        /// Unreserved memory, in bytes.
        left: u64,
        /// Total allocatable memory on this node, in bytes.
        capacity: u64,
    },
    /// The node is shutting down: reject queued events and start no instances.
    Drain,
    /// The deadline from [`Activation::poll_timeout`](super::Activation::poll_timeout) has been
    /// reached.
    Tick,
}

/// A side effect for the caller to execute.
#[derive(Debug, Clone)]
pub enum Effect {
    /// Start an instance and watch it until it is ready.
    Start(InstanceId, Arc<Component>, String),
    /// Watch an adopted instance until it is ready.
    Watch(InstanceId, Arc<Component>, SocketAddr),
    /// Stop watching an instance that exited during startup.
    Abandon(InstanceId),
    /// Freeze the instance. Its endpoint is already closed to new events.
    Freeze(InstanceId),
    Thaw(InstanceId),
    /// Stop the instance. Its endpoint is already closed to new events.
    Stop(InstanceId, Arc<Component>),
    /// Run one health check.
    Check(InstanceId, Arc<Component>, SocketAddr),
    /// Measure resource usage and report [`ActivationInput::UsageSampled`], if it is available.
    SampleUsage(InstanceId),
    /// Request the singleton lease for this component (`true`), or release it because no instance
    /// is left (`false`).
    RequestLease(bool),
    /// Hand this endpoint, with a permit already acquired, to a waiting event.
    Grant(WaiterId, Arc<Endpoint>),
    /// Reject a queued event.
    Reject(WaiterId, Failure),
    /// Forward a queued event, because another node has a free permit or all instances are on other
    /// nodes. Completion is reported by [`ActivationInput::ForwardEnded`].
    Forward(WaiterId),
    /// A line for the component's log. If it has an event kind, it goes into the cluster's event
    /// log as well.
    Log(Option<InstanceId>, Option<EventKind>, Reason),
    /// The instance is gone for good: drop its connections.
    Forget(InstanceId),
    /// Stop an instance whose component no longer exists.
    Discard(InstanceId),
}

/// The state of an instance, for the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceView {
    pub id: InstanceId,
    /// Fingerprint of the definition that the instance was started with.
    pub fingerprint: String,
    pub state: InstanceState,
    /// Whether the instance is failing its health checks.
    pub unhealthy: bool,
    pub address: Option<SocketAddr>,
    /// The process or container id.
    pub handle: String,
    /// Time the start was requested.
    pub started_at: Wall,
    /// Number of events in flight.
    pub in_flight: u32,
    /// Open WebSockets and event streams.
    pub connections: u32,
    /// Observed memory usage in bytes; 0 if not sampled yet.
    pub memory: u64,
    /// Concurrency limit available to new clients.
    pub permits: u32,
    /// Number of completed events.
    pub served: u64,
    pub last_used: Mono,
}

/// Details of the last start failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartFailureDetails {
    pub phase: Phase,
    /// Its output is that of a health check.
    pub reason: Reason,
    /// Tail of the instance's output.
    pub log: Vec<String>,
    pub at: Wall,
}

impl StartFailureDetails {
    pub(super) fn new(phase: Phase, reason: impl Into<Reason>, log: Vec<String>, now: Now) -> Self {
        Self {
            phase,
            reason: reason.into(),
            log,
            at: now.wall,
        }
    }

    /// The tail of the instance's output, and then that of its health check.
    pub fn all_output(&self) -> Vec<String> {
        let check = self.reason.output.lines().map(str::to_owned);
        self.log.iter().cloned().chain(check).collect()
    }

    /// As [`Self::all_output`], with only the end of the instance's.
    pub fn last_output(&self) -> ProgramOutput {
        let last = ProgramOutput::of_log(&self.log);
        ProgramOutput::new(last.lines().chain(self.reason.output.lines()))
    }
}

/// Failure to execute an [`Effect`] on an instance. The state machine only logs the message, so it
/// does not depend on the error types of the runtimes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EffectError(pub String);
