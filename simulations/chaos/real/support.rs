//! The test support files that this program uses, under the module names that they expect.

use super::cluster::sample;

pub mod contract {
    /// Stub for the unique suffix of image names. A constant suffices, because each Docker engine
    /// holds a single image.
    pub fn unique() -> u64 {
        0
    }
}
#[path = "../../../tests/support/engine.rs"]
pub mod engine;
#[path = "../../../tests/support/image.rs"]
pub mod image;
