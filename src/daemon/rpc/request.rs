//! The requests that nodes send each other, except forwarded events and requests for logs. Each has
//! one answer.
//!
//! The node task answers those of the node itself, and `api` all others.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::id::{ComponentName, InstanceId, NodeId, SourceName};
use crate::base::wire;
use crate::deploy::Deploy;
use crate::model::blob::Digest;
use crate::node;
use crate::observe::metrics::Span;
use crate::observe::metrics::blocks::Range;
use crate::registry::rows::runs::RunClaim;
use crate::runtime::delivery::EndSignal;
use crate::transport::Reply;

/// The maximum length of a request in bytes: a status delta with the overhead of its rows.
const REQUEST_MAX: usize = 2 << 20;

/// A request of another node that waits for its answer.
#[derive(Debug)]
pub(crate) struct PeerCall {
    pub(crate) from: NodeId,
    pub(crate) request: PeerRequest,
    pub(crate) reply: Reply,
}

/// Asks for the job that has an event, and ends it if `end` is set.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DeliveryCall {
    /// `None` stands for all jobs.
    pub(crate) component: Option<ComponentName>,
    /// Identifies the delivery of the event.
    pub(crate) id: String,
    pub(crate) end: Option<EndSignal>,
}

/// A deploy that asks for its turn, or has ended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DeployCall {
    pub(crate) component: ComponentName,
    pub(crate) deploy: Deploy,
    pub(crate) has_ended: bool,
}

/// The answer that means yes.
pub(crate) const GRANTED: &[u8] = &[1];

/// A request. New variants are added at the end: a node gives an empty answer to one that it does
/// not know.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    /// Asks how the node is doing. The answer is a `NodeView` as JSON, to which fields can be
    /// added.
    Status,
    /// A request of the node itself. The answer is a [`node::Answer`].
    Node(node::Request),
    /// Asks for the node's instances of one component, or of all. The answer is a list of
    /// `InstanceView` as JSON.
    Instances(Option<ComponentName>),
    /// Asks for the state of the node's pollers of a source. The answer is a list of `PollerView`
    /// as JSON.
    Pollers(SourceName),
    /// Asks for the entries of the event log that no node reports about itself any more: those of
    /// nodes that are gone, of earlier incarnations, and of the node that asks. The answer is a
    /// list of blocks, each with its node.
    Past,
    /// Asks for the recorded runs of a schedule. The answer is the row, or empty.
    Runs(SourceName),
    /// Asks for the grant of a planned time. The answer is [`GRANTED`] or empty.
    Grant(RunClaim),
    /// Asks for a ready instance of a component. The answer is [`GRANTED`] when there is one, else
    /// a sentence that says why not.
    Warm(ComponentName),
    /// Asks which queue sources the node's pollers cannot read. The answer is a list of names and
    /// reasons as JSON.
    Unreadable,
    /// Asks to remove the kept files of a component. The answer is a list with the node's name.
    ForgetFiles(ComponentName),
    /// Asks to end an instance of the node. The answer is [`GRANTED`].
    EndInstance(InstanceId),
    /// Asks for the job that has an event. The answer is a `FoundJob` as JSON, or empty.
    Delivery(DeliveryCall),
    /// Asks for the turn of a deploy. The answer is the one before it as JSON, or `null`.
    Deploy(DeployCall),
    /// Asks for the volumes on the node. The answer is a list of `VolumeView` as JSON.
    Volumes,
    /// Asks to remove a volume. The answer is [`GRANTED`] when it is gone, else a sentence that says why
    /// not.
    RemoveVolume(String),
    /// Asks to begin the move of a volume to a node. The answer is a `MoveView` or an `ApiError`, as the
    /// JSON of a `Result`.
    MoveVolume(String, NodeId),
    /// Asks for the last move of a volume. The answer is a `MoveView` as JSON, or `null`.
    VolumeMove(String),
    /// Asks which of these blobs the node has. The answer is a list as JSON.
    Blobs(Vec<Digest>),
    /// Asks for the numbers of the node in the last seconds or minutes. The answer is a `Sample` as JSON.
    Sample(Span),
    /// Asks for the numbers of the node in the past. The answer is a list of times and steps as JSON.
    History(Range),
    /// Asks for the time on the clock of the node. The answer is a number of milliseconds as JSON.
    Time,
    /// Asks whether foreign containers keep a component from writing to these volumes. The answer is a
    /// list of messages as JSON.
    VolumeConflicts(ComponentName, Vec<String>),
    /// Asks for the node's counters of a component. The answer is a list of its ID and `Counters` as JSON.
    Counters(ComponentName),
}

impl PeerRequest {
    pub(crate) fn encode(&self) -> Bytes {
        // Names, numbers and rows within their limits can always be encoded.
        wire::encode(self).unwrap_or_default().into()
    }

    /// `None` if it is of a later release, or damaged.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        wire::decode::<Self, REQUEST_MAX>(bytes).ok()
    }
}
