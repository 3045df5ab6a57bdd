//! Persistent state loaded at startup: the registry, the cluster identity and the known nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_catalog::store::{LoadedState, SYNC_WATERMARK_KEY, Store, StoreError};
use maelstrom_crdt::replica::SyncState;
use maelstrom_crdt::{Kind, Registry};
use maelstrom_io::clock::Clock;
use maelstrom_node::KnownNodes;
use maelstrom_pki::keyring::{self, Keyring};
use maelstrom_registry::rows::keyring::{demote, generations};
use maelstrom_runtime::ballast::BallastFile;
use maelstrom_transport::join::AnyToken;
use maelstrom_transport::token::{Secret, Token};

use super::{
    ADDRESS_KEY, KNOWN_NODES_KEY, NODE_NAMES_KEY, PEERS_KEY, clone_marker, identity, join,
    join_token,
};
use crate::config::Config;
use crate::error::{DaemonError, IdentityError};

/// Node state loaded from the data directory.
pub(crate) struct SavedState {
    pub(crate) store: Store,
    pub(crate) node: NodeId,
    /// The node's epoch, which increases on every start.
    pub(crate) epoch: u64,
    /// Whether the first disk write succeeded.
    pub(crate) disk_works: bool,
    pub(crate) cluster: ClusterId,
    /// The secret with which the node has joined.
    pub(crate) secret: Secret,
    pub(crate) registry: Registry,
    pub(crate) synced: SyncState,
    /// The addresses of the user's seeds.
    pub(crate) seeds: Vec<String>,
    /// Peer addresses from the previous run.
    pub(crate) last_peers: Vec<SocketAddr>,
    /// This node's address in the previous run.
    pub(crate) last_own: Option<SocketAddr>,
    pub(crate) known: KnownNodes,
    pub(crate) names: BTreeMap<NodeId, String>,
    /// Whether the node has a join token and has never been in that cluster, or lost its registry.
    pub(crate) is_newcomer: bool,
}

impl SavedState {
    /// Opens and locks the data directory. If the registry is corrupt and peers have replicas, the
    /// file is quarantined and the node rejoins. The same applies to a clone that takes a new ID.
    pub(crate) async fn open(config: &Config, rng: &mut Rng) -> Result<Self, DaemonError> {
        let dir = &config.data_dir;
        let mut original = None;
        if clone_marker::check_marker(dir, config.new_id)? {
            let opened = Store::open(dir, 0, Clock::wall());
            original = opened.ok().map(|(_, loaded)| loaded.node);
            let kept = Store::quarantine_database(dir, "copied", Clock::wall())?;
            clone_marker::remove_marker(dir)
                .map_err(DaemonError::io(format!("write to {}", dir.display())))?;
            tracing::warn!(
                kept = %kept.display(),
                "this data directory was copied from another node; joining with a new node ID. \
                 The copied cluster state is kept only as a backup; no action is needed"
            );
        }

        let damage = match Self::read(config, rng).await {
            Err(error) if is_corruption(&error) && join_token::last_cluster(dir).is_some() => error,
            Ok(mut opened) => {
                // Record the original as a distinct node, so that the cloned volumes are not
                // mistaken for the original's.
                if let Some(original) = original {
                    opened.known.met.insert(original);
                }
                return Ok(opened);
            }
            failed => return failed,
        };

        let kept = Store::quarantine_database(dir, "damaged", Clock::wall())?;
        tracing::error!(
            kept = %kept.display(), %damage,
            "this node's copy of the cluster state is corrupt and was quarantined"
        );
        Self::read(config, rng).await
    }

    /// Builds the keyring from the locally stored registry.
    pub(crate) fn keyring(&self) -> Keyring {
        let row = self.registry.get(Kind::KEYRING, keyring::ROW);
        Keyring::new(
            *self.secret.as_bytes(),
            row.into_iter().flat_map(generations),
        )
    }

