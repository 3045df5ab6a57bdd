//! Regression tests for the guarantees in `SECURITY.md`.

mod authorization;
mod callers;
mod calls;
mod compose;
mod images;
mod paths;
mod runtime;
