//! Peer discovery: dials the seeds and the previous run's peers, with exponential backoff.
//!
//! Only opens connections. The transport identifies the nodes, and membership takes over from
//! there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::PEERS_MAX;
use super::seed_probe::SeedProbe;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_gossip::{Membership, State};
use maelstrom_io::telemetry;
use maelstrom_transport::{DialError, Transport};
use tokio::sync::watch;

/// Timeout per dial attempt, long enough for three lost handshakes.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial backoff; doubles after each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);

/// Maximum backoff, so that a recovered seed is found within a minute.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Maximum dials per round, so that a long list of dead peers does not flood the network.
const SEEDS_PER_ROUND: usize = 4;

/// Candidate peer addresses and their retry schedules.
#[derive(Debug)]
pub(crate) struct Discovery {
    /// Identifies the seed nodes for bootstrap. Polled only until this node is a cluster member.
    pub(crate) probe: SeedProbe,
    /// The user-configured seed addresses. A failure to dial one is logged as a warning.
    given: Vec<(String, SeedDialState)>,
    /// The addresses at which nodes of the cluster were last seen, in this run or the one before.
    addresses: BTreeMap<SocketAddr, SeedDialState>,
    me: SocketAddr,
    rng: Rng,
    fatal: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct SeedDialState {
    next: Mono,
    backoff: Duration,
    /// ID of the node last reached through this seed, or 0.
    found: Arc<AtomicU64>,
}

impl Default for SeedDialState {
    fn default() -> Self {
        Self {
            next: Mono(0),
            backoff: BACKOFF_MIN,
            found: Arc::default(),
        }
    }
}

impl Discovery {
    /// Creates the discovery state from the configured seeds (`given`) and the previous run's peers
    /// (`last`). `fatal` receives the reason if the daemon must exit.
    pub(crate) fn new(
        given: Vec<String>,
        last: Vec<SocketAddr>,
        me: SocketAddr,
        rng: Rng,
        fatal: watch::Sender<Option<String>>,
    ) -> Self {
        let probe = SeedProbe::new(&given);
        let given = given
            .into_iter()
            .map(|text| (text, SeedDialState::default()))
            .collect();
        Self {
            probe,
            given,
            addresses: last
                .into_iter()
                .map(|addr| (addr, SeedDialState::default()))
                .collect(),
            me,
            rng,
            fatal,
        }
    }

    /// The addresses at which nodes of the cluster were last seen.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.addresses.keys().copied()
    }

    /// Starts the dial attempts that are due.
    ///
    /// Configured seeds are dialed even while peers are alive, because they may be the only link
    /// between two separately started halves of a cluster. Known addresses are dialed while no peer
    /// is alive, or while a known node is absent from membership. Membership probes down members
    /// itself, but evicts them after a day.
    pub(crate) fn connect_due(
        &mut self,
        membership: &Membership,
        transport: &Transport,
        is_missing: bool,
        now: Mono,
    ) {
        let is_alone = membership.alive_count() == 0;
        let states: BTreeMap<SocketAddr, State> = membership
            .members()
            .filter(|member| member.state != State::Left)
            .map(|member| (member.peer.address, member.state))
            .collect();

        if !is_missing && !is_alone {
            self.addresses.retain(|addr, _| states.contains_key(addr));
        }
        for addr in states.keys() {
            if self.addresses.len() < PEERS_MAX {
                self.addresses.entry(*addr).or_default();
            }
        }

        let me = self.me;
        let rng = &mut self.rng;
        let is_alive = |at: Option<SocketAddr>, seed: &SeedDialState| {
            let is_known = at.is_some_and(|at| at == me || states.get(&at) == Some(&State::Alive));
            is_known
                || membership.state(NodeId(seed.found.load(Ordering::Relaxed)))
                    == Some(State::Alive)
        };

        let given = self
            .given
            .iter_mut()
            .map(|(text, seed)| (text.parse().ok(), Some(&*text), seed));
        let known = (is_alone || is_missing)
            .then_some(&mut self.addresses)
            .into_iter()
            .flatten()
            .map(|(at, seed)| (Some(*at), None, seed));
        let due = given
            .chain(known)
            .filter(|(at, _, seed)| seed.next <= now && !is_alive(*at, seed));

        for (at, given, seed) in due.take(SEEDS_PER_ROUND) {
            let backoff = if is_alone { seed.backoff } else { BACKOFF_MAX };
            // Jitter of up to half the backoff, so that nodes started together do not dial in
            // lockstep.
            let jitter = rng.below(u64::try_from(backoff.as_nanos()).unwrap_or(u64::MAX) / 2 + 1);
            seed.next = now.after(DIAL_TIMEOUT + backoff + Duration::from_nanos(jitter));
            seed.backoff = (backoff * 2).min(BACKOFF_MAX);

            let text = given
                .cloned()
                .or_else(|| Some(at?.to_string()))
                .unwrap_or_default();
            let is_given = given.is_some();
            let found = Arc::clone(&seed.found);
            let transport = transport.clone();
            let fatal = self.fatal.clone();
            telemetry::spawn("seek", async move {
                if let Some(node) = dial(&text, is_given, me, &transport, &fatal).await {
                    found.store(node.0, Ordering::Relaxed);
                }
            });
        }

        if !is_alone {
            for seed in self.addresses.values_mut() {
                seed.backoff = BACKOFF_MIN;
            }
        }
    }
}

/// Dials a seed and returns the ID of the node it reached.
async fn dial(
    text: &str,
    given: bool,
    me: SocketAddr,
    transport: &Transport,
    fatal: &watch::Sender<Option<String>>,
) -> Option<NodeId> {
    let resolved = match tokio::time::timeout(DIAL_TIMEOUT, tokio::net::lookup_host(text)).await {
        Ok(found) => found
            .map(Iterator::collect)
            .map_err(|error| error.to_string()),
        Err(_) => Err(format!("DNS lookup timed out after {DIAL_TIMEOUT:?}")),
    };

    let found: Vec<SocketAddr> = resolved
        .inspect_err(|why| log_failure(given, text, why))
        .ok()?;
    if found.is_empty() {
        log_failure(given, text, "DNS lookup returned no addresses");
    }

    for address in found.into_iter().filter(|address| *address != me) {
        match transport.dial(address, DIAL_TIMEOUT).await {
            Ok(peer) => return Some(peer.hello.node),
            // The peer reports that this node was removed from the cluster. Exit, because
            // continuing would run the cluster's jobs twice.
            Err(DialError::BannedLocally) => {
                fatal.send_replace(Some(super::NODE_REMOVED_MESSAGE.to_owned()));
                return None;
            }
            // Dialing ourselves is expected when all hosts share one seed list.
            Err(DialError::SelfConnection) => {}
            Err(error) => log_failure(given, text, &error.to_string()),
        }
    }
    None
}

fn log_failure(given: bool, seed: &str, why: &str) {
    if given {
        tracing::warn!(
            seed,
            why,
            "cannot join the cluster through this peer; retrying"
        );
    } else {
        tracing::debug!(seed, why, "a previously known peer is not responding");
    }
}
