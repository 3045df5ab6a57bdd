//! What one node does for one schedule, from the moment when it gets the partition until its last
//! run has ended: which nodes it asks, what it records, and when it sends which request.
//!
//! A state machine without IO: [`Worker::handle`] takes an [`Input`] and the [`Facts`] of the
//! moment, [`Worker::poll_output`] returns what to do, and [`Worker::poll_timeout`] says when to
//! call again. [`Runs`] decides which runs are due.
//!
//! Invariants: a run is sent after it was recorded, and, if it must not start twice, after a
//! majority has granted it. Whatever this node has recorded as its own is under way here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::claim::Ballot;
use super::early_start::EarlyStart;
use super::history::{Holder, Ledger, Outcome, Run, RunId, RunKey, Status};
use super::runs::{Runs, Turn};
use crate::base::id::NodeId;
use crate::base::rng::Rng;
use crate::base::time::{Mono, Now};
use crate::model::component::Kind;

/// The longest wait before the clock is read again: how late a clock that is set forward is
/// noticed.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// How long before its time a run is decided and recorded, so that its request is sent in time. A
/// write to disk takes some milliseconds; a claim that other nodes must grant takes a round trip
/// and another write.
const EARLY: Duration = Duration::from_millis(100);

/// How often to look whether the node knows again what the others do.
const CURRENT_CHECK: Duration = Duration::from_millis(100);

/// The wait before a failed write is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// After a write that took longer than this, another node may have the partition and have started
/// the recorded runs: a disk that hangs for two seconds counts as broken.
const SLOW_WRITE: Duration = Duration::from_secs(1);

/// How long to wait for runs to end before the partition is released. Most handlers take less;
/// longer runs go on beside the next worker.
const LINGER: Duration = Duration::from_secs(2);

/// A node that is still unknown to membership this long after our start counts as gone: looking for
/// known nodes takes seconds.
const GONE_AFTER: Duration = Duration::from_secs(30);

/// Failures of a schedule that follow each other within this time are one entry in the event log:
/// a schedule that runs every second would push everything else out of it.
const REPORT_AGAIN: Duration = Duration::from_secs(60);

/// What the node knows when something happens.
#[derive(Debug)]
pub struct Facts {
    pub now: Now,
    /// The recorded runs; `None` if the schedule was removed, or is not known here yet.
    pub ledger: Option<Ledger>,
    /// The other members, and when the process of each one started; `None` if it is down or has
    /// left.
    pub members: BTreeMap<NodeId, Option<u64>>,
    /// The nodes that belong to the cluster, whether or not they can be reached.
    pub known: BTreeSet<NodeId>,
    /// That of the component.
    pub kind: Kind,
    /// Whether this node is stopping.
    pub is_stopping: bool,
    /// Since when it knows what the others do. `None` after a standstill: they may have fired what
    /// seems to be due.
    pub current_since: Option<Mono>,
}

/// What has happened.
#[derive(Debug)]
pub enum Input {
    /// The schedule has these rules from now on; `None` if this release cannot read them.
    Define(Option<Runs>),
    /// The partition was assigned to this node.
    Start,
    /// The partition must be released; see [`Output::Release`].
    Stop,
    /// The facts have changed, or [`Worker::poll_timeout`] has come.
    Tick,
    /// The result of [`Call::FetchRuns`]; `None` if there was no answer.
    Fetched(Option<Ledger>),
    /// The result of [`Call::Record`]: the new runs are durable, or the old ones have changed
    /// meanwhile.
    Recorded(bool),
    /// [`Call::Record`] failed.
    NotRecorded,
    /// The result of [`Call::Grant`] or [`Call::RequestGrant`].
    Vote(RunId, bool),
    /// The result of [`Call::StartInstance`]: whether there is a ready instance.
    InstanceReady(bool),
    /// An attempt has ended; see [`Output::Send`] and [`Output::Await`].
    Ended(RunKey, Outcome),
}

/// Something that takes a while. Its result is an [`Input`].
#[derive(Debug)]
pub enum Call {
    /// Ask a node for its recorded runs of the schedule.
    FetchRuns(NodeId),
    /// Replace the recorded runs, unless they have changed.
    Record { old: Ledger, new: Ledger },
    /// Grant the run on this node.
    Grant(RunId),
    /// Ask another node to grant the run.
    RequestGrant(NodeId, RunId),
    /// Start an instance, unless one is ready.
    StartInstance,
}

