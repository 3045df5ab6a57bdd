//! Opens the runtime and forwards its instance events to the node task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Mono;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::component::Kind;
use maelstrom_model::event_kind::EventKind;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_runtime::docker::DockerRuntime;
use maelstrom_runtime::logs::{LogStore, Retention};
use maelstrom_runtime::process::ProcessRuntime;
use maelstrom_runtime::{AdoptedInstance, InstanceExit, InstanceOwner, Runtime, RuntimeEvent};
use tokio::sync::mpsc;

use super::task::Message;
use super::{Agent, exits, sessions};
use crate::config::{Config, RuntimeChoice};
use crate::error::DaemonError;

/// Retry delay for listing instances after the runtime recovers.
const ADOPT_RETRY: Duration = Duration::from_secs(2);

/// Capacity of the runtime event channel. Each event becomes one message to the node task.
const EVENT_CHANNEL_CAPACITY: usize = 1024;

/// Minimum interval between an instance's OOM kill events, so that a process that is killed in a
/// loop cannot flood the event log.
const OOM_EVENT_INTERVAL: Duration = Duration::from_secs(60);

/// An opened runtime and the instances left by the previous daemon.
pub(crate) struct OpenRuntime {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(super) owner: InstanceOwner,
    pub(crate) logs: Arc<LogStore>,
    pub(super) events: mpsc::Receiver<RuntimeEvent>,
    pub(super) found: Vec<AdoptedInstance>,
    /// Time for which the previous daemon may still send requests to these instances.
    pub(super) shared_for: Duration,
}

/// Opens the log store and the runtime, and lists the instances left by the previous daemon.
///
/// # Errors
/// The log store or the runtime is unusable.
pub(crate) async fn open_runtime(
    config: &Config,
    owner: InstanceOwner,
    has_predecessor: bool,
) -> Result<OpenRuntime, DaemonError> {
    let retention = Retention {
        age: config.log_retention,
        bytes: config.log_max_size,
    };
    let logs = LogStore::open_with(&config.data_dir, retention);
    let logs = Arc::new(logs.map_err(DaemonError::io("open the log files in the data directory"))?);

    let (sender, events) = mpsc::channel(EVENT_CHANNEL_CAPACITY);
    let runtime = connect(config, owner, &logs, sender).await?;
    if let Some((networks, pool)) = runtime.networks().zip(config.subnet_pool) {
        networks.set_pool(pool);
    }

    let name = runtime.name();
    let failed = move |source| DaemonError::Runtime { name, source };
    if config.isolated {
        // The original of a standalone node must not run on this machine, because both would write
        // to the same volumes.
        let others = runtime.run_by_other_nodes().await.map_err(failed)?;
        if !others.is_empty() {
            return Err(DaemonError::Shared(others.join(", ")));
        }
    }

    let found = sessions::adopt(&runtime).await.map_err(failed)?;
    Ok(OpenRuntime {
        found,
        shared_for: config.drain_timeout * u32::from(has_predecessor),
        runtime,
        owner,
        logs,
        events,
    })
}

async fn connect(
    config: &Config,
    owner: InstanceOwner,
    logs: &Arc<LogStore>,
    events: mpsc::Sender<RuntimeEvent>,
) -> Result<Arc<dyn Runtime>, DaemonError> {
    let host = config.docker_host.as_deref();
    let failed = |name| move |source| DaemonError::Runtime { name, source };
    Ok(if config.runtime == RuntimeChoice::Docker {
        let connected =
            DockerRuntime::connect(host, &config.data_dir, owner, Arc::clone(logs), events).await;
        let runtime = connected.map_err(failed("docker"))?;
        Arc::new(match &config.guest_image_list {
            Some(path) => runtime.into_guest(path.clone()),
            None => runtime,
        })
    } else {
        Arc::new(
            ProcessRuntime::open(&config.data_dir, owner, Arc::clone(logs), events)
                .map_err(failed("process"))?,
        )
    })
}

