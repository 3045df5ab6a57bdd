//! Cron source worker: executes the outputs of `cron::Worker` and sends each run's request.
//! Accesses the registry and peers through [`CronBackend`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::header::{HeaderName, HeaderValue};
use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;
use maelstrom_cron::history::{NodeIncarnation, OUTPUT_MAX, Outcome, Run, RunKey, Status};
use maelstrom_cron::worker::{AsyncOperation, Input, Output, WorkerContext};
use maelstrom_cron::{SchedulePolicy, Worker};
use maelstrom_io::telemetry;
use maelstrom_model::Source;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::{Failure, Phase};
use maelstrom_model::source::{Cron, DeliveryGuarantee, Trigger};
use maelstrom_proxy::deferred::DeferredRequest;
use maelstrom_proxy::{RUN_ID, START_WITHIN};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::dead_letter::{DeadLetter, last_response};
use crate::event_sender::{AT_MOST_ONCE, Event, EventResponse, EventSender};
use crate::worker::{EventLogReporter, Partition, SourceWorker};

/// Maximum response bytes to read. Only the tail is recorded.
const RESPONSE_MAX: usize = 64 * 1024;

const SOURCE: HeaderName = HeaderName::from_static("maelstrom-cron-source");
const SCHEDULED_AT_HEADER: HeaderName = HeaderName::from_static("maelstrom-planned-at");
const ATTEMPT: HeaderName = HeaderName::from_static("maelstrom-attempt");
const CAUSE: HeaderName = HeaderName::from_static("maelstrom-cause");

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Access to run history and peers; implemented by the daemon.
pub trait CronBackend: fmt::Debug + Send + Sync + 'static {
    /// Returns this node's current view of the source and cluster.
    fn worker_context(&self, source: &Source) -> WorkerContext;

    /// Subscribes to changes of a schedule's run history.
    fn changes(&self, source: &SourceName) -> watch::Receiver<u64>;

    /// Decrypts the headers of a schedule in place. The error is the problem of the run.
    fn decrypt_headers(&self, source: &SourceName, cron: &mut Cron) -> Result<(), String>;

    /// Stores the dead letter of a run in the embedded queue of this component.
    fn store_dead_letter<'a>(
        &'a self,
        run: &'a str,
        to: &'a ComponentName,
        request: DeferredRequest,
    ) -> BoxFuture<'a, ()>;

    /// Executes an asynchronous operation for the cron worker, with a timeout, and returns the
    /// result as a worker input.
    fn call(
        self: Arc<Self>,
        source: Arc<Source>,
        call: AsyncOperation,
    ) -> BoxFuture<'static, Input>;
}

/// Source worker for cron schedules.
#[derive(Debug)]
pub struct CronDriver {
    /// Identity of this daemon process.
    me: NodeIncarnation,
    event_sender: EventSender,
    records: Arc<dyn CronBackend>,
    /// Schedules that another node now owns but that still have local runs in flight. Canceling the
    /// token stops the background task, which returns the schedule's state for reuse.
    unfinished: Mutex<BTreeMap<SourceName, (CancellationToken, JoinHandle<ScheduleTask>)>>,
}

impl CronDriver {
    pub fn new(
        me: NodeIncarnation,
        event_sender: EventSender,
        records: Arc<dyn CronBackend>,
    ) -> Self {
        Self {
            me,
            event_sender,
            records,
            unfinished: Mutex::default(),
        }
    }

    async fn work(self: Arc<Self>, mut partition: Partition) {
        let name = partition.source.borrow().name.clone();
        let unfinished = || self.unfinished.lock();
        let before = unfinished().remove(&name);
        let before = match before {
            Some((resume, schedule)) => {
                resume.cancel();
                schedule.await.ok()
            }
            None => None,
        };

        let mut schedule = before.unwrap_or_else(|| ScheduleTask::new(&self, &partition));
        schedule.reporter = partition.reporter.clone();
        schedule.work(&mut partition).await;
        if schedule.worker.is_done() {
            return;
        }
        tracing::info!(source = %name, "schedule moved to another node; waiting for active runs to finish on this node");

        let resume = CancellationToken::new();
        let resumed = resume.clone();
        let rest = partition.background.track_future(async move {
            resumed.run_until_cancelled(schedule.finish()).await;
            schedule
        });
        let rest = telemetry::spawn("scheduled runs", rest);

        let mut unfinished = unfinished();
        unfinished.retain(|_, (_, rest)| !rest.is_finished());
        unfinished.insert(name, (resume, rest));
    }
}

