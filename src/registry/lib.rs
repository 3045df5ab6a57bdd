//! The cluster state without IO: typed views of its rows, the edits to them, and their authorization.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod access;
pub mod audit;
pub mod cascade;
pub mod edit;
pub mod recovery;
pub mod rows;
mod schedule_sides;
pub mod secrets;
mod start_order;
pub mod stop_order;
pub mod workers;
