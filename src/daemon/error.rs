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
        "cannot set up peer networking on {address}: {because}; choose another address with --peer"
    )]
    Peer {
        address: SocketAddr,
        because: String,
    },
    /// Another process with the ID of this node is alive.
    #[error(
        "this data directory is a copy of another node's: the peer at {by} reports a duplicate \
         node ID. To join as a new node, use --new-id. To inspect the data, use --isolated. \
         If this directory is the original and the duplicate node is permanently shut down, \
         remove {note}", note = .note.display()
    )]
    ClonedDataDir {
        /// Address of the peer that rejected this node.
        by: String,
        /// Marker file; startup fails until it is deleted.
        note: std::path::PathBuf,
    },
    /// The node has missed a rotation of the secret.
    #[error(
        "the node at {by} reports that the cluster key was rotated while this node was offline. \
         To rejoin, pipe `maelstromd token` on that node to `maelstromd join` on this node. To \
         inspect this node's data without rejoining, use --isolated"
    )]
    SecretExpired {
        /// Address of the peer that rejected this node.
        by: SocketAddr,
    },
    /// A standalone (`--isolated`) node was started on a host that runs the listed containers of the
    /// original cluster.
    #[error(
        "cannot use --isolated: this cluster has containers running on this host ({0}). The isolated \
         node would write to the same volumes and could corrupt them; inspect the data on another host"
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