/// What to do.
#[derive(Debug)]
pub enum Output {
    Call(Call),
    /// Send the request of a run.
    Send(Run),
    /// Wait for the result of a run whose request another process has sent.
    Await(Run),
    /// Give up the request of an attempt: another run or attempt has replaced it.
    Cancel(RunKey),
    /// A run did not succeed. `is_repeated`: neither did the last one, a moment ago.
    Report {
        text: String,
        is_repeated: bool,
    },
    /// Another node may work the partition from now on. Runs may still be under way.
    Release,
}

/// The partition of the schedule.
#[derive(Debug)]
enum Partition {
    Elsewhere,
    Here,
    /// This node releases it by this time.
    Leaving(Mono),
}

/// The progress of a run that this node has recorded as its own.
#[derive(Debug)]
enum Phase {
    /// It must be claimed. One run is claimed at a time, in the order of their planned times:
    /// nobody grants an earlier time after a later one.
    Unclaimed,
    Claimed(Ballot),
    /// Its request is sent at this time.
    Due(Mono),
    Sent,
    /// Its end must be recorded.
    Ended(Outcome),
}

/// A change of the recorded runs that is being written.
#[derive(Debug)]
struct Write {
    /// The whole ledger after the change.
    ledger: Ledger,
    /// The runs that start after it.
    fire: Vec<Run>,
    /// The runs of others whose results are awaited after it.
    taken: Vec<Run>,
    /// The runs of this process whose end it records.
    ended: Vec<RunKey>,
    /// What to report of lost runs whose end it records.
    lost: Option<String>,
}

/// The state machine; see the module documentation.
#[derive(Debug)]
pub struct Worker {
    me: Holder,
    /// When this process started.
    began: Mono,
    rules: Option<Runs>,
    partition: Partition,
    /// [`Facts::current_since`] as it was last seen.
    current_since: Option<Mono>,
    /// Whether to ask the other nodes for their recorded runs before anything is decided or sent.
    /// Those of the last worker may not have arrived here yet, nor what another one did while this
    /// node stood still.
    must_ask: bool,
    /// How many [`Call::FetchRuns`] are under way.
    unanswered: usize,
    /// What the other nodes answered.
    fetched: Vec<Ledger>,
    /// What this node could not write, although its runs have started.
    unwritten: Option<Ledger>,
    /// The runs of this process whose end is not recorded yet.
    runs: BTreeMap<RunKey, (Run, Phase)>,
    /// While a write is under way.
    writing: Option<Write>,
    /// When the last write began.
    wrote_at: Mono,
    /// Whether the last write failed.
    cannot_write: bool,
    /// Nothing is written before this time.
    write_after: Mono,
    early_start: EarlyStart,
    /// When to look again whether something is due.
    check_at: Option<Mono>,
    rng: Rng,
    outputs: VecDeque<Output>,
}

impl Worker {
    /// `began`: when this process started.
    pub fn new(me: Holder, began: Mono, rng: Rng) -> Self {
        Self {
            me,
            began,
            rules: None,
            partition: Partition::Elsewhere,
            current_since: None,
            must_ask: false,
            unanswered: 0,
            fetched: Vec::new(),
            unwritten: None,
            runs: BTreeMap::new(),
            writing: None,
            wrote_at: began,
            cannot_write: false,
            write_after: began,
            early_start: EarlyStart::new(),
            check_at: None,
            rng,
            outputs: VecDeque::new(),
        }
    }

    /// Whether this node has released the partition, and all its runs have ended.
    pub fn is_done(&self) -> bool {
        let is_released = matches!(self.partition, Partition::Elsewhere);
        is_released && self.runs.is_empty() && self.writing.is_none()
    }

    /// Whether another attempt follows if this one fails.
    pub fn is_tried_again(&self, run: &Run, kind: Kind) -> bool {
        (self.rules.as_ref()).is_some_and(|rules| rules.is_tried_again(run, kind))
    }

    /// Whether this node has to release the partition and has not done so yet.
    pub fn is_leaving(&self) -> bool {
        matches!(self.partition, Partition::Leaving(_))
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`Worker::handle`] with [`Input::Tick`].
    pub fn poll_timeout(&self) -> Option<Mono> {
        let due = self.runs.values().filter_map(|(_, phase)| {
            let Phase::Due(at) = phase else { return None };
            Some(*at)
        });
        let leaves = match self.partition {
            Partition::Leaving(by) => Some(by),
            Partition::Elsewhere | Partition::Here => None,
        };
        due.chain(leaves).chain(self.check_at).min()
    }

