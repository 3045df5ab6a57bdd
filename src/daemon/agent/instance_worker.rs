//! Executes the node task's commands for one instance, in order, and reports the results. Each
//! instance has its own task, because a start can take minutes and must not delay others.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::declared_ports::DeclaredPorts;
use super::fencing::FencingWatchdogs;
use super::host_ports::{self, HostPorts};
use super::recently_used::RecentlyUsed;
use super::task::Message;
use super::volume_guard::VolumeGuard;
use crate::activation::{ActivationInput, EffectError};
use crate::base::clock::Clock;
use crate::base::disk::on_disk;
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::base::telemetry;
use crate::base::time::{Backoff, Mono};
use crate::daemon::blobs::ClusterBlobs;
use crate::daemon::cluster::rpc::RpcError;
use crate::daemon::context::audit::AuditedWriter;
use crate::daemon::context::event_log::EventLog;
use crate::daemon::sources::cron_store::{CronStore, PREWARM_TIMEOUT};
use crate::daemon::volumes::moves::VolumeMover;
use crate::model::Component;
use crate::model::component::{Kind, PORT_VARIABLE, Singleton, Workload};
use crate::model::failure::Phase;
use crate::model::instance::InstanceState;
use crate::model::volume_move::{VolumeAccess, VolumeMove};
use crate::node::ClusterView;
use crate::proxy::Forwarder;
use crate::registry::catalog::{Catalog, SettingError};
use crate::registry::edit::{Edit, EditError};
use crate::registry::rows::{components, image_volumes};
use crate::registry::writer::RegistryWriter;
use crate::runtime::listening::{PortDiagnosis, advise, first_port, port_hint};
use crate::runtime::logs::LogStore;
use crate::runtime::probe::ProbeTarget;
use crate::runtime::{
    CheckError, InstanceSpec, Progress, ProgressCallback, Runtime, RuntimeError, probe,
};

/// Command queue capacity per worker. Except for a stop, the node task sends a command only after
/// the previous one completed, so two would suffice.
const COMMAND_QUEUE_CAPACITY: usize = 8;

/// Number of trailing log lines reported with a failure; enough for the end of a stack trace.
pub(crate) const LOG_TAIL_LINES: usize = 20;

/// Timeout for reading the log tail, so a hung disk cannot block the failure report.
const LOG_TAIL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum characters per reported log line. The whole tail must fit in a 64 KiB peer message.
const MAX_LINE_LENGTH: usize = 500;

/// Stop grace period for an instance that never became ready or whose component is gone, and so has
/// no events in flight.
const SHORT_GRACE: Duration = Duration::from_secs(2);

/// Retry delay for stopping an instance that is still being created. `CLEAR_TRIES` attempts at this
/// interval outlast the create call, which takes at most a minute.
const CLEAR_RETRY: Duration = Duration::from_millis(250);
const CLEAR_TRIES: u32 = 300;

/// Backoff after failed stops. A restarting container engine is back within seconds.
const STOP_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// Uptime after which a worker counts as ready. Most broken workers exit within seconds, once they
/// have loaded their code and tried their dependencies.
const WORKER_READY_UPTIME: Duration = Duration::from_secs(5);

/// Poll interval for the listening ports of an instance that is not responding.
pub(super) const PORT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before falling back to a different port, if it is the only one the instance listens on.
const PORT_FALLBACK_DELAY: Duration = Duration::from_secs(3);

/// Delay before warning the user about an unreachable port. Some processes open a debugger port
/// first.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Delay before a failing readiness check is first reported. Most fail briefly during startup.
const CHECK_REPORT_DELAY: Duration = Duration::from_secs(5);

/// Backoff between health checks during startup.
const HEALTH_CHECK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Retries of a health check that overlapped with a snapshot's freeze. The limit keeps frequent
/// snapshots from hiding a hung instance.
const FROZEN_CHECK_RETRIES: u32 = 4;

/// Backoff between checks that an instance is accepting connections.
const ACCEPT_CHECK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(1), Duration::from_millis(100));

/// Timeout for the final readiness probe after the start timeout, and again for the port diagnosis
/// that follows.
const FINAL_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which 502 and 503 responses keep a routed service without a health check from being
/// ready.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(15);

/// A command to the worker of an instance.
#[derive(Debug)]
pub(crate) enum WorkerCommand {
    Start {
        component: Arc<Component>,
        fingerprint: String,
    },
    Watch {
        component: Arc<Component>,
        address: SocketAddr,
    },
    Freeze,
    Thaw,
    /// Stops the instance, using the stop settings of its definition if that still exists.
    Stop(Option<Arc<Component>>),
}

