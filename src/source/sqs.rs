//! The `sqs` event source, which delivers queue messages to a component as requests.
//!
//! [`maelstrom_consumer`] is the sans-IO state machine, and this module drives it. `poller` is the task of one
//! poller, `calls` wraps the SQS API, and `event` converts messages to requests and responses to
//! outcomes.

pub mod advice;
mod calls;
pub mod client;
mod connector;
pub mod error;
mod event;
pub mod inspect;
mod poller;
pub mod status;
pub mod worker;