    pub fn handle(&mut self, input: Input, facts: &Facts) {
        let now = facts.now;
        match input {
            Input::Define(rules) => self.rules = rules,
            Input::Start => {
                self.partition = Partition::Here;
                self.must_ask = true;
            }
            Input::Stop => self.partition = Partition::Leaving(now.mono.after(LINGER)),
            Input::Tick => {}
            Input::Fetched(ledger) => {
                self.fetched.extend(ledger);
                self.unanswered = self.unanswered.saturating_sub(1);
            }
            Input::Recorded(is_current) => {
                self.cannot_write = false;
                self.must_ask |= now.mono.since(self.wrote_at) > SLOW_WRITE;
                self.handle_recorded(is_current, now);
            }
            Input::NotRecorded => {
                let unrecorded = self.unrecorded();
                self.cannot_write = true;
                self.handle_recorded(unrecorded.is_some(), now);
                self.unwritten = unrecorded.or_else(|| self.unwritten.take());
                self.write_after = now.mono.after(RETRY_PAUSE);
                if facts.is_stopping {
                    // The next worker considers these runs lost.
                    self.forget_ended();
                }
            }
            Input::Vote(id, is_granted) => self.handle_vote(id, is_granted, facts),
            Input::InstanceReady(true) => self.early_start.end(now.mono),
            // The run itself will report it.
            Input::InstanceReady(false) => {}
            Input::Ended(key, outcome) => self.handle_ended(key, outcome, facts),
        }
        self.settle(facts);
    }

    fn call(&mut self, call: Call) {
        self.outputs.push_back(Output::Call(call));
    }

    /// What could not be written, if its runs start all the same. Another node would have taken over
    /// since the last attempt if its disk worked. One of these runs may be what makes room.
    fn unrecorded(&self) -> Option<Ledger> {
        let is_here = matches!(self.partition, Partition::Here);
        let may_repeat = self
            .rules
            .as_ref()
            .is_some_and(|rules| !rules.is_at_most_once());
        let write = self.writing.as_ref()?;
        (self.cannot_write && is_here && may_repeat).then(|| write.ledger.clone())
    }

    fn handle_recorded(&mut self, is_recorded: bool, now: Now) {
        let Some(write) = self.writing.take().filter(|_| is_recorded) else {
            return;
        };
        self.fetched.clear();
        self.unwritten = None;
        write
            .ended
            .iter()
            .for_each(|key| drop(self.runs.remove(key)));
        self.outputs.extend(write.lost.map(|text| Output::Report {
            text,
            is_repeated: false,
        }));
        for run in write.taken {
            self.runs.insert(run.key(), (run.clone(), Phase::Sent));
            self.outputs.push_back(Output::Await(run));
        }
        for run in write.fire {
            self.early_start.sent = now.wall;
            let must_claim = self.rules.as_ref().is_some_and(Runs::is_at_most_once);
            let phase = if must_claim {
                Phase::Unclaimed
            } else {
                due(&run, now)
            };
            self.runs.insert(run.key(), (run, phase));
        }
    }

    fn handle_vote(&mut self, id: RunId, is_granted: bool, facts: &Facts) {
        let claimed = self.runs.values_mut().find_map(|(run, phase)| {
            let Phase::Claimed(claim) = phase else {
                return None;
            };
            (run.id() == id).then(|| (run.clone(), claim))
        });
        let Some((run, claim)) = claimed else { return };
        let voters = claim.count(is_granted);
        let (result, problem) = (claim.result(), claim.describe());
        for node in voters {
            self.call(Call::RequestGrant(node, id));
        }
        match result {
            None => {}
            Some(true) => {
                let phase = due(&run, facts.now);
                self.runs.insert(run.key(), (run, phase));
            }
            Some(false) => {
                let outcome = Outcome::with_problem(Status::Skipped, problem);
                self.handle_ended(run.key(), outcome, facts);
            }
        }
    }

