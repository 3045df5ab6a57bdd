//! Tracks whether the owner of a schedule starts runs, or leaves them to another side of a partition.
//!
//! When the network heals, membership returns before the other side's run history does. An owner that
//! went on at once would take the runs of that side for missed, and repeat them.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use super::worker::WorkerContext;

/// Time for the nodes of a healed partition to find each other, and to learn who owns what.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Interval at which an owner that holds runs back looks at the cluster again.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// This node starts the runs.
    Ours,
    /// Another side may be starting them.
    Held,
    /// The hold is over. The run histories are fetched at this time, or once no other node owns the
    /// schedule.
    Settling(Mono),
    /// Waiting for the run histories of enough nodes to end the hold by themselves.
    Fetching {
        answered: BTreeSet<NodeId>,
        retry_at: Mono,
    },
}

impl Turn {
    /// Notes that a peer has sent its run history.
    pub(super) fn handle_answer(&mut self, from: NodeId) {
        if let Self::Fetching { answered, .. } = self {
            answered.insert(from);
        }
    }

    /// Follows the cluster. Returns whether to fetch the peers' run histories.
    pub(super) fn update(
        &mut self,
        me: NodeId,
        context: &WorkerContext,
        is_fetching: bool,
    ) -> bool {
        let now = context.now.mono;
        let side = context.reachable().into_iter().chain([me]).collect();
        if context.sides.hold(&side).is_some() {
            *self = Self::Held;
            return false;
        }

        let retry_at = now.after(POLL_INTERVAL);
        match self {
            Self::Ours => {}
            Self::Held => *self = Self::Settling(now.after(SETTLE_TIME)),
            _ if is_fetching => {}
            Self::Settling(until) if now < *until || context.has_rival => {}
            Self::Fetching { .. } if context.has_rival => *self = Self::Settling(now),
            Self::Fetching { answered, .. } if context.sides.hold(answered).is_none() => {
                *self = Self::Ours;
            }
            Self::Fetching { retry_at, .. } if now < *retry_at => {}
            Self::Settling(_) | Self::Fetching { .. } => {
                let answered = [me].into();
                *self = Self::Fetching { answered, retry_at };
                return true;
            }
        }
        false
    }
}
