//! Drives `maelstrom_cron::Worker` on the node that owns a schedule's partition.

use std::time::Duration;

use maelstrom_base::id::{InstanceId, SourceName};
use maelstrom_base::time::Mono;
use maelstrom_cron::claim::may_grant;
use maelstrom_cron::history::{
    FinishedAttempt, HISTORY_LIMIT, NodeIncarnation, OPEN_MAX, Outcome, Run, RunHistory, RunId,
    Status,
};
use maelstrom_cron::worker::{AsyncOperation, Input, Output, WorkerContext};
use maelstrom_cron::{SchedulePolicy, Worker};
use maelstrom_model::component::Kind as ComponentKind;
use maelstrom_model::source::Trigger;
use maelstrom_node::ComponentDefinitions as _;
use maelstrom_registry::rows::runs;

use super::faults;
use super::oracle::OWNERSHIP_OVERLAP_MAX;
use super::request::{RequestKind, RequestOutcome};
use super::simulation::{SimTask, Simulation};
use super::wire::{PendingCall, RpcRequest};
use crate::net::Host;

/// Lookup timeout, poll interval and result retention for jobs that outlive their sender, as in
/// `src/source/delivery.rs` and `src/supervisor/job.rs`.
const JOB_LOOKUP_TIMEOUT: Duration = Duration::from_secs(16);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESULT_RETENTION: Duration = Duration::from_secs(15);

/// The job instance executing a run.
#[derive(Debug)]
pub struct RunningJob {
    pub host: Host,
    pub instance: InstanceId,
    /// Time at which the job's event was dispatched.
    pub sent: Mono,
    /// Success flag and exit time.
    pub result: Option<(bool, Mono)>,
}

/// A node's worker for one schedule.
pub struct ScheduleWorker {
    pub worker: Worker,
    /// The last wake-up that was requested.
    wakes_at: Option<Mono>,
}

impl Simulation {
    pub fn start_schedule_worker(&mut self, host: Host, name: &SourceName) {
        let now = self.net.now();
        let Some(process) = self.process(host) else {
            return;
        };
        let Some(Trigger::Cron(cron)) = process.sources.get(name).map(|source| &source.trigger)
        else {
            return;
        };

        let policy = SchedulePolicy::new(name, cron).expect("a valid schedule");
        let me = NodeIncarnation {
            node: process.id,
            incarnation: process.start,
        };
        let rng = process.rng.child("schedule");

        // Reuse an existing worker, which may still have runs from when this node last owned the
        // partition.
        process
            .schedule_workers
            .entry(name.clone())
            .or_insert_with(|| ScheduleWorker {
                worker: Worker::new(me, now, rng),
                wakes_at: None,
            });

        self.work_schedule(host, name, Input::Define(Some(policy)));
        self.work_schedule(host, name, Input::Start);
    }

    /// Passes an input to a schedule's worker and executes its outputs.
    pub fn work_schedule(&mut self, host: Host, name: &SourceName, input: Input) {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return;
        };

        let members = process.node.membership().members().map(|member| {
            let start = member.state.is_live().then_some(member.peer.start);
            (member.peer.node, start)
        });
        let component = process.sources.get(name).map(|source| &source.component);
        let (known, view) = (process.node.known(), process.node.view());
        let definitions = &process.definitions;
        let sides = definitions.schedule_sides(&faults::component(0), known, view, now.mono);
        let component = component.and_then(|name| process.components.component(name));
        let context = WorkerContext {
            now,
            history: process.run_history(name).cloned(),
            members: members.collect(),
            sides,
            has_rival: view.has_rival(name),
            kind: component.map_or(ComponentKind::Service, |(component, _)| component.kind),
            is_stopping: process.stops,
            current_since: view.current_since(now),
        };

        let Some(schedule) = process.schedule_workers.get_mut(name) else {
            return;
        };
        let voted_on = if let Input::Vote(id, _) = input {
            Some(id)
        } else {
            None
        };
        schedule.worker.handle(input, &context);

