//! Routes requests to components by host, path and method. The immutable [`Table`] is rebuilt when
//! a source or component changes and is read lock-free.
//!
//! Sans-IO and non-blocking.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod pattern;
mod policy_index;
pub mod table;
mod template;

pub use table::{RouteConflict, RouteTarget, Table, conflict};
