//! Reverse proxy: forwards requests to instances and streams responses back, with connection
//! pooling, header rewriting, retries and protocol upgrades.
//!
//! Forwarding is independent of a request's source (listener, schedule, queue or peer). Permits
//! come from [`crate::proxy::admission`].

#[cfg(feature = "daemon")]
pub mod admission;
#[cfg(feature = "daemon")]
mod affinity;
#[cfg(feature = "daemon")]
pub mod body;
#[cfg(feature = "daemon")]
pub mod components;
#[cfg(feature = "daemon")]
pub mod deferred;
#[cfg(feature = "daemon")]
mod deliver;
#[cfg(feature = "daemon")]
pub mod forward;
#[cfg(feature = "daemon")]
pub mod headers;
#[cfg(feature = "daemon")]
pub mod hop;
#[cfg(feature = "daemon")]
pub mod ingress;
#[cfg(feature = "daemon")]
mod instance_stream;
#[cfg(feature = "daemon")]
mod long_lived;
#[cfg(feature = "daemon")]
pub mod origin;
#[cfg(feature = "daemon")]
mod outcome;
#[cfg(feature = "daemon")]
pub mod pool;
#[cfg(feature = "daemon")]
mod retry;
pub mod router;
#[cfg(feature = "daemon")]
pub mod tcp;
#[cfg(feature = "daemon")]
mod upgrade;
#[cfg(feature = "daemon")]
mod upstream;
#[cfg(feature = "daemon")]
mod upstream_tls;

#[cfg(feature = "daemon")]
pub use body::{Body, BodyError, ByteCounter, Payload};
#[cfg(feature = "daemon")]
pub use forward::{Forwarder, Options, StreamHandoff, Timing, UpstreamConnection};
#[cfg(feature = "daemon")]
pub use headers::{DELIVERY, DELIVERY_ID, EVENT, ExitCode, RUN_ID, START_WITHIN};
#[cfg(feature = "daemon")]
pub(crate) use hop::wire::{RPC_REQUEST_MAX, put_rpc_request};
#[cfg(feature = "daemon")]
pub use hop::{IncomingRpc, OpenStreamFuture, PeerStallWatch, PeerStream, PeerStreamOpener};
#[cfg(feature = "daemon")]
pub use origin::{ConnectionInfo, Origin, Scheme, TrustedProxies};
