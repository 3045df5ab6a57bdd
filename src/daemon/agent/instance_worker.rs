//! Executes the node task's commands for one instance, in order, and reports the results. Each
//! instance has its own task, because a start can take minutes and must not delay others.
//!
//! A service that keeps its container runs under the same ID again. So that one run cannot end the
//! next, its task waits for the previous one, and the node task hears of each end only once.

mod dependencies;
mod health;
mod ports;
mod readiness;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use maelstrom_activation::{ActivationInput, EffectError};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Backoff;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, Singleton};
use maelstrom_model::failure::Phase;
use maelstrom_model::reason::Reason;
use maelstrom_model::volume_move::{VolumeAccess, VolumeMove};
use maelstrom_registry::rows::{image_volumes, observations};
use maelstrom_runtime::{
    InstanceSpec, Progress, ProgressCallback, RunningInstance, Runtime, RuntimeError, probe,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Agent;
use super::task::Message;

/// Command queue capacity per worker. Except for a stop, the node task sends a command only after
/// the previous one completed, so two would suffice.
const COMMAND_QUEUE_CAPACITY: usize = 8;

/// Number of trailing log lines reported with a failure; enough for the end of a stack trace.
const LOG_TAIL_LINES: usize = 20;

/// Timeout for reading the log tail, so a hung disk cannot block the failure report.
const LOG_TAIL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum characters per reported log line. The whole tail must fit in a 64 KiB peer message.
const MAX_LINE_LENGTH: usize = 500;

/// Stop grace period for an instance that never became ready or whose component is gone, and so has
/// no events in flight.
const SHORT_GRACE: Duration = Duration::from_secs(2);

/// Retry delay for stopping an instance that is still being created. `ABORT_TRIES` attempts at this
/// interval outlast the create call, which takes at most a minute.
const ABORT_RETRY: Duration = Duration::from_millis(250);
const ABORT_TRIES: u32 = 300;

/// Backoff after failed stops. A restarting container engine is back within seconds.
const STOP_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// Time after a stop within which the runtime reports the exit. It never does for an instance that
/// exited while it was being adopted.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Poll interval for the listening ports of an instance that is not responding.
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Poll interval for the steps that delay the wake of a project.
const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A command to the worker of an instance.
#[derive(Debug)]
pub(super) enum WorkerCommand {
    /// Starts the instance from this definition, which has this fingerprint.
    Start(Arc<Component>, String),
    /// Waits until an adopted instance is ready at this address.
    Watch(Arc<Component>, SocketAddr),
    Freeze,
    Thaw,
    /// Stops the instance, using the stop settings of its definition if that still exists.
    Stop(Option<Arc<Component>>),
}

impl Agent {
    /// Sends an input to the node task. Waits if the queue is full, because inputs must not be
    /// dropped.
    pub(super) async fn report(&self, id: &InstanceId, input: ActivationInput) {
        self.send(Message::Input(id.component(), input)).await;
    }

    /// Whether a component was bound to this node when its start was decided, and has moved since.
    fn has_left(&self, component: &Component) -> bool {
        let is_here = |it: &Component| Some(it.home.as_ref()?.node == self.context.me.node);
        let current = self.event_sender.component(&component.name);
        is_here(component) == Some(true) && current.and_then(|it| is_here(&it)) == Some(false)
    }

    /// Whether the volumes of a component may be mounted now. A move may have begun, or a lease ended,
    /// since the node task decided to start an instance.
    fn may_mount(&self, component: &Component) -> bool {
        let definitions = self.context.catalog.read();
        let moves = definitions.volume_moves.of(component);
        if definitions.has_unreadable_placement(component) {
            return false;
        }
        drop(definitions);

        let is_open =
            |last: &Arc<VolumeMove>| last.access(self.context.view.me()) == VolumeAccess::Open;
        let now = self.context.clock.mono();
        moves.iter().all(is_open) && !self.context.view.lacks_lease(component, now)
    }

    pub(super) fn note(
        &self,
        component: &ComponentName,
        instance: Option<&InstanceId>,
        reason: impl Into<Reason>,
    ) {
        let reason: Reason = reason.into();
        match instance {
            Some(instance) => {
                tracing::info!(%instance, "{reason}");
                self.logs
                    .system(Clock::wall(), instance, reason.with_output());
            }
            None => tracing::info!(%component, "{reason}"),
        }
    }

    pub(super) fn forget(&self, id: &InstanceId) {
        self.forwarder.pool().forget(id);
        self.watchdogs.end(id);
        self.host_ports.forget(id);
        self.recently_used.record_stop(&id.component());
        // A start can fail before it claims its container.
        if let Some(parked) = self.context.runtime.parked() {
            parked.discard(id);
        }
    }

    /// Reads an instance's log tail for a failure report. Empty if the disk hangs.
    pub(super) async fn last_lines(&self, id: &InstanceId) -> Vec<String> {
        let logs = Arc::clone(&self.logs);
        let id = id.clone();
        let read = on_disk(move || logs.last_lines(&id, LOG_TAIL_LINES));
        let lines = tokio::time::timeout(LOG_TAIL_TIMEOUT, read).await;
        lines
            .ok()
            .flatten()
            .into_iter()
            .flatten()
            .map(|line| line.chars().take(MAX_LINE_LENGTH).collect())
            .collect()
    }
}

/// Handle to an instance's task. On drop, the task finishes its queued commands and exits.
#[derive(Debug)]
pub(super) struct InstanceWorker {
    commands: mpsc::Sender<WorkerCommand>,
    abandoned: CancellationToken,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl InstanceWorker {
    /// `previous` is the task of the instance's previous run.
    pub(super) fn start(
        id: InstanceId,
        agent: Arc<Agent>,
        previous: Option<JoinHandle<()>>,
    ) -> Self {
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let shutdown = CancellationToken::new();
        let abandoned = shutdown.child_token();
        let work = InstanceTask {
            id,
            agent,
            abandoned: abandoned.clone(),
            shutdown: shutdown.clone(),
            is_adopted: false,
            is_end_reported: AtomicBool::new(true),
        };

        let task = telemetry::spawn_supervised("instance worker", async {
            if let Some(previous) = previous {
                _ = work.shutdown.run_until_cancelled(previous).await;
            }
            work.run(receiver).await;
        });
        Self {
            commands,
            abandoned,
            shutdown,
            task,
        }
    }

    pub(super) fn send(&self, command: WorkerCommand) {
        if let Err(error) = self.commands.try_send(command) {
            tracing::error!(%error, "dropped an internal command: the task that manages the instance is unresponsive");
        }
    }

    /// Cancels the wait for readiness. The instance is stopped without a report.
    pub(super) fn abandon(&self) {
        self.abandoned.cancel();
    }

    /// Like [`Self::abandon`], but a stop that fails is not retried either.
    pub(super) fn shut_down(&self) {
        self.shutdown.cancel();
    }

    /// Lets the task finish its queued commands and exit.
    pub(super) fn close(self) -> JoinHandle<()> {
        self.task
    }

    /// Signals `done` once all given workers have finished their commands.
    pub(super) fn finish(workers: Vec<Self>, done: oneshot::Sender<()>) {
        let tasks: Vec<_> = workers.into_iter().map(Self::close).collect();
        telemetry::spawn("stop all", async move {
            for task in tasks {
                // The panic of a worker has already been logged by `telemetry::spawn`.
                let _ = task.await;
            }
            let _ = done.send(());
        });
    }
}

struct InstanceTask {
    id: InstanceId,
    agent: Arc<Agent>,
    /// Ends the start, also at a shutdown.
    abandoned: CancellationToken,
    /// Ends the retries of a stop. Any other must succeed, because its successor may wait for it.
    shutdown: CancellationToken,
    /// Whether an earlier daemon process started the instance.
    is_adopted: bool,
    /// Whether this task has reported the end of the run, or the runtime reports it as an exit.
    is_end_reported: AtomicBool,
}

impl InstanceTask {
    async fn run(mut self, mut commands: mpsc::Receiver<WorkerCommand>) {
        while let Some(command) = commands.recv().await {
            match command {
                WorkerCommand::Start(component, fingerprint) => {
                    self.start(component, fingerprint).await;
                }
                // An adopted job may already be handling an event, so report it ready only if it is
                // still waiting.
                WorkerCommand::Watch(component, address) if component.kind == Kind::Job => {
                    let secret = self.runtime().supervisor_secret(&self.id);
                    if probe::waits_for_event(address, &secret).await {
                        self.report(ActivationInput::Ready(self.id.clone())).await;
                    }
                }
                WorkerCommand::Watch(component, _) if component.kind == Kind::Worker => {
                    self.report(ActivationInput::Ready(self.id.clone())).await;
                }
                WorkerCommand::Watch(component, address) => {
                    self.is_adopted = true;
                    self.watch(&component, address).await;
                }
                WorkerCommand::Freeze => {
                    let result = self.runtime().freeze(&self.id).await.map_err(effect_error);
                    self.report(ActivationInput::Frozen(self.id.clone(), result))
                        .await;
                }
                WorkerCommand::Thaw => {
                    let result = self.runtime().thaw(&self.id).await.map_err(effect_error);
                    self.report(ActivationInput::Thawed(self.id.clone(), result))
                        .await;
                }
                WorkerCommand::Stop(component) => {
                    // Keep no idle pooled connections during the stop, because many servers exit
                    // only once all their connections are closed.
                    let _no_idle_connections = self.agent.forwarder.pool().pause(&self.id);
                    if let Some(component) = &component {
                        let ports = self.agent.ports(&self.id, component);
                        ports.record_before_sleep().await;
                    }

                    let is_reported = self.stop_until_gone(component.as_deref()).await;
                    // The channel closes once the node task has heard of the exit.
                    let closed = async { while commands.recv().await.is_some() {} };
                    if !is_reported && tokio::time::timeout(EXIT_TIMEOUT, closed).await.is_err() {
                        self.report_stopped().await;
                    }
                }
            }
        }
    }

    async fn start(&self, component: Arc<Component>, fingerprint: String) {
        let turn = self.await_dependencies(&component);
        if self.abandoned.run_until_cancelled(turn).await.is_none() {
            // Nothing was started, so the stop that follows must report the end.
            return self.is_end_reported.store(false, Ordering::Relaxed);
        }

        if !self.agent.may_mount(&component) || self.agent.has_left(&component) {
            tracing::info!(instance = %self.id, "not starting: its volumes are moving or lack a lease");
            // Report the instance as stopped without starting it. The node task reconciles once it
            // observes the move.
            return self.report_stopped().await;
        }

        // The settings may have changed since the fingerprint was computed. That is safe, because
        // the resulting new fingerprint causes this instance to be replaced.
        let catalog = &self.agent.context.catalog;
        let spec = match catalog.instance_spec(self.id.clone(), Arc::clone(&component), fingerprint)
        {
            Ok(spec) => spec,
            Err(error) => return self.start_failed(Phase::Start, error.to_string()).await,
        };

        if component.singleton == Singleton::Strict
            && let Err(error) = self.agent.watchdogs.begin(&self.id)
        {
            let reason =
                format!("cannot start the fencing watchdog of a strict singleton: {error}");
            return self.start_failed(Phase::Start, reason).await;
        }

        self.agent.host_ports.starts(&self.id);
        let Some(started) = self.launch(spec).await else {
            return;
        };
        self.report(ActivationInput::Started(
            self.id.clone(),
            started.address,
            started.handle,
        ))
        .await;

        // Claim the volumes before reporting readiness, so that the claim is durable before the
        // first request.
        let claim = self.agent.volume_guard.claim(component.writable_volumes());
        self.abandoned.run_until_cancelled(claim).await;
        self.record_warnings(started.warnings).await;
        self.watch(&component, started.address).await;
    }

    /// Has the runtime start the instance. `None` if that was abandoned, or has failed and is reported.
    async fn launch(&self, spec: InstanceSpec) -> Option<RunningInstance> {
        // Run the start in its own task, so that the node task gets a result even if the runtime
        // panics.
        let agent = Arc::clone(&self.agent);
        let progress = self.progress();
        let start = async move {
            agent.volume_guard.check(&spec.component).await?;
            agent.sync_seeds(&spec.component, &progress).await?;
            agent.context.runtime.start(&spec, progress).await
        };

        // On cancellation, the runtime starts no further step and cleans up what it created. Unlike
        // an abort, this does not lose a result that has just arrived.
        let start = self.abandoned.clone().run_until_cancelled_owned(start);
        let started = match telemetry::spawn("start", start).await.transpose() {
            Some(started) if !self.abandoned.is_cancelled() => started,
            abandoned => {
                let has_started = matches!(abandoned, Some(Ok(Ok(_))));
                self.is_end_reported.store(has_started, Ordering::Relaxed);
                self.abort_start(SHORT_GRACE, false).await;
                return None;
            }
        };

        match started {
            Ok(Ok(started)) => return Some(started),
            Ok(Err(error)) => self.handle_start_error(error).await,
            Err(_) => {
                let reason = "internal runtime error; see the maelstromd log";
                self.start_failed(Phase::Start, reason).await;
            }
        }
        None
    }

    /// Reports a start that the runtime has refused. Not every refusal counts against the component.
    async fn handle_start_error(&self, error: RuntimeError) {
        let id = self.id.clone();
        let parked = self.runtime().parked();
        if parked.is_some_and(|parked| parked.was_discarded(&id)) {
            // Not a failure: nothing ran, and the node task starts another instance at once.
            self.report_stopped().await;
        } else if !error.undeclared.is_empty() {
            // Record the volumes in the registry, so placement keeps the component with its data.
            let edit = image_volumes::declare(id.component(), error.undeclared);
            let input = match self.agent.context.audited_edit(edit).await {
                // Nothing was started. Placement is recomputed with the declared volumes.
                Ok(_) => ActivationInput::Stopped(id, Ok(())),
                Err(error) => ActivationInput::NoRuntime(id, Phase::Start, error.to_string()),
            };
            self.report(input).await;
        } else if error.unavailable {
            self.agent.watchdogs.leave(&id);
            self.report(ActivationInput::NoRuntime(id, error.phase, error.reason))
                .await;
        } else {
            self.start_failed(error.phase, error.reason).await;
        }
    }

    async fn report_stopped(&self) {
        self.report(ActivationInput::Stopped(self.id.clone(), Ok(())))
            .await;
    }

    /// Logs the runtime's warnings about this start, and saves them for its release to show.
    async fn record_warnings(&self, warnings: BTreeSet<String>) {
        let context = &self.agent.context;
        let name = self.id.component();
        for text in &warnings {
            self.agent.note(&name, Some(&self.id), text);
        }

        if warnings != context.catalog.read().observations.warnings(&name) {
            let edit = observations::set_warnings(name, warnings);
            if let Err(error) = context.registry_writer.edit(edit).await {
                tracing::debug!(instance = %self.id, %error, "cannot save the warnings about a start");
            }
        }
    }

    /// Stops the instance, even if it is still being created. A later stop command finds nothing,
    /// which is fine.
    async fn abort_start(&self, grace: Duration, may_work: bool) {
        for _ in 0..ABORT_TRIES {
            match self.stop("SIGTERM", grace, may_work).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(instance = %self.id, %error, "cannot remove an instance; will retry")
                }
            }
            tokio::time::sleep(ABORT_RETRY).await;
        }
        tracing::warn!(instance = %self.id, "cannot remove an instance");
    }

    /// Retries the stop until it succeeds: Docker may be unresponsive, and the instance holds
    /// memory, ports and possibly a singleton lease. Tries only once during daemon shutdown. Returns
    /// whether it has reported the result.
    async fn stop_until_gone(&self, component: Option<&Component>) -> bool {
        let (signal, grace) = match component {
            Some(component) => (&*component.stop.signal, component.stop_grace()),
            None => ("SIGTERM", SHORT_GRACE),
        };
        let is_worker = component.is_some_and(|it| it.kind == Kind::Worker);
        let is_silent = component.is_some_and(Component::keeps_container)
            && self.is_end_reported.load(Ordering::Relaxed);

        for failures in 1.. {
            let result = self
                .stop(signal, grace, is_worker)
                .await
                .map_err(effect_error);
            let is_gone = result.is_ok();
            if is_gone && is_silent {
                return false;
            }

            let delay = STOP_RETRY.pause(failures, fastrand::u64(..));
            self.report(ActivationInput::Stopped(self.id.clone(), result))
                .await;
            if is_gone
                || self
                    .shutdown
                    .run_until_cancelled(tokio::time::sleep(delay))
                    .await
                    .is_none()
            {
                break;
            }
        }
        true
    }

    async fn start_failed(&self, phase: Phase, reason: impl Into<Reason>) {
        let reason = reason.into();
        let log = self.agent.last_lines(&self.id).await;
        self.report(ActivationInput::StartFailed {
            id: self.id.clone(),
            phase,
            reason,
            log,
        })
        .await;
    }

    /// Stops the instance. For a worker, signals only the main process, since pool children (as in
    /// Celery) would exit mid-task.
    async fn stop(
        &self,
        signal: &str,
        grace: Duration,
        is_worker: bool,
    ) -> Result<(), RuntimeError> {
        let runtime = self.runtime();
        if is_worker {
            runtime.stop_main_process(&self.id, signal, grace).await
        } else {
            runtime.stop(&self.id, signal, grace).await
        }
    }

    fn runtime(&self) -> &dyn Runtime {
        &*self.agent.context.runtime
    }

    async fn report(&self, input: ActivationInput) {
        self.agent.report(&self.id, input).await;
    }

    /// Returns a callback that reports start phase changes to the node task. Byte-level pull
    /// progress is not forwarded.
    fn progress(&self) -> ProgressCallback {
        let id = self.id.clone();
        let agent = Arc::clone(&self.agent);
        let pulling = AtomicBool::new(false);
        Arc::new(move |progress| {
            let input = match progress {
                Progress::Pulling(..) if pulling.swap(true, Ordering::Relaxed) => return,
                Progress::Pulling(..) => ActivationInput::Pulling(id.clone()),
                Progress::Creating => ActivationInput::Creating(id.clone()),
            };
            // Progress is only shown to users, so a lost report does no harm.
            let _ = agent
                .messages
                .try_send(Message::Input(id.component(), input));
        })
    }
}

fn effect_error(error: RuntimeError) -> EffectError {
    EffectError(error.reason)
}
