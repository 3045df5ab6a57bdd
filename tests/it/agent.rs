//! Instances on a node: starts, readiness, jobs, functions, sessions and placement.

mod completion;
mod containers;
mod exec;
mod functions;
mod jobs;
pub(crate) mod parking;
mod placement;
mod singleton;
mod stop;
mod workers;