    /// Loads the data directory. If it is unused, joins the token's cluster, or rejoins the cluster
    /// the node belonged to before losing its registry.
    async fn read(config: &Config, rng: &mut Rng) -> Result<Self, DaemonError> {
        let (mut store, mut loaded) = open_store(config, rng.next_u64()).await?;
        let last_peers: Vec<SocketAddr> = identity::read(&mut store, PEERS_KEY)?;
        let is_unused = identity::is_unused(&mut store, &loaded)?;
        let last_cluster = if is_unused {
            previous_cluster(config)
        } else {
            None
        };

        let owned_token =
            token(config, &mut store, loaded.cluster, is_unused, last_cluster).await?;
        let token = owned_token.as_ref();
        let mut seeds = config.join.clone();
        seeds.extend(token.iter().flat_map(|token| token.seeds.iter().cloned()));
        let secret = identity::resolve_secret(&mut store, &mut loaded, token, !seeds.is_empty())?;

        let synced = match store.metadata(SYNC_WATERMARK_KEY)? {
            Some(bytes) => SyncState::decode(&bytes).map_err(|error| StoreError::Damaged {
                path: config.data_dir.clone(),
                why: error.to_string(),
            })?,
            None => SyncState::default(),
        };

        let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
        let demoted = demote(&mut registry, *secret.as_bytes(), Clock::wall())
            .map_err(std::io::Error::other)
            .map_err(DaemonError::io("update the keyring"))?;
        if !demoted.is_empty() {
            store.commit(&demoted, registry.hlc())?;
        }

        Ok(Self {
            node: loaded.node,
            epoch: loaded.epoch,
            disk_works: loaded.is_durable,
            cluster: loaded.cluster,
            secret,
            synced,
            seeds,
            known: identity::read(&mut store, KNOWN_NODES_KEY)?,
            names: identity::read(&mut store, NODE_NAMES_KEY)?,
            last_own: identity::read(&mut store, ADDRESS_KEY)?,
            is_newcomer: token.is_some() && is_unused,
            last_peers,
            store,
            registry,
        })
    }
}

/// Opens and locks the store, and warns of what is wrong with it.
async fn open_store(config: &Config, seed: u64) -> Result<(Store, LoadedState), DaemonError> {
    let data_dir = config.data_dir.clone();
    let opened = tokio::task::spawn_blocking(move || {
        BallastFile::new(&data_dir).release_if_full();
        Store::open(&data_dir, seed, Clock::wall())
    })
    .await;
    let (store, loaded) = opened
        .map_err(std::io::Error::other)
        .map_err(DaemonError::io("open the cluster state store"))??;

    for row in &loaded.quarantined {
        tracing::warn!(
            key = row.key,
            why = row.why,
            "a cluster state entry is corrupt and was quarantined"
        );
    }
    if !loaded.is_durable {
        tracing::warn!(
            data_dir = %config.data_dir.display(),
            "the disk is full; this node keeps serving traffic, but rejects configuration \
             changes until space is freed"
        );
    }

    Ok((store, loaded))
}

/// The cluster that a node with an unused store belonged to before it lost its registry.
fn previous_cluster(config: &Config) -> Option<Token> {
    let last = join_token::last_cluster(&config.data_dir)?;
    if config.token().is_none() {
        tracing::warn!(
            cluster = %last.cluster, nodes = last.seeds.join(", "),
            "no local cluster state found; joining the cluster as a new node. If this host's \
             previous node ID is listed as down, remove that node with `maelctl node rm ID`. \
             If no peer is reachable, start with --join HOST:PORT, or restore the cluster \
             state from a backup"
        );
    }
    Some(last)
}

/// Resolves the cluster to join and its secret. A join token is redeemed only if the secret is not
/// stored yet, so an expired one may stay in the configuration. `own` is the store's cluster.
async fn token(
    config: &Config,
    store: &mut Store,
    own: ClusterId,
    is_unused: bool,
    last_cluster: Option<Token>,
) -> Result<Option<Token>, IdentityError> {
    let stored = identity::stored(store)?;
    let is_free = is_unused || stored.is_none();
    match join::joined(&config.data_dir) {
        Some(token) if token.cluster == own || is_free => {
            store.set_metadata(identity::SECRET_METADATA_KEY, Some(token.secret.as_bytes()))?;
            return Ok(Some(token));
        }
        // The token is for another cluster and the data directory is in use, so log an error and
        // stay in the current cluster.
        Some(Token { cluster: other, .. }) => {
            tracing::error!(error = %IdentityError::OtherCluster { own, other }, "cannot join");
        }
        None => {}
    }

    let given = match config.token() {
        Some(AnyToken::Join(given)) => given,
        Some(AnyToken::Secret(given)) => return Ok(Some(given.clone())),
        None => return Ok(last_cluster),
    };

    let cluster = given.cluster;
    let seeds = given.seeds.clone();
    Ok(Some(match (stored, last_cluster) {
        (Some(secret), _) if cluster == own => Token {
            cluster,
            secret,
            seeds,
        },
        (_, Some(last)) if last.cluster == cluster => Token { seeds, ..last },
        _ if is_free => Token {
            seeds,
            ..join::redeem(given, &config.join).await?
        },
        _ => {
            return Err(IdentityError::OtherCluster {
                own,
                other: cluster,
            });
        }
    }))
}

/// Whether the error indicates a corrupt registry rather than a disk or configuration problem.
fn is_corruption(error: &DaemonError) -> bool {
    matches!(
        error,
        DaemonError::Store(StoreError::Damaged { .. })
            | DaemonError::Identity(
                IdentityError::Damaged(_) | IdentityError::Store(StoreError::Damaged { .. })
            )
    )
}
