//! Watches Docker for container exits and engine availability. Periodic reconciliation catches
//! missed events.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State, EventMessage};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::{StreamExt as _, TryStreamExt as _};
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Backoff;
use maelstrom_io::clock::Clock;

use super::client::{CallError, SHORT_TIMEOUT};
use super::create::{
    EXEC_SUPERVISOR, LABEL_INSTANCE, LABEL_NAME, LABEL_VERSION, container_name, owner_filter,
};
use super::instance::{FreezeState, Instance};
use super::retry::RetryBackoff;
use super::termination::{kill_unknown, release_with_retries, report};
use super::volumes::name_of;
use super::{Shared, parking, retention};
use crate::{InstanceOwner, RuntimeEvent};

/// Reconciliation interval. Docker drops events for slow readers and between subscriptions. Listing
/// costs about 1 ms per ten containers.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);

/// Delay before the first reconciliation, to let the subscription take effect.
const FIRST_RECONCILE_DELAY: Duration = Duration::from_millis(100);

/// Reconnect backoff. Docker takes 1-10 s to restart.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Watches Docker events until the daemon stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut lost = false;
    let mut retry = RetryBackoff::new(RETRY);
    loop {
        let (reason, is_hanging) = tokio::select! {
            () = shared.closed.cancelled() => return,
            reason = listen(&shared, &mut lost, &mut retry) => (reason, false),
            reason = shared.client.hangs() => (reason, true),
        };

        if is_hanging || (!lost && shared.client.reconnect().await.is_err()) {
            let error = shared.client.set_lost();
            if !lost && !report_lost(&shared, &reason, error).await {
                return;
            }
            lost = true;
        }

        if lost && !reconnect(&shared, &mut retry).await {
            return;
        }

        // Back off, so that an event stream that keeps failing immediately does not cause a busy
        // loop.
        retry.wait().await;
    }
}

/// Reports that Docker is unreachable. Returns false on daemon shutdown.
async fn report_lost(shared: &Arc<Shared>, reason: &str, error: CallError) -> bool {
    tracing::warn!(reason, "lost the connection to Docker");
    parking::discard_all(shared);

    // Thaw all containers: on startup Docker kills them (unless live-restore is enabled) and would
    // hang on frozen ones. Survivors keep running until they are frozen again.
    for instance in shared.table.running() {
        thaw_for_termination(instance).await;
    }

    let lost = RuntimeEvent::Disconnected(error.message);
    shared.events.send(lost).await.is_ok()
}

/// Retries until Docker responds. Returns false if the daemon shuts down first.
async fn reconnect(shared: &Shared, retry: &mut RetryBackoff) -> bool {
    loop {
        tokio::select! {
            () = shared.closed.cancelled() => return false,
            () = retry.wait() => {}
        }
        if shared.client.reconnect().await.is_ok() {
            return true;
        }
    }
}

/// Reads events until the stream ends. Longer work is done in other tasks, because Docker drops
/// events if the reader waits.
async fn listen(shared: &Arc<Shared>, lost: &mut bool, retry: &mut RetryBackoff) -> String {
    let options = EventsOptionsBuilder::new()
        .filters(
            &[
                ("type".to_owned(), vec!["container".to_owned()]),
                ("label".to_owned(), owner_filter(&shared.owner)),
                (
                    "event".to_owned(),
                    ["die", "oom", "destroy", "kill", "pause", "unpause"]
                        .map(str::to_owned)
                        .to_vec(),
                ),
            ]
            .into_iter()
            .collect(),
        )
        .build();
    let docker = shared.client.docker();
    let mut events = Box::pin(docker.events(Some(options)));

    let mut reconciling = Box::pin(tokio::time::sleep(FIRST_RECONCILE_DELAY));
    let (done, mut checked) = tokio::sync::mpsc::channel::<Result<(), CallError>>(1);
    let mut is_reconnected = false;
    loop {
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(event)) => handle(shared, &event),
                Some(Err(error)) => return error.to_string(),
                None => return "the Docker event stream ended".to_owned(),
            },
            () = &mut reconciling => {
                let shared = Arc::clone(shared);
                let done = done.clone();
                maelstrom_io::telemetry::spawn_supervised("docker-reconcile", async move {
                    let result = reconcile(&shared).await;
                    // Sending fails only if the event stream has ended, in which case the result is
                    // not needed.
                    drop(done.send(result).await);
                });
                // The timer is re-armed when the result arrives.
                reconciling = Box::pin(tokio::time::sleep(Duration::MAX));
            }
            // Wait for channel capacity in its own `select!` branch, so that Docker events are
            // still read. Docker drops unread events.
            Ok(permit) = shared.events.reserve(), if *lost && is_reconnected => {
                tracing::info!("reconnected to Docker");
                permit.send(RuntimeEvent::Reconnected);
                *lost = false;
            }
            Some(result) = checked.recv() => {
                reconciling = Box::pin(tokio::time::sleep(RECONCILE_INTERVAL));
                match result {
                    Ok(()) => {
                        retry.reset();
                        is_reconnected = true;
                    }
                    Err(error) if error.unavailable => return error.message,
                    Err(error) => tracing::warn!(%error, "cannot list containers"),
                }
            }
        }
    }
}