impl SourceWorker for CronDriver {
    fn takes(&self, source: &Source) -> bool {
        matches!(source.trigger, Trigger::Cron(_))
    }

    fn run(self: Arc<Self>, partition: Partition) -> BoxFuture<'static, ()> {
        Box::pin(self.work(partition))
    }
}

/// A schedule that this node owns or still has runs for.
#[derive(Debug)]
struct ScheduleTask {
    source: Arc<Source>,
    worker: Worker,
    event_sender: EventSender,
    records: Arc<dyn CronBackend>,
    record_changes: watch::Receiver<u64>,
    reporter: EventLogReporter,
    /// Canceled when the partition must be released; `None` once the worker was notified.
    stop: Option<CancellationToken>,
    /// In-flight calls and requests.
    tasks: JoinSet<Input>,
    requests: BTreeMap<RunKey, AbortHandle>,
}

impl ScheduleTask {
    fn new(schedules: &CronDriver, partition: &Partition) -> Self {
        let source = Arc::clone(&partition.source.borrow());
        let rng = Rng::from_seed(schedules.event_sender.random());
        Self {
            // `Mono(0)` is the process start time.
            worker: Worker::new(schedules.me, Mono(0), rng),
            event_sender: schedules.event_sender.clone(),
            records: Arc::clone(&schedules.records),
            record_changes: schedules.records.changes(&source.name),
            reporter: partition.reporter.clone(),
            stop: None,
            tasks: JoinSet::new(),
            requests: BTreeMap::new(),
            source,
        }
    }

    /// Drives the schedule until its partition is released.
    async fn work(&mut self, partition: &mut Partition) {
        let defined = self.define(partition);
        self.handle(defined);
        self.stop = Some(partition.stop.clone());

        let mut input = Input::Start;
        while !self.handle(input) {
            input = tokio::select! {
                biased;
                () = partition.stop.cancelled(), if self.stop.is_some() => {
                    self.stop = None;
                    Input::Stop
                }
                Ok(()) = partition.source.changed() => self.define(partition),
                input = self.next() => input,
            };
        }
    }

    /// Loads the latest source definition.
    fn define(&mut self, partition: &mut Partition) -> Input {
        self.source = Arc::clone(&partition.source.borrow_and_update());
        let (name, Trigger::Cron(cron)) = (&self.source.name, &self.source.trigger) else {
            return Input::Define(None);
        };
        let policy = SchedulePolicy::new(name, cron).inspect_err(|refusal| {
            tracing::warn!(source = %name, %refusal, "the schedule is not supported by this version of maelstromd");
        });
        Input::Define(policy.ok())
    }

    /// Records the outcomes of runs that outlive the partition's release.
    async fn finish(&mut self) {
        while !self.worker.is_done() {
            let input = self.next().await;
            self.handle(input);
        }
    }

    /// Waits for the next input. Cancel safe.
    async fn next(&mut self) -> Input {
        let due = self.worker.poll_timeout();
        let wait = due.map(|due| due.since(self.event_sender.now()));
        let timer = async {
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            Some(done) = self.tasks.join_next() => match done {
                Ok(input) => input,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The request task was canceled because its run was replaced.
                Err(_) => Input::Tick,
            },
            Ok(()) = self.record_changes.changed() => Input::Tick,
            () = timer => Input::Tick,
        }
    }

