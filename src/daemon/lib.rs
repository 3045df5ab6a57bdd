//! The daemon, in one folder per feature. ARCHITECTURE.md gives their order, and
//! `lifecycle/start.rs` builds them.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

mod agent;
mod api;
mod blobs;
mod cluster;
pub mod config;
mod context;
mod deadline;
mod error;
mod lifecycle;
mod monitor;
mod network;
mod pki;
mod releases;
mod shutdown;
mod sources;
mod volumes;

pub use agent::fencing;
pub use cluster::join::join;
pub use cluster::join_token::{new_token, token};
pub use error::{DaemonError, IdentityError};
pub use lifecycle::check::check;
pub use lifecycle::serve::{ServeError, serve, start_detached};
pub use lifecycle::signals::Signals;
#[cfg(feature = "fuzz")]
pub use network::mesh::fuzz as fuzz_mesh;
pub use volumes::backup::{RestoreSummary, restore};
pub use volumes::offsite::recovery::restore_offsite;
