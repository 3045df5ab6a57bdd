//! Sans-IO observability: metrics, health, the event log and alerting.
//! `daemon::monitor` collects and stores their data.

pub mod alerts;
pub mod events;
pub mod health;
pub mod metrics;
pub mod outcomes;
pub mod outliers;
