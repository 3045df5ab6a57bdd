//! Per-schedule worker, active from partition assignment until its last run finishes.
//!
//! A sans-IO state machine: [`Worker::handle`] takes an [`Input`] and the current [`WorkerContext`],
//! [`Worker::poll_output`] returns actions, and [`Worker::poll_timeout`] the next deadline.
//! [`SchedulePolicy`] decides which runs are due.
//!
//! Invariants: a run is sent after it is recorded and, if at-most-once, granted by a majority.
//! Every run recorded as held by this node is in progress here. No scheduled time is decided while
//! it is the [`Turn`] of another side of a partition.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::component::Kind;

use super::claim::Ballot;
use super::history::{NodeIncarnation, Outcome, Run, RunHistory, RunId, RunKey, Status};
use super::runs::{SchedulePolicy, TickResult};
use super::sides::Sides;
use super::turn::Turn;

/// Maximum sleep; bounds how late a forward clock jump is detected.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// Lead time for deciding and recording a run, so that its request is sent on schedule. A disk
/// write takes a few milliseconds; a quorum claim adds a round trip and another write.
const LEAD_TIME: Duration = Duration::from_millis(100);

/// Poll interval while the cluster view is stale.
const STALE_VIEW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before retrying a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// History write duration above which peers' histories must be refetched. A disk that stalls for
/// two seconds counts as failed, so another node may have taken over and started the recorded runs.
const SLOW_WRITE: Duration = Duration::from_secs(1);

/// How long to wait for runs to finish before releasing the partition. Most handlers take less;
/// longer runs continue alongside the next worker.
const LINGER: Duration = Duration::from_secs(2);

/// Grace period after startup before a node missing from membership counts as gone. Discovery takes
/// seconds.
const DISCOVERY_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Window in which consecutive failures produce one event log entry, so frequent schedules cannot
/// flood it.
const REPORT_DEBOUNCE: Duration = Duration::from_secs(60);

/// The node and cluster state passed with each input.
#[derive(Debug)]
pub struct WorkerContext {
    pub now: Now,
    /// The recorded runs; `None` if the schedule was removed, or is not known here yet.
    pub history: Option<RunHistory>,
    /// The process start time of each peer; `None` if the peer is down or has left.
    pub members: BTreeMap<NodeId, Option<u64>>,
    /// The nodes that belong to the cluster, and those that the schedule depends on.
    pub sides: Sides,
    /// Whether another node claims the schedule's partition too, as it does when the network heals.
    pub has_rival: bool,
    /// The component's kind.
    pub kind: Kind,
    /// Whether this node is stopping.
    pub is_stopping: bool,
    /// Time since which the cluster view is current. `None` after a stall, when peers may have
    /// fired runs that appear due.
    pub current_since: Option<Mono>,
}

/// An input event for the worker.
#[derive(Debug)]
pub enum Input {
    /// New scheduling policy; `None` if this release cannot parse it.
    Define(Option<SchedulePolicy>),
    /// The partition was assigned to this node.
    Start,
    /// The partition must be released; see [`Output::Release`].
    Stop,
    /// The context changed, or the [`Worker::poll_timeout`] deadline passed.
    Tick,
    /// The result of [`AsyncOperation::FetchRuns`], with its sender; `None` if there was no response.
    Fetched(Option<(NodeId, RunHistory)>),
    /// Result of [`AsyncOperation::Record`]: `true` if durable, `false` on a compare-and-swap conflict.
    Recorded(bool),
    /// [`AsyncOperation::Record`] failed.
    NotRecorded,
    /// The result of [`AsyncOperation::Grant`] or [`AsyncOperation::RequestGrant`].
    Vote(RunId, bool),
    /// An attempt has ended; see [`Output::Send`] and [`Output::Await`].
    Ended(RunKey, Outcome),
}

/// An asynchronous operation whose result arrives as an [`Input`].
#[derive(Debug)]
pub enum AsyncOperation {
    /// Fetch a peer's run history.
    FetchRuns(NodeId),
    /// Compare-and-swap the run history.
    Record { old: RunHistory, new: RunHistory },
    /// Grant the run on this node.
    Grant(RunId),
    /// Ask another node to grant the run.
    RequestGrant(NodeId, RunId),
}

/// An action for the driver to execute.
#[derive(Debug)]
pub enum Output {
    Call(AsyncOperation),
    /// Send the request of a run.
    Send(Run),
    /// Wait for the result of a run whose request another process has sent.
    Await(Run),
    /// Cancel a superseded attempt.
    Cancel(RunKey),
    /// Report a failed run. `is_repeated` is set if the previous run also failed recently.
    Report {
        text: String,
        is_repeated: bool,
    },
    /// Release the partition. Runs may still be in progress.
    Release,
}

