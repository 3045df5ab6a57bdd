//! Small blocking helpers that the daemon shares with `maelctl` and the supervisor.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod atomic_file;
pub mod error;
#[cfg(target_os = "linux")]
pub mod tcp_peer;
pub mod tcp_table;
