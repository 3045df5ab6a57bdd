//! Finds the other nodes: connects to the seeds and to the peers of the last run, again and again
//! with growing pauses.
//!
//! Only opens connections. The transport reports which nodes they lead to, and membership does the
//! rest.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::PEERS_MAX;
use super::seed_probe::SeedProbe;

use crate::base::id::NodeId;
use crate::base::rng::Rng;
use crate::base::telemetry;
use crate::base::time::Mono;
use crate::gossip::{Membership, State};
use crate::transport::{DialError, Transport};

use tokio::sync::watch;

/// The timeout of one attempt: three handshakes whose packets are lost.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after the first failed attempt; each further one is twice as long.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest pause: a seed that comes back is found within a minute.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How many seeds are tried in one round. Without a limit, a node that starts with a long list of
/// dead peers would flood the network.
const SEEDS_PER_ROUND: usize = 4;

/// The addresses that are tried, and when each is due.
#[derive(Debug)]
pub(crate) struct Discovery {
    /// Polled only until this node is a member of a cluster.
    pub(crate) probe: SeedProbe,
    /// Seeds from the user: if one fails, a warning is logged.
    given: Vec<(String, Seed)>,
    /// The addresses at which nodes of the cluster were last seen, in this run or the one before.
    addresses: BTreeMap<SocketAddr, Seed>,
    me: SocketAddr,
    rng: Rng,
    fatal: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct Seed {
    next: Mono,
    pause: Duration,
    /// The id of the node to which it last led, or 0.
    found: Arc<AtomicU64>,
}

impl Default for Seed {
    fn default() -> Self {
        Self {
            next: Mono(0),
            pause: PAUSE_MIN,
            found: Arc::default(),
        }
    }
}

impl Discovery {
    /// `given` are the seeds of the user, `last` the peers of the last run. `fatal` receives the
    /// reason if the daemon must not go on.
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
            .map(|text| (text, Seed::default()))
            .collect();
        Self {
            probe,
            given,
            addresses: last
                .into_iter()
                .map(|place| (place, Seed::default()))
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

    /// Starts the attempts that are due.
    ///
    /// The user's seeds are tried even while other peers are alive: two halves of a cluster that
    /// were started separately may only meet there. The addresses of known nodes are tried while no
    /// peer is alive, and while a node is missing that membership does not list. Membership itself
    /// contacts members that are down, but forgets them after a day.
    pub(crate) fn connect_due(
        &mut self,
        membership: &Membership,
        transport: &Transport,
        is_missing: bool,
        now: Mono,
    ) {
        let is_alone = membership.alive_count() == 0;
        let states = membership
            .members()
            .filter(|member| member.state != State::Left);
        let states: BTreeMap<SocketAddr, State> = states
            .map(|member| (member.peer.address, member.state))
            .collect();
        if !is_missing && !is_alone {
            self.addresses.retain(|place, _| states.contains_key(place));
        }
        for place in states.keys() {
            if self.addresses.len() < PEERS_MAX {
                self.addresses.entry(*place).or_default();
            }
        }
        let (me, rng) = (self.me, &mut self.rng);
        let is_alive = |at: Option<SocketAddr>, seed: &Seed| {
            let is_known = at.is_some_and(|at| at == me || states.get(&at) == Some(&State::Alive));
            is_known
                || membership.state(NodeId(seed.found.load(Ordering::Relaxed)))
                    == Some(State::Alive)
        };
        let given = self
            .given
            .iter_mut()
            .map(|(text, seed)| (text.parse().ok(), Some(&*text), seed));
        let places = self
            .addresses
            .iter_mut()
            .filter(|_| is_alone || is_missing)
            .map(|(at, seed)| (Some(*at), None, seed));
        let due = given
            .chain(places)
            .filter(|(at, _, seed)| seed.next <= now && !is_alive(*at, seed));
        for (at, given, seed) in due.take(SEEDS_PER_ROUND) {
            let pause = if is_alone { seed.pause } else { PAUSE_MAX };
            // A random delay of up to half the pause, so that nodes that start together do not
            // connect at the same moment.
            let jitter = rng.below(u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX) / 2 + 1);
            seed.next = now.after(DIAL_TIMEOUT + pause + Duration::from_nanos(jitter));
            seed.pause = (pause * 2).min(PAUSE_MAX);
            let text = given
                .cloned()
                .or_else(|| Some(at?.to_string()))
                .unwrap_or_default();
            let (is_given, found, transport) =
                (given.is_some(), Arc::clone(&seed.found), transport.clone());
            let fatal = self.fatal.clone();
            telemetry::spawn("seek", async move {
                if let Some(node) = dial(&text, is_given, me, &transport, &fatal).await {
                    found.store(node.0, Ordering::Relaxed);
                }
            });
        }
        if !is_alone {
            self.addresses
                .values_mut()
                .for_each(|seed| seed.pause = PAUSE_MIN);
        }
    }
}

/// Connects to a seed, and returns the node to which it led.
async fn dial(
    text: &str,
    given: bool,
    me: SocketAddr,
    transport: &Transport,
    fatal: &watch::Sender<Option<String>>,
) -> Option<NodeId> {
    let found = match tokio::time::timeout(DIAL_TIMEOUT, tokio::net::lookup_host(text)).await {
        Ok(Ok(found)) => found.collect::<Vec<_>>(),
        Ok(Err(error)) => {
            log_failure(given, text, &error.to_string());
            return None;
        }
        Err(_) => {
            log_failure(
                given,
                text,
                &format!("its name could not be resolved within {DIAL_TIMEOUT:?}"),
            );
            return None;
        }
    };
    if found.is_empty() {
        log_failure(given, text, "its name has no address");
    }
    for address in found.into_iter().filter(|address| *address != me) {
        match transport.dial(address, DIAL_TIMEOUT).await {
            Ok(peer) => return Some(peer.hello.node),
            // This node was removed. If it went on, it would run the jobs of the cluster a second
            // time.
            Err(DialError::BannedHere) => {
                fatal.send_replace(Some(super::REMOVED.to_owned()));
                return None;
            }
            // All hosts may have the same list of seeds.
            Err(DialError::Myself) => {}
            Err(error) => log_failure(given, text, &error.to_string()),
        }
    }
    None
}

fn log_failure(given: bool, seed: &str, why: &str) {
    if given {
        tracing::warn!(seed, why, "cannot join through this node yet; retrying");
    } else {
        tracing::debug!(seed, why, "a peer from before the restart does not answer");
    }
}
