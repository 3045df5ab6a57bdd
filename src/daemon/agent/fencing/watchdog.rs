//! The process that enforces one lease.

use std::io;
use std::path::Path;
use std::time::Duration;

use maelstrom_io::telemetry;
use maelstrom_runtime::RuntimeError;
use maelstrom_runtime::fence::RecordedInstance;
use rustix::mm::{MlockAllFlags, mlockall};
use tokio::time::sleep;

use super::{Deadline, WatchdogConfig};

/// Bounds the time until a watchdog notices a shorter lease.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The number of rounds in which it kills, and the pause between them. They outlast a restart of Docker.
const KILL_ROUNDS: u32 = 600;
const KILL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for the deadline in `file`, and then kills the instances that it covers. Returns when they are
/// gone, or when the daemon has ended the lease.
///
/// # Errors
/// The deadline is unreadable at the start.
pub fn run_watchdog(config: &WatchdogConfig, file: &Path) -> io::Result<()> {
    // A watchdog without a log is better than none.
    _ = telemetry::init_tracing(telemetry::Format::Text, "info");
    let _span = tracing::info_span!("watchdog", lease = %file.display()).entered();

    // The disk with this program may be what fails, and its code could then not be paged in.
    if let Err(error) = mlockall(MlockAllFlags::CURRENT) {
        tracing::warn!(%error, "cannot lock the watchdog in memory");
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    let mut latest = Deadline::read(file)?;
    while let Some(deadline) = &latest {
        let left = deadline.time_left();
        if left.is_zero() {
            runtime.block_on(fence(config, file, deadline));
            break;
        }
        std::thread::sleep(left.min(READ_INTERVAL));

        match Deadline::read(file) {
            Ok(new) => latest = new,
            Err(error) => {
                tracing::error!(%error, "cannot read the lease; keeping its last deadline")
            }
        }
    }
    Ok(())
}

/// Kills the instances of an expired lease, until neither the kernel nor Docker knows of any.
async fn fence(config: &WatchdogConfig, file: &Path, deadline: &Deadline) {
    // What the daemon has started under a newer lease must stay.
    let is_expired = || match Deadline::read(file) {
        Ok(latest) => latest.is_some_and(|it| it.time_left().is_zero()),
        Err(_) => true,
    };

    let mut last_error = None;
    for _ in 0..KILL_ROUNDS {
        let mut instances = RecordedInstance::all(config.owner());
        instances.retain(|instance| deadline.covers(&instance.id));

        // Docker comes last, because it may hang.
        if !kill_processes(&instances, is_expired) {
            match kill_containers(config, &instances, is_expired).await {
                Ok(false) => return,
                Ok(true) => {}
                Err(error) if last_error.as_ref() == Some(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "Docker cannot confirm that the instances are gone; will retry");
                    last_error = Some(error);
                }
            }
        }

        sleep(KILL_INTERVAL).await;
        if !is_expired() {
            return;
        }
    }
    tracing::error!("giving up, without confirmation that the instances are gone");
}

/// Returns whether it has killed any.
fn kill_processes(instances: &[RecordedInstance], is_expired: impl Fn() -> bool) -> bool {
    let mut outcomes = Vec::new();
    for instance in instances {
        // In this order, so that all of these processes predate any newer lease.
        let processes = instance.processes();
        if !is_expired() {
            break;
        }
        outcomes.extend(
            processes
                .into_iter()
                .map(|pid| (instance, pid, instance.kill(pid))),
        );
    }

    // A log can block, so all instances are killed first.
    for (instance, pid, outcome) in &outcomes {
        let (instance, pid) = (&instance.id, pid.as_raw_pid());
        match outcome {
            Ok(()) => {
                tracing::warn!(%instance, pid, "killed a process, because its lease has expired")
            }
            Err(error) => tracing::error!(%instance, pid, %error, "cannot kill a process"),
        }
    }
    outcomes.iter().any(|(_, _, outcome)| outcome.is_ok())
}

/// Returns whether it has killed any.
async fn kill_containers(
    config: &WatchdogConfig,
    instances: &[RecordedInstance],
    is_expired: impl Fn() -> bool + Copy,
) -> Result<bool, RuntimeError> {
    let mut has_killed = false;
    for instance in instances {
        let killed = instance.kill_with_docker(&config.docker_host, is_expired);
        if killed.await? {
            has_killed = true;
            tracing::warn!(instance = %instance.id, "killed an instance through Docker, because its lease has expired");
        }
    }
    Ok(has_killed)
}
