//! Maelstrom: "Lambda on your own machines". Equal nodes start containers when HTTP, cron or SQS
//! events ask for them.
//!
//! The path of an event: a source receives it, the router finds the component, activation picks a
//! live instance or queues the event and raises demand, a runtime starts missing instances, and the
//! proxy delivers the event. Results come back as new facts; nothing calls upward. The cores decide
//! without IO; the outer layer (feature `daemon`) carries out what they decide.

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
#[cfg(feature = "daemon")]
pub mod registry;
#[cfg(feature = "daemon")]
pub mod runtime;
#[cfg(feature = "supervisor")]
pub mod supervisor;
#[cfg(feature = "daemon")]
pub mod transport;
