//! Errors of health checks and of exec sessions, shared by all runtimes.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use super::RuntimeError;

/// The reason that an instance failed a readiness or health check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("the runtime {0} runs no health checks")]
    Unsupported(&'static str),
    #[error("its container is gone")]
    ContainerGone,
    #[error("the program has ended")]
    ProcessGone,
    #[error("nothing listens on {0} any more")]
    NotListening(SocketAddr),
    #[error("a program of user {user} listens on {address}, and it is not this instance")]
    ForeignListener { user: u32, address: SocketAddr },
    #[error("PostgreSQL says that it is starting up")]
    PostgresStarting,
    #[error("the health check cannot run: {0}")]
    Exec(RuntimeError),
    #[error("the health check exited with code {code}: {command}; output: {output:?}")]
    ExecFailed {
        command: String,
        code: i64,
        output: String,
    },
    #[error("the health check took longer than {limit:?}: {command}")]
    ExecTimedOut { command: String, limit: Duration },
    #[error("{0} cannot run: {1}")]
    Spawn(PathBuf, io::Error),
    #[error("{0} was lost: {1}")]
    Wait(PathBuf, io::Error),
    #[error("{0} ended with {1}")]
    ProcessFailed(PathBuf, ExitStatus),
    #[error("{0} took longer than {1:?}")]
    ProcessTimedOut(PathBuf, Duration),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// An error starting a command in an instance.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("--user applies only to containers; a host process runs as the user in its definition")]
    UserOfProcess,
    #[error("the runtime {0} runs no commands")]
    Unsupported(&'static str),
    #[error("its container is gone")]
    ContainerGone,
    #[error("its process is gone")]
    ProcessGone,
    #[error("the program maelstrom-supervisor is not installed beside maelstromd")]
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
