//! Metrics collection, problem detection and the event log of this node.

pub(crate) mod audit;
pub(crate) mod event_archive;
pub(crate) mod event_log;
