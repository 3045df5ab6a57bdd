//! Mutants: deliberate bugs that check that the simulator detects violations of safety properties.
//!
//! Each mutant has one hook in the product, a standalone `if` statement that calls [`is`], and one
//! scenario in `simulations/chaos/mutants/`. Without the feature `mutants`, hooks compile to nothing.

use std::fmt;
use std::str::FromStr;

/// Declares the mutants and their names.
macro_rules! bugs {
    ($($(#[$doc:meta])+ $bug:ident = $name:literal;)+) => {
        /// A deliberate bug that the simulator can activate to verify that it detects the resulting
        /// violation.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $($(#[$doc])+ $bug,)+
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: &[Self] = &[$(Self::$bug,)+];

            /// The mutant's name, used on the command line and as its scenario's file name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)+
                }
            }
        }
    };
}

bugs! {
    // Mutants that violate durability.

    /// A write is replicated before it is durable.
    ShownEarly = "shown-early";
    /// The edits of a failed commit are rolled back oldest first.
    UndoneInOrder = "undone-in-order";
    /// Rows received from peers are not persisted.
    MergeNotKept = "merge-not-kept";
    /// A queue message is deleted on delivery, before it is handled.
    DeletedEarly = "deleted-early";
    /// A queue message is deleted although its handler failed.
    DeletedAfterFailure = "deleted-after-failure";

    // Mutants that violate registry convergence.

    /// Tombstones are collected regardless of their age and of the version vector.
    DeleteForgotten = "delete-forgotten";
    /// A merge accepts values that the version vector marks as overwritten.
    OldValueAccepted = "old-value-accepted";
    /// A merge keeps only one of several concurrent values.
    OneOfTwoKept = "one-of-two-kept";
    /// The hybrid clock ignores the timestamp of the value being overwritten.
    ClockNotRaised = "clock-not-raised";
    /// The hybrid clock is not restored after a restart.
    ClockForgotten = "clock-forgotten";

    // Mutants that violate at-most-once execution.

    /// A voter ignores which scheduled runs it has already granted.
    GrantedTwice = "granted-twice";
    /// Exactly half of the nodes, instead of a majority, count as a quorum for a scheduled run.
    HalfIsEnough = "half-is-enough";
    /// The quorum for a scheduled run counts only reachable nodes.
    MajorityOfReachable = "majority-of-reachable";
    /// An instance has one permit too many, so a job accepts a second event.
    JobReused = "job-reused";

    // Mutants that violate mutual exclusion of singletons.

    /// A singleton lease lasts until its votes expire, which leaves no time to stop the instance.
    TermTooLong = "term-too-long";
    /// The quorum for a lease counts only the nodes that voted for it.
    MajorityOfVoters = "majority-of-voters";
    /// A restarted node votes before its earlier votes have expired.
    VotesForgotten = "votes-forgotten";
    /// A node that left votes again before a majority has readmitted it.
    ReturnsAsVoter = "returns-as-voter";

    // Mutants that violate volume consistency.

    /// A volume is copied before its instances have stopped.
    CopiedInUse = "copied-in-use";
    /// The source of a finished move may still mount its stale copy.
    OldCopyUsed = "old-copy-used";
    /// Placement follows the node name instead of the node that has the volume.
    NamesDecide = "names-decide";
    /// A booting node starts volume writers before it has synced with a majority.
    NoBootGate = "no-boot-gate";
    /// Moves by a volume's former owner win over a concurrent restore.
    MoveBeatsRestore = "move-beats-restore";
    /// A restore commits although another one has superseded it.
    SupersededRestore = "superseded-restore";

    // Mutants that violate recovery.

    /// New nodes wait to be admitted by a voter even after all voters were removed.
    NewcomersWait = "newcomers-wait";
}

impl fmt::Display for Mutant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The text is not the name of a mutant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown mutant {0:?}")]
pub struct UnknownMutant(String);

impl FromStr for Mutant {
    type Err = UnknownMutant;
    fn from_str(text: &str) -> Result<Self, UnknownMutant> {
        Self::ALL
            .iter()
            .find(|bug| bug.name() == text)
            .copied()
            .ok_or_else(|| UnknownMutant(text.to_owned()))
    }
}

#[cfg(feature = "mutants")]
std::thread_local! {
    static PLANTED: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Sets the active mutant of the current thread.
#[cfg(feature = "mutants")]
pub fn activate(bug: Option<Mutant>) {
    PLANTED.set(bug);
}

/// Whether this mutant is active on the current thread.
#[cfg(feature = "mutants")]
pub fn is(bug: Mutant) -> bool {
    PLANTED.get() == Some(bug)
}

/// Always false without the feature `mutants`.
#[cfg(not(feature = "mutants"))]
#[inline]
pub const fn is(_: Mutant) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for bug in Mutant::ALL {
            assert_eq!(bug.to_string().parse::<Mutant>(), Ok(*bug));
            assert!(
                bug.name()
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'-'),
                "{bug}"
            );
        }
        assert!("no-such-bug".parse::<Mutant>().is_err());
    }
}
