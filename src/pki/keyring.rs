//! The secrets of a cluster over time, and when an earlier one ends.
//!
//! A rotation adds a secret. Nodes accept each other while they share a *live* secret, so the earlier one stays live
//! until all nodes have the new one, or until a deadline. Ended secrets are kept, because they decrypt what was
//! stored in their time. All are in one row of the registry, whose copies merge in any order.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::time::{Mono, Wall};

/// The name of the row.
pub const ROW: &str = "keyring";

/// How long an earlier secret waits for a node that is away, unless a rotation says otherwise.
pub const GRACE: Duration = Duration::from_hours(24);

/// How many ended secrets a node still proves itself to. Each one adds some 300 bytes to a handshake.
const ENDED_SHOWN: usize = 8;

/// One secret of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// Counts rotations. Two that are made at the same time have the same number.
    pub number: u32,
    pub secret: [u8; 32],
    pub created: Wall,
    /// When all earlier secrets end at the latest.
    pub deadline: Wall,
    /// Whether they have ended.
    pub is_complete: bool,
}

impl Generation {
    /// Names it without telling anything about the secret.
    pub fn id(&self) -> String {
        format!("{}-{:x}", self.number, self.created.0)
    }
}

impl fmt::Debug for Generation {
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
pub struct Keyring(Vec<Generation>);

impl Keyring {
    /// Merges the generations of all copies of the row. `own` is the secret with which the node has joined. If the row
    /// lacks it, the row is of before the join, or there was no rotation yet.
    pub fn new(own: [u8; 32], stored: impl IntoIterator<Item = Generation>) -> Self {
        let mut all = Vec::from_iter(stored);
        // Of the copies of one secret, the first one stays.
        all.sort_by_key(|one| (one.secret, !one.is_complete, u32::MAX - one.number));
        all.dedup_by_key(|one| one.secret);
        all.sort_by_key(|one| (one.number, one.secret));
        if all.iter().all(|one| one.secret != own) {
            all.push(Generation {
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
    pub fn all(&self) -> &[Generation] {
        &self.0
    }

    /// The secrets that let a node in, the oldest first. Never empty. Every member has the first one.
    pub fn live(&self) -> &[Generation] {
        let first = self.0.iter().rposition(|one| one.is_complete);
        &self.0[first.unwrap_or(0)..]
    }

    /// The last secrets that have ended. They let no node in. But a node that has only one of them can verify who
    /// refuses it, so a stranger cannot make it believe that it has missed a rotation.
    pub fn ended(&self) -> &[Generation] {
        let count = self.0.len() - self.live().len();
        &self.0[count.saturating_sub(ENDED_SHOWN)..count]
    }

    /// The secret that signs the certificates of nodes, and join tokens.
    pub fn newest(&self) -> &Generation {
        &self.0[self.0.len() - 1]
    }

    /// When the oldest live secret ends at the latest. `None` if no rotation is under way.
    pub fn deadline(&self) -> Option<Wall> {
        self.live()[1..].iter().map(|one| one.deadline).min()
    }

    /// Begins a rotation to `secret`.
    #[must_use]
    pub fn rotated(mut self, secret: [u8; 32], now: Wall, grace: Duration) -> Self {
        self.0.push(Generation {
            number: self.newest().number.saturating_add(1),
            secret,
            created: now,
            deadline: now.after(grace),
            is_complete: false,
        });
        self
    }

    /// The keyring after earlier secrets have ended, if they must now. `holders` has an item for each node of the
    /// cluster: the [`Generation::id`] of its newest secret, or `None` if it is away.
    pub fn completed(&self, holders: &[Option<String>], now: Wall) -> Option<Self> {
        let newest = self.newest().id();
        let has_it = |holder: &Option<String>| holder.as_ref() == Some(&newest);
        let first = self.0.len() - self.live().len();
        let last = if holders.iter().all(has_it) {
            self.0.len() - 1
        } else {
            self.0.iter().rposition(|one| one.deadline <= now)?
        };
        (last > first).then(|| {
            let mut completed = self.clone();
            completed.0[last].is_complete = true;
            completed
        })
    }
}

/// Whether a node stops when a peer has told it that its secret has ended. It knows `others` nodes besides itself, and
/// `reached` of them accept it.
///
/// Alone it would run the schedules of the cluster a second time, and serve old versions. But the peer may be the one
/// that was away and has rotated alone, so a majority goes on.
pub fn must_stop(reached: usize, others: usize) -> bool {
    let is_majority = reached > 0 && (reached + 1) * 2 > others + 1;
    !is_majority
}

/// How long a rejected node waits for a majority. Covers a peer that is restarting.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies [`must_stop`] to a running node whose secret peers reject as expired.
///
/// A peer repeats its rejection at every reconnect, but is evaluated only once. Otherwise the restart of one node
/// of the majority would stop the others.
#[derive(Debug, Default)]
pub struct Lockout {
    rejected_by: BTreeSet<SocketAddr>,
    /// The earliest rejection without a verdict.
    pending: Option<(SocketAddr, Mono)>,
}

/// The result of a rejection by the peer at this address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockoutVerdict {
    /// This node missed a rotation.
    Stop(SocketAddr),
    /// The peer rotated the secret in a minority partition.
    Continue(SocketAddr),
}

impl Lockout {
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

    /// Whether a rejection awaits its verdict.
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns each verdict once. Of the `others` known nodes, membership lists those at `alive` as alive.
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
        keyring.live().iter().map(|one| one.secret[0]).collect()
    }

    #[test]
    fn each_rotation_has_its_own_deadline_and_all_end_when_every_node_has_the_newest() {
        let second = Duration::from_secs(1);
        let keyring = Keyring::new([0; 32], []).rotated([1; 32], Wall(0), second);
        let keyring = keyring.rotated([2; 32], Wall(500), second);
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
        let (start, late) = (Mono(0), Mono(0).after(MAJORITY_TIMEOUT));
        let mut lockout = Lockout::default();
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
        let mut lockout = Lockout::default();
        lockout.handle_rejected(peer, Mono(0));
        let late = Mono(0).after(MAJORITY_TIMEOUT);
        assert_eq!(lockout.poll(&[], 2, late), Some(LockoutVerdict::Stop(peer)));
    }

    #[test]
    fn a_node_that_was_let_in_again_trusts_no_secret_of_its_old_row() {
        let old = Keyring::new([0; 32], []).rotated([1; 32], Wall(0), GRACE);
        let keyring = Keyring::new([5; 32], old.all().to_vec());
        assert_eq!((live(&keyring), keyring.all().len()), (vec![5], 3));
    }
}