    /// Feeds an input to the worker and executes its outputs. Returns whether the partition was
    /// released.
    fn handle(&mut self, input: Input) -> bool {
        if let Input::Ended(key, _) = &input {
            self.requests.remove(key);
        }

        let name = self.source.name.clone();
        let mut context = self.records.worker_context(&self.source);
        // Treat the cluster view as stale if the partition must be released, since another node may
        // own it after a stall. The stop token is canceled before the view is marked current, so
        // check it after reading the context.
        if self
            .stop
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled)
        {
            context.current_since = None;
        }

        self.worker.handle(input, &context);
        let mut is_released = false;
        while let Some(output) = self.worker.poll_output() {
            match output {
                Output::Call(call) => {
                    let records = Arc::clone(&self.records);
                    let source = Arc::clone(&self.source);
                    self.tasks.spawn(records.call(source, call));
                }
                Output::Send(run) => self.send(&run, context.kind),
                Output::Await(run) => self.wait_for(&run),
                Output::Cancel(key) => self.cancel(key),
                Output::Report { text, is_repeated } if is_repeated => {
                    tracing::info!(source = %name, "{text}");
                }
                Output::Report { text, .. } => {
                    tracing::warn!(source = %name, "{text}");
                    self.reporter.failed(&text);
                }
                Output::Release => is_released = true,
            }
        }
        is_released
    }

    /// Sends a run's request. `kind` is the component's kind.
    fn send(&mut self, run: &Run, kind: Kind) {
        let Trigger::Cron(cron) = &self.source.trigger else {
            return;
        };

        let key = run.key();
        let mut cron = cron.clone();
        if let Err(problem) = self.records.decrypt_headers(&self.source.name, &mut cron) {
            let ended = Input::Ended(key, Outcome::with_problem(Status::Failed, &problem));
            self.requests.insert(key, self.tasks.spawn(async { ended }));
            return;
        }

        let event = event(&self.source, &cron, run);
        let event_sender = self.event_sender.clone();
        let is_last = !self.worker.will_retry(run, kind);
        let records = Arc::clone(&self.records);
        let source = Arc::clone(&self.source);
        let run = run.clone();
        let request_body = cron.request.body.clone();
        let start_deadline = Duration::from_secs(cron.start_deadline.as_secs());
        let start_by = event_sender.now().after(start_deadline);

        tracing::debug!(run = identity(&source, &run), attempt = run.attempt, cause = %run.cause, "starting a scheduled run");
        let request = self.tasks.spawn(async move {
            let result = event_sender.send(event, RESPONSE_MAX).await;
            let outcome = match &result {
                Ok(response) => outcome(response),
                Err(Failure::Deadline { phase, .. })
                    if *phase != Phase::Handler
                        && event_sender.now() >= start_by
                        && run.attempt == 1 =>
                {
                    let problem = "no instance was available within the start deadline";
                    Outcome::with_problem(Status::Skipped, problem)
                }
                Err(failure) => failure_outcome(failure),
            };

            // Do not dead-letter a failure that this node's shutdown may have caused; the run is
            // retried on another node.
            let context = records.worker_context(&source);
            let is_abandoned = (is_last || outcome.is_stopped)
                && outcome.status == Status::Failed
                && (result.is_ok() || !context.is_stopping);
            let component = event_sender.component(&source.component);
            let to = component.and_then(|component| component.dead_letter.clone());
            if let Some(to) = to
                && is_abandoned
            {
                let id = identity(&source, &run);
                tracing::info!(run = id, %to, "dead-lettering a failed run that will not be retried");
                let dead_letter = DeadLetter {
                    id: &id,
                    component: &source.component,
                    body: request_body.as_deref(),
                    response: last_response(
                        &result,
                        outcome.problem.as_deref().unwrap_or_default(),
                    ),
                    attempts: run.attempt,
                };
                // Store the dead letter before the outcome, or a crash in between would lose it.
                let request = dead_letter.request(context.now.wall);
                records.store_dead_letter(&id, &to, request).await;
            }
            Input::Ended(key, outcome)
        });
        self.requests.insert(key, request);
    }

    /// Waits for the result of a run whose request another process has sent.
    fn wait_for(&mut self, run: &Run) {
        let key = run.key();
        let id = delivery(&self.source, run.key());
        let event_sender = self.event_sender.clone();
        let component = self.source.component.clone();
        let request = self.tasks.spawn(async move {
            let outcome = match event_sender.result(&component, &id).await {
                Ok(Some(response)) => outcome(&response),
                Ok(None) => {
                    let problem =
                        "the node that triggered the run is unreachable, and the job instance was not found";
                    Outcome::with_problem(Status::Lost, problem)
                }
                Err(failure) => failure_outcome(&failure),
            };
            Input::Ended(key, outcome)
        });
        self.requests.insert(key, request);
    }

    /// Cancels an attempt and terminates its job.
    fn cancel(&mut self, key: RunKey) {
        let Some(request) = self.requests.remove(&key) else {
            return;
        };

        request.abort();
        let id = delivery(&self.source, key);
        tracing::info!(id, "canceling a scheduled run, because it was superseded");
        let event_sender = self.event_sender.clone();
        let component = self.source.component.clone();
        self.tasks.spawn(async move {
            event_sender.end(&component, &id).await;
            Input::Tick
        });
    }
}

