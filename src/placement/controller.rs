//! Decides which node reconciles a controller's key, and when it retries. The daemon's controller
//! runner and the simulator both drive this state machine.
//!
//! Elections exchange no messages, so two nodes can lead the same key while their views differ.
//! Reconciliation must therefore be idempotent, and concurrent writes must merge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Backoff, Mono};

use super::rendezvous::Key;
use super::{Candidate, leader};

/// Default reconcile backoff. Most failures are a full disk or a restarting container engine;
/// retries are cheap, and work should resume within seconds of recovery.
pub const DEFAULT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(5));

/// Which nodes reconcile a key.
#[derive(Debug, Clone)]
pub enum Scope {
    /// Runs on every node, even if its cluster view is stale. For work that does not depend on
    /// peers.
    Local,
    /// Runs on every node whose cluster view is up to date.
    EveryNode,
    /// Runs only on the elected [`leader`] for this key.
    Leader(Key),
    /// The incumbent while it is live and can write, otherwise the leader: for work that should not
    /// move just because a node joins.
    Sticky { key: Key, incumbent: NodeId },
}

impl Scope {
    /// The component's [`owner`](super::owner), the only node that receives its bake counters.
    pub fn owner(component: &ComponentName) -> Self {
        Self::Leader(Key::component(component))
    }

    /// Returns the scope for a release, which stays on the node driving it, because a handover can
    /// lose the result of a migration. A node that takes over must first record itself as the
    /// driver, so that the previous driver does not resume from outdated rows when it recovers.
    pub fn release(id: u64, driver: NodeId) -> Self {
        Self::Sticky {
            key: Key::controller("release", &id.to_string()),
            incumbent: driver,
        }
    }
}

/// One node's view of the cluster, as far as elections depend on it.
#[derive(Debug, Clone)]
pub struct ElectionView {
    pub me: NodeId,
    /// The node has just started or stalled, and may have missed what its peers did.
    pub is_stale: bool,
    pub candidates: Vec<Candidate>,
}

impl ElectionView {
    /// Returns the leader for `key`, or `None` if there are no candidates.
    pub fn leader(&self, key: &Key) -> Option<NodeId> {
        leader(key, self.candidates.iter().copied())
    }

    fn is_assigned(&self, scope: &Scope) -> bool {
        match scope {
            Scope::Local | Scope::EveryNode => true,
            Scope::Leader(key) => self.leader(key) == Some(self.me),
            Scope::Sticky { key, incumbent } => {
                let none_can_write = self.candidates.iter().all(|node| node.lacks_disk);
                let stays = |node: &Candidate| {
                    node.id == *incumbent && (!node.lacks_disk || none_can_write)
                };
                if self.candidates.iter().any(stays) {
                    *incumbent == self.me
                } else {
                    self.leader(key) == Some(self.me)
                }
            }
        }
    }
}

/// The keys of one controller on one node, each with its backoff and its in-memory state `S`.
///
/// # Examples
/// ```
/// use maelstrom_base::{id::NodeId, time::Mono};
/// use maelstrom_placement::Candidate;
/// use maelstrom_placement::controller::{DEFAULT_BACKOFF, ElectionView, Scope, WorkQueue};
/// use maelstrom_placement::rendezvous::Key;
///
/// let me = NodeId(1);
/// let view = ElectionView { me, is_stale: false, candidates: vec![Candidate::new(me)] };
/// let scope = Scope::Leader(Key::controller("alerts", "pager"));
/// let mut queue = WorkQueue::<&str>::new(DEFAULT_BACKOFF);
/// assert!(queue.poll(&"pager", &scope, &view, Mono(0)).is_some());
///
/// queue.handle_failure(&"pager", Mono(0), 0);
/// assert!(queue.poll(&"pager", &scope, &view, Mono(0)).is_none());
/// let retry_at = queue.poll_timeout().unwrap();
/// assert!(queue.poll(&"pager", &scope, &view, retry_at).is_some());
/// ```
#[derive(Debug)]
pub struct WorkQueue<K, S = ()> {
    backoff: Backoff,
    entries: BTreeMap<K, WorkQueueEntry<S>>,
}

#[derive(Debug, Default)]
struct WorkQueueEntry<S> {
    state: S,
    failures: u32,
    retry_at: Option<Mono>,
}

