//! Cron schedules: fire times (`times`), run history (`history`), due runs (`runs`), at-most-once
//! claims (`claim`) and the owner's state machine (`worker`).
//!
//! All but `driver` are sans-IO: time, randomness and peer state are inputs.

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
