//! Sans-IO observability: metrics, health, the event log and alerting.
//! `daemon::monitor` collects and stores their data.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod alerts;
pub mod events;
pub mod health;
pub mod metrics;
pub mod outcomes;
pub mod outliers;
