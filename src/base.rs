//! Foundations without domain logic: identifiers, time, randomness, hashing and the wire codec. With the feature
//! `daemon`, also the system clock, blocking file IO, connection handling, task supervision and the data plane's threads.

pub mod error;
pub mod hash;
pub mod id;
pub mod mutants;
pub mod rng;
pub mod time;
pub mod wire;

#[cfg(feature = "client")]
pub mod atomic_file;
#[cfg(feature = "daemon")]
pub(crate) mod clock;
#[cfg(feature = "daemon")]
pub mod connections;
#[cfg(feature = "daemon")]
pub(crate) mod disk;
#[cfg(any(feature = "client", feature = "supervisor"))]
pub mod file_copy;
#[cfg(test)]
pub(crate) mod fixtures;
#[cfg(feature = "client")]
pub mod man;
#[path = "../tests/support/reference.rs"]
#[cfg(all(test, feature = "client"))]
pub(crate) mod reference;
#[cfg(feature = "daemon")]
pub(crate) mod tcp_peer;
#[cfg(feature = "client")]
pub(crate) mod tcp_table;
#[cfg(feature = "daemon")]
pub mod telemetry;
#[cfg(feature = "daemon")]
pub(crate) mod wake;
#[cfg(feature = "daemon")]
pub mod workers;
