//! Mutants: deliberate bugs that check that the simulator detects violations of safety properties.
//!
//! Each mutant has one hook in the product, a standalone `if` statement that calls [`is`], and one
//! scenario in `simulations/chaos/mutants/`. Without the feature `mutants`, hooks compile to nothing.

use strum::{Display, EnumString, VariantArray};

/// A deliberate bug that the simulator can activate to verify that it detects the resulting
/// violation. Its name is used on the command line and as its scenario's file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Mutant {
    // Mutants that violate durability.
    /// A write is replicated before it is durable.
    ShownEarly,
    /// The edits of a failed commit are rolled back oldest first.
    UndoneInOrder,
    /// Rows received from peers are not persisted.
    MergeNotKept,
    /// A queue message is deleted on delivery, before it is handled.
    DeletedEarly,
    /// A queue message is deleted although its handler failed.
    DeletedAfterFailure,

    // Mutants that violate registry convergence.
    /// Tombstones are collected regardless of their age and of the version vector.
    DeleteForgotten,
    /// A merge accepts values that the version vector marks as overwritten.
    OldValueAccepted,
    /// A merge keeps only one of several concurrent values.
    OneOfTwoKept,
    /// The hybrid clock ignores the timestamp of the value being overwritten.
    ClockNotRaised,
    /// The hybrid clock is not restored after a restart.
    ClockForgotten,

    // Mutants that violate at-most-once execution.
    /// A voter ignores which scheduled runs it has already granted.
    GrantedTwice,
    /// Exactly half of the nodes, instead of a majority, count as a quorum for a scheduled run.
    HalfIsEnough,
    /// The quorum for a scheduled run counts only reachable nodes.
    MajorityOfReachable,
    /// An instance has one permit too many, so a job accepts a second event.
    JobReused,

    // Mutants that violate mutual exclusion of singletons.
    /// A singleton lease lasts until its votes expire, which leaves no time to stop the instance.
    TermTooLong,
    /// The quorum for a lease counts only the nodes that voted for it.
    MajorityOfVoters,
    /// A restarted node votes before its earlier votes have expired.
    VotesForgotten,
    /// A node that left votes again before a majority has readmitted it.
    ReturnsAsVoter,

    // Mutants that violate volume consistency.
    /// A volume is copied before its instances have stopped.
    CopiedInUse,
    /// The source of a finished move may still mount its stale copy.
    OldCopyUsed,
    /// Placement follows the node name instead of the node that has the volume.
    NamesDecide,
    /// A booting node starts volume writers before it has synced with a majority.
    #[strum(serialize = "no-boot-gate")]
    NoBootFence,
    /// Moves by a volume's former owner win over a concurrent restore.
    MoveBeatsRestore,
    /// A restore commits although another one has superseded it.
    SupersededRestore,

    // Mutants that let a node that is cut off do harm.
    /// Each side of a partition starts scheduled runs.
    EverySideStartsRuns,
    /// A node that has kept running a project yields to the one that was chosen in its absence.
    LaterChoiceWins,

    // Mutants that violate the sleep of projects.
    /// A project's services stop without waiting for their dependents.
    SleepsOutOfOrder,

    // Mutants that violate the failover of projects.
    /// A looser offer frees the home as soon as it is published.
    RenewsWithoutMajority,
    /// A majority of the nodes that are up acknowledges an offer.
    LiveNodesVote,
    /// A node acknowledges an offer although it has seen a later claim.
    ClaimsIgnored,
    /// A sealed offer does not keep the project from waking.
    SealedButFree,
    /// A recovery point is sealed although the project has run since.
    SealedAfterWake,
    /// The lease counts from the end of the upload.
    LeaseFromUpload,
    /// A standby waits for only half of the lease.
    WaitTooShort,
    /// A standby does not wait again for a newer offer.
    WaitNotRestarted,
    /// A standby restores a recovery point whose offer was replaced.
    NewerOfferIgnored,
    /// A new home starts the project as soon as it has committed the restore locally.
    StartsAtCommit,
    /// The home does not outbid an abandoned claim.
    NeverOutbids,
    /// The home keeps its offer when its snapshots fall behind.
    NeverWithdraws,
    /// The home keeps its offer when the other live nodes are no majority.
    OffersWithoutStandbys,
    /// A former home calls its sealed copy stale, whichever recovery point was restored.
    AnyPointIsStale,
    /// A home withdraws its offer when the disk of its volumes fails.
    FailedDiskWithdraws,
    /// A home withdraws its offer when it returns from a crash.
    CrashWithdraws,
    /// After a crash, the home offers its last recovery point as if it had just been taken.
    CrashRenewsPoint,
    /// A takeover that has failed is repeated on the same node.
    SameStandbyAgain,

    // Mutants that violate recovery.
    /// New nodes wait to be admitted by a voter even after all voters were removed.
    NewcomersWait,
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
        for bug in Mutant::VARIANTS {
            assert_eq!(bug.to_string().parse::<Mutant>(), Ok(*bug));
            assert!(
                bug.to_string()
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'-'),
                "{bug}"
            );
        }
        assert!("no-such-bug".parse::<Mutant>().is_err());
    }
}
