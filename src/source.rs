//! Event sources that generate their own events (schedules and queues) and their
//! shared delivery code.
//!
//! Requests are handed to the proxy. HTTP ingress is in `proxy::ingress`.

pub mod cron;
#[cfg(feature = "daemon")]
pub(crate) mod dead_letter;
#[cfg(feature = "daemon")]
pub mod delivery;
#[cfg(feature = "daemon")]
pub mod event_sender;
pub mod sqs;
#[cfg(feature = "daemon")]
pub mod worker;
