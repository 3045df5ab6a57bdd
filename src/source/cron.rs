//! Schedules: when they fire (`times`), what is known of their runs (`ledger`), which ones are due
//! (`runs`), which node may fire a run that must not be fired twice (`claim`), and what the node
//! that works a schedule does when (`worker`).
//!
//! Knows nothing of requests, connections or the registry: times, randomness and the state of other
//! nodes are arguments.

pub mod claim;
#[cfg(feature = "daemon")]
pub mod driver;
mod early_start;
pub mod history;
pub mod runs;
pub mod times;
pub mod worker;

pub use history::Ledger;
pub use runs::Runs;
pub use times::Times;
pub use worker::Worker;