fn handle(shared: &Arc<Shared>, event: &EventMessage) {
    let Some(actor) = &event.actor else { return };
    let attributes = actor.attributes.as_ref();
    let attribute = |name: &str| attributes.and_then(|all| all.get(name)).map(String::as_str);
    let Some(instance) = attribute(LABEL_INSTANCE)
        .and_then(|id| id.parse().ok())
        .and_then(|id| shared.table.get(&id))
    else {
        return;
    };

    // Ignore events from an earlier container with the same name, which may still be undergoing
    // removal.
    if actor.id.is_none() || instance.container() != actor.id.as_deref() {
        return;
    }

    // Each of these events makes a parked container unusable. Discarding it also makes it exit, so
    // that `docker stop` does not wait for its timeout.
    if parking::discard(shared, &instance.id) {
        tracing::debug!(instance = %instance.id, event = event.action, "discarded a parked container after a Docker event");
        return;
    }

    match event.action.as_deref() {
        Some("oom") => handle_oom_kill(shared, instance),
        Some("die") => handle_die(
            shared,
            instance,
            attribute("exitCode").and_then(|code| code.parse().ok()),
        ),
        Some("destroy") => handle_exit(shared, instance, None),
        Some("kill") if !instance.is_stopping() => {
            instance.set_signaled();
            maelstrom_io::telemetry::spawn("docker-thaw", thaw_for_termination(instance));
        }
        Some("pause" | "unpause") => handle_pause(shared, instance),
        _ => {}
    }
}

/// Returns an instance's version and exit code if Docker's recent events show no signal.
///
/// The exit code alone proves nothing, because servers exit with 0 on SIGTERM. Docker keeps its
/// events in memory, so an exit caused by a shutdown of Docker or the host never qualifies.
pub(super) async fn own_exit(shared: &Shared, id: &InstanceId) -> Option<(String, i32)> {
    let mut labels = owner_filter(&shared.owner);
    labels.push(format!("{LABEL_INSTANCE}={id}"));
    let filters = [
        ("label".to_owned(), labels),
        (
            "event".to_owned(),
            ["start", "die", "kill"].map(str::to_owned).to_vec(),
        ),
    ];
    let now = jiff::Timestamp::from(Clock::wall());
    let options = EventsOptionsBuilder::new()
        .since("1")
        .until(&format!(
            "{}.{:03}999999",
            now.as_second(),
            now.subsec_millisecond()
        ))
        .filters(&filters.into_iter().collect())
        .build();

    let call = shared.client.call("events", SHORT_TIMEOUT, async |docker| {
        docker.events(Some(options)).try_collect::<Vec<_>>().await
    });

    let events = call.await.ok()?.into_iter().filter_map(|event| {
        let attributes = event.actor?.attributes?;
        let name = attributes.get("name")?;
        let is_own = *name == container_name(id) || attributes.get(LABEL_NAME) == Some(name);
        is_own.then_some((event.action?, attributes))
    });

    // The process exited by itself only if `die` is the sole event since its last start.
    let last_run = events.rev().take_while(|(action, _)| action != "start");
    let [(action, mut attributes)] = <[_; 1]>::try_from(last_run.collect::<Vec<_>>()).ok()?;
    if action != "die" {
        return None;
    }

    let code = attributes.get("exitCode")?.parse().ok()?;
    Some((attributes.remove(LABEL_VERSION)?, code))
}

/// Handles a `die` event. That of a retained container may belong to its previous run.
fn handle_die(shared: &Arc<Shared>, instance: Arc<Instance>, code: Option<i32>) {
    let container = instance.container().unwrap_or_default().to_owned();
    if !shared.retained.contains(&container) || instance.is_stopping() {
        return handle_exit(shared, instance, code);
    }

    let shared = Arc::clone(shared);
    maelstrom_io::telemetry::spawn("docker-died", async move {
        drop(instance.frozen.lock().await);
        let found = shared.client.inspect(&container).await.ok();
        if found.and_then(|found| found.state?.running) != Some(true) {
            handle_exit(&shared, instance, code);
        }
    });
}

fn handle_exit(shared: &Arc<Shared>, instance: Arc<Instance>, code: Option<i32>) {
    if instance.set_ended(code) {
        report(shared, instance);
    }
}

