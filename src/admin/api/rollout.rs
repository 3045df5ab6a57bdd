//! How a component is placed and how it changes, in the admin API.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::admin::api::{ComponentDefinition, RolloutState};

/// How far the rollout of the current revision of a component is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutView {
    /// The name of the component.
    pub name: String,
    pub state: RolloutState,
    /// The state in a sentence.
    pub message: String,
    /// The number of the current revision.
    pub revision: u32,
    /// Why the revision became the current one.
    pub reason: String,
    /// The version that instances of this revision have.
    pub version: String,
    /// Instances of this revision that take events, or are frozen.
    pub ready: u32,
    /// Instances of this revision that are starting.
    pub coming: u32,
    /// Instances of other revisions that still take events.
    pub old: u32,
    /// Whether an instance of this revision has been ready for ten seconds.
    pub healthy: bool,
    /// Instances that are kept without load.
    pub min: u32,
    /// The nodes that have instances, by name.
    pub nodes: Vec<RolloutNode>,
    /// Why the last start failed, or why the revision before was rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// When the revision became the current one.
    pub updated_at: String,
    /// Its answers, as long as these may take it back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<TrialView>,
}

/// The answers of a revision on trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrialView {
    pub answers: u64,
    /// How many of them were a 5xx, broke off or came too late.
    pub failed: u64,
    /// Whether these are far more than the revision before would have failed.
    pub in_doubt: bool,
}

/// The part of a rollout on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutNode {
    /// The name of the node.
    pub node: String,
    /// Instances of the current revision that take events, or are frozen.
    pub ready: u32,
    /// Instances of the current revision that are starting.
    pub coming: u32,
    /// Instances of other revisions that still take events.
    pub old: u32,
    /// Why the last start on this node failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// One definition in the history of a component.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevisionView {
    /// Grows with each change.
    pub revision: u32,
    /// Whether it is the current one.
    pub in_force: bool,
    /// Why it became the current one: `put`, `undo to revision N`, `rollback of revision N to
    /// revision M: ...`.
    pub reason: String,
    /// `healthy` or `failed`, as soon as it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RevisionOutcome>,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The version that instances of this revision have.
    pub version: String,
    /// When it became the current one.
    pub at: String,
    /// The whole definition, without secrets.
    #[schema(value_type = ComponentDefinition)]
    pub definition: Value,
}

/// Why the instances of a component run where they run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanView {
    /// The name of the component.
    pub component: String,
    /// How many instances the cluster should run.
    pub wanted: u32,
    /// Why it is this number.
    pub why: String,
    /// How many of them no node has room for.
    pub unplaced: u32,
    /// The name of the node that decides the number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_by: Option<String>,
    /// All nodes, in the order in which this component prefers them.
    /// How many WebSockets and event streams its instances have open.
    #[serde(default)]
    pub connections: u32,
    pub nodes: Vec<PlanNode>,
}

/// The part of one node in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanNode {
    /// The name of the node.
    pub node: String,
    /// The place of the node in the order of the component, from 1.
    pub rank: usize,
    /// How many instances the node should run.
    pub planned: u32,
    /// How many instances take events.
    pub ready: u32,
    /// How many instances are starting or frozen.
    pub coming: u32,
    /// How many events are in flight or waiting.
    pub events: u32,
    /// Why the node gets no more instances, as the end of a sentence that begins with its name.
    /// Missing if no more are needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Why the node does not run the planned number yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

/// Whether a revision worked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum RevisionOutcome {
    Healthy,
    Failed,
}
