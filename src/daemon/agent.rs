//! The node agent: the node task and the workers that execute its decisions.

pub(crate) mod admission;
mod declared_ports;
pub(crate) mod deliveries;
pub mod fencing;
pub(crate) mod gc;
pub(crate) mod host_ports;
pub(crate) mod instance_worker;
pub(crate) mod labels;
pub(crate) mod memory;
pub(crate) mod parking;
mod recently_used;
pub(crate) mod rpc;
pub(crate) mod runtime_events;
pub(crate) mod seeds;
pub(crate) mod sessions;
pub(crate) mod source_logs;
pub(crate) mod source_workers;
mod start;
pub(crate) mod task;
pub(crate) mod volume_guard;

pub(crate) use runtime_events::open_runtime;
pub(crate) use start::{AgentHandle, Services, start};
