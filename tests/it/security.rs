//! Regression tests for the guarantees in `SECURITY.md`.

mod paths;
mod runtime;
