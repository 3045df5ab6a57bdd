//! Sans-IO observability: metrics, the event log and alerting. `daemon::monitor` collects and stores their data.

pub mod alerts;
pub mod events;
pub mod metrics;
