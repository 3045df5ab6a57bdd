//! The data plane on one node over real sockets: the real listener, proxy and router with a fixed
//! set of instances.

mod cases;
mod harness;
mod hop;
mod tls;

/// The instances run on the node that receives the requests.
const TOPOLOGY: harness::Topology = harness::Topology::Local;
