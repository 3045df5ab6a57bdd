//! The daemon process: start, stop and upgrade.

mod compatibility;
mod daemon;
mod demo;
mod upgrade;
