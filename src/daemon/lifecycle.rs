//! Daemon process lifecycle: startup, preflight checks, signals and reload.

pub(crate) mod backup;
pub(crate) mod check;
mod connections;
pub(crate) mod listeners;
pub(crate) mod serve;
pub(crate) mod shutdown;
pub(crate) mod signals;
pub(crate) mod standalone;
pub(crate) mod stop_order;
pub(crate) mod successor;
pub(crate) mod systemd;
