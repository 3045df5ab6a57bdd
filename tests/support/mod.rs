//! Shared test helpers. Benchmarks and `chaos real` include individual files by path.

pub mod background_clients;
pub mod cluster;
pub mod contract;
pub mod disk;
pub mod engine;
pub mod fault;
pub mod full_disk;
pub mod heartbeat_log;
pub mod image;
pub mod image_registry;
pub mod machines;
pub mod maelctl;
pub mod netns;
pub mod prober;
pub mod queue;
pub mod reference;
pub mod s3;
pub mod successor;
pub mod webhook;
pub mod workstation;

pub use cluster::{daemon, relay, sample};

/// Panics unless running as root, with a clearer message than the permission error that would
/// follow.
#[track_caller]
pub fn assert_root() {
    assert!(
        rustix::process::geteuid().is_root(),
        "this test requires root: run `./scripts/test system`"
    );
}
