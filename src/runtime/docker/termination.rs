//! Container termination. Every exit is reported exactly once, after the output is logged. The
//! container is then released (see `retention`), with retries.

use std::sync::Arc;
use std::time::Duration;

use bollard::errors::Error;
use bollard::query_parameters::{
    KillContainerOptionsBuilder, RemoveContainerOptionsBuilder, WaitContainerOptionsBuilder,
};
use futures_util::StreamExt as _;
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Backoff;
use maelstrom_model::component::STOP_SIGNAL;
use maelstrom_model::failure::Phase;

use super::client::{CallError, Client, LONG_TIMEOUT, SHORT_TIMEOUT};
use super::create::container_name;
use super::events::{instance_of, list};
use super::instance::Instance;
use super::retention::release;
use super::retry::RetryBackoff;
use super::signals::{self, SignalTargets};
use super::volumes::name_of;
use super::{Shared, capture, parking, thaw};
use crate::{RuntimeError, RuntimeEvent};

/// Attempts and interval for polling the OOM-killed flag, which can lag the exit, especially on
/// cgroup v2. Delays the instance's restart.
const OOM_CHECKS: (u32, Duration) = (4, Duration::from_millis(50));

/// How long to wait for a killed process to exit. This takes milliseconds unless it is stuck in the
/// kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff for container removal. Busy devices and networks clear within seconds. After an hour,
/// removal is left to an operator or the next daemon start.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
const REMOVE_ATTEMPTS_MAX: usize = 64;

/// Reports an instance's exit and releases its container. Call only if [`Instance::set_ended`],
/// [`Instance::set_started`] or [`Instance::announce_start`] returned true.
pub(super) fn report(shared: &Arc<Shared>, instance: Arc<Instance>) {
    let shared = Arc::clone(shared);
    maelstrom_io::telemetry::spawn("docker-end", async move {
        if instance.exit().code == Some(137)
            && !instance.is_stopping()
            && !instance.exit().out_of_memory
        {
            find_out_of_memory(&shared, &instance).await;
        }

        capture::await_output(&shared, &instance).await;
        shared.files.remove(&instance.id);

        let exit = instance.exit();
        if shared
            .events
            .send(RuntimeEvent::Exited(instance.id.clone(), exit))
            .await
            .is_err()
        {
            // The daemon is stopping. Its next start finds and removes the container.
            return;
        }

        if !instance.is_stopping()
            && let Some(container) = instance.container()
        {
            release_with_retries(&shared, container).await;
        }
        shared.table.remove(&instance);
    });
}

async fn find_out_of_memory(shared: &Shared, instance: &Instance) {
    let Some(container) = instance.container() else {
        return;
    };
    for _ in 0..OOM_CHECKS.0 {
        tokio::time::sleep(OOM_CHECKS.1).await;
        if let Ok(inspected) = shared.client.inspect(container).await
            && inspected.state.and_then(|state| state.oom_killed) == Some(true)
        {
            return instance.set_out_of_memory();
        }
    }
}

/// Stops an instance and releases its container, whether or not it is in the table.
pub(super) async fn stop(
    shared: &Arc<Shared>,
    id: &InstanceId,
    signal: &str,
    grace: Duration,
) -> Result<(), RuntimeError> {
    if parking::discard(shared, id) {
        return Ok(());
    }

    let Some(instance) = shared.table.get(id) else {
        return stop_unknown(shared, id, signal, grace).await;
    };
    // A start that was abandoned ends its own container, which has its address until then.
    let Some(container) = instance.container().filter(|_| instance.is_started()) else {
        let reason = format!("instance {id} is being created and cannot be stopped yet");
        return Err(RuntimeError::new(Phase::Start, reason));
    };

    instance.set_stopping();
    // The instance can no longer be frozen, because `freeze` checks `is_stopping` under this lock.
    let mut frozen = instance.frozen.lock().await;
    if let Err(error) = thaw(shared, container, &mut frozen).await
        && error.unavailable
    {
        return Err(error.into());
    }

    if !instance.is_ended() {
        terminate(shared, Some(&instance), container, signal, grace).await?;
    }

    capture::await_output(shared, &instance).await;
    release_or_retry(shared, container).await?;
    // The container has exited, whether or not Docker reported it.
    if instance.set_ended(None) {
        report(shared, instance.clone());
    }
    Ok(())
}

