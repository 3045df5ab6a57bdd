//! Maelstrom: "Lambda on your own machines". Leaderless nodes start containers on demand for HTTP,
//! cron and SQS events.
//!
//! A source receives an event, the router finds the component, activation picks a live instance or
//! queues the event and raises demand, a runtime starts missing instances, and the proxy delivers
//! the event. Results return as input events; lower layers never call upward. Sans-IO state
//! machines make the decisions, and the I/O layer (feature `daemon`) executes them.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

#[cfg(feature = "core")]
pub mod activation;
#[cfg(feature = "core")]
pub mod base;
#[cfg(feature = "core")]
pub mod crdt;
#[cfg(feature = "core")]
pub mod deploy;
#[cfg(feature = "core")]
pub mod gossip;
#[cfg(feature = "core")]
pub mod model;
#[cfg(feature = "core")]
pub mod node;
#[cfg(feature = "core")]
pub mod observe;
#[cfg(feature = "core")]
pub mod pki;
#[cfg(feature = "core")]
pub mod placement;
#[cfg(feature = "core")]
pub mod proxy;
#[cfg(feature = "core")]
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

// The supervisor is also built alone, for every package. It needs only these files of the lower layers.
#[cfg(all(feature = "supervisor", not(feature = "core")))]
pub mod base {
    pub mod error;
    pub mod file_copy;
}
#[cfg(all(feature = "supervisor", not(feature = "core")))]
pub mod model {
    pub mod session;
}
