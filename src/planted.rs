//! Deliberate bugs that prove that the simulations would find them.
//!
//! Each is one line in the code that calls [`is`]. Without the feature `planted` that is always
//! false, and nothing of it is left in the product. Knows nothing of the code in which the bugs are
//! planted.

use std::fmt;
use std::str::FromStr;

/// One entry for each bug: which property it breaks and when that shows, its name, and what is
/// wrong.
macro_rules! bugs {
    ($($(#[$doc:meta])+ $bug:ident = $name:literal, $what:literal;)+) => {
        /// A bug that can be planted. Each says which property it breaks, and under which
        /// circumstances.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Bug {
            $($(#[$doc])+ $bug,)+
        }

        impl Bug {
            /// All bugs, grouped by core.
            pub const ALL: &[Self] = &[$(Self::$bug,)+];

            /// The name on the command line.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)+
                }
            }

            /// Says in a sentence what is wrong.
            #[must_use]
            pub fn what(self) -> &'static str {
                match self {
                    $(Self::$bug => $what,)+
                }
            }
        }
    };
}

bugs! {
    // ---- the registry: `crdt::registry`, `crdt::replica` ----

    /// Nothing is shown to a peer before it is durable, and a refused write exists nowhere. Shows
    /// when a disk refuses writes.
    ShownEarly = "shown-early", "a write is sent to peers before it is on the disk";
    /// A refused write exists nowhere. Shows when a disk refuses two edits of one row at once.
    UndoneInOrder = "undone-in-order", "edits that the disk refused are undone from the first to the last";
    /// An acknowledged write is never lost. Shows when nodes restart.
    MergeNotKept = "merge-not-kept", "a row that a peer pushed is shown and never written to the disk";
    /// Deleted rows do not come back. Shows when a node missed the delete: it was cut off or down,
    /// or a frame was lost.
    DeleteForgotten = "delete-forgotten", "a delete is forgotten at the next check, even if a peer still has the row";
    /// Concurrent writes are both kept, and the copies become equal. Shows when one key is written
    /// on two nodes at once.
    OneOfTwoKept = "one-of-two-kept", "of two concurrent values, a node only keeps the one that it had";
    /// A write is later than the value that it overwrites, and an acknowledged write reaches all
    /// nodes. Shows when clocks differ and a row is written again on the slower node.
    ClockNotRaised = "clock-not-raised", "the hybrid clock is not raised by what is overwritten";
    /// A hybrid clock never goes back and never returns the same time twice. Shows when a node
    /// restarts while its wall clock is behind its last write.
    ClockForgotten = "clock-forgotten", "after each start, the hybrid clock begins at the wall clock again";
    /// The version vector grows only by writes that were received, so an acknowledged write is
    /// never lost. Shows when a peer or frames are lost while rows are fetched.
    GapProven = "gap-proven", "a fetch that was cancelled counts as complete";
    /// Overwritten and deleted values do not come back. Shows when a node returns after its peers
    /// have forgotten a delete.
    OldLetIn = "old-value-accepted", "a value that was overwritten is accepted again";

    // ---- node status: `crdt::status` ----

    /// Epochs never go back. Shows when a delta arrives late, after one of the sender's next
    /// incarnation.
    OldIncarnationAccepted = "old-incarnation-accepted", "a status delta of an earlier incarnation replaces newer rows";
    /// A later epoch replaces all rows of an earlier one, and a node's status soon reaches the
    /// others. Shows when a node restarts so fast that no peer saw it go, until it has sent as many
    /// changes as in its last incarnation.
    NewIncarnationIgnored = "new-incarnation-ignored", "a status delta counts as known by its number, even if it is from another incarnation";
    /// The rows of an owner are those of one moment. Shows when the reader has forgotten the
    /// owner's rows, or restarted, while the owner believes that it has all earlier ones.
    GapInDeltas = "gap-in-deltas", "a status delta is applied although earlier ones are missing";

    // ---- membership: `gossip` ----

    /// No living, reachable member is declared down: that takes silence through two rounds, or
    /// evidence and a ping. Shows when packets are lost.
    VerdictAtOnce = "verdict-at-once", "a node counts as down after one unanswered packet, without indirect pings";
    /// The same: any authentic message of a suspect ends the suspicion. Shows when packets are
    /// lost, or a process stands still for a second.
    RefutationIgnored = "refutation-ignored", "a suspected node counts as down although it answers";
    /// In the end every live node sees all others as alive. Shows after any network partition that
    /// lasts until nodes are declared down.
    GivenUpForGood = "given-up-for-good", "a node that was declared down cannot come back with a new incarnation";
    /// The same. Shows when a node takes another one for dead that it cannot reach directly.
    DeathNotPassedOn = "death-not-passed-on", "a node learns only directly that another one takes it for dead";
    /// A node that says goodbye has left and is not down. Shows when a node is stopped in an
    /// orderly way.
    FarewellAsDeath = "goodbye-as-death", "a node that leaves counts as down";
    /// A mass failure counts as real after a minute. Shows when more than a third of the nodes are
    /// gone for good.
    FreezeNeverEnds = "freeze-never-ends", "the freeze after a mass failure only ends when the lost nodes are back";
    /// Nothing is moved when more than a third of the nodes vanish at once. Shows in that case.
    FreezeMissed = "freeze-missed", "a mass failure does not freeze the placement";

    // ---- placement: `placement` ----

    /// The same facts lead to the same choice on every node: the targets of all nodes add up to the
    /// desired count. Shows when there is more than one node.
    PrefersItself = "prefers-itself", "a node plans with twice its own weight";
    /// The same facts and times have the same effects: two runs of one seed are equal. Shows when a
    /// change affects two components.
    HashedOrder = "hashed-order", "targets are computed in the order of a hash map";
    /// The desired instances run again soon after a node was lost. Shows when a component without
    /// events was placed there.
    StalePlan = "stale-plan", "the plan does not learn that a node is gone";
    /// A drained node becomes empty, and a cordoned one gets nothing new. Shows when a node is
    /// drained or cordoned.
    DrainIgnored = "drain-ignored", "the plan gives work to nodes that are drained or cordoned";
    /// Data stays where it is, whatever the nodes are called. Shows when a node is renamed that a
    /// component means by name.
    NamesDecide = "names-decide", "a component moves to the node that has the name of its home now";
    /// An instance has the latest data of its volume. Shows when a volume is moved.
    CopiedInUse = "copied-in-use", "a volume is copied before its instances have stopped";
    /// The same.
    OldCopyUsed = "old-copy-used", "a node may mount the copy that a move has left there";
    /// What was stopped does not run. Shows when a component is stopped of which a minimum runs.
    StopForgotten = "stop-forgotten", "a stopped component keeps the minimum of its instances";
    /// Cold events that arrive on all nodes at once start one instance. Shows in that case.
    ColdEverywhere = "cold-everywhere", "each node starts the first instance by itself";
    /// A request for which there is no memory now waits for its turn. Shows when memory is short.
    RefusedForMemory = "refused-for-memory", "a request fails at once if no node has memory for an instance";
    /// A call waits for a callee that lives on one node. Shows when that node is away.
    CallRefused = "call-refused", "a call of another component fails at once while the node of its callee is away";
    /// A node that refused a request is not asked again at once. Shows when a node has no memory for
    /// an instance, or is stopping.
    RefusalForgotten = "refusal-forgotten", "a request is forwarded again to a node that refused it";
    /// There are never two instances of a strict singleton. Shows when its node is cut off and the
    /// plan places it on another one.
    TermTooLong = "term-too-long", "the holder of a strict singleton continues until the votes expire";
    /// The same. Shows when a voter restarts within ten seconds while the holder is cut off.
    VotesForgotten = "votes-forgotten", "a voter votes right after its restart";
    /// The same. Shows when the cluster falls apart.
    MajorityOfVoters = "majority-of-voters", "a majority of the nodes that answer is enough for a strict singleton";
    /// Two nodes work the same partition only while their views differ. Shows when a partition is
    /// handed over and its holder has to finish.
    PartitionTakenEarly = "partition-taken-early", "a partition is taken over before its last holder has stopped";
    /// No partition is without a node for longer than it takes to detect a loss. Shows when a
    /// partition moves to another node, after a crash or in an orderly way.
    PartitionNeverFree = "partition-never-free", "the last claim on a partition never ends";

    // ---- schedules: `schedule` ----

    /// Every planned time becomes a run, or is recorded as missed. Shows when no node fired for
    /// half a second.
    MissedForgotten = "missed-forgotten", "the next owner of a schedule begins with the next planned time";
    /// A planned time is decided once. Shows when a clock is set back while a run is under way, or
    /// further than the ledger remembers.
    DecidedAgain = "decided-again", "planned times are decided again after the clock was set back";
    /// The same. Shows when a clock is far ahead for a while.
    FutureBelieved = "future-believed", "decisions of a clock that was far ahead count until their date";
    /// A run that no node carries out any more ends as lost, and starts again if that is allowed.
    /// Shows when a node dies during a run.
    LostRunKept = "lost-run-kept", "a run whose node is gone never ends";
    /// A job that outlives its daemon is not started a second time. Shows when a daemon restarts
    /// during a run.
    RunNotTakenOver = "run-not-taken-over", "a run is lost with the daemon that sent its event, although its job goes on";
    /// A run starts at most once. Shows when two nodes hold the partition of such a schedule.
    GrantedTwice = "granted-twice", "a node gives permission for the same planned time twice";
    /// The same. Shows when an even number of nodes splits into halves.
    HalfIsEnough = "half-is-enough", "half of the nodes are enough to start a run";
    /// The same. Shows when the cluster falls apart.
    MajorityOfReachable = "majority-of-reachable", "a majority of the nodes that can be reached is enough to start a run";
    /// The same, and there are never two of a strict singleton. Shows when several nodes restart, and
    /// return to one side of a network partition.
    ReturnsAsVoter = "returns-as-voter", "a node that had left votes again before the others count it";
    /// A planned time is decided once. Shows when a disk refuses writes.
    UnrecordedRun = "unrecorded-run", "a run is sent although it could not be recorded";

    // ---- between the cores: `node` ----

    /// A schedule that makes room runs although no disk of the cluster has any. Shows in that case.
    FullDiskRests = "full-disk-rests", "a node that cannot write serves no event sources, even if no other node can";

    /// What others fired while a node stood still is not fired again. Shows when a node stands still
    /// for so long that others work its schedules.
    StandstillIgnored = "standstill-ignored", "a node that stood still fires what was due meanwhile";

    /// Whoever has a node ID and answers keeps it. Shows when a copy of a data directory is started.
    CopyLetIn = "copy-let-in", "a process with the ID of a living node takes its place";
    /// Deploys of a component that run a job first have their turns one after the other. Shows when two
    /// begin at once.
    TurnIgnored = "turn-ignored", "a deploy has its turn at once, although another one runs its job";

    /// One connection that does not work is no fault for anybody: what cannot go directly takes the
    /// way through a third node. Shows when a link is cut, or two nodes are behind routers.
    NotRelayed = "not-relayed", "requests only go directly to other nodes";
    /// The same. Shows when two nodes never had a connection, so that neither knows what runs on the
    /// other one.
    CallsNotRelayed = "calls-not-relayed", "the status of a node only takes ways that a request has found";

    /// The plan follows the definitions in force. Shows when a component is changed.
    OldDefinitionPlanned = "old-definition-planned", "the plan goes on with the definition that it saw first";
    /// What runs on a node that is gone counts no more. Shows when a node dies that had instances.
    GoneStillCounted = "gone-still-counted", "the status of a node that is down is kept";
    /// A partition is free once its node is gone. Shows when a node dies that worked one.
    ClaimsNotPassed = "claims-not-passed", "the assignments do not learn that the claims of other nodes have changed";
    /// The load of a component soon is what its instances and events are. Shows when events end and
    /// nothing else changes.
    LoadNotChecked = "load-not-checked", "a load is only published when instances change";

    // ---- instances and events: `activation` ----

    /// Instances never reserve more than the capacity, and count until they are gone. Shows when
    /// memory is short.
    LeavingUncounted = "leaving-uncounted", "the memory of an instance is reused before it has stopped";
    /// An instance in use is never stopped as idle. Shows when a request takes longer than the idle
    /// timeout.
    BusyStopped = "busy-stopped", "an instance is stopped as idle in the middle of a long request";
    /// A job gets one event. Shows when another one comes while it runs.
    JobReused = "job-reused", "a job has a permit for a second event";
    /// Every waiting event gets a permit or a failure by its deadline. Shows when a start fails.
    WaiterForgotten = "waiter-forgotten", "the first waiting event is forgotten when a start fails";
    /// At most one start is under way for each wanted instance. Shows when several events find
    /// nothing running.
    StartForEach = "start-for-each", "each waiting event starts an instance";

    // ---- clients that stay: `activation::affinity`, `endpoints` ----

    /// A client waits ten seconds for its instance. Shows when that one is full or frozen.
    AffinityWaitSkipped = "affinity-wait-skipped", "a client takes any instance as soon as its own has no free permit";
    /// An instance with an open WebSocket is not idle. Shows when a page asks for nothing else.
    ConnectionsUncounted = "connections-uncounted", "open WebSockets do not count as use of an instance";
    /// The WebSockets of an instance that leaves are closed after ten seconds. Shows when a component
    /// is changed, or a node is drained, while pages are open.
    GraceNeverEnds = "grace-never-ends", "a WebSocket stays open although its instance leaves";
    /// A retiring instance takes no new clients. Shows when pages keep an instance that is not needed.
    RetiringIgnored = "retiring-ignored", "a retiring instance takes new clients";

    // ---- rollouts: `rollout` ----

    /// A rollback goes to a revision that worked. Shows when two revisions in a row never start.
    BackToUntried = "back-to-untried", "a rollback goes to the previous revision, whether it worked or not";
    /// A revision that works is not rolled back. Shows when its first start takes a moment.
    DeadlineAtOnce = "deadline-at-once", "a revision fails as soon as it is tried and no instance of it is ready";
    /// A revision that fails its visitors is given up. Shows when one starts and answers with errors.
    HealthyNotJudged = "healthy-not-judged", "the answers of a revision are not judged once it has been ready for a while";
    /// Old instances are gone in the end. Shows when a revision that has served is replaced.
    StandbyStays = "standby-stays", "the standby of a trial is never stopped";

    // ---- projects: `rollout::release`, `placement::copies` ----

    /// A component changes only after the jobs before it have run. Shows in a project with a migration.
    ReleaseInAnyOrder = "release-in-any-order", "a release changes all components at once, whatever they depend on";
    /// All components of a project have the definitions of one release. Shows when both sides of a network
    /// partition work on a release.
    ReleaseStaysClosed = "release-stays-closed", "a release that one node has ended stays so, although another node has written meanwhile";
    /// The loss of any one node loses no blob. Shows when a node is drained and removed, and another one is lost.
    DrainedCopyCounts = "drained-copy-counts", "the copy of a blob on a node that is being drained counts as one of the two";

    // ---- alerts: `alerts` ----

    /// The receiver hears of every problem. Shows when a delivery fails, or its node dies.
    ToldBeforeSent = "told-before-sent", "a problem is marked as told when its message is sent, before the receiver has it";

    // ---- certificates: `certificates` ----

    /// No certificate is issued twice. Shows when the answer of the certificate authority is lost.
    OrderForgotten = "order-forgotten", "an order is given up when the certificate authority does not answer";
    /// A node that returns before the deadline of a rotation is let in. Shows when it is down during the rotation.
    AbsentNodeLockedOut = "absent-node-locked-out", "an earlier secret ends as soon as the live nodes have the new one";
    /// A majority goes on when it is refused. Shows when a node that is cut off has rotated the secret alone.
    MajorityLockedOut = "majority-locked-out", "every node stops that is told that its secret has ended";

    // ---- queues: `consumer` ----

    /// A message is deleted only after it was handled successfully. Shows when a node dies while
    /// the component has a message.
    DeletedEarly = "deleted-early", "a message is deleted when it is handed over";
    /// The same. Shows when the component fails or does not answer in time.
    DeletedAfterFailure = "deleted-after-failure", "a message is deleted although it failed";
    /// At most one delivery of a FIFO group is under way. Shows when a group has two messages.
    GroupOvertaken = "group-overtaken", "the next message of a group does not wait until the last one is deleted";
    /// A message that is being handled is not given to anyone else. Shows when that takes longer
    /// than its lease.
    LeaseNotExtended = "lease-not-extended", "the visibility timeout of a message is not extended while it is handled";
    /// A poller never has more messages at its component than its source allows. Shows when two queues of
    /// a source have messages.
    ConcurrencyNotDivided = "concurrency-not-divided", "each queue of a source gets the whole concurrency";
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The text is not the name of a bug.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not the name of a planted bug")]
pub struct UnknownBug(String);

impl FromStr for Bug {
    type Err = UnknownBug;
    fn from_str(text: &str) -> Result<Self, UnknownBug> {
        Self::ALL
            .iter()
            .find(|bug| bug.name() == text)
            .copied()
            .ok_or_else(|| UnknownBug(text.to_owned()))
    }
}

#[cfg(feature = "planted")]
std::thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Plants a bug in everything that this thread does from now on, or removes it. Simulations run on
/// several threads.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether this bug is planted in this thread.
#[cfg(feature = "planted")]
pub fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Whether this bug is planted in this thread: without the feature `planted`, none is.
#[cfg(not(feature = "planted"))]
#[inline]
pub const fn is(_: Bug) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_bug_has_a_name_and_a_sentence_of_its_own_and_is_found_by_its_name() {
        let names: BTreeSet<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        let sentences: BTreeSet<&str> = Bug::ALL.iter().map(|bug| bug.what()).collect();
        assert_eq!(
            (names.len(), sentences.len()),
            (Bug::ALL.len(), Bug::ALL.len())
        );
        for bug in Bug::ALL {
            assert_eq!(bug.to_string().parse::<Bug>(), Ok(*bug));
            assert!(
                bug.name()
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'-'),
                "{bug}"
            );
        }
        assert!("no-such-bug".parse::<Bug>().is_err());
    }
}
