//! Deployment logic: release planning, revision history, rollout progress and rollback decisions.
//!
//! Sans-IO. Instances are seen only through node reports.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

mod evaluate;
pub mod plan;
pub mod release;
mod revisions;
mod status;
mod tracker;

pub use evaluate::{FAILED_STARTS_MAX, RolloutDecision, START_WINDOW, StartupObservation, decide};
pub use revisions::{ChangeReason, Outcome, Revision, Revisions};
pub use status::{
    Counts, InstanceReport, NodeProgress, ServiceFacts, ServicePhase, ServiceStatus, StartFailure,
    State,
};
pub use tracker::{CHECK_INTERVAL, RolloutTracker};
