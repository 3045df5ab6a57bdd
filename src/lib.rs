//! Maelstrom: "Lambda on your own machines". Equal nodes start containers when HTTP, cron or SQS
//! events ask for them.
//!
//! The path of an event: a source receives it, the router finds the component, activation picks a
//! live instance or queues the event and raises demand, a runtime starts missing instances, and the
//! proxy delivers the event. Results come back as new facts; nothing calls upward. The cores decide
//! without IO; the outer layer (feature `daemon`) carries out what they decide.

pub mod activation;
pub mod alerts;
pub mod certificates;
pub mod consumer;
pub mod crdt;
pub mod detour;
pub mod endpoints;
pub mod failure;
pub mod gossip;
pub mod hash;
pub mod id;
pub mod keyring;
pub mod metrics;
pub mod model;
pub mod node;
pub mod placement;
pub mod planted;
pub mod rng;
pub mod rollout;
pub mod router;
pub mod schedule;
pub mod session;
pub mod time;
pub mod timeline;
pub mod wire;

#[cfg(feature = "client")]
pub mod admin;
#[cfg(feature = "daemon")]
pub mod admission;
#[cfg(feature = "daemon")]
pub mod blobs;
#[cfg(feature = "client")]
pub mod compose;
#[cfg(feature = "daemon")]
pub mod config;
#[cfg(feature = "daemon")]
pub mod connections;
#[cfg(feature = "daemon")]
pub mod daemon;
#[cfg(feature = "daemon")]
pub mod proxy;
#[cfg(feature = "daemon")]
pub mod runtime;
#[cfg(feature = "daemon")]
pub mod source;
#[cfg(feature = "daemon")]
pub mod store;
#[cfg(feature = "supervisor")]
pub mod supervisor;
#[cfg(feature = "daemon")]
pub mod telemetry;
#[cfg(feature = "daemon")]
pub mod transport;