/// Ownership state of the schedule's partition.
#[derive(Debug)]
enum PartitionOwnership {
    Unowned,
    Owned,
    /// Being released, with this deadline.
    Leaving(Mono),
}

/// The progress of a run that this node has recorded as its own.
#[derive(Debug)]
enum RunPhase {
    /// Waiting for its quorum claim to start. Runs are claimed one at a time in scheduled order,
    /// because nodes grant only increasing times.
    Unclaimed,
    Claimed(Ballot),
    /// The run's request is due at this time.
    Due(Mono),
    Sent,
    /// Finished; the outcome is not yet recorded.
    Ended(Outcome),
}

/// An in-flight run history write.
#[derive(Debug)]
struct PendingWrite {
    /// The updated history.
    history: RunHistory,
    /// Runs to start once the write is durable.
    fire: Vec<Run>,
    /// Adopted runs to await once the write is durable.
    taken: Vec<Run>,
    /// Local runs whose outcome this write records.
    ended: Vec<RunKey>,
    /// Message describing the lost runs that this write records.
    lost: Option<String>,
}

/// Sans-IO state machine that decides, records and fires the runs of one schedule.
#[derive(Debug)]
pub struct Worker {
    me: NodeIncarnation,
    /// When this process started.
    started_at: Mono,
    rules: Option<SchedulePolicy>,
    partition: PartitionOwnership,
    turn: Turn,
    /// [`WorkerContext::current_since`] as it was last seen.
    current_since: Option<Mono>,
    /// Whether to fetch peers' histories before deciding or sending. Writes by the previous owner,
    /// or made during a local stall, may not have replicated yet.
    must_fetch: bool,
    /// Number of outstanding [`AsyncOperation::FetchRuns`].
    pending_fetches: usize,
    /// Histories fetched from peers.
    fetched: Vec<RunHistory>,
    /// History that failed to persist although its runs were started.
    unwritten: Option<RunHistory>,
    /// This process's runs whose outcome is not recorded yet.
    runs: BTreeMap<RunKey, (Run, RunPhase)>,
    /// The in-flight write, if any.
    writing: Option<PendingWrite>,
    /// When the last write began.
    wrote_at: Mono,
    /// Whether the last write failed.
    cannot_write: bool,
    /// Earliest time of the next history write, to back off after a failed write.
    write_after: Mono,
    /// Time of the next check for due runs.
    check_at: Option<Mono>,
    rng: Rng,
    outputs: VecDeque<Output>,
}

impl Worker {
    /// Creates a worker. `started_at` is the process start time.
    pub fn new(me: NodeIncarnation, started_at: Mono, rng: Rng) -> Self {
        Self {
            me,
            started_at,
            rules: None,
            partition: PartitionOwnership::Unowned,
            turn: Turn::Ours,
            current_since: None,
            must_fetch: false,
            pending_fetches: 0,
            fetched: Vec::new(),
            unwritten: None,
            runs: BTreeMap::new(),
            writing: None,
            wrote_at: started_at,
            cannot_write: false,
            write_after: started_at,
            check_at: None,
            rng,
            outputs: VecDeque::new(),
        }
    }

    /// Whether this node has released the partition, and all its runs have ended.
    pub fn is_done(&self) -> bool {
        let is_released = matches!(self.partition, PartitionOwnership::Unowned);
        is_released && self.runs.is_empty() && self.writing.is_none()
    }