/// How long a container must survive an OOM kill for the victim to count as a child process.
const OOM_SURVIVAL_TIME: Duration = Duration::from_secs(2);

/// Reports an OOM kill if the container survives it. Otherwise the exit status carries it.
fn handle_oom_kill(shared: &Arc<Shared>, instance: Arc<Instance>) {
    instance.set_out_of_memory();
    if instance.is_oom_pending.swap(true, Ordering::AcqRel) {
        return;
    }

    let shared = Arc::clone(shared);
    maelstrom_io::telemetry::spawn("docker-oom", async move {
        tokio::time::sleep(OOM_SURVIVAL_TIME).await;
        instance.is_oom_pending.store(false, Ordering::Release);
        let Some(container) = instance.container() else {
            return;
        };

        // Ask Docker, because the `die` event of a busy engine can be seconds late.
        let found = shared.client.inspect(container).await.ok();
        let has_exited = found.and_then(|found| found.state?.running) == Some(false);
        if !has_exited && !instance.is_ended() {
            let event = RuntimeEvent::ChildOomKilled(instance.id.clone());
            _ = shared.events.send(event).await;
        }
    });
}

/// Thaws an instance that was signaled externally (`docker stop`, `docker rm -f`, or Docker's own
/// shutdown). Docker is unaware of the cgroup freeze and would hang waiting for the container to
/// exit.
async fn thaw_for_termination(instance: Arc<Instance>) {
    let mut frozen = instance.frozen.lock().await;
    if let FreezeState::Cgroup(freezer) = &*frozen {
        match freezer.thaw() {
            Ok(()) => *frozen = FreezeState::Thawed,
            Err(error) => {
                tracing::debug!(instance = %instance.id, %error, "cannot unpause a frozen container")
            }
        }
    }
}

/// Handles a pause or unpause event, possibly caused by this daemon. Queries Docker for the current
/// state, because events may be stale.
fn handle_pause(shared: &Arc<Shared>, instance: Arc<Instance>) {
    let shared = Arc::clone(shared);
    maelstrom_io::telemetry::spawn("docker-paused", async move {
        let mut frozen = instance.frozen.lock().await;
        let Some(container) = instance.container() else {
            return;
        };

        let Ok(found) = shared.client.inspect(container).await else {
            return;
        };
        let paused = found.state.and_then(|state| state.paused).unwrap_or(false);
        match (&*frozen, paused) {
            (FreezeState::Thawed, true) => *frozen = FreezeState::Paused,
            (FreezeState::Paused, false) => *frozen = FreezeState::Thawed,
            _ => {}
        }
    });
}

/// Lists all containers that belong to the given node and cluster, and records which of this node's
/// are retained.
pub(super) async fn list(
    shared: &Shared,
    owner: &InstanceOwner,
) -> Result<Vec<ContainerSummary>, CallError> {
    let listed = shared.client.list_labelled(owner_filter(owner)).await?;
    if *owner == shared.owner {
        for container in listed.iter().filter_map(retention::read) {
            shared.retained.insert(container);
        }
    }
    Ok(listed)
}

/// The instance that a listed container belongs to. `None` if the container has our labels but
/// another name: an image made with `docker commit` has the labels of its container, and so has
/// every container that is started from it.
pub(super) fn instance_of(container: &ContainerSummary) -> Option<InstanceId> {
    let labels = container.labels.as_ref()?;
    let id: InstanceId = labels.get(LABEL_INSTANCE)?.parse().ok()?;
    let name = name_of(container);
    // Such a copy may be given the same `container_name`, but no image brings a bind mount.
    let is_renamed = labels.get(LABEL_NAME) == Some(&name)
        && container.mounts.iter().flatten().any(|mount| {
            let is_volume = mount.name.as_ref().is_some_and(|name| !name.is_empty());
            mount.destination.as_deref() == Some(EXEC_SUPERVISOR) && !is_volume
        });
    (is_renamed || name == container_name(&id)).then_some(id)
}

/// Whether a container has a process, running or paused.
pub(super) fn is_running(container: &ContainerSummary) -> bool {
    matches!(
        container.state,
        Some(State::RUNNING | State::PAUSED | State::RESTARTING)
    )
}

/// Reconciles the table with Docker's container list: reports missed exits and removes untracked
/// containers.
pub(super) async fn reconcile(shared: &Arc<Shared>) -> Result<(), CallError> {
    // Read the container table before listing, so that a container started in between is not
    // mistaken for an exited one.
    let running = shared.table.running();
    let listed = list(shared, &shared.owner).await?;

    for instance in running {
        let found = listed
            .iter()
            .find(|found| found.id.as_deref() == instance.container());
        match found {
            Some(found) if is_running(found) => {}
            Some(_) => {
                let code = exit_code(shared, &instance).await;
                handle_exit(shared, instance, code);
            }
            None => handle_exit(shared, instance, None),
        }
    }

    // Before adoption, the table lacks the containers of the previous daemon.
    if shared.adopted.load(Ordering::Acquire) {
        for orphan in listed {
            stop_orphan(shared, &orphan);
        }
    }
    Ok(())
}