        while let Some(output) = self.schedule(host, name).and_then(Worker::poll_output) {
            match output {
                Output::Call(call) => self.call(host, name, call),
                Output::Send(run) => {
                    self.note(host, || format!("{name}: sends {}", run.id()));
                    self.check_send(host, name, &run);
                    self.check_side(host, name, &run);
                    self.note_claim(host, name, run.id());
                    self.oracle.sent.insert(name.clone(), now.mono);
                    // Give jobs longer run times, so that they are more likely to outlive a daemon
                    // restart.
                    let longest = if context.kind == ComponentKind::Job {
                        2_500
                    } else {
                        600
                    };
                    let duration = Duration::from_millis(self.rng.below(longest));
                    let kind = RequestKind::Run(name.clone(), run.clone());
                    match self.request(host, name, duration, kind) {
                        Some(request) => {
                            self.later(host, now.mono, SimTask::RequestArrival(request))
                        }
                        None => self.run_ended(host, name, &run, &RequestOutcome::Rejected),
                    }
                }
                Output::Await(run) => {
                    self.note(host, || format!("{name}: takes over {}", run.id()));
                    self.coverage.note("run of a job taken over");
                    self.await_job(
                        host,
                        name,
                        &run,
                        now.mono.after(JOB_LOOKUP_TIMEOUT),
                        RequestOutcome::Lost,
                    );
                }
                // Ignore the cancellation: the simulated component keeps processing the run.
                Output::Cancel(_) => {}
                Output::Report { text, .. } => {
                    if let Some(id) = voted_on.filter(|_| text.contains("granted the lock")) {
                        self.coverage.note("skipped for votes");
                        self.check_skip(host, name, id, &text);
                    }
                    self.note(host, || format!("{name}: {text}"));
                }
                Output::Release => {
                    if let Some(process) = self.process(host) {
                        process.node.handle_worker_stopped(name, 0, now);
                    }
                    self.tick(host);
                }
            }
        }