    /// Whether another attempt follows if this one fails.
    pub fn will_retry(&self, run: &Run, kind: Kind) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|policy| policy.will_retry(run, kind))
    }

    /// Whether this node has to release the partition and has not done so yet.
    pub fn is_leaving(&self) -> bool {
        matches!(self.partition, PartitionOwnership::Leaving(_))
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`Worker::handle`] with [`Input::Tick`].
    pub fn poll_timeout(&self) -> Option<Mono> {
        let due = self.runs.values().filter_map(|(_, phase)| {
            let RunPhase::Due(at) = phase else {
                return None;
            };
            Some(*at)
        });
        let leaves = match self.partition {
            PartitionOwnership::Leaving(by) => Some(by),
            PartitionOwnership::Unowned | PartitionOwnership::Owned => None,
        };
        due.chain(leaves).chain(self.check_at).min()
    }

    pub fn handle(&mut self, input: Input, context: &WorkerContext) {
        let now = context.now;
        match input {
            Input::Define(policy) => self.rules = policy,
            Input::Start => {
                self.partition = PartitionOwnership::Owned;
                self.must_fetch = true;
            }
            Input::Stop => self.partition = PartitionOwnership::Leaving(now.mono.after(LINGER)),
            Input::Tick => {}
            Input::Fetched(answer) => {
                if let Some((from, history)) = answer {
                    self.turn.handle_answer(from);
                    self.fetched.push(history);
                }
                self.pending_fetches = self.pending_fetches.saturating_sub(1);
            }
            Input::Recorded(is_durable) => {
                self.cannot_write = false;
                self.must_fetch |= now.mono.since(self.wrote_at) > SLOW_WRITE;
                self.handle_recorded(is_durable, now);
            }
            Input::NotRecorded => {
                // Before `cannot_write` is set, so that runs start unrecorded only after a second failure.
                let unrecorded = self.unrecorded();
                self.cannot_write = true;
                self.handle_recorded(unrecorded.is_some(), now);
                self.unwritten = unrecorded.or_else(|| self.unwritten.take());
                self.write_after = now.mono.after(WRITE_RETRY_DELAY);
                if context.is_stopping {
                    // Drop the unrecorded outcomes at shutdown; the next owner treats those runs as
                    // lost.
                    self.forget_ended();
                }
            }
            Input::Vote(id, is_granted) => self.handle_vote(id, is_granted, context),
            Input::Ended(key, outcome) => self.handle_ended(key, outcome, context),
        }

        self.settle(context);
    }

    fn call(&mut self, call: AsyncOperation) {
        self.outputs.push_back(Output::Call(call));
    }

    /// Returns the history that failed to persist, if its runs should start anyway. After repeated
    /// write failures, any node with a healthy disk would have taken over, and the runs may free
    /// disk space.
    fn unrecorded(&self) -> Option<RunHistory> {
        let is_owned = matches!(self.partition, PartitionOwnership::Owned);
        let may_repeat = self
            .rules
            .as_ref()
            .is_some_and(|policy| !policy.is_at_most_once());
        let write = self.writing.as_ref()?;
        (self.cannot_write && is_owned && may_repeat).then(|| write.history.clone())
    }

    fn handle_recorded(&mut self, is_recorded: bool, now: Now) {
        let write = match self.writing.take() {
            Some(write) if is_recorded => write,
            _ => return,
        };

        self.fetched.clear();
        self.unwritten = None;
        for key in &write.ended {
            self.runs.remove(key);
        }
        self.outputs.extend(write.lost.map(|text| Output::Report {
            text,
            is_repeated: false,
        }));

        for run in write.taken {
            self.runs.insert(run.key(), (run.clone(), RunPhase::Sent));
            self.outputs.push_back(Output::Await(run));
        }
        for run in write.fire {
            let must_claim = self
                .rules
                .as_ref()
                .is_some_and(SchedulePolicy::is_at_most_once);
            let phase = if must_claim {
                RunPhase::Unclaimed
            } else {
                due(&run, now)
            };
            self.runs.insert(run.key(), (run, phase));
        }
    }

    fn handle_vote(&mut self, id: RunId, is_granted: bool, context: &WorkerContext) {
        let claimed = self.runs.values_mut().find_map(|(run, phase)| {
            let RunPhase::Claimed(claim) = phase else {
                return None;
            };
            (run.id() == id).then(|| (run.clone(), claim))
        });
        let Some((run, claim)) = claimed else { return };

        let voters = claim.count(is_granted);
        let result = claim.result();
        let problem = claim.describe();
        for node in voters {
            self.call(AsyncOperation::RequestGrant(node, id));
        }

        match result {
            None => {}
            Some(true) => {
                let phase = due(&run, context.now);
                self.runs.insert(run.key(), (run, phase));
            }
            Some(false) => {
                let outcome = Outcome::with_problem(Status::Skipped, problem);
                self.handle_ended(run.key(), outcome, context);
            }
        }
    }

    fn handle_ended(&mut self, key: RunKey, outcome: Outcome, context: &WorkerContext) {
        let Some((run, phase)) = self.runs.get_mut(&key) else {
            return;
        };
        if outcome.status == Status::Failed && outcome.http.is_none() && context.is_stopping {
            // This node's shutdown stopped the run's instance. Leave the run open, as after a
            // crash, so that the next owner restarts it if the policy allows.
            self.runs.remove(&key);
            return;
        }

        if outcome.status != Status::Ok {
            let ended = context.history.iter().flat_map(RunHistory::ended);
            let is_repeated = ended.max_by_key(|ended| ended.at).is_some_and(|last| {
                last.outcome.status != Status::Ok
                    && last.at.after(REPORT_DEBOUNCE) > context.now.wall
            });
            // Always report the failure of the final retry.
            let policy = self.rules.as_ref();
            let is_last = run.attempt > 1
                && policy.is_some_and(|policy| !policy.will_retry(run, context.kind));
            self.outputs.push_back(Output::Report {
                text: outcome.describe(run.id(), run.attempt),
                is_repeated: is_repeated && !is_last,
            });
        }

        *phase = RunPhase::Ended(outcome);
    }

    fn forget_ended(&mut self) {
        self.runs
            .retain(|_, (_, phase)| !matches!(phase, RunPhase::Ended(_)));
    }

    fn settle(&mut self, context: &WorkerContext) {
        let now = context.now;
        self.check_at = None;
        self.update_turn(context);
        self.fetch_peer_histories(context);

        match &context.history {
            Some(history) => {
                self.cancel_superseded(history);
                self.record(history, context);
            }
            // Runs of a removed schedule continue to completion.
            None => {
                self.fetched.clear();
                self.unwritten = None;
                self.forget_ended();
            }
        }

        self.claim_next(context);
        if context.current_since.is_none() {
            self.check_at = Some(now.mono.after(STALE_VIEW_POLL_INTERVAL));
        }

        // Send only with a current view and history: another node may have restarted a run during a
        // local stall.
        let may_send =
            context.current_since.is_some() && !self.is_fetching() && self.fetched.is_empty();
        for (run, phase) in self.runs.values_mut() {
            if matches!(phase, RunPhase::Due(at) if *at <= now.mono) {
                if !may_send {
                    *phase = RunPhase::Due(now.mono.after(STALE_VIEW_POLL_INTERVAL));
                    continue;
                }
                run.held = Some((self.me, now.wall));
                *phase = RunPhase::Sent;
                self.outputs.push_back(Output::Send(run.clone()));
            }
        }

        if let PartitionOwnership::Leaving(by) = self.partition
            && (by <= now.mono || (self.runs.is_empty() && self.writing.is_none()))
        {
            self.partition = PartitionOwnership::Unowned;
            self.outputs.push_back(Output::Release);
        }
    }

    fn update_turn(&mut self, context: &WorkerContext) {
        let policy = self.rules.as_ref();
        if policy.is_some_and(SchedulePolicy::is_at_most_once) {
            // Its votes already keep two sides from starting the same run.
            self.turn = Turn::Ours;
        } else if matches!(self.partition, PartitionOwnership::Owned) {
            let is_fetching = self.is_fetching();
            self.must_fetch |= self.turn.update(self.me.node, context, is_fetching);
        }
    }

    /// Fetches peers' run histories after each start, stall or hold.
    fn fetch_peer_histories(&mut self, context: &WorkerContext) {
        let before = std::mem::replace(&mut self.current_since, context.current_since);
        self.must_fetch |= before != self.current_since;
        let can_fetch = self.current_since.is_some() && self.writing.is_none();
        if self.must_fetch && can_fetch && !self.is_done() {
            self.must_fetch = false;
            for node in context.reachable() {
                self.pending_fetches += 1;
                self.call(AsyncOperation::FetchRuns(node));
            }
        }
    }

    /// Whether a history fetch is required or outstanding.
    fn is_fetching(&self) -> bool {
        self.must_fetch || self.pending_fetches > 0
    }

    fn cancel_superseded(&mut self, history: &RunHistory) {
        let is_superseded = |_: &RunKey, (run, phase): &mut (Run, RunPhase)| {
            let is_forgotten = self.unwritten.is_none() && history.is_forgotten(run.id());
            match phase {
                RunPhase::Ended(_) => false,
                // A sent run continues even if peers have marked it lost.
                RunPhase::Sent => history.is_superseded(run),
                RunPhase::Unclaimed | RunPhase::Claimed(_) | RunPhase::Due(_) => {
                    is_forgotten || history.is_superseded(run) || history.has_ended(run)
                }
            }
        };

        for (key, (_, phase)) in self.runs.extract_if(.., is_superseded) {
            if matches!(phase, RunPhase::Sent) {
                self.outputs.push_back(Output::Cancel(key));
            }
        }
    }

    /// Records which runs have ended, and starts those that are due.
    fn record(&mut self, old: &RunHistory, context: &WorkerContext) {
        let now = context.now;
        if self.writing.is_some() || self.is_fetching() {
            return;
        }
        if now.mono < self.write_after {
            self.check_at = Some(self.write_after);
            return;
        }

        let known = self.fetched.iter().chain(&self.unwritten).cloned();
        let mut new = RunHistory::merge(std::iter::once(old.clone()).chain(known));
        let mut ended = Vec::new();
        for (key, (run, phase)) in &self.runs {
            let RunPhase::Ended(outcome) = phase else {
                continue;
            };
            ended.push(*key);
            match &self.rules {
                Some(policy) => {
                    let random = self.rng.next_u64();
                    let outcome = outcome.clone();
                    policy.end(&mut new, run, now.wall, outcome, context.kind, random);
                }
                None => new.end(run, now.wall, outcome.clone()),
            }
        }

        let policy = if self.may_decide(context) {
            self.rules.as_ref()
        } else {
            None
        };
        let soon = now.wall.after(LEAD_TIME);
        let is_lost = |run: &Run| self.is_lost(run, context);
        let taken = match policy {
            Some(policy) if context.kind == Kind::Job && self.turn == Turn::Ours => {
                policy.take_over(&mut new, self.me, &is_lost)
            }
            _ => Vec::new(),
        };
        let is_taken = |run: &Run| taken.iter().any(|taken| taken.key() == run.key());
        let is_lost = |run: &Run| is_lost(run) && !is_taken(run);
        let tick_result = policy.map(|policy| {
            if self.turn == Turn::Ours {
                policy.tick(&mut new, soon, self.me, &is_lost)
            } else {
                policy.tick_held(&mut new, soon, self.me)
            }
        });

        if new != *old {
            let TickResult { fire, lost, .. } = tick_result.unwrap_or_default();
            self.writing = Some(PendingWrite {
                history: new.clone(),
                fire,
                taken,
                ended,
                lost,
            });
            self.wrote_at = now.mono;
            let old = old.clone();
            return self.call(AsyncOperation::Record { old, new });
        }

        self.fetched.clear();
        self.unwritten = None;
        let Some(TickResult { next, .. }) = tick_result else {
            return;
        };
        let wait = next
            .map(|next| Duration::from_millis(next.0.saturating_sub(soon.0)))
            .unwrap_or(CLOCK_INTERVAL)
            .min(CLOCK_INTERVAL);
        self.check_at = Some(now.mono.after(wait));
    }

    /// Whether this node may schedule runs: it owns the partition, is not stopping, and has no
    /// pending claim.
    fn may_decide(&self, context: &WorkerContext) -> bool {
        matches!(self.partition, PartitionOwnership::Owned)
            && !context.is_stopping
            && !self.runs.values().any(|(_, phase)| phase.is_claim())
    }

    /// Whether a run's recorded holder is gone.
    fn is_lost(&self, run: &Run, context: &WorkerContext) -> bool {
        let Some((holder, _)) = run.held else {
            return false;
        };
        if holder == self.me {
            return !self.runs.contains_key(&run.key());
        }
        match context.members.get(&holder.node) {
            // The holder is an earlier incarnation of this node.
            _ if holder.node == self.me.node => true,
            Some(Some(start)) => *start > holder.incarnation,
            Some(None) => true,
            None => context.now.mono.since(self.started_at) > DISCOVERY_GRACE_PERIOD,
        }
    }

    /// Starts the quorum claim for the next unclaimed at-most-once run.
    fn claim_next(&mut self, context: &WorkerContext) {
        let mut runs = self.runs.values_mut();
        if let Some((run, phase @ RunPhase::Unclaimed)) = runs.find(|(_, phase)| phase.is_claim()) {
            let mut voters = context.reachable();
            let members = &context.sides.members;
            voters.retain(|node| members.contains(node));
            *phase = RunPhase::Claimed(Ballot::new(members.len(), voters));
            let id = run.id();
            self.call(AsyncOperation::Grant(id));
        }
    }
}

impl RunPhase {
    fn is_claim(&self) -> bool {
        matches!(self, Self::Unclaimed | Self::Claimed(_))
    }
}

impl WorkerContext {
    /// Returns the live peers.
    pub(super) fn reachable(&self) -> Vec<NodeId> {
        let members = self.members.iter().filter(|(_, start)| start.is_some());
        members.map(|(node, _)| *node).collect()
    }
}

/// Schedules a run's request for its due time, capped at [`LEAD_TIME`] from now in case the clock
/// changed.
fn due(run: &Run, now: Now) -> RunPhase {
    let early = Duration::from_millis(run.due.0.saturating_sub(now.wall.0));
    RunPhase::Due(now.mono.after(early.min(LEAD_TIME)))
}

#[cfg(test)]
mod tests;
