//! Routes requests to components by host and path. The immutable [`Table`] is rebuilt when a source
//! or component changes and is read lock-free.
//!
//! Sans-IO and non-blocking.

pub mod pattern;
pub mod table;

pub use table::{RouteConflict, RouteTarget, Table, conflict};
