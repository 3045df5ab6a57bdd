//! Daemon process lifecycle: startup, preflight checks, signals and reload.

pub(crate) mod check;
#[cfg(test)]
mod compatibility;
mod connections;
pub(crate) mod controllers;
pub(crate) mod rpc;
pub(crate) mod serve;
pub(crate) mod servers;
pub(crate) mod signals;
pub(crate) mod standalone;
pub(crate) mod stop_order;
pub(crate) mod streams;
pub(crate) mod successor;
pub(crate) mod systemd;