/// A readiness or health check failure.
#[derive(Debug, thiserror::Error)]
enum HealthError {
    #[error(transparent)]
    Probe(#[from] probe::ProbeError),
    /// The probe failed. Carries a user-facing hint about the instance's port.
    #[error("{0}; {1}")]
    WrongPort(probe::ProbeError, String),
    /// A function's readiness probe failed. Carries only a user-facing hint, because the raw probe
    /// error would describe the supervisor process instead of the user's code.
    #[error("{0}")]
    FunctionPort(String),
    #[error("the process is listening on {0} but not accepting connections")]
    NotAccepting(SocketAddr),
    #[error(
        "nothing is listening on port {0}, which the previous release served; if this is intended, remove the port from `ports` and `expose`"
    )]
    PortClosed(u16),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    Setting(#[from] SettingError),
}

/// Dependencies shared by all instance workers.
#[derive(Debug)]
pub(crate) struct WorkerContext {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) cron_store: Arc<CronStore>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) messages: mpsc::Sender<Message>,
    pub(crate) watchdogs: Arc<FencingWatchdogs>,
    pub(crate) registry_writer: RegistryWriter,
    pub(crate) audited_writer: AuditedWriter,
    pub(crate) event_log: Arc<EventLog>,
    pub(crate) host_ports: Arc<HostPorts>,
    pub(crate) recently_used: Arc<RecentlyUsed>,
    pub(crate) blobs: Arc<ClusterBlobs>,
    pub(crate) moves: Arc<VolumeMover>,
    pub(crate) volume_guard: Arc<VolumeGuard>,
}

impl WorkerContext {
    /// Sends an input to the node task. Waits if the queue is full, because inputs must not be
    /// dropped.
    pub(crate) async fn report(&self, id: &InstanceId, input: ActivationInput) {
        // Ignore a send error: the node task's channel closes only on daemon shutdown.
        let _ = self
            .messages
            .send(Message::Input(id.component(), input))
            .await;
    }

    /// Runs one health check in its own task, so that a slow one does not delay a thaw.
    pub(crate) fn check(
        self: &Arc<Self>,
        id: InstanceId,
        component: Arc<Component>,
        address: SocketAddr,
    ) {
        let worker_context = Arc::clone(self);
        telemetry::spawn("health check", async move {
            let ports = worker_context.ports(&id, &component);
            let probed = ports.substitute(address).await.unwrap_or(address);
            let target = worker_context.subject(&component, probed);
            let _no_idle_connections = worker_context.forwarder.pool().pause(&id);
            let result = worker_context.check_health(&id, &component, &target).await;
            let result = result.map_err(|error| EffectError(error.to_string()));
            worker_context
                .report(&id, ActivationInput::Checked(id.clone(), result))
                .await;
            // Sample usage last, so a hung container engine cannot delay the health result.
            worker_context.sample_usage(id.clone());
            ports.refresh(address).await;
        });
    }