/// Kills and releases a container with our labels that is not in the table. It is left from a start
/// that failed while Docker was unreachable, or from a node that is gone.
pub(super) fn stop_orphan(shared: &Arc<Shared>, orphan: &ContainerSummary) {
    let (Some(id), Some(container)) = (instance_of(orphan), orphan.id.clone()) else {
        return;
    };
    let is_dormant = shared.retained.contains(&container) && !is_running(orphan);
    if is_dormant || matches!(orphan.state, Some(State::REMOVING)) {
        return;
    }

    // An instance has an entry from before its start until after its exit, so this one is not in use.
    // The new entry keeps its next start waiting.
    let Some(entry) = shared.table.insert(&id) else {
        return;
    };

    tracing::info!(instance = %id, "stopping an orphaned container");
    let shared = Arc::clone(shared);
    maelstrom_io::telemetry::spawn("docker-remove", async move {
        // The next reconciliation tries again.
        _ = kill_unknown(&shared, &container).await;
        shared.table.remove(&entry);
        release_with_retries(&shared, &container).await;
    });
}

async fn exit_code(shared: &Shared, instance: &Instance) -> Option<i32> {
    let found = shared.client.inspect(instance.container()?).await;
    let state = found.ok()?.state?;
    if state.oom_killed == Some(true) {
        instance.set_out_of_memory();
    }
    state.exit_code.and_then(|code| i32::try_from(code).ok())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use maelstrom_base::id::{ClusterId, NodeId};
    use tokio::sync::{Notify, mpsc};

    use super::super::client::engine::Engine;
    use super::super::{DockerRuntime, LogStore};
    use super::*;

    #[tokio::test]
    async fn hung_engine_is_detected_despite_open_connections() {
        let pings = AtomicU32::new(0);
        let engine = Engine::start(move |line| {
            let is_first = line.contains("/_ping") && pings.fetch_add(1, Ordering::Relaxed) == 0;
            let is_answered = is_first || line.contains("/info");
            async move {
                if !is_answered {
                    std::future::pending::<()>().await;
                }
                (200, "{}".to_owned())
            }
        });
        let dir = tempfile::tempdir().expect("a directory");
        let logs = Arc::new(LogStore::open(dir.path()).expect("a log store"));
        let owner = InstanceOwner {
            node: NodeId(1),
            cluster: ClusterId(2),
        };
        let (events, mut reports) = mpsc::channel(8);
        let runtime = DockerRuntime::connect(engine.host(), dir.path(), owner, logs, events).await;
        let _runtime = runtime.expect("it answers");
        let report = reports.recv().await;
        assert!(
            matches!(report, Some(RuntimeEvent::Disconnected(_))),
            "{report:?}"
        );
    }

    #[tokio::test]
    async fn events_are_read_while_reconnect_report_is_blocked() {
        let all: Arc<(AtomicU32, AtomicU32, Notify, Notify)> = Arc::default();
        let shared = Arc::clone(&all);
        let engine = Engine::start(move |line| {
            let line = line.to_owned();
            let all = Arc::clone(&shared);
            async move {
                let (pings, streams, listed, read) = &*all;
                if line.contains("/_ping") && pings.fetch_add(1, Ordering::Relaxed) == 1 {
                    return (500, "{}".to_owned());
                }
                if line.contains("/containers/json") {
                    listed.notify_one();
                    return (200, "[]".to_owned());
                }
                if !line.contains("/events") {
                    return (200, "{}".to_owned());
                }
                match streams.fetch_add(1, Ordering::Relaxed) {
                    // The stream closes immediately and the next ping fails, causing a disconnect.
                    0 => (200, String::new()),
                    1 => {
                        listed.notified().await;
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        (200, "{\"Type\":\"container\"}\n".repeat(200_000))
                    }
                    _ => {
                        read.notify_one();
                        std::future::pending().await
                    }
                }
            }
        });
        let dir = tempfile::tempdir().expect("a directory");
        let logs = Arc::new(LogStore::open(dir.path()).expect("a log store"));
        let owner = InstanceOwner {
            node: NodeId(1),
            cluster: ClusterId(2),
        };
        // The disconnect event fills the queue.
        let (events, _reports) = mpsc::channel(1);
        let runtime = DockerRuntime::connect(engine.host(), dir.path(), owner, logs, events).await;
        let _runtime = runtime.expect("it answers");
        let read = tokio::time::timeout(Duration::from_secs(20), all.3.notified());
        read.await.expect("all events are read");
    }
}
