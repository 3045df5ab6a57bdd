//! Cron schedules: fire times (`times`), run history (`history`), due runs (`runs`), at-most-once
//! claims (`claim`) and the owner's state machine (`worker`).
//!
//! All but `driver` are sans-IO: time, randomness and peer state are inputs.

pub mod claim;
#[cfg(feature = "daemon")]
pub mod driver;
pub mod history;
pub mod runs;
pub mod times;
pub mod worker;

pub use history::RunHistory;
pub use runs::SchedulePolicy;
pub use times::FireTimes;
pub use worker::Worker;
