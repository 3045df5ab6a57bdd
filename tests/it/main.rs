//! All integration tests in one program: they mostly wait for clusters, containers and queues, so
//! they wait in parallel.
//!
//! Each module tests one topic. Shared helpers are in `tests/support`.
//!
//! A test that needs more than Rust and a shell is marked `#[ignore = "requires ..."]` and fails if
//! its prerequisite is missing. `scripts/test` runs those in `sqs`, `scripts/test system` the rest.
//! Both leave the tests in `tests/nightly.txt` to `scripts/test slow`.

#![allow(
    clippy::disallowed_methods,
    reason = "tests of real processes and sockets wait in real time"
)]
#![allow(unreachable_pub, reason = "nobody links against it")]

#[path = "../support/mod.rs"]
mod support;

mod access;
mod affinity;
mod alerts;
mod backup;
mod bootstrap;
mod cfg;
mod cloned_nodes;
mod cluster;
mod compatibility;
mod compose;
mod compose_parity;
mod containers;
mod cron;
mod cross_node;
mod ctl;
mod daemon;
mod dashboard;
mod deploys;
mod descriptors;
mod dns;
mod doctor;
mod drain;
mod edge;
mod engines;
mod event_log;
mod event_queue;
mod exec;
mod forwarding;
mod functions;
mod hop;
mod https;
mod jobs;
mod lifecycle;
mod load;
mod logs;
mod mesh;
mod monitor;
mod netns;
mod outages;
mod parking;
mod placement;
mod ports;
mod previews;
mod projects;
mod proxy;
mod restarts;
mod rollout;
mod rotation;
mod runtime_docker;
mod runtime_process;
mod security;
mod shop;
mod singleton;
mod snapshots;
mod source_deploys;
mod sqs;
mod stop;
mod store;
mod supervisor;
mod takeover;
mod transport;
mod upgrade;
mod volume_placement;
mod volumes;
mod week;
mod workers;
