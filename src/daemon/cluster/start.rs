//! Starts to talk to the other nodes, unless they refuse this one: as a copy, or for a secret that has ended.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};

use super::saved_state::SavedState;
use super::{ADDRESS, Cluster, Discovery, Members, copied, identity, join, join_token};
use crate::base::clock::Clock;
use crate::base::rng::Rng;
use crate::base::time::Wall;
use crate::daemon::DaemonError;
use crate::daemon::config::Config;
use crate::daemon::rpc::server::{RequestQueue, Requests};
use crate::gossip::Peer;
use crate::pki::keyring;
use crate::transport::token::{Secret, Token};
use crate::transport::{DialError, Hello, Incoming, Transport};

/// How long a node that is refused waits until its connections are closed.
const GOODBYE: Duration = Duration::from_millis(100);

/// How long to wait for an answer: a handshake whose first packet was lost, and a second more. Only
/// a node that starts while no other one answers waits that long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How many other nodes are asked. One answer is enough, and most nodes are there.
const ASKED_MAX: usize = 16;

/// What the node task needs to find the other nodes and to join them.
pub(crate) struct Joining {
    /// What identifies this node to them.
    pub(crate) me: Peer,
    pub(crate) incoming: mpsc::Receiver<Incoming>,
    pub(crate) discovery: Discovery,
    pub(crate) has_peers: bool,
    /// Whether the cluster exists without this node, which has nothing of the registry yet.
    pub(crate) is_newcomer: bool,
    /// Receives the reason if the daemon must not go on.
    pub(crate) fatal: watch::Sender<Option<String>>,
}

/// `http` is the address of the HTTP listener, and `socket` the port for other nodes.
///
/// # Errors
/// The transport cannot be set up, another process has the ID of this node, or its secret has ended.
pub(crate) async fn start(
    config: &Config,
    saved: &mut SavedState,
    http: SocketAddr,
    socket: UdpSocket,
    rng: Rng,
) -> Result<(Cluster, Joining, Requests), DaemonError> {
    let (transport, incoming, me) = start_transport(config, saved, http, socket)?;
    check_with_peers(config, saved, &transport, me.address).await?;
    // A host name is kept as it is, because the address behind it can change.
    let own_seed = config.advertise.clone();
    let own_seed = own_seed.unwrap_or_else(|| me.address.to_string());
    if let Err(error) = write_token(config, saved, own_seed.clone()) {
        tracing::warn!(%error, "cannot write the file that `maelstromd token` reads");
    }
    join::forget_joined(&config.data_dir, saved.cluster, &saved.secret);
    let members = Arc::new(ArcSwap::from_pointee(Members {
        known: saved.known.clone(),
        names: saved.names.clone(),
        ..Members::default()
    }));
    let (seeds, last_peers) = (saved.seeds.clone(), saved.last_peers.clone());
    // The first node of a cluster may be given its own address as the only seed.
    let is_first = !seeds.is_empty() && seeds.iter().all(|seed| *seed == own_seed);
    let fatal = watch::Sender::new(None);
    let joining = Joining {
        me,
        incoming,
        has_peers: !seeds.is_empty() || !last_peers.is_empty(),
        is_newcomer: saved.is_newcomer && !is_first,
        discovery: Discovery::new(seeds, last_peers, me.address, rng, fatal.clone()),
        fatal,
    };
    let (rpc_queue, requests) = RequestQueue::new();
    let cluster = Cluster {
        me: me.node,
        own_name: config.name.clone(),
        rpc_queue,
        transport,
        members,
    };
    Ok((cluster, joining, requests))
}

/// Writes the token with which a node joins through `seed`.
fn write_token(config: &Config, saved: &SavedState, seed: String) -> std::io::Result<()> {
    let token = Token {
        cluster: saved.cluster,
        secret: Secret::from_bytes(saved.keyring().newest().secret),
        seeds: vec![seed],
    };
    join_token::write_token(&config.data_dir, &token)
}

