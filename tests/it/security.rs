//! Regression tests for the guarantees in `SECURITY.md`.

mod callers;
mod paths;
mod runtime;
