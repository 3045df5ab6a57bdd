//! The source `sqs`: messages of queues, each handed to its component like a request.
//!
//! `consumer` decides what to do next; this module does it. `poller` is the task of one poller,
//! `calls` talks to the service, `event` converts messages to requests and responses to outcomes.

#[cfg(feature = "daemon")]
pub mod advice;
#[cfg(feature = "daemon")]
mod calls;
#[cfg(feature = "daemon")]
pub mod client;
pub mod consumer;
#[cfg(feature = "daemon")]
pub mod error;
#[cfg(feature = "daemon")]
mod event;
#[cfg(feature = "daemon")]
pub mod inspect;
#[cfg(feature = "daemon")]
pub mod maintenance;
#[cfg(feature = "daemon")]
mod poller;
#[cfg(feature = "daemon")]
pub mod status;
#[cfg(feature = "daemon")]
pub mod worker;
