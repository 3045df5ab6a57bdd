//! The runtimes and the supervisor, without a cluster.

mod docker;
mod engines;
mod process;
mod supervisor;
