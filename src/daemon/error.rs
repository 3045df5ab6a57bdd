//! Daemon startup and shutdown errors.

use std::net::SocketAddr;

use crate::daemon::cluster::identity::IdentityError;
use crate::registry::store::StoreError;
use crate::runtime::RuntimeError;

/// A daemon startup or shutdown error.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The address is in use, or permission to bind it was denied.
    #[error("cannot listen on {address} ({what}): {source}; choose another address with {flag}")]
    Listen {
        what: &'static str,
        address: String,
        flag: &'static str,
        source: std::io::Error,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The configuration conflicts with the cluster identity in the data directory.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The transport to peers cannot be set up.
    #[error(
        "cannot connect to other nodes on {address}: {because}; choose another address with --peer"
    )]
    Peer {
        address: SocketAddr,
        because: String,
    },
    /// Another process with the ID of this node is alive.
    #[error(
        "this data directory is a copy: its node ID is in use, as the node at {by} says. To start it \
         as a new node of the cluster, use --new-id; to look at its data, use --alone. If it is the \
         original, and the other node is gone for good, remove {note}", note = .note.display()
    )]
    ClonedDataDir {
        /// Address of the peer that rejected this node.
        by: String,
        /// Marker file; startup fails until it is deleted.
        note: std::path::PathBuf,
    },
    /// The node has missed a rotation of the secret.
    #[error(
        "the secret of the cluster was rotated while this node was away, as the node at {by} says. \
         To let it in again, run `maelstromd token` on that node and `maelstromd join` here; to look \
         at its data, use --alone"
    )]
    SecretExpired {
        /// Address of the peer that rejected this node.
        by: SocketAddr,
    },
    /// A standalone (`--alone`) node was started on a host that runs the listed containers of the
    /// original cluster.
    #[error(
        "--alone: containers of this cluster run on this machine ({0}). A second node would write to \
         the same volumes; look at the data on another machine"
    )]
    Shared(String),
    /// An operation on the data directory or the system failed.
    #[error("cannot {doing}: {source}")]
    Io {
        doing: String,
        source: std::io::Error,
    },
    /// The runtime cannot be used.
    #[error("runtime {name}: {source}")]
    Runtime {
        name: &'static str,
        source: RuntimeError,
    },
}

impl DaemonError {
    /// Adapter for `map_err`. `doing` completes the message "cannot ...".
    pub(crate) fn io(doing: impl Into<String>) -> impl Fn(std::io::Error) -> Self {
        let doing = doing.into();
        move |source| Self::Io {
            doing: doing.clone(),
            source,
        }
    }

    pub(crate) fn peer(address: SocketAddr, because: impl ToString) -> Self {
        let because = because.to_string();
        Self::Peer { address, because }
    }
}
