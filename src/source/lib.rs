//! Event sources that generate their own events (schedules and queues) and their
//! shared delivery code.
//!
//! Requests are handed to the proxy. HTTP ingress is in [`maelstrom_proxy::ingress`].

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod cron;
pub mod dead_letter;
pub mod delivery;
pub mod event_sender;
pub mod sqs;
pub mod worker;
