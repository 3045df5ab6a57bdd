//! Simulated clusters: every core of every node in virtual time, in one process. One script
//! describes one world and always produces the same one.

pub mod book;
pub mod checks;
pub mod faults;
pub mod machine;
pub mod process;
pub mod queue;
pub mod request;
pub mod rollout;
pub mod schedule;
pub mod script;
pub mod seen;
pub mod traffic;
pub mod trial;
pub mod turn;
pub mod visit;
pub mod volume;
pub mod wire;
pub mod world;
mod writer;
