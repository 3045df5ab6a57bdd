//! Cluster secret rotation and expiry.
//!
//! A rotation adds a secret. Nodes accept each other while they share a *live* secret, so the
//! previous one stays live until all nodes have the new one or a deadline passes. Expired secrets
//! are kept to decrypt older data. All are stored in one registry row, whose merge is
//! order-independent.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use maelstrom_base::time::{Mono, Wall};
use serde::{Deserialize, Serialize};

/// Name of the keyring's registry row.
pub const ROW: &str = "keyring";

/// Default grace period in which the previous secret stays valid for offline nodes.
pub const GRACE: Duration = Duration::from_hours(24);

/// Number of expired secrets under which a node still proves its identity. Each adds about 300
/// bytes to a handshake.
const EXPIRED_SECRETS_MAX: usize = 8;

/// One secret of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretGeneration {
    /// Rotation counter. Concurrent rotations share a number.
    pub number: u32,
    pub secret: [u8; 32],
    pub created: Wall,
    /// Deadline at which all earlier secrets expire.
    pub deadline: Wall,
    /// Whether all earlier secrets have expired.
    pub is_complete: bool,
}

impl SecretGeneration {
    /// Returns an identifier that reveals nothing about the secret.
    pub fn id(&self) -> String {
        format!("{}-{:x}", self.number, self.created.0)
    }
}

impl fmt::Debug for SecretGeneration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Generation({}, complete: {})",
            self.id(),
            self.is_complete
        )
    }
}

/// The secrets that one node knows. Invariant: there is at least one, and the oldest comes first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Keyring(Vec<SecretGeneration>);

impl Keyring {
    /// Builds a keyring from the generations in all siblings of its registry row. `own`, the secret
    /// that this node joined with, is appended if missing, which happens if the row predates the
    /// join or there has been no rotation.
    pub fn new(own: [u8; 32], stored: impl IntoIterator<Item = SecretGeneration>) -> Self {
        let mut all: Vec<_> = stored.into_iter().collect();
        // Among duplicates of a secret, sort the completed, highest-numbered generation first,
        // because `dedup` keeps the first.
        all.sort_by_key(|generation| {
            (
                generation.secret,
                !generation.is_complete,
                u32::MAX - generation.number,
            )
        });
        all.dedup_by_key(|generation| generation.secret);

        // The cluster's first secret shares the number 0 with demoted ones, and supersedes them.
        all.sort_by_key(|generation| {
            (
                generation.number,
                generation.number == 0 && generation.is_complete,
                generation.secret,
            )
        });

        if all.iter().all(|generation| generation.secret != own) {
            all.push(SecretGeneration {
                number: all.last().map_or(0, |last| last.number.saturating_add(1)),
                secret: own,
                created: Wall(0),
                deadline: Wall(0),
                is_complete: true,
            });
        }
        Self(all)
    }

    /// All secrets, the oldest first.
    pub fn all(&self) -> &[SecretGeneration] {
        &self.0
    }

    /// Returns the secrets valid for authentication, oldest first. Never empty. Every member has
    /// the first one.
    pub fn live(&self) -> &[SecretGeneration] {
        let first = self.0.iter().rposition(|generation| generation.is_complete);
        &self.0[first.unwrap_or(0)..]
    }

    /// Returns the most recently expired secrets. They grant no access, but let an outdated node
    /// authenticate a rejection, so an attacker cannot fake a missed rotation.
    pub fn ended(&self) -> &[SecretGeneration] {
        let count = self.0.len() - self.live().len();
        &self.0[count.saturating_sub(EXPIRED_SECRETS_MAX)..count]
    }

    /// The secret that signs the certificates of nodes, and join tokens.
    pub fn newest(&self) -> &SecretGeneration {
        &self.0[self.0.len() - 1]
    }

    /// Returns the oldest live secret's expiry deadline, or `None` if no rotation is in progress.
    pub fn deadline(&self) -> Option<Wall> {
        self.live()[1..]
            .iter()
            .map(|generation| generation.deadline)
            .min()
    }

    /// Begins a rotation to `secret`.
    #[must_use]
    pub fn rotated(mut self, secret: [u8; 32], now: Wall, grace: Duration) -> Self {
        self.0.push(SecretGeneration {
            number: self.newest().number.saturating_add(1),
            secret,
            created: now,
            deadline: now.after(grace),
            is_complete: false,
        });
        self
    }

    /// Returns the keyring with earlier secrets expired, if that is due. `holders` has one item per
    /// cluster node: the [`SecretGeneration::id`] of its newest secret, or `None` if it is offline.
    pub fn completed(&self, holders: &[Option<String>], now: Wall) -> Option<Self> {
        let newest = self.newest().id();
        let has_it = |holder: &Option<String>| holder.as_ref() == Some(&newest);
        let first = self.0.len() - self.live().len();
        let last = if holders.iter().all(has_it) {
            self.0.len() - 1
        } else {
            self.0
                .iter()
                .rposition(|generation| generation.deadline <= now)?
        };

        (last > first).then(|| {
            let mut completed = self.clone();
            completed.0[last].is_complete = true;
            completed
        })
    }
}

/// Returns the row that must replace `stored` before a node that has rejoined with `own` replicates.
///
/// The node may have rotated in isolation. Those secrets would compete with the cluster's, although
/// a holder of an expired secret could have obtained them. Once demoted, they only decrypt. For a
/// secret that the cluster also has, the cluster's entry wins the merge.
pub fn demoted(own: [u8; 32], stored: &[SecretGeneration]) -> Option<Vec<SecretGeneration>> {
    let demoted: Vec<_> = stored
        .iter()
        .map(|generation| SecretGeneration {
            number: 0,
            is_complete: false,
            ..*generation
        })
        .collect();
    (stored.iter().all(|generation| generation.secret != own) && demoted != stored)
        .then_some(demoted)
}

