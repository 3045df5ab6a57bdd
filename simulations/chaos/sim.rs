//! Deterministic cluster simulation: all state machines of all nodes run in one process, in virtual
//! time, driven by a script.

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
