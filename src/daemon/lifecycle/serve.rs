//! The daemon's entry point: sets up logging and the async runtime, starts the daemon, and handles
//! signals until exit.

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use maelstrom_io::telemetry::{self, TaskFailure, TracingError};
use maelstrom_io::workers;
use rustix::process::Signal;
use sd_notify::NotifyState;

use super::Daemon;
use super::signals::{SignalAction, Signals};
use super::systemd::notify_systemd;
use crate::config::Config;
use crate::error::DaemonError;
use crate::network::listeners::Sockets;

/// Grace period for tasks still running after shutdown. Nothing important remains by then, and a
/// blocked thread must not keep the process alive.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the successor's preflight check, which may wait a second for a busy Docker daemon.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The control plane serves no proxied requests, so more threads would only cost memory.
const CONTROL_THREADS_MAX: usize = 4;

/// The hidden command of `maelstromd` that calls [`start_detached`].
const START_DETACHED: &str = "start-detached";

/// A startup failure or fatal runtime error of the daemon.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Logging could not be initialized.
    #[error(transparent)]
    Tracing(#[from] TracingError),
    /// A basic operating system resource is unavailable.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
    /// The daemon could not start.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// The node hit a fatal condition and must exit.
    #[error("{0}")]
    Fatal(String),
    /// The successor could not be started after this daemon had released its resources.
    #[error("cannot start the new binary {program}: {source}")]
    Successor {
        program: String,
        source: std::io::Error,
    },
}

/// Runs the daemon until a signal or a fatal error, and reports its state to systemd.
///
/// SIGUSR2 triggers a reload: the binary now installed at this process's path takes over, with the
/// same arguments.
///
/// # Errors
/// Startup failed, or the node hit a fatal condition.
pub fn serve(config: Config) -> Result<(), ServeError> {
    telemetry::init_tracing(config.log_format, &config.log)?;
    raise_nofile_limit();

    let threads = worker_threads();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.min(CONTROL_THREADS_MAX))
        .enable_all()
        .build()?;
    workers::start(threads)?;

    let result = runtime.block_on(async {
        // Pinned outside `select!`, which would otherwise drop the daemon before the handler runs.
        let mut running = Box::pin(run(config));
        tokio::select! {
            biased;
            failure = telemetry::task_panicked() => crash(failure),
            result = &mut running => result,
        }
    });

    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

/// The number of CPUs, unless tokio's environment variable overrides it.
fn worker_threads() -> usize {
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok();
    configured
        .and_then(|count| count.parse().ok())
        .or_else(|| std::thread::available_parallelism().ok())
        .map_or(1, NonZeroUsize::get)
}

/// Exits without a graceful shutdown, which would stop the instances and could wait forever for the
/// failed task. The next start recovers as it does after SIGKILL.
#[expect(clippy::disallowed_methods, reason = "clean-up must be skipped")]
fn crash(failure: TaskFailure) -> ! {
    tracing::error!(
        "{failure}: exiting; instances keep running and will be reattached when the daemon restarts"
    );
    std::process::exit(1)
}

/// Raises the soft limit of open files to the hard limit. Every connection needs a file, and 1,024,
/// the usual soft limit, only exists for programs that use `select`. Instances get the old limit
/// ([`maelstrom_runtime::set_file_limit`]).
fn raise_nofile_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    maelstrom_runtime::set_file_limit(current);
    if let Err(error) = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    ) {
        tracing::warn!(?current, %error, "cannot raise the open file limit");
    }
}

async fn run(config: Config) -> Result<(), ServeError> {
    let mut signals = Signals::new()?;
    let mut sockets = Sockets::inherited(&config)?;
    let mut daemon = match Daemon::build(config.clone(), &mut sockets).await {
        // Retry the startup: the failed attempt wrote the clone marker, so the node now takes a new
        // ID.
        Err(DaemonError::ClonedDataDir { .. }) if config.new_id => {
            Daemon::build(config, &mut sockets).await?
        }
        built => built?,
    };
    super::connections::adopt(sockets.predecessor.take(), &daemon.agent).await;
    notify_systemd(NotifyState::Ready);

    let reason = loop {
        tokio::select! {
            reason = daemon.failed() => break Some(reason),
            failure = telemetry::task_exited() => crash(failure),
            action = signals.next() => match action {
                SignalAction::Shutdown => break None,
                SignalAction::Reload => {
                    // `ExecReload` of the systemd unit waits for one of these status lines.
                    notify_systemd(NotifyState::Status("checking the new binary"));
                    let preparation = async {
                        check_successor(&sockets).await?;
                        let channel = sockets.share()?;
                        daemon.prepare_handover().await;
                        Ok::<_, SuccessorError>(channel)
                    };
                    let result = tokio::select! {
                        result = preparation => result,
                        _ = signals.end() => {
                            daemon.announce_restart(false).await;
                            break None;
                        }
                    };
                    match result {
                        Ok(channel) => {
                            sockets.leave();
                            return replace(daemon, channel, signals).await;
                        }
                        Err(error) => {
                            tracing::error!(
                                %error,
                                "upgrade aborted: the new binary cannot start"
                            );
                            notify_systemd(NotifyState::Status(&format!("reload failed: {error}")));
                        }
                    }
                }
            },
        }
    };

    notify_systemd(NotifyState::Stopping);
    signals.exit_on_second_signal(reason.is_none());
    sockets.close_ports();
    daemon.stop().await;
    reason.map_or(Ok(()), |reason| Err(ServeError::Fatal(reason)))
}

