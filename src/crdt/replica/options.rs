//! The parameters of replication, each with its reason.

use std::time::Duration;

use crate::base::rng::Rng;

/// When a tombstone may be dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Collect {
    /// When everything up to it has provably been seen here, so that no older copy can be merged
    /// again.
    Proven,
    /// By age alone, as in systems with a grace period. A node that was away for longer brings
    /// deleted rows back. Only for measuring the benefit of the proof.
    ByAge,
}

/// The parameters of replication.
#[derive(Debug, Clone)]
pub struct Options {
    /// The shortest time between two comparisons with a random peer. With [`Options::compare_max`]
    /// each node sends one frame of about 25 bytes every 7.5 s and answers one: some 30 B/s on the
    /// wire, of the 350 B/s that a node may use.
    pub compare_min: Duration,
    /// The longest time between two comparisons.
    pub compare_max: Duration,
    /// The delay before another fetch from a peer that still differs; doubles each time. A tenth of
    /// a second is about what a push, a commit and a relay take with a slow disk.
    pub retry_min: Duration,
    /// The longest delay while fetches bring changes: under constant writes there always are some.
    pub retry_busy: Duration,
    /// The longest delay while they bring nothing: a peer whose rows cannot be decoded here is
    /// asked twice a minute.
    pub retry_max: Duration,
    /// A fetch is aborted if nothing arrives for this long. A chunk takes tens of milliseconds, a
    /// hanging disk some seconds.
    pub stall: Duration,
    /// The most bytes of rows in an answer, the last row not counted. The requester commits once
    /// for each answer; at a few milliseconds each, 30 MB in chunks of 1 MiB take a fraction of a
    /// second.
    pub chunk: usize,
    /// The most requests of a fetch that are in flight: enough to keep sender, network and disk
    /// busy, with at most 4 MiB of rows under way.
    pub window: usize,
    /// The most bytes of rows in a push, the last row not counted: small enough to share a
    /// connection with probes.
    pub push_frame: usize,
    /// With up to this many members, the origin sends to all of them itself: one hop is fastest,
    /// and 32 copies of a row cost little.
    pub flat: usize,
    /// The number of children of a relay in a larger cluster: 1,000 members in four hops, 73 in
    /// two.
    pub fan_out: usize,
    /// The most bytes that may wait to be sent: eight full windows. The caller sends at once, so
    /// only a burst or a stalled disk fills the queue.
    pub queue: usize,
    /// The time from the start of a node until it claims to know all its own writes. Before that,
    /// its disk may have been restored from a backup, and only other nodes have its latest writes.
    /// The node must also have compared its registry with every member; without that it waits for
    /// a day. Tombstones that depend on these writes are kept until then.
    pub vouch_after: Duration,
    /// The minimum age of a tombstone when it is dropped. Not needed for safety: it ensures that a
    /// put within an hour of a delete replaces it everywhere, instead of conflicting on nodes that
    /// still have the tombstone.
    pub tombstone_age: Duration,
    /// How often to look for tombstones to drop: one scan of all rows, a few milliseconds for
    /// 100,000.
    pub collect_every: Duration,
    pub collect: Collect,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            compare_min: Duration::from_secs(5),
            compare_max: Duration::from_secs(10),
            retry_min: Duration::from_millis(100),
            retry_busy: Duration::from_secs(1),
            retry_max: Duration::from_secs(30),
            stall: Duration::from_secs(3),
            chunk: 1 << 20,
            window: 4,
            push_frame: 256 << 10,
            flat: 32,
            fan_out: 8,
            queue: 32 << 20,
            vouch_after: Duration::from_secs(3600),
            tombstone_age: Duration::from_secs(3600),
            collect_every: Duration::from_secs(60),
            collect: Collect::Proven,
        }
    }
}

impl Options {
    pub(super) fn between_compares(&self, rng: &mut Rng) -> Duration {
        self.compare_min + jitter(self.compare_max.saturating_sub(self.compare_min), rng)
    }

    /// The delay before the next fetch from a peer, after `step` fetches that did not make the
    /// copies equal.
    pub(super) fn retry(&self, step: u32, is_useful: bool, rng: &mut Rng) -> Duration {
        let longest = if is_useful {
            self.retry_busy
        } else {
            self.retry_max
        };
        let wait = self
            .retry_min
            .saturating_mul(1 << step.min(16))
            .min(longest);
        wait / 2 + jitter(wait, rng)
    }
}

/// A random time up to `most`.
pub(super) fn jitter(most: Duration, rng: &mut Rng) -> Duration {
    Duration::from_nanos(
        rng.below(
            u64::try_from(most.as_nanos())
                .unwrap_or(u64::MAX)
                .saturating_add(1),
        ),
    )
}
