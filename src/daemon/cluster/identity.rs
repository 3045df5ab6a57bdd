//! This node's identity in the cluster: cluster id, secret and address, from the store, the join
//! token and the settings.
//!
//! The secret is in the store before the first packet is sent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_base::wire;
use maelstrom_catalog::store::{LoadedState, Store, StoreError};
use maelstrom_crdt::Kind;
use maelstrom_io::clock::Clock;
use maelstrom_pki::keyring::{Keyring, SecretGeneration};
use maelstrom_transport::token::{Secret, Token};
use maelstrom_transport::trust::{TlsIdentity, TrustError};
use serde::de::DeserializeOwned;

use crate::error::IdentityError;

/// Metadata key for the cluster secret.
pub(crate) const SECRET_METADATA_KEY: &str = "secret";

/// Reads the secret with which this node joined or created its cluster.
///
/// # Errors
/// The store cannot be read.
pub(crate) fn stored(store: &mut Store) -> Result<Option<Secret>, IdentityError> {
    let parse = |bytes: Vec<u8>| {
        let damaged = |bytes: Vec<u8>| IdentityError::Damaged(format!("{} bytes", bytes.len()));
        bytes.try_into().map(Secret::from_bytes).map_err(damaged)
    };
    store.metadata(SECRET_METADATA_KEY)?.map(parse).transpose()
}

/// Derives a node's TLS certificates from the keyring.
///
/// # Errors
/// The system random number generator is unavailable.
pub(crate) fn trust(
    cluster: ClusterId,
    keyring: &Keyring,
    node: NodeId,
) -> Result<TlsIdentity, TrustError> {
    let secrets = |all: &[SecretGeneration]| {
        all.iter()
            .map(|generation| Secret::from_bytes(generation.secret))
            .collect::<Vec<_>>()
    };
    let mut live = secrets(keyring.live());
    live.pop();
    let newest = Secret::from_bytes(keyring.newest().secret);
    TlsIdentity::new(cluster, &newest, node, Clock::wall())?
        .with_earlier(&live, &secrets(keyring.ended()))
}

/// Whether the node loses nothing by joining another cluster: it never had a peer, and has no registry
/// rows except the TLS keys that it generates by itself.
pub(crate) fn is_unused(store: &mut Store, loaded: &LoadedState) -> Result<bool, StoreError> {
    let is_empty = loaded
        .registers
        .iter()
        .all(|(key, _)| key.kind() == Kind::TLS_KEY);
    Ok(is_empty && read::<Vec<SocketAddr>>(store, super::PEERS_KEY)?.is_empty())
}

/// Resolves the cluster secret. Adopts the token's cluster if the data directory is unused.
///
/// # Errors
/// The token and the data directory belong to different clusters, or disk I/O fails.
pub(crate) fn resolve_secret(
    store: &mut Store,
    loaded: &mut LoadedState,
    token: Option<&Token>,
    has_seeds: bool,
) -> Result<Secret, IdentityError> {
    let stored = stored(store)?;
    let is_unused = is_unused(store, loaded)?;

    let secret = match (stored, token) {
        // Prefer the stored secret, because a configured token may predate the last
        // `maelstromd join`.
        (Some(stored), Some(token)) if token.cluster == loaded.cluster => return Ok(stored),
        (Some(_), Some(token)) if !is_unused => {
            return Err(IdentityError::OtherCluster {
                own: loaded.cluster,
                other: token.cluster,
            });
        }
        (_, Some(token)) => {
            if is_unused && !loaded.registers.is_empty() {
                // Drop the local TLS keys: they are encrypted with the old secret and would
                // overwrite the cluster's keys.
                let keys: Vec<_> = loaded.registers.drain(..).map(|(key, _)| key).collect();
                store.commit_with(&[], &keys, loaded.hlc, None)?;
            }
            store.set_cluster(token.cluster)?;
            loaded.cluster = token.cluster;
            token.secret.clone()
        }
        (_, None) if is_unused && has_seeds => return Err(IdentityError::NoToken),
        (Some(stored), None) => return Ok(stored),
        (None, None) => {
            Secret::generate().map_err(|error| IdentityError::Random(error.to_string()))?
        }
    };

    store.set_metadata(SECRET_METADATA_KEY, Some(secret.as_bytes()))?;
    Ok(secret)
}

/// Reads peer metadata persisted by the previous run. Undecodable values are treated as empty,
/// since peers can be rediscovered through the seeds.
pub(crate) fn read<T: DeserializeOwned + Default>(
    store: &mut Store,
    name: &str,
) -> Result<T, StoreError> {
    let note = store.metadata(name)?.unwrap_or_default();
    Ok(wire::decode::<T, { 1 << 20 }>(&note).unwrap_or_default())
}

/// Determines this node's peer address: the advertised address, else the listen address, else the
/// source address of the route to the first seed or previous peer.
///
/// # Errors
/// The advertised name does not resolve to an address that peers could reach.
pub(crate) fn address(
    listen: SocketAddr,
    advertise: Option<&str>,
    seeds: &[String],
) -> Result<SocketAddr, IdentityError> {
    use std::net::ToSocketAddrs as _;
    if let Some(text) = advertise {
        let invalid = |problem: String| IdentityError::Advertise {
            address: text.to_owned(),
            problem,
        };
        let mut found = text
            .to_socket_addrs()
            .map_err(|error| invalid(error.to_string()))?;
        let address = found
            .next()
            .ok_or_else(|| invalid("the hostname has no IP address".to_owned()))?;
        if address.ip().is_unspecified() {
            return Err(invalid(
                "other nodes cannot reach a wildcard address".to_owned(),
            ));
        }
        return Ok(address);
    }

    if !listen.ip().is_unspecified() {
        return Ok(listen);
    }

    let seeds = seeds
        .iter()
        .filter_map(|seed| seed.to_socket_addrs().ok())
        .flatten();
    // To find the default route's source address, use reserved documentation addresses (RFC 5737
    // and RFC 3849) as fallback targets. Connecting a UDP socket only consults the routing table
    // and sends nothing.
    let v4: SocketAddr = (Ipv4Addr::new(192, 0, 2, 1), 9).into();
    let v6: SocketAddr = (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9).into();
    let unassigned = [v4, v6]
        .into_iter()
        .filter(|any| listen.is_ipv6() || any.is_ipv4());

    let local_ip_towards = |target: SocketAddr| -> Option<IpAddr> {
        let socket = UdpSocket::bind((if target.is_ipv4() { "0.0.0.0" } else { "::" }, 0)).ok()?;
        socket.connect(target).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let ip = seeds
        .chain(unassigned)
        .find_map(local_ip_towards)
        .unwrap_or_else(|| {
            tracing::warn!(
                "cannot detect an address that other nodes can reach; set one with --advertise"
            );
            if listen.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            }
        });

    Ok(SocketAddr::new(ip, listen.port()))
}
