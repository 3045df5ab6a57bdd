//! The shared proxy cases over TLS.

#[expect(clippy::duplicate_mod, reason = "the same must hold over TLS")]
#[path = "cases/mod.rs"]
mod cases;

const TOPOLOGY: super::harness::Topology = super::harness::Topology::Tls;