    fn handle_ended(&mut self, key: RunKey, outcome: Outcome, facts: &Facts) {
        let Some((run, phase)) = self.runs.get_mut(&key) else {
            return;
        };
        if outcome.status == Status::Failed && outcome.http.is_none() && facts.is_stopping {
            // Its instance was stopped because this node stops. The run stays recorded as open, as
            // after a crash: the next worker starts it again if that is allowed.
            self.runs.remove(&key);
            return;
        }
        if outcome.status != Status::Ok {
            let ended = facts.ledger.iter().flat_map(Ledger::ended);
            let is_repeated = ended.max_by_key(|ended| ended.at).is_some_and(|last| {
                last.outcome.status != Status::Ok && last.at.after(REPORT_AGAIN) > facts.now.wall
            });
            // After several attempts, the failure of the last one is news.
            let rules = self.rules.as_ref();
            let is_last = run.attempt > 1
                && rules.is_some_and(|rules| !rules.is_tried_again(run, facts.kind));
            self.outputs.push_back(Output::Report {
                text: outcome.describe(run.id(), run.attempt),
                is_repeated: is_repeated && !is_last,
            });
        }
        *phase = Phase::Ended(outcome);
    }

    fn forget_ended(&mut self) {
        self.runs
            .retain(|_, (_, phase)| !matches!(phase, Phase::Ended(_)));
    }

    fn settle(&mut self, facts: &Facts) {
        let now = facts.now;
        self.check_at = None;
        self.ask_others(facts);
        match &facts.ledger {
            Some(ledger) => {
                self.cancel_superseded(ledger);
                self.record(ledger, facts);
            }
            // Runs of a removed schedule go on to their end.
            None => {
                self.fetched.clear();
                self.unwritten = None;
                self.forget_ended();
            }
        }
        self.claim_next(facts);
        if facts.current_since.is_none() {
            self.check_at = Some(now.mono.after(CURRENT_CHECK));
        }
        // Another node may have started a run again while this one stood still.
        let may_send =
            facts.current_since.is_some() && !self.is_asking() && self.fetched.is_empty();
        for (run, phase) in self.runs.values_mut() {
            if matches!(phase, Phase::Due(at) if *at <= now.mono) {
                if !may_send {
                    *phase = Phase::Due(now.mono.after(CURRENT_CHECK));
                    continue;
                }
                run.held = Some((self.me, now.wall));
                *phase = Phase::Sent;
                self.outputs.push_back(Output::Send(run.clone()));
            }
        }
        if let Partition::Leaving(by) = self.partition
            && (by <= now.mono || (self.runs.is_empty() && self.writing.is_none()))
        {
            self.partition = Partition::Elsewhere;
            self.outputs.push_back(Output::Release);
        }
    }

    /// Asks the other nodes for their recorded runs, after each start and each standstill.
    fn ask_others(&mut self, facts: &Facts) {
        let before = std::mem::replace(&mut self.current_since, facts.current_since);
        self.must_ask |= before != self.current_since;
        let can_ask = self.current_since.is_some() && self.writing.is_none();
        if self.must_ask && can_ask && !self.is_done() {
            self.must_ask = false;
            for node in facts.reachable() {
                self.unanswered += 1;
                self.call(Call::FetchRuns(node));
            }
        }
    }

    /// Whether this node does not know yet what others have recorded.
    fn is_asking(&self) -> bool {
        self.must_ask || self.unanswered > 0
    }

    fn cancel_superseded(&mut self, ledger: &Ledger) {
        let is_superseded = |_: &RunKey, (run, phase): &mut (Run, Phase)| {
            let is_forgotten = self.unwritten.is_none() && ledger.is_forgotten(run.id());
            match phase {
                Phase::Ended(_) => false,
                // Others may have taken it for lost, and it goes on.
                Phase::Sent => ledger.is_superseded(run),
                Phase::Unclaimed | Phase::Claimed(_) | Phase::Due(_) => {
                    is_forgotten || ledger.is_superseded(run) || ledger.has_ended(run)
                }
            }
        };
        for (key, (_, phase)) in self.runs.extract_if(.., is_superseded) {
            if matches!(phase, Phase::Sent) {
                self.outputs.push_back(Output::Cancel(key));
            }
        }
    }

