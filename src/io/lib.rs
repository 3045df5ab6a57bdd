//! The daemon's foundations on tokio: the system clock, blocking file IO, connection limits, task
//! supervision and the data plane's threads.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod clock;
pub mod connections;
pub mod disk;
pub mod telemetry;
pub mod wake;
pub mod workers;
