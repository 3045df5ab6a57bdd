//! Cron schedules: fire times (`times`), run history (`history`), due runs (`runs`), at-most-once
//! claims (`claim`), the side of a partition that starts runs (`sides`, `turn`) and the owner's state
//! machine (`worker`).
//!
//! Sans-IO: time, randomness and peer state are inputs. `maelstrom-source` has the driver.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod claim;
pub mod history;
pub mod runs;
pub mod sides;
mod times;
mod turn;
pub mod worker;

pub use history::RunHistory;
pub use runs::SchedulePolicy;
pub use times::FireTimes;
pub use worker::Worker;