/// Whether a node must stop after a peer rejects its secret as expired. `others` is the number of
/// known peers, and `reached` the number that still accept the node.
///
/// An isolated node would duplicate the cluster's schedules and serve stale versions. But the peer
/// may itself have rotated the secret in isolation, so a node in the majority continues.
pub fn must_stop(reached: usize, others: usize) -> bool {
    let is_majority = reached > 0 && (reached + 1) * 2 > others + 1;
    !is_majority
}

/// How long a node whose secret was rejected waits to reach a majority before it stops. Long enough
/// for a peer to restart.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies [`must_stop`] to a running node whose secret peers reject as expired.
///
/// A peer repeats its rejection at every reconnect, but is evaluated only once. Otherwise the restart of one node
/// of the majority would stop the others.
#[derive(Debug, Default)]
pub struct LockoutDetector {
    rejected_by: BTreeSet<SocketAddr>,
    /// The peer address and time of the earliest secret rejection that has not been evaluated yet.
    pending: Option<(SocketAddr, Mono)>,
}

/// Whether this node must stop after the peer at the given address rejected its cluster secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockoutVerdict {
    /// This node missed a rotation.
    Stop(SocketAddr),
    /// The peer rotated the secret in a minority partition.
    Continue(SocketAddr),
}

impl LockoutDetector {
    /// Records that the peer at `by` rejected this node's secret.
    pub fn handle_rejected(&mut self, by: SocketAddr, now: Mono) {
        if self.rejected_by.insert(by) {
            self.pending.get_or_insert((by, now));
        }
    }

    /// Records that the peer at `by` accepts this node again, so its next rejection is a new one.
    pub fn handle_accepted(&mut self, by: SocketAddr) {
        self.rejected_by.remove(&by);
    }

    /// Whether a peer has rejected this node's secret and the decision whether to stop is still
    /// pending.
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the verdict on the pending rejection once it is decided, and only once. `alive`
    /// holds the addresses of live peers, and `others` is the number of known peers.
    pub fn poll(
        &mut self,
        alive: &[SocketAddr],
        others: usize,
        now: Mono,
    ) -> Option<LockoutVerdict> {
        let (by, since) = self.pending?;
        let accepting = alive.iter().filter(|peer| !self.rejected_by.contains(peer));
        let may_accept = others.saturating_sub(self.rejected_by.len());
        let verdict = if !must_stop(accepting.count(), others) {
            LockoutVerdict::Continue(by)
        } else if must_stop(may_accept, others) || now.since(since) >= MAJORITY_TIMEOUT {
            LockoutVerdict::Stop(by)
        } else {
            return None;
        };

        self.pending = None;
        Some(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(keyring: &Keyring) -> Vec<u8> {
        keyring
            .live()
            .iter()
            .map(|generation| generation.secret[0])
            .collect()
    }

    #[test]
    fn old_secrets_expire_at_their_deadline_or_once_all_nodes_have_the_newest() {
        let second = Duration::from_secs(1);
        let keyring = Keyring::new([0; 32], [])
            .rotated([1; 32], Wall(0), second)
            .rotated([2; 32], Wall(500), second);
        assert_eq!(keyring.completed(&[None], Wall(999)), None);
        let later = keyring
            .completed(&[None], Wall(1000))
            .expect("the first one ends");
        assert_eq!(
            (live(&later), later.deadline()),
            (vec![1, 2], Some(Wall(1500)))
        );
        let done = keyring.completed(&[Some(keyring.newest().id())], Wall(501));
        assert_eq!(done.as_ref().map(live), Some(vec![2]));
    }

    #[test]
    fn a_repeated_rejection_does_not_stop_a_majority_node_while_another_restarts() {
        let [first, second] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let start = Mono(0);
        let late = Mono(0).after(MAJORITY_TIMEOUT);
        let mut lockout = LockoutDetector::default();
        lockout.handle_rejected(first, start);
        assert_eq!(lockout.poll(&[], 2, start), None);
        assert_eq!(
            lockout.poll(&[second], 2, start),
            Some(LockoutVerdict::Continue(first))
        );
        lockout.handle_rejected(first, start);
        assert_eq!(lockout.poll(&[], 2, late), None);
        lockout.handle_rejected(second, late);
        assert_eq!(
            lockout.poll(&[second], 2, late),
            Some(LockoutVerdict::Stop(second))
        );
    }

    #[test]
    fn a_rejected_node_stops_if_it_finds_no_majority_in_time() {
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut lockout = LockoutDetector::default();
        lockout.handle_rejected(peer, Mono(0));
        let late = Mono(0).after(MAJORITY_TIMEOUT);
        assert_eq!(lockout.poll(&[], 2, late), Some(LockoutVerdict::Stop(peer)));
    }

    #[test]
    fn rejoined_node_trusts_no_secret_from_its_old_row() {
        let old = Keyring::new([0; 32], []).rotated([1; 32], Wall(0), GRACE);
        let keyring = Keyring::new([5; 32], old.all().to_vec());
        assert_eq!((live(&keyring), keyring.all().len()), (vec![5], 3));
    }

    #[test]
    fn demoted_secrets_do_not_affect_a_rotation_in_progress() {
        let rotated = |secret| Keyring::new([0; 32], []).rotated([secret; 32], Wall(0), GRACE);
        let cluster = rotated(1);
        let fork = rotated(2);
        let row = demoted([1; 32], fork.all()).expect("a row");
        assert_eq!(demoted([1; 32], &row), None);
        let merged = Keyring::new([0; 32], [&row[..], cluster.all()].concat());
        assert_eq!((merged.live(), merged.all().len()), (cluster.live(), 3));
    }
}
