//! What happens when a component changes: which definitions it had, how far the rollout of the
//! newest one is, and whether it must be rolled back.
//!
//! A core without IO. It knows a definition as a document and a fingerprint, and an instance only
//! as its node reports it.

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
