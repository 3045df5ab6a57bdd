//! Shared test helpers. Benchmarks and `chaos real` include individual files by path.

pub mod cluster;
pub mod components;
pub mod contract;
pub mod cron;
pub mod disk;
pub mod engine;
pub mod fault;
pub mod full_disk;
pub mod heartbeat_log;
pub mod image;
pub mod image_registry;
pub mod load;
pub mod machines;
pub mod maelctl;
pub mod netns;
pub mod parking;
pub mod queue;
pub mod s3;
pub mod successor;
pub mod tokens;
pub mod webhook;
pub mod workstation;

use std::path::Path;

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

/// The content of a file, which is empty while the file does not exist.
pub fn read_log(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

pub fn line_count(file: &Path) -> usize {
    read_log(file).lines().count()
}
