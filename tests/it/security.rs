//! Regression tests for the promises in `SECURITY.md`.

mod authorization;
mod callers;
mod calls;
mod compose;
mod images;
mod listeners;
mod paths;
mod runtime;
