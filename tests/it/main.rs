//! All integration tests in one program: they mostly wait for clusters, containers and queues, so
//! they wait in parallel.
//!
//! The modules follow the folders of `src/daemon/`. Shared helpers are in `tests/support`.
//!
//! A test that needs more than Rust and a shell is marked `#[ignore = "requires ..."]` and fails if
//! its prerequisite is missing. `scripts/test` runs those in `sources::sqs`, `scripts/test system` the rest.
//! Both leave the tests in `tests/nightly.txt` to `scripts/test slow`.

#![allow(
    clippy::disallowed_methods,
    reason = "tests of real processes and sockets wait in real time"
)]
#![allow(unreachable_pub, reason = "nobody links against it")]

#[path = "../support/mod.rs"]
mod support;

mod agent;
mod api;
mod cluster;
mod lifecycle;
mod monitor;
mod network;
mod pki;
mod proxy;
mod releases;
mod runtime;
mod security;
mod sources;
mod volumes;