/// Releases exclusive resources, starts the successor with the listening sockets on stdin, and
/// drains in-flight requests.
async fn replace(
    daemon: Daemon,
    (successor, input): (OwnedFd, OwnedFd),
    signals: Signals,
) -> Result<(), ServeError> {
    signals.exit_on_second_signal(true);
    let retired = daemon.retire().await;

    let pid = start_successor(input).await?;
    notify_systemd(NotifyState::MainPid(pid));
    tracing::info!(
        pid,
        "started the new binary; this process will exit after draining in-flight requests"
    );

    retired.finished(successor).await;
    Ok(())
}

/// Starts the binary now installed at this process's path, with the same arguments, and returns its
/// PID.
///
/// Double-forks through [`start_detached`], so that the successor is reparented to PID 1. systemd
/// only observes the exit of its own children, and does not wait for other processes when stopping
/// them.
async fn start_successor(input: OwnedFd) -> Result<u32, ServeError> {
    let failed = |source| ServeError::Successor {
        program: program().display().to_string(),
        source,
    };

    let mut command = tokio::process::Command::new("/proc/self/exe");
    command
        .arg(START_DETACHED)
        .arg(program())
        .args(std::env::args_os().skip(1));
    if sd_notify::watchdog_enabled().is_some() {
        // Unset `WATCHDOG_PID`, which names this process and would make the successor consider the
        // watchdog disabled.
        command.env_remove("WATCHDOG_PID");
        // Ping the systemd watchdog now, so the successor has the full watchdog timeout to start
        // its node task.
        notify_systemd(NotifyState::Watchdog);
    }

    let child = command
        .stdin(input)
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;

    let output = child.wait_with_output().await.map_err(failed)?;
    let id = String::from_utf8_lossy(&output.stdout)
        .trim()
        .parse()
        .map_err(|_| failed(std::io::Error::other("see the messages above")))?;
    wait_for_sigterm_handler(id).await;
    Ok(id)
}

/// Waits until a process has installed its SIGTERM handler or exited. An earlier signal would kill
/// it without cleanup.
async fn wait_for_sigterm_handler(id: u32) {
    let catches = || {
        let process = procfs::process::Process::new(id.cast_signed()).ok()?;
        Some(process.status().ok()?.sigcgt & (1 << (Signal::TERM.as_raw() - 1)) != 0)
    };
    for _ in 0..5000 {
        if catches() != Some(false) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Starts a program and returns its process id. Runs in the intermediate process between a daemon
/// and its successor.
///
/// # Errors
/// The program cannot be started.
pub fn start_detached(command_line: &[OsString]) -> std::io::Result<u32> {
    let [program, arguments @ ..] = command_line else {
        return Err(std::io::ErrorKind::InvalidInput.into());
    };
    // The daemon reads this process's stdout until EOF, so the child must not inherit it.
    let child = Command::new(program)
        .args(arguments)
        .stdout(Stdio::from(std::io::stderr()))
        .spawn()?;
    Ok(child.id())
}

/// Returns `argv[0]` rather than the running executable, because after an upgrade that path points
/// to the new binary.
fn program() -> PathBuf {
    std::env::args_os()
        .next()
        .map_or_else(|| PathBuf::from("maelstromd"), PathBuf::from)
}

/// An error from the preflight check of the new binary.
#[derive(Debug, thiserror::Error)]
enum SuccessorError {
    #[error(transparent)]
    ShareSockets(#[from] std::io::Error),
    #[error("{0}: {1}")]
    Spawn(PathBuf, std::io::Error),
    #[error("the preflight check of {0} timed out after {CHECK_TIMEOUT:?}")]
    TimedOut(PathBuf),
    #[error("{stderr}")]
    CheckFailed { stderr: String },
}

/// Runs the new binary with `--check`. The error contains its stderr.
async fn check_successor(sockets: &Sockets) -> Result<(), SuccessorError> {
    let (_, input) = sockets.share()?;
    let mut command = tokio::process::Command::new(program());
    command
        .args(std::env::args_os().skip(1))
        .arg("--check")
        .stdin(input)
        .kill_on_drop(true);
    let output = tokio::time::timeout(CHECK_TIMEOUT, command.output())
        .await
        .map_err(|_| SuccessorError::TimedOut(program()))?
        .map_err(|error| SuccessorError::Spawn(program(), error))?;

    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let stderr = text.trim().trim_start_matches("error: ").to_owned();
    Err(SuccessorError::CheckFailed { stderr })
}
