//! Deployment logic: revision history, rollout progress and rollback decisions.
//!
//! Sans-IO. Definitions are opaque documents with a fingerprint, and instances are seen only
//! through node reports.

mod analysis;
mod evaluate;
pub mod release;
mod revisions;
mod status;
mod trials;

pub use analysis::Evidence;
pub use evaluate::{Decision, Observation, decide};
pub use revisions::{ChangeReason, KEPT, Outcome, Revision, Revisions};
pub use status::{InstanceReport, NodeProgress, StartFailure, State, progress};
pub use trials::{CHECK_INTERVAL, Trials};
