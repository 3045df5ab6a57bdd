//! Maelstrom: "Lambda on your own machines". Leaderless nodes start containers on demand for HTTP,
//! cron and SQS events.
//!
//! A source receives an event, the router finds the component, activation picks a live instance or
//! queues the event and raises demand, a runtime starts missing instances, and the proxy delivers
//! the event. Results return as input events; lower layers never call upward. Sans-IO state
//! machines make the decisions, and the I/O layer (feature `daemon`) executes them.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod activation;
pub mod base;
pub mod crdt;
pub mod deploy;
pub mod gossip;
pub mod model;
pub mod node;
pub mod observe;
pub mod pki;
pub mod placement;
pub mod proxy;
pub mod source;

#[cfg(feature = "client")]
pub mod admin;
#[cfg(feature = "client")]
pub mod compose;
#[cfg(feature = "daemon")]
pub mod daemon;
#[cfg(feature = "fuzz")]
pub mod fuzz;
#[cfg(feature = "daemon")]
pub mod registry;
#[cfg(feature = "daemon")]
pub mod runtime;
#[cfg(feature = "supervisor")]
pub mod supervisor;
#[cfg(feature = "daemon")]
pub mod transport;
