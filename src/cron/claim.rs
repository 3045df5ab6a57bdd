//! Quorum claims for at-most-once runs: a node may fire a scheduled time only with grants from a
//! majority of known nodes.
//!
//! Each node grants strictly increasing times per schedule and persists the grant before
//! responding, so it never grants a time twice, even across restarts. Since majorities intersect,
//! at most one claim succeeds. A joining or rejoining node grants nothing until a majority counts
//! it (`placement::lease`), and then only later times.
//!
//! The guarantee fails if most clocks are set back by more than a few seconds, since earlier grants
//! are then discarded as clock errors.

use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::Wall;

use super::history::RunHistory;

/// Maximum assumed clock skew; NTP keeps it within milliseconds. Timestamps further in the future
/// are treated as clock errors and ignored.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(10);

/// Whether this node may grant a claim on the scheduled time `planned`, given the latest time
/// already `granted`. Times further ahead than the clock skew tolerance are never granted, and an
/// existing grant that far ahead is ignored as a clock error.
pub fn may_grant(history: &RunHistory, granted: Option<Wall>, planned: Wall, now: Wall) -> bool {
    let latest = now.after(CLOCK_TOLERANCE);
    let granted = granted.filter(|granted| *granted <= latest);
    if planned > latest || planned <= history.since {
        return false;
    }
    if mutants::is(Mutant::GrantedTwice) {
        return true;
    }
    granted.is_none_or(|granted| planned > granted)
}

/// Vote tally for a claim on a scheduled time.
#[derive(Debug)]
pub(super) struct Ballot {
    granted: usize,
    needed: usize,
    /// Number of outstanding votes.
    missing: usize,
    /// The number of known nodes that the claimant cannot reach.
    unreachable: usize,
    /// Peers whose votes have not been requested yet. They are asked whatever the claimant's own vote
    /// is, because it abstains for a while after a restart.
    others: Vec<NodeId>,
}

impl Ballot {
    /// Starts a vote. `known` is the cluster size; `others` are the reachable peers.
    pub(super) fn new(known: usize, others: Vec<NodeId>) -> Self {
        let mut needed = known / 2 + 1;
        if mutants::is(Mutant::HalfIsEnough) {
            needed = known / 2;
        }
        if mutants::is(Mutant::MajorityOfReachable) {
            needed = others.len().div_ceil(2) + 1;
        }

        Self {
            granted: 0,
            needed,
            missing: 1,
            unreachable: known.saturating_sub(others.len() + 1),
            others,
        }
    }

    /// Records a vote and returns the nodes to request votes from next.
    pub(super) fn count(&mut self, is_granted: bool) -> Vec<NodeId> {
        self.missing -= 1;
        self.granted += usize::from(is_granted);
        self.missing += self.others.len();
        std::mem::take(&mut self.others)
    }

    /// Whether the claim succeeded; `None` while undecided.
    pub(super) fn result(&self) -> Option<bool> {
        let is_won = self.granted >= self.needed;
        (is_won || self.missing == 0).then_some(is_won)
    }

    pub(super) fn describe(&self) -> String {
        let Self {
            granted, needed, ..
        } = self;
        let cause = if self.unreachable > 0 {
            "check for unreachable nodes"
        } else {
            "the others did not answer, have just restarted, or granted it to another node"
        };
        format!(
            "no quorum: {granted} of the {needed} nodes required for at-most-once delivery granted the lock for this run; {cause}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peers_decide_if_the_claimant_abstains() {
        let peers = [NodeId(2), NodeId(3)];
        for (last_vote, is_won) in [(true, true), (false, false)] {
            let mut ballot = Ballot::new(3, peers.into());
            assert_eq!(ballot.count(false), peers);
            ballot.count(true);
            assert_eq!(ballot.result(), None);
            ballot.count(last_vote);
            assert_eq!(ballot.result(), Some(is_won));
            assert!(!ballot.describe().contains("unreachable"));
        }
    }

    #[test]
    fn future_times_are_not_granted_and_do_not_block() {
        let at = |second: u64| Wall(second * 1000);
        let history = RunHistory::starting_at(at(30));
        let may_grant = |granted, planned| may_grant(&history, granted, planned, at(120));
        assert!(may_grant(Some(at(60)), at(120)));
        assert!(!may_grant(Some(at(120)), at(120)));
        assert!(!may_grant(None, at(30)), "the schedule began later");
        assert!(may_grant(None, at(125)), "clocks differ a little");
        assert!(!may_grant(None, at(3600)));
        assert!(may_grant(Some(at(3600)), at(120)), "this clock was ahead");
    }
}
