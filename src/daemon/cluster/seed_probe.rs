//! Identifies the nodes behind all seeds, which `node::bootstrap` needs to decide whether a cluster
//! exists.
//!
//! Peer discovery is not sufficient: it stops at a host name's first address, and slows down once
//! it has a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::join_all;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_gossip::Membership;
use maelstrom_io::telemetry;
use maelstrom_transport::{DialError, Transport};
use tokio::net::lookup_host;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::discovery::DIAL_TIMEOUT;

/// Backoff between probe rounds. Short, because the cluster is unavailable until the last seed is
/// found.
const PROBE_BACKOFF: Backoff = Backoff::new(std::time::Duration::from_millis(250), DIAL_TIMEOUT);

/// The IDs of the nodes at each seed address, or `None` if any of that seed's nodes did not
/// respond.
type ProbeResults = BTreeMap<String, Option<BTreeSet<NodeId>>>;

#[derive(Debug)]
pub(crate) struct SeedProbe {
    last: ProbeResults,
    running: Option<oneshot::Receiver<ProbeResults>>,
    rounds: u32,
    next: Mono,
}

impl SeedProbe {
    pub(super) fn new(seeds: &[String]) -> Self {
        Self {
            last: seeds.iter().map(|seed| (seed.clone(), None)).collect(),
            running: None,
            rounds: 0,
            next: Mono(0),
        }
    }

    /// Starts a probe round if one is due. Returns the seed nodes if the last round reached every
    /// seed.
    pub(crate) fn poll(
        &mut self,
        membership: &Membership,
        transport: &Transport,
        now: Mono,
    ) -> Option<BTreeSet<NodeId>> {
        match self.running.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(round)) => (self.last, self.running) = (round, None),
            Some(Err(TryRecvError::Closed)) => self.running = None,
            Some(Err(TryRecvError::Empty)) | None => {}
        }

        if self.running.is_none() && self.next <= now {
            self.rounds = self.rounds.saturating_add(1);
            self.next = now.after(PROBE_BACKOFF.pause(self.rounds, fastrand::u64(..)));
            let me = *membership.me();
            let live = membership
                .live_members()
                .map(|member| member.peer)
                .chain([me])
                .map(|peer| (peer.address, peer.node))
                .collect();

            let mut round = self.last.clone();
            let transport = transport.clone();
            let (done, running) = oneshot::channel();
            self.running = Some(running);
            telemetry::spawn("probe seed nodes", async move {
                let mut probes = Vec::new();
                for (seed, nodes) in &mut round {
                    probes
                        .push(async { *nodes = identify(seed, me.node, &live, &transport).await });
                }
                join_all(probes).await;
                let _ = done.send(round);
            });
        }

        let nodes: Vec<_> = self.last.values().cloned().collect::<Option<_>>()?;
        (!nodes.is_empty()).then(|| nodes.into_iter().flatten().collect())
    }

    /// The seeds that the last round did not reach.
    pub(crate) fn unreachable(&self) -> Vec<&str> {
        let failed = self.last.iter().filter(|(_, nodes)| nodes.is_none());
        failed.map(|(seed, _)| seed.as_str()).collect()
    }
}

/// Returns the IDs of the nodes at a seed, or `None` unless all its addresses respond, since a host
/// name may resolve to several nodes. One address family suffices, because a dual-stack host may
/// listen on only one.
async fn identify(
    seed: &str,
    me: NodeId,
    live: &BTreeMap<SocketAddr, NodeId>,
    transport: &Transport,
) -> Option<BTreeSet<NodeId>> {
    let addresses = tokio::time::timeout(DIAL_TIMEOUT, lookup_host(seed))
        .await
        .ok()?
        .ok()?;
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.partition(SocketAddr::is_ipv4);

    let node_at = |address: SocketAddr| async move {
        if let Some(node) = live.get(&address) {
            return Some(*node);
        }
        match transport.dial(address, DIAL_TIMEOUT).await {
            Ok(peer) => Some(peer.hello.node),
            Err(error) => (error == DialError::SelfConnection).then_some(me),
        }
    };

    for family in [v4, v6] {
        let nodes = join_all(family.into_iter().map(node_at)).await;
        if !nodes.is_empty() && !nodes.contains(&None) {
            return nodes.into_iter().collect();
        }
    }
    None
}
