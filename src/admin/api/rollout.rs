//! API types for the status of a service, rollouts and placement.

use maelstrom_model::reason::ProgramOutput;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::{Open, RolloutState, ServicePhase};

/// Whether a component works, and why not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ServiceStatus {
    pub phase: Open<ServicePhase>,
    /// The phase and the counts in a few words, for people.
    pub summary: String,
    /// Instances of the current definition that are ready or frozen.
    pub ready: u32,
    /// Instances of the current definition that are starting.
    pub coming: u32,
    /// Instances that are to be replaced, and still take events or are about to.
    pub old: u32,
    /// The minimum instance count.
    pub min: u32,
    /// Instances above the maximum count, including those that are still stopping.
    pub surplus: u32,
    /// The failed starts in a row of the current definition, on all nodes.
    pub failures: u32,
    /// Why it is not ready. In a rollout, also why that failed or the previous one was rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The last lines of the program that `problem` is about.
    #[serde(skip_serializing_if = "ProgramOutput::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub output: ProgramOutput,
    /// Whether every `depends_on` that names it has `required: false`, and it has no route.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
    /// Whether it proves itself by staying up, as a worker without a health check does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ready_by_uptime: bool,
}

impl ServiceStatus {
    /// The problem and the program's output on one line.
    pub fn problem_with_output(&self) -> Option<String> {
        Some(self.output.after(self.problem.as_ref()?))
    }

    /// The summary, followed by any problem.
    pub fn describe(&self) -> String {
        match self.problem_with_output() {
            Some(problem) => format!("{}: {problem}", self.summary),
            None => self.summary.clone(),
        }
    }
}

/// Rollout progress of a component's current definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutView {
    /// The name of the component.
    pub name: String,
    pub state: Open<RolloutState>,
    /// A human-readable status.
    pub message: String,
    /// The number of the release that is rolled out. For a component of a project, this is the
    /// project's release, and is present only while that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u32>,
    /// The `version` that the instances of this definition have.
    #[serde(default)]
    pub version: String,
    #[serde(flatten)]
    pub status: ServiceStatus,
    /// Whether the definition has started and passed its bake time.
    pub healthy: bool,
    /// The nodes that have instances, by name.
    pub nodes: Vec<RolloutNode>,
    /// Response statistics during the bake time, in which errors can trigger a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bake: Option<BakeView>,
    /// After a rollback, the commands that restore volumes from their pre-release snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore_commands: Vec<String>,
}

/// Response statistics of a definition during its bake time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BakeView {
    /// Number of requests that the definition has received.
    pub answers: u64,
    /// Number of requests that got a server error, timed out or were abandoned.
    pub failed: u64,
}

/// Rollout progress on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutNode {
    /// The name of the node.
    pub node: String,
    /// Instances of the current definition that are ready or frozen.
    pub ready: u32,
    /// Instances of the current definition that are starting.
    pub coming: u32,
    /// Instances of other definitions that are still serving.
    pub old: u32,
    /// The last start error on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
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
