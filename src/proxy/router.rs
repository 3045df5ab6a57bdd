//! Routes requests to components by host, path and method. The immutable [`Table`] is rebuilt when
//! a source or component changes and is read lock-free.
//!
//! Sans-IO and non-blocking.

pub mod pattern;
mod policy_index;
pub mod table;
pub mod template;

pub use table::{RouteConflict, RouteTarget, Table, conflict};