    /// Records which runs have ended, and starts those that are due.
    fn record(&mut self, old: &Ledger, facts: &Facts) {
        let now = facts.now;
        if self.writing.is_some() || self.is_asking() {
            return;
        }
        if now.mono < self.write_after {
            self.check_at = Some(self.write_after);
            return;
        }
        let known = self.fetched.iter().chain(&self.unwritten).cloned();
        let mut new = Ledger::merge(std::iter::once(old.clone()).chain(known));
        let mut ended = Vec::new();
        for (key, (run, phase)) in &self.runs {
            let Phase::Ended(outcome) = phase else {
                continue;
            };
            ended.push(*key);
            match &self.rules {
                Some(rules) => {
                    let random = self.rng.next_u64();
                    let outcome = outcome.clone();
                    rules.end(&mut new, run, now.wall, outcome, facts.kind, random);
                }
                None => new.end(run, now.wall, outcome.clone()),
            }
        }
        let rules = self.rules.as_ref().filter(|_| self.may_decide(facts));
        let soon = now.wall.after(EARLY);
        let is_lost = |run: &Run| self.is_lost(run, facts);
        let taken = match rules.filter(|_| facts.kind == Kind::Job) {
            Some(rules) => rules.take_over(&mut new, self.me, &is_lost),
            None => Vec::new(),
        };
        let is_taken = |run: &Run| taken.iter().any(|taken| taken.key() == run.key());
        let is_lost = |run: &Run| is_lost(run) && !is_taken(run);
        let turn = rules.map(|rules| rules.turn(&mut new, soon, self.me, &is_lost));
        if new != *old {
            let Turn { fire, lost, .. } = turn.unwrap_or_default();
            self.writing = Some(Write {
                ledger: new.clone(),
                fire,
                taken,
                ended,
                lost,
            });
            self.wrote_at = now.mono;
            let old = old.clone();
            return self.call(Call::Record { old, new });
        }
        self.fetched.clear();
        self.unwritten = None;
        let (Some(rules), Some(Turn { mut next, .. })) = (rules, turn) else {
            return;
        };
        if let Some(run) = rules.next_fire(&new, soon)
            && let Some(start) = self.early_start.at(run)
        {
            if start > soon {
                next = Some(next.map_or(start, |next| next.min(start)));
            } else {
                self.early_start.begin(run, now.mono);
                self.outputs.push_back(Output::Call(Call::StartInstance));
            }
        }
        let wait = next.map(|next| Duration::from_millis(next.0.saturating_sub(soon.0)));
        let wait = wait.unwrap_or(CLOCK_INTERVAL).min(CLOCK_INTERVAL);
        self.check_at = Some(now.mono.after(wait));
    }

    /// Whether this node may decide what is due: it works the partition, and no run waits for its
    /// claim.
    fn may_decide(&self, facts: &Facts) -> bool {
        matches!(self.partition, Partition::Here)
            && !facts.is_stopping
            && !self.runs.values().any(|(_, phase)| phase.is_claim())
    }

    /// Whether the process that has a run under way, according to the records, is gone.
    fn is_lost(&self, run: &Run, facts: &Facts) -> bool {
        let Some((holder, _)) = run.held else {
            return false;
        };
        if holder == self.me {
            return !self.runs.contains_key(&run.key());
        }
        match facts.members.get(&holder.node) {
            // An earlier process of this node.
            _ if holder.node == self.me.node => true,
            Some(Some(start)) => *start > holder.incarnation,
            Some(None) => true,
            None => facts.now.mono.since(self.began) > GONE_AFTER,
        }
    }

    /// Claims the next run that must be claimed.
    fn claim_next(&mut self, facts: &Facts) {
        let mut runs = self.runs.values_mut();
        if let Some((run, phase @ Phase::Unclaimed)) = runs.find(|(_, phase)| phase.is_claim()) {
            let mut voters = facts.reachable();
            voters.retain(|node| facts.known.contains(node));
            let others = facts.known.iter().filter(|node| **node != self.me.node);
            *phase = Phase::Claimed(Ballot::new(others.count() + 1, voters));
            let id = run.id();
            self.call(Call::Grant(id));
        }
    }
}

impl Phase {
    fn is_claim(&self) -> bool {
        matches!(self, Self::Unclaimed | Self::Claimed(_))
    }
}

impl Facts {
    /// The nodes that can be asked.
    fn reachable(&self) -> Vec<NodeId> {
        let members = self.members.iter().filter(|(_, start)| start.is_some());
        members.map(|(node, _)| *node).collect()
    }
}

/// A run whose request is sent at its time. That is at most [`EARLY`] from now, even if the clock was
/// changed meanwhile.
fn due(run: &Run, now: Now) -> Phase {
    let early = Duration::from_millis(run.due.0.saturating_sub(now.wall.0));
    Phase::Due(now.mono.after(early.min(EARLY)))
}

#[cfg(test)]
mod tests;
