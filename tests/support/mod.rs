//! What tests of the whole daemon share. Benchmarks and `chaos real` include the files that they
//! need by path.

pub mod cluster;
pub mod contract;
pub mod disk;
pub mod engine;
pub mod fault;
pub mod image;
pub mod laptop;
pub mod machines;
pub mod maelctl;
pub mod netns;
pub mod queue;
pub mod successor;
pub mod visitors;
pub mod witness;

pub use cluster::{daemon, relay, sample};

/// Whether the tests run as root. If not, the test says so and ends.
#[expect(clippy::print_stderr, reason = "says what did not run")]
pub fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        assert!(
            std::env::var_os("MAELSTROM_TEST_ROOT").is_none(),
            "the tests do not run as root"
        );
        eprintln!("!!!! NOT RUN: it needs root");
    }
    is_root
}
