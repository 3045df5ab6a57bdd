//! Replication of the cluster state on a simulated network.

pub mod disk;
pub mod model;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
