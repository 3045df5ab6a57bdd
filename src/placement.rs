//! Sans-IO placement of instances and event sources. Every node computes the same result from the
//! status of all nodes.
//!
//! A component's [`owner`] turns demand into a desired count ([`scale`]). From the counts and
//! nodes, [`planner`] computes per-node instance targets, and each node reconciles its own. Targets
//! are absolute, so a lost or duplicated action is corrected by the next one. [`poller`] elects the
//! owner of an event source partition, and [`assignments`] hands partitions over. For an event that
//! finds no free local permit, [`dispatch`] decides the next step and [`forwarding`] chooses the
//! node.
//!
//! The daemon supplies membership, registry and runtime state as inputs.

pub mod assignments;
pub mod controller;
pub mod dispatch;
mod elect;
pub mod forwarding;
pub mod lease;
pub mod planner;
pub mod rendezvous;
pub mod replicas;
pub mod routes;
#[cfg(test)]
mod samples;
pub mod scale;
pub mod scheduler;
mod snapshot;
pub mod view;

pub use elect::{Candidate, active, leader, owner, poller};
pub use planner::{
    Explanation, NodeRequirements, NodeVerdict, Planner, Targets, UnschedulableReason,
};
pub use scale::{Autoscaler, ScaleReason, ScalingPolicy};
pub use scheduler::Scheduler;
pub use snapshot::PlacementSnapshot;
pub use view::{
    Constraint, Engine, Node, NodeLiveness, NodeMode, PlacementRequest, PlannerInput, Singleton,
};
