//! Instances on a node: starts, readiness, jobs, functions, sessions and placement.

mod completion;
mod containers;
mod exec;
mod functions;
mod health;
mod invocations;
mod jobs;
mod parking;
mod placement;
mod singleton;
mod stop;
mod workers;
