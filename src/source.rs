//! Event sources: the HTTP listener, the one place where a failure becomes an HTTP status,
//! schedules, queues, one-off events, and what the sources that create their own events have in
//! common.
//!
//! Looks up routes and hands requests to the proxy; knows nothing of instances.

pub mod cron;
#[cfg(feature = "daemon")]
mod dead_letter;
#[cfg(feature = "daemon")]
pub mod delivery;
#[cfg(feature = "daemon")]
pub mod event_sender;
#[cfg(feature = "daemon")]
pub mod once;
pub mod sqs;
#[cfg(feature = "daemon")]
pub mod worker;