impl<K: Ord + Clone, S: Default> WorkQueue<K, S> {
    pub fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            entries: BTreeMap::new(),
        }
    }

    /// Drops the state of every key that is not in `keys`.
    pub fn retain(&mut self, keys: &BTreeSet<K>) {
        self.entries.retain(|key, _| keys.contains(key));
    }

    /// Returns the key's state if this node should reconcile it now.
    ///
    /// Losing the key to another node resets its state. The backoff is kept, or a flapping disk
    /// would defeat it.
    pub fn poll(
        &mut self,
        key: &K,
        scope: &Scope,
        view: &ElectionView,
        now: Mono,
    ) -> Option<&mut S> {
        let entry = self.entries.entry(key.clone()).or_default();
        entry.retry_at.take_if(|at| *at <= now);

        if view.is_stale && !matches!(scope, Scope::Local) {
            return None;
        }
        if !view.is_assigned(scope) {
            entry.state = S::default();
            return None;
        }
        entry.retry_at.is_none().then_some(&mut entry.state)
    }

    /// Resets the key's backoff.
    pub fn handle_success(&mut self, key: &K) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.failures = 0;
        }
    }

    /// Schedules a retry, and returns the number of consecutive failures. `random` is for jitter.
    pub fn handle_failure(&mut self, key: &K, now: Mono, random: u64) -> u32 {
        let entry = self.entries.entry(key.clone()).or_default();
        entry.failures = entry.failures.saturating_add(1);
        entry.retry_at = Some(now.after(self.backoff.pause(entry.failures, random)));
        entry.failures
    }

    /// Returns the deadline of the next retry.
    pub fn poll_timeout(&self) -> Option<Mono> {
        self.entries
            .values()
            .filter_map(|entry| entry.retry_at)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::super::rendezvous::ranked;
    use super::*;

    fn key() -> Key {
        Key::controller("test", "a")
    }

    /// Builds an election view with three candidates in order of preference, where the local node
    /// is the first.
    fn view() -> ElectionView {
        let nodes = ranked(&key(), (0..3).map(NodeId));
        ElectionView {
            me: nodes[0],
            is_stale: false,
            candidates: nodes.into_iter().map(Candidate::new).collect(),
        }
    }

    /// Returns the indices of the candidates that would reconcile a key with this scope.
    fn acting(scope: &Scope, view: &ElectionView) -> Vec<usize> {
        let acts = |at: &usize| {
            let view = ElectionView {
                me: view.candidates[*at].id,
                ..view.clone()
            };
            WorkQueue::<u8>::new(DEFAULT_BACKOFF)
                .poll(&0, scope, &view, Mono(0))
                .is_some()
        };
        (0..view.candidates.len()).filter(acts).collect()
    }

    #[test]
    fn a_writable_disk_outranks_an_active_node_and_there_is_always_a_leader() {
        let scope = Scope::Leader(key());
        let mut view = view();
        assert_eq!(acting(&scope, &view), [0]);
        view.candidates[0].lacks_disk = true;
        assert_eq!(acting(&scope, &view), [1]);
        view.candidates[1].is_active = false;
        assert_eq!(acting(&scope, &view), [2]);
        view.candidates[2].lacks_disk = true;
        assert_eq!(acting(&scope, &view), [1]);
        view.candidates[1].lacks_disk = true;
        assert_eq!(acting(&scope, &view), [0]);
    }

    #[test]
    fn an_incumbent_keeps_its_key_until_it_crashes_or_its_disk_is_full() {
        let mut view = view();
        let scope = Scope::Sticky {
            key: key(),
            incumbent: view.candidates[2].id,
        };
        assert_eq!(acting(&scope, &view), [2]);
        view.candidates[2].lacks_disk = true;
        assert_eq!(acting(&scope, &view), [0]);
        view.candidates.pop();
        assert_eq!(acting(&scope, &view), [0]);
    }

    #[test]
    fn only_local_work_runs_on_a_stale_view() {
        let view = ElectionView {
            is_stale: true,
            ..view()
        };
        assert_eq!(acting(&Scope::Local, &view), [0, 1, 2]);
        assert!(acting(&Scope::EveryNode, &view).is_empty());
        assert!(acting(&Scope::Leader(key()), &view).is_empty());
    }

    #[test]
    fn a_failing_key_backs_off_without_delaying_others() {
        let mut queue = WorkQueue::<u8>::new(DEFAULT_BACKOFF);
        let view = view();
        let mut now = Mono(0);
        for delay in [250, 500, 1000] {
            queue.handle_failure(&0, now, 0);
            assert!(queue.poll(&0, &Scope::Local, &view, now).is_none());
            assert!(queue.poll(&1, &Scope::Local, &view, now).is_some());
            now = now.after(Duration::from_millis(delay));
            assert_eq!(queue.poll_timeout(), Some(now));
            assert!(queue.poll(&0, &Scope::Local, &view, now).is_some());
            assert_eq!(queue.poll_timeout(), None);
        }
        queue.handle_success(&0);
        assert_eq!(queue.handle_failure(&0, now, 0), 1);
    }

    #[test]
    fn state_survives_a_stall_but_not_a_failover() {
        let mut queue = WorkQueue::<u8, u32>::new(DEFAULT_BACKOFF);
        let mut count = |view: &ElectionView| {
            let state = queue.poll(&0, &Scope::Leader(key()), view, Mono(0))?;
            *state += 1;
            Some(*state)
        };
        let mut stale = view();
        let mut full = view();
        stale.is_stale = true;
        full.candidates[0].lacks_disk = true;
        let counts = [view(), stale, view(), full, view()].map(|view| count(&view));
        assert_eq!(counts, [Some(1), None, Some(2), None, Some(1)]);
    }
}
