//! From the host and path of a request to the component that answers it: an immutable [`Table`],
//! rebuilt when a source or a component changes and read by every request without a lock.
//!
//! Does no IO, never waits, and knows neither HTTP versions nor instances.

pub mod pattern;
pub mod table;

pub use table::{Shadowed, Table, Target, conflict};
