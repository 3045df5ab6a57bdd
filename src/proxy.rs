//! Forwards requests to instances and streams the responses back: connection pools, header
//! rewriting, retries, protocol upgrades.
//!
//! Does not know where requests come from (listener, schedule, queue, peer) or how a failure is
//! shown to a client. Decides nothing about instances: [`crate::admission`] gives the permits.

mod affinity;
pub mod body;
mod deliver;
pub mod forward;
pub mod headers;
pub mod hop;
mod instance_stream;
mod kept_files;
mod long_lived;
pub mod origin;
pub mod pool;
mod retry;
pub mod tcp;
mod upgrade;
mod upstream;

pub use body::{Body, ByteCount, Payload};
pub use forward::{Callee, Forwarder, Options, Timing, Unfinished};
pub use headers::{DELIVERY, DELIVERY_ID, EVENT, ExitCode, RUN_ID};
pub(crate) use hop::wire::{QUESTION_MAX, put_question};
pub use hop::{Opening, PeerStream, Peers, Question, Silence};
pub use kept_files::KeptFiles;
pub use origin::{Ends, Origin, Scheme, TrustedProxies};