/// Returns the delivery ID of a run attempt.
fn delivery(source: &Source, (run, attempt): RunKey) -> String {
    format!("{}/{run}/{attempt}", source.name)
}

/// Returns a run's idempotency key, stable across attempts.
fn identity(source: &Source, run: &Run) -> String {
    format!("{}/{}", source.name, run.id())
}

fn event(source: &Source, cron: &Cron, run: &Run) -> Event {
    let identity = identity(source, run);
    let mut event_headers = HeaderMap::new();
    let mut add = |name: HeaderName, value: String| {
        // The conversion cannot fail: names, numbers and timestamps are valid header values.
        event_headers.extend(
            HeaderValue::from_str(&value)
                .ok()
                .map(|value| (name, value)),
        );
    };

    add(SOURCE, source.name.to_string());
    add(SCHEDULED_AT_HEADER, run.id().planned.to_string());
    add(RUN_ID, identity.clone());
    add(ATTEMPT, run.attempt.to_string());
    add(CAUSE, run.cause.to_string());
    add(START_WITHIN, cron.start_deadline.as_secs().to_string());
    if cron.delivery == DeliveryGuarantee::AtMostOnce {
        let (name, value) = AT_MOST_ONCE;
        event_headers.insert(name, value);
    }
    Event {
        delivery: Some(delivery(source, run.key())),
        ..Event::of(source, &cron.request, &identity, event_headers)
    }
}

/// Converts a delivery failure into a run outcome.
fn failure_outcome(failure: &Failure) -> Outcome {
    let status = if matches!(failure, Failure::NodeLost { .. }) {
        Status::Lost
    } else if matches!(failure, Failure::Stopped(_)) {
        // An operator has just stopped the component, so the run counts as skipped instead of
        // failed.
        Status::Skipped
    } else {
        Status::Failed
    };
    Outcome {
        is_stopped: matches!(failure, Failure::Ended(_)),
        ..Outcome::with_problem(status, failure.to_string())
    }
}

/// The outcome of a run that got a response.
fn outcome(response: &EventResponse) -> Outcome {
    let problem = response.problem();
    let text = String::from_utf8_lossy(&response.body);
    let from = text.ceil_char_boundary(text.len().saturating_sub(OUTPUT_MAX));
    let output = text
        .get(from..)
        .filter(|text| !text.is_empty())
        .map(str::to_owned);

    Outcome {
        status: match problem {
            None => Status::Ok,
            Some(_) => Status::Failed,
        },
        http: response
            .exit_code
            .is_none()
            .then(|| response.status.as_u16()),
        instance: response
            .timing
            .as_ref()
            .map(|timing| timing.instance.to_string()),
        problem,
        output,
        is_stopped: false,
    }
}