/// Stops an instance that is not in the table: it started before the daemon and was not adopted, or
/// it is gone.
async fn stop_unknown(
    shared: &Arc<Shared>,
    id: &InstanceId,
    signal: &str,
    grace: Duration,
) -> Result<(), RuntimeError> {
    if let Some(container) = find_own(shared, id).await? {
        shared.thaw_unknown(&container).await;
        terminate(shared, None, &container, signal, grace).await?;
        release_or_retry(shared, &container).await?;
    }
    Ok(())
}

/// Kills a container that belongs to no running instance, unless it has exited.
pub(super) async fn kill_unknown(shared: &Arc<Shared>, container: &str) -> Result<(), CallError> {
    shared.thaw_unknown(container).await;
    terminate(shared, None, container, "SIGKILL", Duration::ZERO).await
}

/// Kills a container from a process without a runtime, if that `is_due` once Docker has responded.
/// Returns whether it has.
pub(crate) async fn kill_container(
    host: &str,
    container: &str,
    is_due: impl Fn() -> bool,
) -> Result<bool, RuntimeError> {
    let client = Client::connect(Some(host)).await?;
    if !is_due() {
        return Ok(false);
    }

    let call = client.call("kill", SHORT_TIMEOUT, async |docker| {
        docker.kill_container(container, None).await
    });
    match call.await {
        Ok(()) => Ok(true),
        Err(error) if error.is_missing() || error.is_conflict() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the ID of an instance's container. `None` if it does not exist or is not ours.
pub(super) async fn find_own(
    shared: &Shared,
    id: &InstanceId,
) -> Result<Option<String>, CallError> {
    let mut listed = list(shared, &shared.owner).await?.into_iter();
    let found = listed.find(|container| {
        name_of(container) == container_name(id) || instance_of(container).as_ref() == Some(id)
    });
    Ok(found.and_then(|container| container.id))
}

/// Stops a container gracefully, and kills it if it has not exited after `grace`.
async fn terminate(
    shared: &Arc<Shared>,
    instance: Option<&Arc<Instance>>,
    container: &str,
    signal: &str,
    grace: Duration,
) -> Result<(), CallError> {
    if !grace.is_zero() && stop_gracefully(shared, instance, container, signal, grace).await? {
        return Ok(());
    }

    if kill(shared, container, "SIGKILL").await? {
        // If the container is still running after this, the removal reports the error.
        drop(tokio::time::timeout(KILL_TIMEOUT, wait(shared, instance, container)).await);
    }
    Ok(())
}

/// Signals a container and waits up to `grace`. Returns whether it exited; false immediately if no
/// process would react to the signal.
async fn stop_gracefully(
    shared: &Arc<Shared>,
    instance: Option<&Arc<Instance>>,
    container: &str,
    signal: &str,
    grace: Duration,
) -> Result<bool, CallError> {
    let found = shared.client.inspect(container).await.unwrap_or_default();
    // Prefer the image's stop signal if the component uses the default.
    let own = found.config.and_then(|config| config.stop_signal);
    let signal = match own {
        Some(own) if signal == STOP_SIGNAL => own,
        _ => signal.to_owned(),
    };

    let init_pid = match found.state {
        Some(state) if shared.client.is_local() => state.pid.unwrap_or(0),
        _ => 0,
    };
    let descendants = match signals::listeners(init_pid, &signal).await {
        SignalTargets::Unhandled => return Ok(false),
        SignalTargets::Descendants(pids) => pids,
        SignalTargets::Init => match kill(shared, container, &signal).await {
            Ok(true) => Vec::new(),
            Ok(false) => return Ok(true),
            Err(error) if error.unavailable => return Err(error),
            // Fall back to killing the container if Docker rejects the stop signal, for example as
            // unknown.
            Err(error) => {
                tracing::warn!(
                    container, signal, %error,
                    "cannot send the stop signal; killing the container"
                );
                return Ok(false);
            }
        },
    };

    let ended = async {
        tokio::select! {
            () = wait(shared, instance, container) => true,
            () = signals::end(&descendants, &signal), if !descendants.is_empty() => false,
        }
    };
    Ok(tokio::time::timeout(grace, ended).await.unwrap_or(false))
}

/// Sends a signal. Returns false if the container no longer runs.
async fn kill(shared: &Shared, container: &str, signal: &str) -> Result<bool, CallError> {
    let options = KillContainerOptionsBuilder::new().signal(signal).build();
    let call = shared.client.call("kill", LONG_TIMEOUT, async |docker| {
        docker.kill_container(container, Some(options)).await
    });
    match call.await {
        Ok(()) => Ok(true),
        Err(error) if error.is_missing() || error.is_conflict() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Waits for a container to exit, as reported by the event stream or the wait API, whichever is
/// first. The caller sets the deadline.
async fn wait(shared: &Arc<Shared>, instance: Option<&Arc<Instance>>, container: &str) {
    let reported = async {
        match instance {
            Some(instance) => instance.ended.cancelled().await,
            None => std::future::pending().await,
        }
    };
    let waited = async {
        let docker = shared.client.docker();
        let options = WaitContainerOptionsBuilder::new()
            .condition("not-running")
            .build();
        match docker.wait_container(container, Some(options)).next().await {
            Some(Ok(end)) => Some(end.status_code),
            Some(Err(Error::DockerContainerWaitError { code, .. })) => Some(code),
            Some(Err(error)) if shared.client.explain("wait", &error).is_missing() => None,
            // The connection to Docker is lost; the event stream will report the exit.
            Some(Err(_)) | None => std::future::pending().await,
        }
    };

    tokio::select! {
        () = reported => {}
        code = waited => {
            let code = code.and_then(|code| i32::try_from(code).ok());
            if let Some(instance) = instance
                && instance.set_ended(code)
            {
                report(shared, Arc::clone(instance));
            }
        }
    }
}

/// Removes a container, kills it if it still runs, and waits until it is gone. A missing container
/// is not an error.
pub(super) async fn remove(shared: &Shared, container: &str) -> Result<(), CallError> {
    let options = RemoveContainerOptionsBuilder::new()
        .force(true)
        .v(true)
        .build();
    let call = shared.client.call("remove", LONG_TIMEOUT, async |docker| {
        docker.remove_container(container, Some(options)).await
    });
    match call.await {
        Ok(()) => {}
        Err(error) if error.is_missing() => {}
        Err(error) if error.is_conflict() && wait_removed(shared, container).await => {}
        Err(error) => return Err(error),
    }
    shared.retained.forget(container);
    Ok(())
}

/// Waits for a container that someone else is already removing (409).
async fn wait_removed(shared: &Shared, container: &str) -> bool {
    let gone = async {
        let mut retry = RetryBackoff::new(Backoff::new(
            Duration::from_millis(20),
            Duration::from_millis(500),
        ));
        loop {
            let found = shared.client.inspect(container).await;
            if found.is_err_and(|error| error.is_missing()) {
                return;
            }
            retry.wait().await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, gone).await.is_ok()
}

/// Releases a container, retrying in the background on failure.
///
/// # Errors
/// Docker is unreachable. No retry is scheduled in that case, because `adopt` cleans up after
/// reconnecting.
async fn release_or_retry(shared: &Arc<Shared>, container: &str) -> Result<(), CallError> {
    match release(shared, container).await {
        Ok(()) => Ok(()),
        Err(error) if error.unavailable => Err(error),
        Err(error) => {
            tracing::warn!(container, %error, "cannot remove the container; retrying in the background");
            let shared = Arc::clone(shared);
            let container = container.to_owned();
            maelstrom_io::telemetry::spawn("docker-remove", async move {
                release_with_retries(&shared, &container).await
            });
            Ok(())
        }
    }
}

/// Tries to release a container until that succeeds, the daemon stops, or about an hour has passed.
pub(super) async fn release_with_retries(shared: &Shared, container: &str) {
    let mut retry = RetryBackoff::new(RETRY);
    for _ in 0..REMOVE_ATTEMPTS_MAX {
        match release(shared, container).await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(container, %error, "cannot remove the container; will retry")
            }
        }
        tokio::select! {
            () = shared.closed.cancelled() => return,
            () = retry.wait() => {}
        }
    }
    tracing::warn!(
        container,
        "cannot remove a container; remove it manually with `docker rm -f`"
    );
}
