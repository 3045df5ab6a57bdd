//! What goes into an [`Activation`](super::Activation) and what comes out of it.

use std::net::SocketAddr;
use std::sync::Arc;

use super::queue::{Ticket, Waiter};
use super::stop_reason::last_output;
use crate::activation::endpoints::Endpoint;
use crate::base::id::{ComponentName, InstanceId};
use crate::base::time::{Mono, Now, Wall};
use crate::model::Component;
use crate::model::event_kind::EventKind;
use crate::model::failure::{Failure, Phase};
use crate::model::instance::{InstanceState, Usage};
use crate::model::node_target::NodeTarget;

/// What a node has left for new instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Bytes that no instance uses, as far as that is known.
    pub unused: u64,
    /// Bytes that new instances may reserve.
    pub memory: u64,
    /// How many more instances may begin to start now.
    pub starts: usize,
}

/// What happened. `Started` to `StartFailed` answer [`Effect::Start`], and so on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact {
    /// The definition is new or has changed. The fingerprint covers everything that needs a new
    /// instance when it changes.
    Define(Arc<Component>, String),
    Remove,
    /// An event wants a permit.
    Wait(Waiter),
    /// An event does not want to wait any more.
    Cancel(Ticket),
    /// A permit was released.
    Freed,
    /// The image of a starting instance is being fetched.
    Pulling(InstanceId),
    /// The image is there; the instance is being created.
    Creating(InstanceId),
    /// The instance runs. Carries the address where it will listen, and its process or container
    /// id.
    Started(InstanceId, SocketAddr, String),
    /// The instance listens on another address than the assigned one.
    Moved(InstanceId, SocketAddr),
    /// The instance can take events.
    Ready(InstanceId),
    /// The start failed. Nothing of the instance is left, unless the phase is [`Phase::Ready`]:
    /// then it runs.
    StartFailed {
        id: InstanceId,
        phase: Phase,
        reason: String,
        /// The last lines that the instance wrote.
        log: Vec<String>,
    },
    /// The runtime was not available, so nothing was started; carries the reason. This says nothing
    /// about the definition.
    NoRuntime(InstanceId, Phase, String),
    /// What keeps an instance that is starting from being ready, as a sentence for its owner. It may
    /// still become ready.
    Obstacle(InstanceId, String),
    /// The instance has started, but no event can reach it. The text is a sentence for its owner, as in
    /// [`Self::Obstacle`].
    Unreachable(InstanceId, String),
    /// The instance ended.
    Exited {
        id: InstanceId,
        /// How it ended, in words.
        how: String,
        /// Whether it ended with code 0.
        is_success: bool,
        /// The last lines that the instance wrote.
        log: Vec<String>,
    },
    /// The instance is frozen, or the reason why freezing failed.
    Frozen(InstanceId, Result<(), String>),
    /// The instance is thawed, or the reason why thawing failed.
    Thawed(InstanceId, Result<(), String>),
    /// The instance is gone, or the reason why it could not be stopped.
    Stopped(InstanceId, Result<(), String>),
    /// The result of a health check.
    Checked(InstanceId, Result<(), String>),
    /// What an instance uses. Comes with each health check.
    Used(InstanceId, Usage),
    /// The data plane could not reach the instance.
    Suspect(InstanceId),
    /// An instance that was started before this daemon.
    Found {
        id: InstanceId,
        /// The fingerprint of the definition that it was started with.
        fingerprint: String,
        address: SocketAddr,
        /// The process or container id.
        handle: String,
        frozen: bool,
        /// Until then, requests of the previous daemon process may still use the instance.
        used_until: Mono,
    },
    /// What the cluster's plan wants of this node.
    SetTarget(NodeTarget),
    /// The end of the singleton lease: the instance has to begin to stop then. A moment in the past
    /// means that there is no lease.
    LeaseExtended(Mono),
    /// A forwarded event has ended, answered or not.
    ForwardEnded,
    /// An event was refused, because its body is larger than the component allows.
    TooLarge,
    /// An operator ends this instance.
    End(InstanceId),
    /// Stop an unused instance: the named component needs its memory.
    Evict(InstanceId, ComponentName),
    /// The memory for the next start will not become free soon.
    NoRoom {
        /// Bytes that no instance reserves.
        left: u64,
        /// Bytes that instances on this node may reserve in total.
        capacity: u64,
    },
    /// The node is stopping: refuse waiting events, start nothing.
    Drain,
    /// The time that [`Activation::poll_timeout`](super::Activation::poll_timeout) asked for has come.
    Tick,
}

/// What the caller has to do.
#[derive(Debug, Clone)]
pub enum Effect {
    /// Start an instance and watch it until it is ready.
    Start(InstanceId, Arc<Component>, String),
    /// Watch an adopted instance until it is ready.
    Watch(InstanceId, Arc<Component>, SocketAddr),
    /// Stop watching a starting instance: it ended.
    Abandon(InstanceId),
    /// Freeze the instance, which is closed already.
    Freeze(InstanceId),
    Thaw(InstanceId),
    /// Stop the instance, which is closed already.
    Stop(InstanceId, Arc<Component>),
    /// Check its health once.
    Check(InstanceId, Arc<Component>, SocketAddr),
    /// Request the singleton lease for this component (`true`), or release it because no instance
    /// is left (`false`).
    RequestLease(bool),
    /// Hand this endpoint, with a permit already acquired, to a waiting event.
    Grant(Ticket, Arc<Endpoint>),
    /// Tell a waiting event that it gets no permit.
    Refuse(Ticket, Failure),
    /// Forward a waiting event: another node has a free permit, or the component already has all
    /// its instances on other nodes. Answered with [`Fact::ForwardEnded`].
    Forward(Ticket),
    /// A line for the component's log. If it has an event kind, it goes into the cluster's event
    /// log as well.
    Note(Option<InstanceId>, Option<EventKind>, String),
    /// The instance is gone for good: drop its connections.
    Forget(InstanceId),
    /// Stop an instance whose component no longer exists.
    Discard(InstanceId),
}

/// An instance as the API shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceView {
    pub id: InstanceId,
    /// The fingerprint of the definition that it was started with.
    pub fingerprint: String,
    pub state: InstanceState,
    /// Whether its health checks fail.
    pub unhealthy: bool,
    pub address: Option<SocketAddr>,
    /// The process or container id.
    pub handle: String,
    /// When its start was decided.
    pub started_at: Wall,
    /// Events that it handles now.
    pub in_flight: u32,
    /// Open WebSockets and event streams.
    pub connections: u32,
    /// The memory that it was seen to use, in bytes; 0 if nothing is known yet.
    pub memory: u64,
    /// How many events of new clients it takes at once.
    pub permits: u32,
    /// Events that it has finished.
    pub served: u64,
    pub last_used: Mono,
}

/// Why the last start failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub phase: Phase,
    pub reason: String,
    /// The last lines that the instance wrote.
    pub log: Vec<String>,
    pub at: Wall,
}

impl Problem {
    pub(super) fn new(phase: Phase, reason: String, log: Vec<String>, now: Now) -> Self {
        Self {
            phase,
            reason,
            log,
            at: now.wall,
        }
    }

    /// The reason and the last line of output. Only for the owners of the component: it may contain
    /// passwords.
    pub fn with_output(&self) -> String {
        format!("{}{}", self.reason, last_output(&self.log))
    }
}