/// Fails if other nodes refuse this one. If that is because it is a copy, notes it for the next start.
async fn check_with_peers(
    config: &Config,
    saved: &mut SavedState,
    transport: &Transport,
    address: SocketAddr,
) -> Result<(), DaemonError> {
    let last_own = saved.last_own.filter(|last| *last != address);
    if let Some((by, why)) = refusal(transport, last_own, &saved.last_peers).await {
        transport.goodbye(GOODBYE).await;
        if why == DialError::SecretEnded {
            return Err(DaemonError::SecretEnded { by });
        }
        // The next attempt, as a new node, reads from the port.
        let _ = transport.release_port();
        // With it, and through the node that refused this one, it can join as a new node.
        let doing = format!("write to {}", config.data_dir.display());
        write_token(config, saved, by.to_string()).map_err(DaemonError::io(doing))?;
        return Err(copied::note(&config.data_dir, by, &saved.last_peers));
    }
    if saved.last_own != Some(address) && saved.disk_works {
        // Without it, a copy of a node that is alone is not recognised.
        let bytes = crate::base::wire::encode(&Some(address)).unwrap_or_default();
        saved.store.set_note(ADDRESS, Some(&bytes))?;
    }
    Ok(())
}

/// Asks other nodes whether they let this process in. If it must not start, returns the address of one that has refused
/// it, and [`DialError::Copied`] or [`DialError::SecretEnded`].
///
/// `last_own` is the address that this node had before, if it is another one now: the original of a copy may still be
/// there, also if it is the only node of its cluster.
async fn refusal(
    transport: &Transport,
    last_own: Option<SocketAddr>,
    peers: &[SocketAddr],
) -> Option<(SocketAddr, DialError)> {
    let peers = &peers[..peers.len().min(ASKED_MAX)];
    let places = peers.iter().map(|peer| (*peer, true));
    let mut asked: FuturesUnordered<_> = places
        .chain(last_own.map(|place| (place, false)))
        .map(async |(place, is_peer)| {
            let answer = transport.introduce(place, ANSWER_TIMEOUT).await;
            (place, is_peer, answer)
        })
        .collect();
    let (mut refusal, mut may_accept) = (None, peers.len());
    while let Some((place, is_peer, answer)) = asked.next().await {
        match answer {
            Err(why @ DialError::Copied) => return Some((place, why)),
            Err(why @ DialError::SecretEnded) if is_peer => {
                (refusal, may_accept) = (Some((place, why)), may_accept - 1);
                // The other answers can change nothing.
                if keyring::must_stop(may_accept, peers.len()) {
                    break;
                }
            }
            // It knows the others, and has asked the last process with this ID.
            Ok(()) if is_peer => return None,
            Ok(()) | Err(_) => {}
        }
    }
    refusal
}

fn start_transport(
    config: &Config,
    saved: &SavedState,
    http: SocketAddr,
    socket: UdpSocket,
) -> Result<(Transport, mpsc::Receiver<Incoming>, Peer), DaemonError> {
    let trust = identity::trust(saved.cluster, &saved.keyring(), saved.node);
    let trust = trust.map_err(|error| DaemonError::peer(config.peer, error))?;
    // Peers can use the HTTP listener only if it listens on the address at which they reach this
    // node.
    let is_reachable = http.ip().is_unspecified() || http.ip() == config.peer.ip();
    // The address must be known before a peer can connect: a peer that sees two addresses for one
    // node id takes them for two processes.
    let last_peers = saved.last_peers.iter().map(ToString::to_string);
    let targets: Vec<String> = saved.seeds.iter().cloned().chain(last_peers).collect();
    let mut address = identity::address(config.peer, config.advertise.as_deref(), &targets)?;
    let hello = Hello {
        node: saved.node,
        name: config.name.clone(),
        address,
        start: saved.epoch,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        http: if is_reachable { http.port() } else { 0 },
        wall: Wall(0),
    };
    let watch_path = crate::proxy::ingress::HEALTH;
    let (transport, incoming) = Transport::start(socket, trust, hello, watch_path, Clock::wall)
        .map_err(|error| DaemonError::peer(config.peer, error))?;
    if address.port() == 0 {
        address.set_port(transport.local_addr().port());
    }
    transport.set_hello_address(address);
    let me = Peer {
        node: saved.node,
        address,
        start: saved.epoch,
        incarnation: 0,
    };
    Ok((transport, incoming, me))
}
