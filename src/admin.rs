//! The admin API: HTTP/JSON for `maelctl` and for scripts, over a unix socket and over loopback
//! TCP.
//!
//! [`api`] has the types of requests and answers, [`server`] serves the daemon's handlers on
//! sockets, and [`client`] calls them. None of them knows how the daemon does what it is asked.

pub mod api;
pub mod client;
#[cfg(feature = "daemon")]
pub mod page;
#[cfg(feature = "daemon")]
pub mod server;

pub use api::{ApiError, Code};