/// Builds the adoption inputs for instances of the previous daemon, which may still send them
/// requests until `used_until`.
pub(crate) fn adopted(
    found: Vec<AdoptedInstance>,
    used_until: Mono,
) -> Vec<(InstanceId, ActivationInput)> {
    let input = |found: AdoptedInstance| ActivationInput::Found {
        id: found.id,
        fingerprint: found.version,
        address: found.started.address,
        handle: found.started.handle,
        frozen: found.frozen,
        started_at: found.started_at,
        used_until,
    };
    let found = found.into_iter();
    found
        .map(|found| (found.id.clone(), input(found)))
        .collect()
}

/// Reports the events of the runtime to the node task.
pub(crate) async fn follow_runtime(mut events: mpsc::Receiver<RuntimeEvent>, agent: Arc<Agent>) {
    let clock = Clock::new();
    let mut oom_events: BTreeMap<InstanceId, Mono> = BTreeMap::new();
    while let Some(event) = events.recv().await {
        match event {
            RuntimeEvent::Exited(id, exit) => {
                if exits::may_be_final(&agent.context.catalog, &id, &exit) {
                    // Waiting for Docker and the disk must not delay other events.
                    telemetry::spawn("completion", exits::judge(Arc::clone(&agent), id, exit));
                } else {
                    report_exit(&agent, id, &exit).await;
                }
            }
            RuntimeEvent::ChildOomKilled(id) => {
                let text = "a child process ran out of memory and was killed (increase `memory.limit`, or `mem_limit` in Compose)";
                agent.logs.system(Clock::wall(), &id, text);

                let now = clock.mono();
                oom_events.retain(|_, at| now.since(*at) < OOM_EVENT_INTERVAL);
                oom_events.entry(id).or_insert_with_key(|id| {
                    tracing::warn!(instance = %id, "a child process was OOM-killed");
                    agent
                        .context
                        .event_log
                        .record_instance_event(EventKind::OomKilled, id, text);
                    now
                });
            }
            RuntimeEvent::Disconnected(reason) => {
                tracing::warn!(
                    reason,
                    "the runtime (such as Docker) is not responding; instances may still be running"
                );
                agent.update_info(|info| info.is_runtime_lost = true).await;
            }
            RuntimeEvent::Reconnected => {
                tracing::info!("the runtime (such as Docker) is responding again");
                agent.update_info(|info| info.is_runtime_lost = false).await;
                telemetry::spawn("adopt again", adopt_again(Arc::clone(&agent)));
            }
        }
    }
}

/// Reports an exit after which the instance is replaced.
pub(super) async fn report_exit(agent: &Agent, id: InstanceId, exit: &InstanceExit) {
    let log = agent.last_lines(&id).await;
    let mut can_complete = false;
    if let Some((component, _)) = agent.context.catalog.live(&id.component()) {
        can_complete = component.can_complete();
        agent.host_ports.exited(&component, &log);

        // Sleep cannot see a task that a worker takes from its own project's queue.
        if exit.was_killed_by_stop()
            && component.sleeps_with_project()
            && component.kind == Kind::Worker
        {
            let text = "was killed, because it outlasted its `stop_grace_period`; a task in progress may be lost";
            let event_log = &agent.context.event_log;
            event_log.record_instance_event(EventKind::Stopped, &id, text);
        }
    }

    let input = ActivationInput::Exited {
        id: id.clone(),
        how: exit.to_string(),
        // An instance that could have completed, but did not, was interrupted.
        is_success: exit.code == Some(0) && !can_complete,
        log,
    };
    agent.report(&id, input).await;
}

/// Adopts the runtime's instances after a reconnect, retrying if they cannot be listed yet.
async fn adopt_again(agent: Arc<Agent>) {
    // Retries are bounded because this task is respawned whenever the runtime reconnects.
    for _ in 0..30 {
        match sessions::adopt(&agent.context.runtime).await {
            Ok(found) => return agent.send(Message::Adopt(adopted(found, Mono(0)))).await,
            Err(error) => {
                tracing::warn!(%error, "cannot get the instance list from the runtime; will retry")
            }
        }
        tokio::time::sleep(ADOPT_RETRY).await;
    }
}