    fn ports<'a>(&'a self, id: &'a InstanceId, component: &'a Component) -> DeclaredPorts<'a> {
        DeclaredPorts {
            context: self,
            id,
            component,
        }
    }

    /// Runs a health check, and repeats it if it failed while a snapshot froze the instance.
    async fn check_health(
        &self,
        id: &InstanceId,
        component: &Arc<Component>,
        target: &ProbeTarget,
    ) -> Result<(), HealthError> {
        let mut retries = 0..FROZEN_CHECK_RETRIES;
        loop {
            let sequence = self.runtime.wait_for_snapshot(id).await;
            let check = async {
                if component.kind != Kind::Worker {
                    probe::check(target.clone()).await?;
                }
                self.run_check(id, component, target).await
            };
            let result = check.await;
            if result.is_ok()
                || retries.next().is_none()
                || self.runtime.wait_for_snapshot(id).await == sequence
            {
                return result;
            }
        }
    }

    /// Reports an instance's resource usage in the background.
    pub(crate) fn sample_usage(self: &Arc<Self>, id: InstanceId) {
        let worker_context = Arc::clone(self);
        telemetry::spawn("usage sample", async move {
            if let Some(usage) = worker_context.runtime.usage(&id).await {
                let input = ActivationInput::UsageSampled(id.clone(), usage);
                worker_context.report(&id, input).await;
            }
        });
    }

    /// Runs the component's health check command, if it has one.
    async fn run_check(
        &self,
        id: &InstanceId,
        component: &Arc<Component>,
        target: &ProbeTarget,
    ) -> Result<(), HealthError> {
        let health = &target.health;
        if !health.has_command() {
            return Ok(());
        }
        let cfg = self.catalog.decrypted_settings(component)?;
        let version = self.catalog.read().fingerprint(component);
        let spec = InstanceSpec::new(id.clone(), Arc::clone(component), version, cfg);
        let command = &spec.component.health.command;
        let check = self
            .runtime
            .run_in_instance(&spec, target.address, command, health.timeout);
        let mut result = check.await;
        if let Err(
            CheckError::ExecFailed { command, .. } | CheckError::ExecTimedOut { command, .. },
        ) = &mut result
        {
            // The expanded command may contain secrets.
            *command = component.health.command.join(" ");
        }
        Ok(result?)
    }

    /// Whether the volumes of a component may be mounted now. A move may have begun since the node task
    /// decided to start an instance.
    fn may_mount(&self, component: &Component) -> bool {
        let moves = self.catalog.read().volume_moves.of(component);
        let is_open = |last: &Arc<VolumeMove>| last.access(self.view.me()) == VolumeAccess::Open;
        moves.iter().all(is_open)
    }

    /// Whether an instance of a component is ready on any node.
    fn has_ready_instance(&self, name: &ComponentName) -> bool {
        !self.ready_nodes(name).is_empty()
    }

    fn ready_nodes(&self, name: &ComponentName) -> Vec<NodeId> {
        let status = self.view.status();
        let loads = status.loads.get(name).into_iter().flatten();
        let ready = loads.filter(|(_, load)| {
            (load.instances.iter()).any(|instance| instance.state == InstanceState::Ready)
        });
        ready.map(|(node, _)| *node).collect()
    }

    /// The kind of a component according to its current definition.
    fn kind(&self, name: &ComponentName) -> Option<Kind> {
        let definitions = self.catalog.read();
        Some(definitions.component(name)?.value.kind)
    }

    /// Builds the health probe target from current state, since health settings and routes may have
    /// changed after the instance started.
    fn subject(&self, component: &Component, address: SocketAddr) -> ProbeTarget {
        let definitions = self.catalog.read();
        let current = definitions.component(&component.name);
        let current = current.map(|entry| &*entry.value).filter(|current| {
            std::ptr::eq(*current, component)
                || current.fingerprint(None) == component.fingerprint(None)
        });
        ProbeTarget {
            address,
            health: current.unwrap_or(component).health.clone(),
            host: definitions.sources.host(&component.name).map(str::to_owned),
        }
    }

    /// Records a component's volumes in the registry, so placement keeps it with its data.
    pub(crate) async fn declare_volumes(
        &self,
        name: &ComponentName,
        volumes: BTreeMap<String, String>,
    ) -> Result<(), EditError> {
        self.edit(image_volumes::declare(name.clone(), volumes))
            .await
    }

    async fn edit(&self, edit: Edit) -> Result<(), EditError> {
        self.audited_writer.edit(edit).await.map(drop)
    }

    pub(crate) fn note(
        &self,
        component: &ComponentName,
        instance: Option<&InstanceId>,
        text: &str,
    ) {
        match instance {
            Some(instance) => {
                tracing::info!(%instance, "{text}");
                self.logs.system(Clock::wall(), instance, text);
            }
            None => tracing::info!(%component, "{text}"),
        }
    }

    pub(crate) fn forget(&self, id: &InstanceId) {
        self.forwarder.pool().forget(id);
        self.watchdogs.end(id);
        self.host_ports.forget(id);
        self.recently_used.record_stop(&id.component());
        // A start can fail before it claims its container.
        if let Some(parked) = self.runtime.parked() {
            parked.discard(id);
        }
    }

    /// Signals `done` once all given workers have finished their commands.
    pub(crate) fn finish(
        &self,
        workers: impl IntoIterator<Item = InstanceWorker>,
        done: oneshot::Sender<()>,
    ) {
        let tasks: Vec<_> = workers.into_iter().map(|worker| worker.task).collect();
        telemetry::spawn("stop all", async move {
            for task in tasks {
                // The panic of a worker has already been logged by `telemetry::spawn`.
                let _ = task.await;
            }
            let _ = done.send(());
        });
    }

    /// Reads an instance's log tail for a failure report. Empty if the disk hangs.
    pub(crate) async fn last_lines(&self, id: &InstanceId) -> Vec<String> {
        let (logs, id) = (Arc::clone(&self.logs), id.clone());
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
pub(crate) struct InstanceWorker {
    commands: mpsc::Sender<WorkerCommand>,
    abandoned: CancellationToken,
    task: JoinHandle<()>,
}

impl InstanceWorker {
    pub(crate) fn start(id: InstanceId, worker_context: Arc<WorkerContext>) -> Self {
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let abandoned = CancellationToken::new();
        let work = InstanceTask {
            id,
            worker_context,
            abandoned: abandoned.clone(),
            is_adopted: false,
        };
        let task = telemetry::spawn_supervised("instance worker", work.run(receiver));
        Self {
            commands,
            abandoned,
            task,
        }
    }

    pub(crate) fn send(&self, command: WorkerCommand) {
        if let Err(error) = self.commands.try_send(command) {
            tracing::error!(%error, "dropped an internal command: the task that manages the instance is unresponsive");
        }
    }

    /// Cancels the wait for readiness. The instance is stopped without a report.
    pub(crate) fn abandon(&self) {
        self.abandoned.cancel();
    }
}

/// Formats the hint for a process that listens on an unexpected port.
fn other_port(component: &Component, found: SocketAddr, expected: SocketAddr) -> String {
    let (found, expected) = (found.port(), expected.port());
    let hint = port_hint(found, component.is_compose_service());
    format!("the process is listening on port {found}, not on {expected}: {hint}")
}

struct InstanceTask {
    id: InstanceId,
    worker_context: Arc<WorkerContext>,
    abandoned: CancellationToken,
    /// Whether an earlier daemon process started the instance.
    is_adopted: bool,
}

impl InstanceTask {
    async fn run(mut self, mut commands: mpsc::Receiver<WorkerCommand>) {
        while let Some(command) = commands.recv().await {
            match command {
                WorkerCommand::Start {
                    component,
                    fingerprint,
                } => self.start(component, fingerprint).await,
                // An adopted job may already be handling an event, so report it ready only if it is
                // still waiting.
                WorkerCommand::Watch { component, address } if component.kind == Kind::Job => {
                    let secret = self.worker_context.runtime.supervisor_secret(&self.id);
                    if probe::waits_for_event(address, &secret).await {
                        self.report(ActivationInput::Ready(self.id.clone())).await;
                    }
                }
                WorkerCommand::Watch { component, .. } if component.kind == Kind::Worker => {
                    self.report(ActivationInput::Ready(self.id.clone())).await;
                }
                WorkerCommand::Watch { component, address } => {
                    self.is_adopted = true;
                    self.watch(&component, address, component.start_timeout)
                        .await
                }
                WorkerCommand::Freeze => {
                    let result = self
                        .worker_context
                        .runtime
                        .freeze(&self.id)
                        .await
                        .map_err(|error| EffectError(error.reason));
                    self.report(ActivationInput::Frozen(self.id.clone(), result))
                        .await;
                }
                WorkerCommand::Thaw => {
                    let result = self
                        .worker_context
                        .runtime
                        .thaw(&self.id)
                        .await
                        .map_err(|error| EffectError(error.reason));
                    self.report(ActivationInput::Thawed(self.id.clone(), result))
                        .await;
                }
                WorkerCommand::Stop(component) => {
                    let (signal, grace) = match &component {
                        Some(component) => (&*component.stop.signal, component.stop_grace()),
                        None => ("SIGTERM", SHORT_GRACE),
                    };
                    // Keep no idle pooled connections during the stop, because many servers exit
                    // only once all their connections are closed.
                    let _no_idle_connections = self.worker_context.forwarder.pool().pause(&self.id);
                    let is_worker =
                        (component.as_ref()).is_some_and(|one| one.kind == Kind::Worker);
                    self.stop_until_gone(signal, grace, is_worker).await;
                }
            }
        }
    }

    /// Starts the sleeping services that a component depends on, and waits until they are ready.
    /// If one fails, the component starts anyway, as it would have while that service was running.
    async fn wake_dependencies(&self, name: &ComponentName) {
        let context = &self.worker_context;
        let is_direct = |name: &ComponentName| {
            let definitions = context.catalog.read();
            (definitions.component(name))
                .is_some_and(|entry| entry.value.direct_project().is_some())
        };
        // While a project leaves a drained node, its new instances cannot reach the old ones.
        let is_ready = |service: &ComponentName| {
            let nodes = context.ready_nodes(service);
            if is_direct(name) && is_direct(service) {
                nodes.contains(&context.view.me())
            } else {
                !nodes.is_empty()
            }
        };
        if is_ready(name) {
            return;
        }
        let mut services = context.catalog.read().required_services(name);
        services.retain(|service| !is_ready(service));
        let wake = |service: ComponentName| async move {
            context.note(name, Some(&self.id), &format!("waiting for {service}"));
            let result = if is_direct(&service) {
                // It never sleeps, and may have no port at which an event could wait for it.
                let ready = async {
                    while !is_ready(&service) {
                        tokio::time::sleep(PORT_POLL_INTERVAL).await;
                    }
                };
                tokio::time::timeout(PREWARM_TIMEOUT, ready)
                    .await
                    .map_err(|_| RpcError::Timeout)
            } else {
                context.cron_store.warm(&service, PREWARM_TIMEOUT).await
            };
            if let Err(error) = result {
                let text = format!("starting although {service} is not ready: {error}");
                context.note(name, Some(&self.id), &text);
            }
        };
        join_all(services.into_iter().map(wake)).await;
    }

    async fn start(&self, component: Arc<Component>, fingerprint: String) {
        let wake = self.wake_dependencies(&component.name);
        if self.abandoned.run_until_cancelled(wake).await.is_none() {
            return self.clear(SHORT_GRACE, false).await;
        }
        if !self.worker_context.may_mount(&component) {
            // Report the instance as stopped without starting it. The node task reconciles once it
            // observes the volume move.
            return self
                .report(ActivationInput::Stopped(self.id.clone(), Ok(())))
                .await;
        }
        // The settings may have changed since the fingerprint was computed. That is safe, because
        // the resulting new fingerprint causes this instance to be replaced.
        let catalog = &self.worker_context.catalog;
        let spec = match catalog.instance_spec(self.id.clone(), Arc::clone(&component), fingerprint)
        {
            Ok(spec) => spec,
            Err(error) => return self.start_failed(Phase::Start, error.to_string()).await,
        };
        if component.singleton == Singleton::Strict
            && let Err(error) = self.worker_context.watchdogs.begin(&self.id)
        {
            return self
                .start_failed(
                    Phase::Start,
                    format!("cannot start the fencing watchdog of a strict singleton: {error}"),
                )
                .await;
        }
        self.worker_context.host_ports.starts(&self.id);
        // Run the start in its own task, so that the node task gets a result even if the runtime
        // panics.
        let (context, progress) = (Arc::clone(&self.worker_context), self.progress());
        let mut starting = telemetry::spawn("start", async move {
            context.volume_guard.check(&spec.component).await?;
            context
                .moves
                .sync_seeds(&spec.component, &context.blobs, &progress)
                .await?;
            context.runtime.start(&spec, progress).await
        });
        let started = tokio::select! {
            biased;
            () = self.abandoned.cancelled() => {
                // On cancellation, the runtime starts no further step and cleans up what it
                // created.
                starting.abort();
                // Let the current start step finish; until then there is nothing to stop.
                let _ = (&mut starting).await;
                return self.clear(SHORT_GRACE, false).await;
            }
            started = &mut starting => started,
        };
        let parked = self.worker_context.runtime.parked();
        let started = match started {
            Ok(Ok(started)) => started,
            Ok(Err(_)) if parked.is_some_and(|parked| parked.was_discarded(&self.id)) => {
                // Not a failure: nothing ran, and the node task starts another instance at once.
                return self
                    .report(ActivationInput::Stopped(self.id.clone(), Ok(())))
                    .await;
            }
            Ok(Err(error)) if !error.undeclared.is_empty() => {
                let declared = self
                    .worker_context
                    .declare_volumes(&component.name, error.undeclared);
                let input = match declared.await {
                    // Nothing was started. Placement is recomputed with the declared volumes.
                    Ok(()) => ActivationInput::Stopped(self.id.clone(), Ok(())),
                    Err(error) => {
                        ActivationInput::NoRuntime(self.id.clone(), Phase::Start, error.to_string())
                    }
                };
                return self.report(input).await;
            }
            Ok(Err(error)) if error.unavailable => {
                self.worker_context.watchdogs.leave(&self.id);
                return self
                    .report(ActivationInput::NoRuntime(
                        self.id.clone(),
                        error.phase,
                        error.reason,
                    ))
                    .await;
            }
            Ok(Err(error)) => return self.start_failed(error.phase, error.reason).await,
            Err(_) => {
                return self
                    .start_failed(
                        Phase::Start,
                        "internal runtime error; see the maelstromd log".into(),
                    )
                    .await;
            }
        };
        self.report(ActivationInput::Started(
            self.id.clone(),
            started.address,
            started.handle,
        ))
        .await;
        // Claim the volumes before reporting readiness, so that the claim is durable before the
        // first request.
        let context = &self.worker_context;
        let claim = context
            .volume_guard
            .claim(component.writable_volumes(), &context.registry_writer);
        self.abandoned.run_until_cancelled(claim).await;
        self.watch(&component, started.address, component.start_timeout)
            .await;
    }

    /// Waits until the instance is ready, and reports that or the failure. Stops the instance if it
    /// is abandoned.
    async fn watch(&self, component: &Arc<Component>, address: SocketAddr, limit: Duration) {
        let ready = self.until_ready(component, address, limit);
        match self.abandoned.run_until_cancelled(ready).await {
            Some(Ok(())) => {
                self.worker_context
                    .recently_used
                    .record_ready(component.name.clone());
                self.report(ActivationInput::Ready(self.id.clone())).await;
                let (context, id) = (Arc::clone(&self.worker_context), self.id.clone());
                let component = Arc::clone(component);
                telemetry::spawn("host ports", async move {
                    host_ports::inspect(&context, &id, &component, address).await;
                    context.ports(&id, &component).record_startup().await;
                });
            }
            // Only report the failure; the node task then sends the command to stop the instance.
            Some(Err(error)) => self.start_failed(Phase::Ready, error.to_string()).await,
            None => {
                // A worker may be mid-task even before it is ready, so give it the full stop grace
                // period.
                let may_work = component.kind == Kind::Worker || component.as_worker().is_some();
                let grace = may_work.then(|| component.stop_grace());
                self.clear(grace.unwrap_or(SHORT_GRACE), may_work).await;
            }
        }
    }

    /// Waits for readiness, for up to `limit` plus one final probe. The error gives the cause and a
    /// suggested fix.
    async fn until_ready(
        &self,
        component: &Arc<Component>,
        mut address: SocketAddr,
        limit: Duration,
    ) -> Result<(), HealthError> {
        if component.kind == Kind::Worker {
            return self.until_steady(component, address, limit).await;
        }
        let clock = Clock::new();
        let left = || limit.saturating_sub(clock.mono().since(Mono(0)));
        let ports = self.worker_context.ports(&self.id, component);
        let readiness = loop {
            let target = || self.worker_context.subject(component, address);
            let report_not_ready = |error: &probe::ProbeError| {
                // Report the probe error only for HTTP health checks; `detect_listen_address` gives
                // a better diagnosis for a closed port.
                if component.health.path.is_some() {
                    let input = ActivationInput::NotReady(self.id.clone(), error.to_string());
                    // The report is informational, so dropping it is harmless.
                    let message = Message::Input(self.id.component(), input);
                    let _ = self.worker_context.messages.try_send(message);
                }
            };
            let left = left().max(FINAL_PROBE_TIMEOUT.min(limit));
            let found = tokio::select! {
                biased;
                readiness = probe::wait_ready(target, left, WARN_AFTER, report_not_ready) => break readiness,
                found = self.detect_listen_address(component, address) => found,
                other = ports.until_idle(address), if component.named_port().is_some() => {
                    let text = format!("nothing is listening on port {}; using port {} for the readiness check instead", address.port(), other.port());
                    self.worker_context.note(&component.name, Some(&self.id), &text);
                    address = other;
                    break Ok(());
                }
                () = self.until_worker(component) => return Ok(()),
            };
            let text = format!(
                "the process is listening on {found}, not on {address}; routing requests to the detected address"
            );
            tracing::warn!(instance = %self.id, "{text}");
            self.worker_context
                .logs
                .system(Clock::wall(), &self.id, &text);
            self.report(ActivationInput::AddressChanged(self.id.clone(), found))
                .await;
            address = found;
        };
        if let Err(error) = readiness {
            if self.is_worker(component).await {
                return Ok(());
            }
            let advice =
                tokio::time::timeout(FINAL_PROBE_TIMEOUT, self.advise(component, address)).await;
            return Err(match advice {
                Ok(PortDiagnosis::Warn(text)) if component.kind == Kind::Function => {
                    HealthError::FunctionPort(text)
                }
                Ok(PortDiagnosis::Warn(text) | PortDiagnosis::Unreachable(text)) => {
                    HealthError::WrongPort(error, text)
                }
                Ok(PortDiagnosis::Use(found)) => {
                    HealthError::WrongPort(error, other_port(component, found, address))
                }
                Ok(PortDiagnosis::Wait) | Err(_) => error.into(),
            });
        }
        // Check the accept backlog only for services: jobs and functions run behind the supervisor,
        // which accepts connections immediately.
        let is_server = component.kind == Kind::Service && component.health.path.is_none();
        if is_server && self.worker_context.has_ready_instance(&component.name) {
            self.until_accepting(address, &left).await?;
        }
        self.until_passing(component, left(), || self.last_checks(component, address))
            .await?;
        let context = &self.worker_context;
        if is_server
            && !component.health.has_command()
            && context.catalog.read().sources.is_routed(&component.name)
        {
            let target = context.subject(component, address);
            probe::wait_for_upstream(&target, left().min(UPSTREAM_TIMEOUT)).await;
        }
        Ok(())
    }

    /// Repeats a check for up to `limit`, and meanwhile reports why it fails.
    ///
    /// The check of a Compose service gates only its release. A later start, such as after a reboot,
    /// waits as long as Docker takes to report it unhealthy, unless another instance serves.
    async fn until_passing<F>(
        &self,
        component: &Component,
        limit: Duration,
        check: impl Fn() -> F,
    ) -> Result<(), HealthError>
    where
        F: Future<Output = Result<(), HealthError>>,
    {
        let (clock, mut failures, mut report_after) = (Clock::new(), 0, CHECK_REPORT_DELAY);
        while let Err(problem) = check().await {
            let elapsed = clock.mono().since(Mono(0));
            let (context, health) = (&self.worker_context, &component.health);
            let is_overdue = elapsed >= health.interval * health.failures.get()
                && !context.has_ready_instance(&component.name);
            if !component.replaces_unhealthy()
                && (self.is_adopted || is_overdue || elapsed >= limit)
                && !context.ports(&self.id, component).is_new_revision()
            {
                return Ok(());
            }
            if elapsed >= limit {
                return Err(problem);
            }
            if elapsed >= report_after {
                report_after = elapsed * 2;
                self.report(ActivationInput::NotReady(
                    self.id.clone(),
                    problem.to_string(),
                ))
                .await;
            }
            failures += 1;
            tokio::time::sleep(HEALTH_CHECK_BACKOFF.pause(failures, fastrand::u64(..))).await;
        }
        Ok(())
    }

    /// Runs the readiness checks that follow an open port: the definition's health command, or else
    /// protocol-specific and image-defined checks.
    async fn last_checks(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
    ) -> Result<(), HealthError> {
        let context = &self.worker_context;
        context.runtime.check_port(&self.id, address).await?;
        if let Some(port) = context.ports(&self.id, component).missing().await {
            return Err(HealthError::PortClosed(port));
        }
        if !component.health.command.is_empty() {
            let target = context.subject(component, address);
            return context.run_check(&self.id, component, &target).await;
        }
        if component.health.path.is_some() {
            return Ok(());
        }
        if probe::is_postgres(component, address) {
            probe::postgres(address).await?;
        }
        Ok(context.runtime.check(&self.id).await.unwrap_or(Ok(()))?)
    }

    /// Waits for a worker's health command to succeed or, without one, for a minimum uptime.
    async fn until_steady(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
        limit: Duration,
    ) -> Result<(), HealthError> {
        if !component.health.has_command() {
            tokio::time::sleep(WORKER_READY_UPTIME.min(limit)).await;
        }
        let context = &self.worker_context;
        let check = || async move {
            if component.health.command.is_empty() && component.is_compose_service() {
                // `condition: service_healthy` can refer to the check of the image.
                return Ok(context.runtime.check(&self.id).await.unwrap_or(Ok(()))?);
            }
            let target = context.subject(component, address);
            context.run_check(&self.id, component, &target).await
        };
        self.until_passing(component, limit, check).await
    }

    /// Waits until the component's kind changes to worker.
    async fn until_worker(&self, component: &Component) {
        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            if self.worker_context.kind(&component.name) == Some(Kind::Worker) {
                return;
            }
        }
    }

    /// Whether a service that missed its start timeout is really a worker. If nothing suggests a
    /// server, reclassifies it in the definition.
    async fn is_worker(&self, component: &Component) -> bool {
        let context = &self.worker_context;
        // Reclassify only a service that is confirmed to have no listening sockets. Otherwise it
        // may be a slow server or listen on another port.
        if component.kind != Kind::Service
            || context.runtime.listening(&self.id).await != Some(Vec::new())
        {
            return false;
        }
        for failures in 1.. {
            let edit = components::reclassify_as_worker(component.name.clone());
            match context.edit(edit).await {
                Ok(()) => break,
                // Retry transient errors instead of killing a process that may be mid-task.
                Err(EditError::Disk(_) | EditError::Busy) => {}
                Err(_) => return false,
            }
            tokio::time::sleep(STOP_RETRY.pause(failures, fastrand::u64(..))).await;
        }
        context.kind(&component.name) == Some(Kind::Worker)
    }

    /// Waits until the instance accepts connections. Prefork servers such as gunicorn listen before
    /// loading the application, leaving connections in the backlog.
    async fn until_accepting(
        &self,
        address: SocketAddr,
        left: &impl Fn() -> Duration,
    ) -> Result<(), HealthError> {
        let Ok(_connection) = TcpStream::connect(address).await else {
            return Ok(());
        };
        let (mut is_held, mut checks) = (false, 0);
        loop {
            tokio::time::sleep(ACCEPT_CHECK_BACKOFF.pause(checks, fastrand::u64(..))).await;
            checks += 1;
            let runtime = &self.worker_context.runtime;
            match runtime.queued(&self.id, address.port()).await {
                Some(0) => return Ok(()),
                // Assume readiness if the runtime cannot inspect the instance's sockets.
                None if !is_held => return Ok(()),
                // The socket disappeared because the instance is exiting. Keep waiting, since the
                // exit is reported separately.
                None => {}
                Some(_) => is_held = true,
            }
            if left().is_zero() {
                return Err(HealthError::NotAccepting(address));
            }
        }
    }

    /// Resolves once the instance is confirmed to listen on a different address, and returns it.
    async fn detect_listen_address(
        &self,
        component: &Component,
        address: SocketAddr,
    ) -> SocketAddr {
        let (mut waited, mut has_warned) = (Duration::ZERO, component.kind != Kind::Service);
        let mut has_reported_unreachable = false;
        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            waited += PORT_POLL_INTERVAL;
            let is_free = !component.port_variable && component.named_port().is_none();
            if is_free && waited >= PORT_FALLBACK_DELAY {
                let listening = self.worker_context.runtime.listening(&self.id).await;
                if let Some(found) = first_port(address, &listening.unwrap_or_default()) {
                    return found;
                }
            }
            match self.advise(component, address).await {
                PortDiagnosis::Use(found) if found.port() == address.port() => return found,
                // Switch ports only after a delay and an HTTP probe, because the process may open a
                // debugger or metrics port first.
                PortDiagnosis::Use(found)
                    if waited >= PORT_FALLBACK_DELAY && probe::speaks_http(found).await =>
                {
                    return found;
                }
                PortDiagnosis::Wait
                    if waited >= PORT_FALLBACK_DELAY
                        && self.is_only_on_ipv6(component, address).await =>
                {
                    return (Ipv6Addr::LOCALHOST, address.port()).into();
                }
                PortDiagnosis::Warn(text) if waited >= WARN_AFTER && !has_warned => {
                    has_warned = true;
                    self.report(ActivationInput::NotReady(self.id.clone(), text))
                        .await;
                }
                // The detected port does not speak HTTP and may belong to a database, so warn
                // instead of switching to it.
                PortDiagnosis::Use(found) if waited >= WARN_AFTER && !has_warned => {
                    has_warned = true;
                    let text = other_port(component, found, address);
                    self.report(ActivationInput::NotReady(self.id.clone(), text))
                        .await;
                }
                PortDiagnosis::Unreachable(text)
                    if waited >= PORT_FALLBACK_DELAY && !has_reported_unreachable =>
                {
                    has_reported_unreachable = true;
                    self.report(ActivationInput::Unreachable(self.id.clone(), text))
                        .await;
                }
                PortDiagnosis::Use(_)
                | PortDiagnosis::Wait
                | PortDiagnosis::Warn(_)
                | PortDiagnosis::Unreachable(_) => {}
            }
        }
    }

    /// Whether the process listens on the IPv6 wildcard address without the usual dual-stack IPv4
    /// support.
    async fn is_only_on_ipv6(&self, component: &Component, address: SocketAddr) -> bool {
        let [any, local] =
            [Ipv6Addr::UNSPECIFIED, Ipv6Addr::LOCALHOST].map(|ip| (ip, address.port()).into());
        matches!(component.workload, Workload::Command(_))
            && self
                .worker_context
                .runtime
                .listening(&self.id)
                .await
                .is_some_and(|listening| listening.contains(&any))
            && !probe::speaks_http(address).await
            && probe::speaks_http(local).await
    }

    async fn advise(&self, component: &Component, address: SocketAddr) -> PortDiagnosis {
        if component.kind == Kind::Function {
            // For a function, a closed port means that it has not polled for an event, since its
            // supervisor listens only after the first poll.
            return PortDiagnosis::Warn(
                "the function is running but has not polled for an event from the Lambda Runtime API; use a Lambda runtime \
                 client as the entrypoint, or remove `kind: function`"
                    .to_owned(),
            );
        }
        let listening = self.worker_context.runtime.listening(&self.id).await;
        let listening = listening.unwrap_or_default();
        let is_container = matches!(component.workload, Workload::Image(_));
        // Treat the configured port as authoritative only if the `PORT` variable is not also set.
        let is_chosen = component.port.is_some() && !component.env.contains_key(PORT_VARIABLE);
        advise(
            address,
            &listening,
            is_chosen,
            is_container,
            component.is_compose_service(),
        )
    }

    /// Removes the instance, even if it is still being created. A later stop command finds nothing,
    /// which is fine.
    async fn clear(&self, grace: Duration, may_work: bool) {
        for _ in 0..CLEAR_TRIES {
            match self.stop("SIGTERM", grace, may_work).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(instance = %self.id, %error, "cannot remove an instance; will retry")
                }
            }
            tokio::time::sleep(CLEAR_RETRY).await;
        }
        tracing::warn!(instance = %self.id, "cannot remove an instance");
    }

    /// Retries the stop until it succeeds: Docker may be unresponsive, and the instance holds
    /// memory, ports and possibly a singleton lease. Tries only once during daemon shutdown.
    async fn stop_until_gone(&self, signal: &str, grace: Duration, is_worker: bool) {
        for failures in 1.. {
            let result = self.stop(signal, grace, is_worker).await;
            let result = result.map_err(|error| EffectError(error.reason));
            let is_gone = result.is_ok();
            let delay = STOP_RETRY.pause(failures, fastrand::u64(..));
            self.report(ActivationInput::Stopped(self.id.clone(), result))
                .await;
            if is_gone
                || self
                    .abandoned
                    .run_until_cancelled(tokio::time::sleep(delay))
                    .await
                    .is_none()
            {
                return;
            }
        }
    }

    async fn start_failed(&self, phase: Phase, reason: String) {
        let log = self.worker_context.last_lines(&self.id).await;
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
        let runtime = &self.worker_context.runtime;
        if is_worker {
            runtime.stop_main_process(&self.id, signal, grace).await
        } else {
            runtime.stop(&self.id, signal, grace).await
        }
    }

    async fn report(&self, input: ActivationInput) {
        self.worker_context.report(&self.id, input).await;
    }

    /// Returns a callback that reports start phase changes to the node task. Byte-level pull
    /// progress is not forwarded.
    fn progress(&self) -> ProgressCallback {
        let (id, worker_context) = (self.id.clone(), Arc::clone(&self.worker_context));
        let pulling = AtomicBool::new(false);
        Arc::new(move |progress| {
            let input = match progress {
                Progress::Pulling(..) if pulling.swap(true, Ordering::Relaxed) => return,
                Progress::Pulling(..) => ActivationInput::Pulling(id.clone()),
                Progress::Creating => ActivationInput::Creating(id.clone()),
            };
            // Progress is only shown to users, so a lost report does no harm.
            let _ = worker_context
                .messages
                .try_send(Message::Input(id.component(), input));
        })
    }
}
