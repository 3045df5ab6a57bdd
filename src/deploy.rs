//! Deployment logic: revision history, rollout progress and rollback decisions.
//!
//! Sans-IO. Definitions are opaque documents with a fingerprint, and instances are seen only
//! through node reports.

mod evaluate;
pub mod release;
mod revisions;
mod status;
mod tracker;

pub use evaluate::{RolloutDecision, START_WINDOW, StartupObservation, decide};
pub use revisions::{ChangeReason, Outcome, REVISION_HISTORY_LIMIT, Revision, Revisions};
pub use status::{InstanceReport, NodeProgress, StartFailure, State, progress};
pub use tracker::{CHECK_INTERVAL, RolloutTracker};
