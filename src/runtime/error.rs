//! Errors of health checks and of exec sessions, shared by all runtimes.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use maelstrom_model::reason::ProgramOutput;
use maelstrom_model::terminal::shortened;

use super::RuntimeError;

/// Maximum length of a health check's command in a report, in bytes.
const COMMAND_MAX: usize = 120;

/// The reason that an instance failed a readiness or health check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("the {0} runtime does not support health checks")]
    Unsupported(&'static str),
    #[error("the container no longer exists")]
    ContainerGone,
    #[error("the instance is no longer listening on {0}")]
    NotListening(SocketAddr),
    #[error("{address} is in use by an unrelated process owned by user {user}")]
    ForeignListener { user: u32, address: SocketAddr },
    #[error("PostgreSQL is still starting up")]
    PostgresStarting,
    #[error("cannot run the health check: {0}")]
    Exec(RuntimeError),
    #[error("the health check exited with code {code}")]
    ExecFailed {
        command: String,
        code: i64,
        output: String,
    },
    #[error("the health check timed out after {limit:?}")]
    ExecTimedOut { command: String, limit: Duration },
    #[error("cannot run {0}: {1}")]
    Spawn(PathBuf, io::Error),
    #[error("failed to wait for {0}: {1}")]
    Wait(PathBuf, io::Error),
    #[error("{0} failed with {1}")]
    ProcessFailed(PathBuf, ExitStatus),
    #[error("{0} timed out after {1:?}")]
    ProcessTimedOut(PathBuf, Duration),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl CheckError {
    /// What the check has printed, after its command, which may have a password too.
    pub fn output(&self) -> ProgramOutput {
        let prompt = |command: &str| shortened(&format!("$ {command}"), COMMAND_MAX);
        if let Self::ExecFailed {
            command, output, ..
        } = self
        {
            ProgramOutput::new([prompt(command).as_str(), output.as_str()])
        } else if let Self::ExecTimedOut { command, .. } = self {
            ProgramOutput::new([prompt(command).as_str()])
        } else {
            ProgramOutput::default()
        }
    }

    /// Whether the check's program is missing or not executable. Docker and shells report that with
    /// the exit codes 127 and 126.
    pub fn cannot_run(&self) -> bool {
        matches!(
            self,
            Self::Spawn(..)
                | Self::ExecFailed {
                    code: 126 | 127,
                    ..
                }
        ) || matches!(self, Self::ProcessFailed(_, status) if matches!(status.code(), Some(126 | 127)))
    }
}

/// An error starting a command in an instance.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("--user applies only to containers; a host process runs as the daemon's user")]
    UserOfProcess,
    #[error("the {0} runtime does not support exec")]
    Unsupported(&'static str),
    #[error("the container no longer exists")]
    ContainerGone,
    #[error(
        "the container has exited; to reach its volumes, use `maelctl cp --new` or `maelctl run`"
    )]
    Exited,
    #[error("the process no longer exists")]
    ProcessGone,
    #[error("maelstrom-supervisor is not installed in the same directory as maelstromd")]
    SupervisorMissing,
    #[error("cannot read {0}: {1}")]
    SupervisorUnreadable(PathBuf, io::Error),
    #[error("cannot attach to the Docker exec session")]
    Detached,
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
