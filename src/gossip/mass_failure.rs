//! Detects mass failure: so many members lost at once that the local node or the network is the
//! likelier cause.
//!
//! While frozen, the caller pauses placement but keeps routing.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

/// Losing more than a third of the members within this time is a mass failure. Covers the longest
/// suspicion.
const FREEZE_WINDOW: Duration = Duration::from_secs(5);

/// Maximum time for which placement is paused, after which a mass failure is accepted as real.
const FREEZE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct MassFailureDetector {
    /// The latest loss of each member, so that one in a crash loop counts once.
    losses: BTreeMap<NodeId, Mono>,
    /// Member count before the loss, and the freeze deadline.
    frozen: Option<(usize, Mono)>,
}

impl MassFailureDetector {
    pub(super) fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    pub(super) fn due(&self) -> Option<Mono> {
        self.frozen.map(|(_, until)| until)
    }

    /// Records that a member went down, which leaves `alive` members including this node. Returns
    /// whether this starts a freeze. A single loss never does: in a cluster of two it is half of
    /// all members, and the most ordinary failure.
    pub(super) fn lost(&mut self, node: NodeId, alive: usize, now: Mono) -> bool {
        self.losses.retain(|_, at| now.since(*at) <= FREEZE_WINDOW);
        self.losses.insert(node, now);

        let lost = self.losses.len();
        let before = alive + lost;
        if lost < 2 || lost * 3 <= before {
            return false;
        }

        let previous = self.frozen.map_or(0, |(before, _)| before);
        let fresh = self.frozen.is_none();
        self.frozen = Some((before.max(previous), now.after(FREEZE_MAX)));
        fresh
    }

    /// Ends the freeze if enough members are back or it lasted too long. Returns whether it did.
    pub(super) fn thaws(&mut self, alive: usize, now: Mono) -> bool {
        let over = self
            .frozen
            .is_some_and(|(before, until)| now >= until || alive * 3 >= before * 2);
        if over {
            self.frozen = None;
            self.losses.clear();
        }
        over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_crashes_repeatedly_counts_once() {
        let mut detector = MassFailureDetector::default();
        assert!(!detector.lost(NodeId(1), 2, Mono(0)));
        assert!(!detector.lost(NodeId(1), 2, Mono(1)));
        assert!(detector.lost(NodeId(2), 1, Mono(2)));
    }
}
