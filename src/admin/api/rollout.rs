//! API types for rollouts, revisions and placement.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::admin::api::{ComponentDefinition, RolloutState};

/// Rollout progress of a component's current revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutView {
    /// The name of the component.
    pub name: String,
    pub state: RolloutState,
    /// A human-readable status.
    pub message: String,
    /// The number of the current revision.
    pub revision: u32,
    /// The operation that created this revision, such as a put, an undo or a rollback.
    pub reason: String,
    /// The version of this revision's instances.
    pub version: String,
    /// Instances of this revision that are ready or frozen.
    pub ready: u32,
    /// Instances of this revision that are starting.
    pub coming: u32,
    /// Instances of other revisions that are still serving.
    pub old: u32,
    /// Whether the revision has started and passed its bake time.
    pub healthy: bool,
    /// The minimum instance count.
    pub min: u32,
    /// The nodes that have instances, by name.
    pub nodes: Vec<RolloutNode>,
    /// The reason the last start failed or the previous revision was rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// When the revision became the current one.
    pub updated_at: String,
    /// Response statistics during the bake time, in which errors can trigger a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bake: Option<BakeView>,
    /// After a rollback, the commands that restore volumes from their pre-release snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore_commands: Vec<String>,
}

/// Response statistics of a revision during its bake time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BakeView {
    /// Number of requests that the revision has received.
    pub answers: u64,
    /// Number of requests that got a server error, timed out or were abandoned.
    pub failed: u64,
}

/// Rollout progress on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutNode {
    /// The name of the node.
    pub node: String,
    /// Instances of the current revision that are ready or frozen.
    pub ready: u32,
    /// Instances of the current revision that are starting.
    pub coming: u32,
    /// Instances of other revisions that are still serving.
    pub old: u32,
    /// The last start error on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// One definition in the history of a component.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevisionView {
    /// The revision number, which increases with each change.
    pub revision: u32,
    /// Whether this is the current revision.
    pub in_force: bool,
    /// The cause of this revision: `put`, `undo to revision N` or
    /// `rollback of revision N to revision M: ...`.
    pub reason: String,
    /// The rollout outcome: `healthy` or `failed`. Absent until known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RevisionOutcome>,
    /// The failure reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The version of this revision's instances.
    pub version: String,
    /// When this revision became current.
    pub at: String,
    /// The whole definition, without secrets.
    #[schema(value_type = ComponentDefinition)]
    pub definition: Value,
}

/// An explanation of a component's placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlacementPlanView {
    /// The name of the component.
    pub component: String,
    /// The desired instance count across the cluster.
    pub wanted: u32,
    /// The reason for the desired count.
    pub why: String,
    /// Number of desired instances that fit on no node.
    pub unplaced: u32,
    /// The name of the node that computes the desired count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_by: Option<String>,
    /// Number of WebSockets and event streams open on the component's instances.
    #[serde(default)]
    pub connections: u32,
    pub nodes: Vec<NodePlacementView>,
}

/// One node's entry in a placement plan. Nodes are listed in the component's order of preference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodePlacementView {
    /// The name of the node.
    pub node: String,
    /// The node's 1-based placement rank for this component.
    pub rank: usize,
    /// The node's target instance count.
    pub planned: u32,
    /// Number of ready instances.
    pub ready: u32,
    /// Number of starting or frozen instances.
    pub coming: u32,
    /// Number of events in flight or queued.
    pub events: u32,
    /// The reason the node gets no more instances, as a sentence fragment whose subject is the
    /// node. Absent if no more instances are needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// The reason the node has not reached its target yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

/// The outcome of a revision's rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum RevisionOutcome {
    Healthy,
    Failed,
}
