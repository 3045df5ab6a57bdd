//! What every feature of the daemon uses: the [`Context`], the controller runner and the event log.

pub(crate) mod audit;
pub(crate) mod controller;
pub(crate) mod event_archive;
pub(crate) mod event_log;
pub(crate) mod http_client;
