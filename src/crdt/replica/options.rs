//! Replication tuning parameters and their rationale.

use std::time::Duration;

use maelstrom_base::rng::Rng;

/// Tombstone garbage collection policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TombstoneGc {
    /// Collect once the version vector covers the tombstone, so no older copy can be merged again.
    Proven,
    /// Collect after a fixed grace period. A node that is offline for longer resurrects deleted
    /// rows. Only used as a baseline for measurements.
    ByAge,
}

/// The parameters of replication.
#[derive(Debug, Clone)]
pub struct Options {
    /// Minimum interval between anti-entropy rounds with a random peer. With
    /// [`Options::anti_entropy_max_interval`], each node sends one frame of about 25 bytes and one response every
    /// 7.5 s: about 30 B/s of its 350 B/s budget.
    pub anti_entropy_min_interval: Duration,
    /// Maximum interval between anti-entropy rounds.
    pub anti_entropy_max_interval: Duration,
    /// Initial backoff before refetching from a peer that still differs; doubles each time. 100 ms
    /// covers a push, a commit and a relay hop on a slow disk.
    pub retry_min: Duration,
    /// Maximum backoff between fetches from a peer while they keep yielding changes, as under a
    /// constant write load.
    pub retry_busy: Duration,
    /// Maximum backoff while fetches yield nothing, for example because the peer's rows cannot be
    /// decoded.
    pub retry_max: Duration,
    /// Inactivity timeout of a fetch. A chunk takes tens of milliseconds, a disk stall a few
    /// seconds.
    pub stall: Duration,
    /// Maximum bytes of rows per response, excluding the last row. The requester commits once per
    /// response; at a few milliseconds each, 30 MB in 1 MiB chunks takes under a second.
    pub chunk: usize,
    /// Maximum in-flight requests per fetch. Keeps sender, network and disk busy with at most 4 MiB
    /// of rows in flight.
    pub window: usize,
    /// Maximum bytes of rows per push, excluding the last row. Small enough to share a connection
    /// with probes.
    pub push_frame: usize,
    /// Largest cluster in which the origin pushes directly to every member: one hop is fastest, and
    /// sending a row 32 times is cheap.
    pub flat: usize,
    /// Fan-out of the broadcast tree in clusters larger than `flat`. The default reaches 73 members
    /// in two hops and 1,000 in four.
    pub fan_out: usize,
    /// Send queue capacity in bytes: eight full windows. The caller sends immediately, so only a
    /// burst or a stalled disk fills it.
    pub queue: usize,
    /// Minimum uptime before the version vector covers this node's own writes. Its disk may have
    /// been restored from a backup, leaving its latest writes only on peers. The node must also
    /// have synced with every member, or else wait a day. Tombstones that depend on these writes
    /// are kept until then.
    pub own_writes_cover_delay: Duration,
    /// The minimum age of a tombstone when it is dropped. Not needed for safety: it ensures that a
    /// put within an hour of a delete replaces it everywhere, instead of conflicting on nodes that
    /// still have the tombstone.
    pub tombstone_age: Duration,
    /// Tombstone GC interval. Each round scans all rows, which takes a few milliseconds per
    /// 100,000.
    pub collect_every: Duration,
    pub collect: TombstoneGc,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            anti_entropy_min_interval: Duration::from_secs(5),
            anti_entropy_max_interval: Duration::from_secs(10),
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
            own_writes_cover_delay: Duration::from_secs(3600),
            tombstone_age: Duration::from_secs(3600),
            collect_every: Duration::from_secs(60),
            collect: TombstoneGc::Proven,
        }
    }
}

impl Options {
    pub(super) fn anti_entropy_interval(&self, rng: &mut Rng) -> Duration {
        self.anti_entropy_min_interval
            + jitter(
                self.anti_entropy_max_interval
                    .saturating_sub(self.anti_entropy_min_interval),
                rng,
            )
    }

    /// Jittered backoff before the next fetch from a peer, after `step` fetches without
    /// convergence.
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

/// A random duration of up to `max`.
pub(super) fn jitter(max: Duration, rng: &mut Rng) -> Duration {
    Duration::from_nanos(
        rng.below(
            u64::try_from(max.as_nanos())
                .unwrap_or(u64::MAX)
                .saturating_add(1),
        ),
    )
}
