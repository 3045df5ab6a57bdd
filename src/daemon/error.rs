//! Daemon startup and shutdown errors.

use std::net::SocketAddr;

use maelstrom_base::id::ClusterId;
use maelstrom_catalog::store::StoreError;
use maelstrom_runtime::RuntimeError;
use maelstrom_transport::join::JoinError;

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

/// Hint for a failed join. A node still waiting for the secret cannot respond, so other new nodes
/// see it as down.
pub(crate) const JOIN_FAILURE_HINT: &str = "Check that a cluster node is running and that its UDP \
    port is open. If all nodes have lost their data, run \
    `maelstromd restore` on one host. To create a new \
    cluster instead, run `maelstromd token --new` once, \
    copy the output to every host's token file, and \
    restart each daemon with all hosts in --join";

/// An error from establishing this node's cluster identity at startup. Nothing was sent or changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The token is for another cluster.
    #[error(
        "the data directory belongs to cluster {own}, but the token is for cluster {other}; use a \
         token for cluster {own}, or an empty data directory to join cluster {other}"
    )]
    OtherCluster { own: ClusterId, other: ClusterId },
    /// The cluster secret could not be obtained from any node.
    #[error("cannot join the cluster: {0}")]
    Join(#[from] JoinError),
    /// No seed responded to the join request.
    #[error("cannot join the cluster: {0}. {JOIN_FAILURE_HINT}")]
    NoMember(String),
    /// Seeds were given without a token at the first start.
    #[error(
        "--join requires a join token on first start; set --token-file or the MAEL_JOIN_TOKEN \
         environment variable. To create a token, run `maelstromd token` on a cluster node, or \
         `maelstromd token --new` for a new cluster"
    )]
    NoToken,
    /// The advertised address cannot be used.
    #[error(
        "cannot use advertise address {address:?}: {problem}; expected this host's address or its NAT address as HOST:PORT"
    )]
    Advertise { address: String, problem: String },
    /// The stored secret has a wrong length.
    #[error(
        "the cluster key in the data directory is corrupt: {0}; restore the directory from a backup, or rejoin the cluster with an empty data directory"
    )]
    Damaged(String),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The system random number generator is unavailable.
    #[error("cannot generate a cluster key: {0}")]
    Random(String),
}
