//! Regression tests for the guarantees in `SECURITY.md`.

mod callers;
mod compose;
mod authorization;
mod paths;
mod runtime;
