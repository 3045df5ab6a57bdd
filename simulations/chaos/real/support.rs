//! The test support files that this program uses, under the module names that they expect.

use super::cluster::sample;

pub mod contract {
    /// Each engine has a single image, so its name need not be unique.
    pub fn unique() -> u64 {
        0
    }
}
#[path = "../../../tests/support/engine.rs"]
pub mod engine;
#[path = "../../../tests/support/image.rs"]
pub mod image;
