//! Automatic failover of a project with volumes: the snapshot is the lease.
//!
//! The project's node, its *home*, publishes an [`Offer`] that lets another node restore one recovery
//! point. In return it holds only a [`Lease`] on the project (Gray and Cheriton, "Leases", 1989), which
//! a watchdog enforces even if the daemon dies.
//!
//! 1. The home offers each recovery point that has reached a peer. Its lease ends a fixed time after
//!    the point was *taken*, which bounds the loss. The point of a sleeping project is *sealed*
//!    instead: nothing runs until a wake has replaced that offer.
//! 2. A stricter offer binds the home before it is published. A looser one frees it only once a majority
//!    has it and has seen no later [`Claim`].
//! 3. A standby waits out the lease, from both the loss of the home and its own first sight of the offer.
//!    It then restores exactly that point, and gives up if any node has a newer offer. A sealed offer is
//!    safe to take at once, so a use of the project cuts that wait short.
//! 4. The new home starts the project only once its first offer is acknowledged as in rule 2.
//! 5. A home that meets a claim outbids it, with a restore in place that copies nothing.
//! 6. The home withdraws its offer whenever it may be unable to renew it, or no standby could take it up.
//!    But if it cannot run the project either, it leaves the offer as it is and counts as lost.
//! 7. After a crash, which may be the first of several, the home keeps its offer until it has a new one.
//!
//! There are no heartbeats, and no clocks are compared. Their rates may differ by a tenth.
//!
//! [`Failover`] is the state machine of one project on one node. `simulations/failover/` checks it.

mod claim;
mod machine;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Mono, Wall};
use serde::{Deserialize, Serialize};

use crate::volume_restore::VolumeEpochs;

pub use claim::Claim;
pub use machine::{Action, Facts, Failover, RecoveryPoint, SNAPSHOT_INTERVAL, Standby};

/// The allowed lease durations.
pub const LEASE_RANGE: RangeInclusive<Duration> = Duration::from_mins(1)..=Duration::from_hours(1);

/// The smallest cluster that keeps a majority without the home.
pub const NODES_MIN: usize = 3;

/// Orders the offers of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OfferId {
    pub number: u64,
    pub home: NodeId,
}

/// What a project's home allows the other nodes to do if it is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub id: OfferId,
    pub terms: Terms,
    /// The restore epoch of each volume. Any restore voids the offer.
    pub epochs: BTreeMap<String, u64>,
    /// The nodes whose majority decides. They change only while the home holds no lease, so that
    /// adding or removing nodes on one side of a partition cannot give it a second majority.
    pub voters: BTreeSet<NodeId>,
    /// Since when failover has been ready, or has not been. Only for display.
    pub since: Wall,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Terms {
    /// No node may take over, for this reason.
    Withdrawn(String),
    /// The home stops at most `lease` after it took `point`, or after the project woke from it.
    Timed { point: String, lease: Duration },
    /// Nothing has run since `point`, and nothing will.
    Sealed { point: String, lease: Duration },
}

impl Terms {
    /// The ID of the offered recovery point, and the duration of the lease.
    pub fn offered(&self) -> Option<(&str, Duration)> {
        match self {
            Self::Withdrawn(_) => None,
            Self::Timed { point, lease } | Self::Sealed { point, lease } => Some((point, *lease)),
        }
    }
}

/// The replicated state of a project's failover. Both fields only grow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverState {
    pub offer: Option<Offer>,
    /// The highest restore epoch that a [`Claim`] has proposed. A manual restore does not count, so
    /// the home never outbids an operator.
    pub claim: u64,
}

impl FailoverState {
    pub fn offer_id(&self) -> Option<OfferId> {
        Some(self.offer.as_ref()?.id)
    }

    /// Merges concurrently written states.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let offers = self.offer.into_iter().chain(other.offer);
        Self {
            offer: offers.max_by_key(|offer| offer.id),
            claim: self.claim.max(other.claim),
        }
    }
}

/// What a node has on its disk about a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub offer: Option<OfferId>,
    pub claim: u64,
    pub epochs: VolumeEpochs,
}

/// The limit under which a node runs a project. A node without one is free to run it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// When the instances must have exited.
    pub expires: Mono,
    /// Whether nothing may start, whatever the time.
    pub is_sealed: bool,
    /// The recovery point that this node's copy is known to equal, because nothing has run since.
    pub sealed_point: Option<String>,
    /// See [`Offer::voters`].
    pub voters: BTreeSet<NodeId>,
    pub volumes: BTreeSet<String>,
    /// The components whose instances the watchdog kills.
    pub components: BTreeSet<ComponentName>,
}

impl Lease {
    pub fn allows_running(&self, now: Mono) -> bool {
        !self.is_sealed && now < self.expires
    }
}

/// Whether a [`Lease`] lets a component run on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LeaseFence {
    #[default]
    Open,
    /// Nothing runs. Events are queued, because a majority is up and can renew the lease.
    Renewing,
    /// Nothing runs, and events are rejected.
    Expired,
}

impl LeaseFence {
    /// The reason for an event that the fence has rejected.
    pub const REASON: &str = "its node has no majority or a full disk, so the project may have failed over; \
        repair that or, only if the other nodes no longer run, use `maelctl node unfence NODE`";
}