        if let Some(schedule) = self
            .process(host)
            .and_then(|process| process.schedule_workers.get_mut(name))
        {
            let due = schedule.worker.poll_timeout();
            if due != std::mem::replace(&mut schedule.wakes_at, due)
                && let Some(due) = due
            {
                self.later(host, due, SimTask::ScheduleTick(name.clone()));
            }
        }
    }

    /// Checks that a stalled node does not refire runs that others fired meanwhile. Exempt: all
    /// disks full (nothing could be recorded), clock skew (future-dated runs evict real ones from
    /// the history), and runs decided on both sides of a partition, however late they are sent.
    fn check_send(&mut self, host: Host, name: &SourceName, run: &Run) {
        let now = self.net.now();
        let is_healthy = |since: Mono| now.since(since) > OWNERSHIP_OVERLAP_MAX;
        let others = self.machines.iter().enumerate();
        let mut others = others.filter(|(other, _)| *other != host);
        let attempt = (host, name.clone(), run.key());
        let is_checkable = !self.is_partitioned
            && !self.decided_while_partitioned.contains(&attempt)
            && self.full_since.is_none()
            && !self.oracle.has_clock_skew
            && self.air.loss <= 100
            && others.all(|(_, machine)| machine.healthy_since.is_some_and(is_healthy));

        let resumed = self.machines[host].resumed;
        if is_checkable
            && resumed.is_some_and(|at| !is_healthy(at))
            && self.oracle.is_begun_elsewhere(name, run, host)
        {
            let text = format!("host {host} fires {} of {name} again", run.id());
            self.fail(
                "what was fired during a standstill is not fired again",
                text,
            );
        }
    }

    /// Checks that a run is not retried while its job is running or has succeeded, if the only
    /// faults were daemon restarts.
    pub fn check_job_rerun(&mut self, source: &SourceName, run: &Run) {
        let now = self.net.now();
        let mut jobs = self.jobs.iter();
        let earlier = jobs.find(|((of, (id, attempt)), job)| {
            let is_good = |(is_good, at)| is_good && now.since(at) < RESULT_RETENTION;
            let machine = &self.machines[job.host];
            let counts = match job.result {
                Some(result) => is_good(result),
                None => machine.instances.contains_key(&job.instance),
            };
            let is_present = machine.process.is_some() && machine.paused.is_none();
            of == source && *id == run.id() && *attempt < run.attempt && counts && is_present
        });
        let Some((_, job)) = earlier else { return };

        // Require a fault-free period longer than the job lookup timeout. During a fault several
        // nodes may have sent the run, and failed attempts are retried.
        let is_healthy = now.since(self.last_fault_at) > JOB_LOOKUP_TIMEOUT + OWNERSHIP_OVERLAP_MAX
            && job.sent > self.last_fault_at;
        if is_healthy && !self.is_partitioned && self.air.loss <= 100 && !self.oracle.has_clock_skew
        {
            let text = format!(
                "{} of {source} starts again, and {} on host {} was at it",
                run.id(),
                job.instance,
                job.host
            );
            self.fail("a job that outlives its daemon is not started again", text);
        }
    }

    fn schedule(&mut self, host: Host, name: &SourceName) -> Option<&mut Worker> {
        let schedule = self.process(host)?.schedule_workers.get_mut(name)?;
        Some(&mut schedule.worker)
    }

    fn call(&mut self, host: Host, name: &SourceName, call: AsyncOperation) {
        let source = name.clone();
        match call {
            AsyncOperation::FetchRuns(node) => {
                self.submit_request(
                    host,
                    node,
                    RpcRequest::Runs(source.clone()),
                    PendingCall::Runs(source, node),
                );
            }
            AsyncOperation::Record { old, new } => {
                let is_new = |run: &&Run| run.held.is_some() && old.run(run.id()) != Some(run);
                let started = new
                    .open()
                    .iter()
                    .filter(|run| self.is_partitioned && is_new(run));
                let started = started.map(|run| (host, name.clone(), run.key()));
                self.decided_while_partitioned.extend(started);
                self.record_runs(host, name, old, new);
            }
            AsyncOperation::Grant(id) => {
                let is_granted = self.grants(host, name, id);
                self.work_schedule(host, name, Input::Vote(id, is_granted));
            }
            AsyncOperation::RequestGrant(node, id) => {
                let request = RpcRequest::Grant(source.clone(), id);
                self.submit_request(host, node, request, PendingCall::Grant(source, id));
            }
        }
    }

    /// Compare-and-swaps a schedule's run history. Deferred while the disk hangs.
    pub fn record_runs(&mut self, host: Host, name: &SourceName, old: RunHistory, new: RunHistory) {
        if let Some((_, until)) = self.machines[host].hangs {
            return self.later(host, until, SimTask::RecordRuns(name.clone(), old, new));
        }

        let process = self.process(host);
        let is_current = process.is_some_and(|process| process.run_history(name) == Some(&old));
        let input = if !is_current {
            Input::Recorded(false)
        } else if self.write_run_history(host, name, &new) {
            Input::Recorded(true)
        } else {
            Input::NotRecorded
        };
        self.work_schedule(host, name, input);
    }

    /// Votes on a request to fire the run `id`. Returns whether permission was granted, in which
    /// case the grant is already durable.
    pub fn grants(&mut self, host: Host, name: &SourceName, id: RunId) -> bool {
        let now = self.now(host).wall;
        let Some(history) = self
            .process(host)
            .and_then(|process| process.run_history(name).cloned())
        else {
            return false;
        };

        let hangs = self.machines[host].hangs.is_some();
        let is_counted =
            |process: &mut super::process::Process| process.node.known().may_grant(id.planned, now);
        if !self.process(host).is_some_and(is_counted) {
            return false;
        }

        let disk = &mut self.machines[host].disk;
        let key = (name.clone(), id.is_manual);
        let granted = disk.granted.get(&key).copied();
        let is_granted =
            !disk.rows.fails_writes && !hangs && may_grant(&history, granted, id.planned, now);
        if is_granted {
            disk.granted.insert(key, id.planned);
        }
        is_granted
    }

    pub fn run_ended(&mut self, host: Host, name: &SourceName, run: &Run, end: &RequestOutcome) {
        let is_indeterminate = matches!(end, RequestOutcome::Broken | RequestOutcome::Lost);
        if is_indeterminate && self.jobs.contains_key(&(name.clone(), run.key())) {
            let until = self.net.now().after(JOB_LOOKUP_TIMEOUT);
            return self.await_job(host, name, run, until, end.clone());
        }
        self.end_run(host, name, run, end);
    }

    /// Awaits a job that may have outlived its sender. `end` is the outcome if no node has the job.
    pub fn await_job(
        &mut self,
        host: Host,
        name: &SourceName,
        run: &Run,
        until: Mono,
        end: RequestOutcome,
    ) {
        let now = self.net.now();
        let Some(job) = self.jobs.get(&(name.clone(), run.key())) else {
            return self.end_run(host, name, run, &end);
        };

        let machine = &self.machines[job.host];
        // The lookup is an RPC, so a third node relays it if there is no direct route.
        let has_route =
            self.are_linked(host, job.host) || self.find_relay(host, job.host).is_some();
        let is_present = machine.process.is_some() && machine.paused.is_none() && has_route;
        let runs = machine.instances.contains_key(&job.instance);
        let result = job
            .result
            .filter(|(_, at)| now.since(*at) < RESULT_RETENTION);

        let until = match (is_present, result) {
            (true, Some((is_good, _))) => {
                let version = String::new();
                let end = RequestOutcome::Responded {
                    is_good,
                    version,
                    instance: None,
                };
                return self.end_run(host, name, run, &end);
            }
            (true, None) if runs => now.after(JOB_LOOKUP_TIMEOUT),
            (false, _) if now < until => until,
            _ => return self.end_run(host, name, run, &end),
        };

        let again = SimTask::AwaitJob(name.clone(), run.clone(), until, end);
        self.later(host, now.after(POLL_INTERVAL), again);
    }

    fn end_run(&mut self, host: Host, name: &SourceName, run: &Run, end: &RequestOutcome) {
        let (status, http) = match end {
            RequestOutcome::Responded { is_good: true, .. } => (Status::Ok, Some(200)),
            RequestOutcome::Responded { .. } => (Status::Failed, Some(500)),
            RequestOutcome::Broken | RequestOutcome::Rejected => (Status::Failed, None),
            RequestOutcome::Lost => (Status::Lost, None),
        };

        let outcome = Outcome {
            http,
            ..Outcome::with_problem(status, "as the component says")
        };
        self.work_schedule(host, name, Input::Ended(run.key(), outcome));
    }

    fn write_run_history(&mut self, host: Host, name: &SourceName, history: &RunHistory) -> bool {
        // Also count runs that drop out of the history as finished: it retains only the latest
        // outcomes, and many runs may finish at once.
        let before = self
            .process(host)
            .and_then(|process| process.run_history(name));
        let open = before.map_or_else(Vec::new, |before| before.open().to_vec());
        let is_full = history.ended().len() >= HISTORY_LIMIT;
        let dropped = open.iter().map(Run::id);
        let dropped = dropped.filter(|id| is_full && history.run(*id).is_none());
        let ended = history.ended().iter().map(FinishedAttempt::id);
        let ends: Vec<_> = dropped.chain(ended).map(|id| (name.clone(), id)).collect();

        // Record the time range of skipped runs, because the history retains only the latest when
        // many are skipped at once.
        let is_new =
            |end: &&FinishedAttempt| before.is_some_and(|before| !before.is_done(end.id()));
        let skipped = history
            .ended()
            .iter()
            .filter(|end| end.outcome.status != Status::Ok);
        let new: Vec<_> = skipped.filter(is_new).map(|end| end.id().planned).collect();
        let oldest = new.iter().min().filter(|_| new.len() >= HISTORY_LIMIT);
        let range = before.zip(oldest);
        let range = range.map(|(before, oldest)| (name.clone(), before.decided, *oldest));

        let overflowed: Vec<_> = (history.ended().iter().filter(is_new))
            .filter(|end| end.outcome.status == Status::Skipped && open.len() >= OPEN_MAX)
            .map(|end| (name.clone(), end.id()))
            .collect();

        let history = history.clone();
        let is_written = self.edit(host, runs::change(name.clone(), |stored| *stored = history));
        if is_written {
            self.overflowed.extend(overflowed);
            self.skipped.extend(range);
            self.finished_runs.extend(ends);
        }
        is_written
    }
}
