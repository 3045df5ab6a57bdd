//! The `sqs` event source, which delivers queue messages to a component as requests.
//!
//! `consumer` is the sans-IO state machine, and this module drives it. `poller` is the task of one
//! poller, `calls` wraps the SQS API, and `event` converts messages to requests and responses to
//! outcomes.

#[cfg(feature = "daemon")]
pub mod advice;
#[cfg(feature = "daemon")]
mod calls;
#[cfg(feature = "daemon")]
pub mod client;
#[cfg(feature = "daemon")]
mod connector;
pub mod consumer;
#[cfg(feature = "daemon")]
pub mod error;
#[cfg(feature = "daemon")]
mod event;
#[cfg(feature = "daemon")]
pub mod inspect;
#[cfg(feature = "daemon")]
mod poller;
#[cfg(feature = "daemon")]
pub mod status;
#[cfg(feature = "daemon")]
pub mod worker;
