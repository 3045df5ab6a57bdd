//! Event sources: the HTTP listener, the one place where a failure becomes an HTTP status,
//! schedules, queues, one-off events, and what the sources that create their own events have in
//! common.
//!
//! Looks up routes and hands requests to the proxy; knows nothing of instances.

pub mod cron;
mod dead_letter;
pub mod delivery;
pub mod event_sender;
pub mod http;
pub mod log_sink;
pub mod once;
pub mod respond;
pub mod sqs;
pub mod worker;

pub use http::{HEALTH, HttpSource, Options};
