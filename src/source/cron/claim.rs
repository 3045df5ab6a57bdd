//! Which node may fire a planned time that must not be fired twice: the one that gets grants from a
//! majority of the known nodes.
//!
//! A node grants a planned time of a schedule only if it is later than all that it granted before,
//! and makes the grant durable before it answers; so it grants each time at most once, even across
//! restarts. Two majorities of the same nodes have a node in common, so at most one claim for a
//! planned time succeeds. A node that joins, or returns after it had left, grants nothing until a
//! majority of the others counts it (`placement::lease`), and then only later times: the others may
//! have granted earlier ones without it. All this does not hold if the clocks of most nodes are set
//! back by more than a few seconds: earlier grants then seem to come from a wrong clock.

use std::time::Duration;

use super::history::Ledger;
use crate::base::id::NodeId;
use crate::base::mutants::{self, Bug};
use crate::base::time::Wall;

/// Clocks of different nodes differ by less than this: NTP keeps them within milliseconds. A time
/// that is further ahead was written by a wrong clock, and is ignored once the clock is right
/// again.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(10);

/// Whether a node grants a planned time when its clock says `now`. `granted`: the latest planned
/// time of this schedule that it has granted. Times that are too far ahead are never granted, so a
/// latest grant that is too far ahead was made while a clock was wrong.
pub fn may_grant(ledger: &Ledger, granted: Option<Wall>, planned: Wall, now: Wall) -> bool {
    let latest = now.after(CLOCK_TOLERANCE);
    let granted = granted.filter(|granted| *granted <= latest);
    if planned > latest || planned <= ledger.since {
        return false;
    }
    if mutants::is(Bug::GrantedTwice) {
        return true;
    }
    granted.is_none_or(|granted| planned > granted)
}

/// The claim of a node to a planned time, and the votes for it.
#[derive(Debug)]
pub(super) struct Ballot {
    granted: usize,
    needed: usize,
    /// How many nodes have not answered yet.
    missing: usize,
    /// The other nodes to ask. The claimant votes first: if it has granted the time to another
    /// node, it must not take the votes that this one needs.
    others: Vec<NodeId>,
}

impl Ballot {
    /// `known`: how many nodes the cluster has. `others`: those that can be asked, without the
    /// claimant.
    pub(super) fn new(known: usize, others: Vec<NodeId>) -> Self {
        let mut needed = known / 2 + 1;
        if mutants::is(Bug::HalfIsEnough) {
            needed = known / 2;
        }
        if mutants::is(Bug::MajorityOfReachable) {
            needed = others.len().div_ceil(2) + 1;
        }
        Self {
            granted: 0,
            needed,
            missing: 1,
            others,
        }
    }

    /// Counts a vote, and returns which nodes to ask now.
    pub(super) fn count(&mut self, is_granted: bool) -> Vec<NodeId> {
        self.missing -= 1;
        if !is_granted {
            return Vec::new();
        }
        self.granted += 1;
        self.missing += self.others.len();
        std::mem::take(&mut self.others)
    }

    /// Whether the claim has succeeded; `None` as long as that is open.
    pub(super) fn result(&self) -> Option<bool> {
        let is_won = self.granted >= self.needed;
        (is_won || self.missing == 0).then_some(is_won)
    }

    pub(super) fn describe(&self) -> String {
        let Self {
            granted, needed, ..
        } = self;
        format!("{granted} nodes gave permission, but at-most-once needs {needed}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lies_ahead_is_granted_to_nobody_and_blocks_nobody() {
        let at = |second: u64| Wall(second * 1000);
        let ledger = Ledger::starting_at(at(30));
        let may_grant = |granted, planned| may_grant(&ledger, granted, planned, at(120));
        assert!(may_grant(Some(at(60)), at(120)));
        assert!(!may_grant(Some(at(120)), at(120)));
        assert!(!may_grant(None, at(30)), "the schedule began later");
        assert!(may_grant(None, at(125)), "clocks differ a little");
        assert!(!may_grant(None, at(3600)));
        assert!(may_grant(Some(at(3600)), at(120)), "this clock was ahead");
    }
}
