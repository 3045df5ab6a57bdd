//! Placement: which node runs which instances and works which event sources. Every node computes
//! the same answer from the status of all nodes.
//!
//! The [`owner`] of a component turns demand into a desired count ([`scale`]). From the counts and
//! the nodes, [`planner`] computes how many instances of each component every node should run, and
//! each node acts on its own target. Targets are absolute, so an action that was lost or done twice
//! is corrected by the next one. [`poller`] elects the node that works a partition of an event
//! source, and [`assignments`] hands partitions over. For an event that finds no free permit where it
//! arrived, [`dispatch`] decides what to do next, and [`forwarding`] chooses the node.
//!
//! A core without IO. It knows nothing of membership, the registry or runtimes: the daemon passes
//! it facts.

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
pub use planner::{Explanation, Needs, Planner, Refusal, Targets, Verdict};
pub use scale::{Rule, Scale, ScaleReason};
pub use scheduler::Scheduler;
pub use snapshot::PlacementSnapshot;
pub use view::{ComponentNeeds, Constraint, Engine, Node, NodeMode, Presence, Singleton, View};
