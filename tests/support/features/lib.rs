//! Cargo unifies the features of all packages that it builds, so the manifest of this one keeps the tests
//! from compiling the programs' dependencies a second time. `tests/dependencies.rs` checks that.
//!
//! Packaged builds select `--package maelstrom`, and so get none of these features.
