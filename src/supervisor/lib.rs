//! Parent process of job and function instances. Translates the node's HTTP requests to stdio or
//! the Lambda Runtime API. For any instance that uses the service mesh, it first sets up the mesh
//! names; for a service or worker it then execs the command. In a parked container, it waits at the
//! [`parking`] socket before it runs anything.
//!
//! Shipped as a small standalone binary, because it runs inside containers and survives daemon
//! restarts. It therefore depends only on the two smallest crates, `session` and `sys`.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

mod body;
mod clock;
pub mod dns;
pub mod exec;
mod function;
mod job;
mod log;
mod mounts;
pub mod parking;
mod process;
mod server;
mod settings;
pub mod socket_holder;
mod tail;

use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

#[cfg(feature = "fuzz")]
pub use function::fuzz;
pub use function::{BUSY_HEADER, NOT_STARTED};
use maelstrom_sys::error::with_causes;
pub use server::SECRET_HEADER;
pub use settings::VARIABLE;

use settings::{MeshSettings, Settings, SupervisorMode};

/// Exit code for supervisor or configuration errors, as in `docker run`.
const SUPERVISOR_ERROR_CODE: u8 = 125;

/// A fatal error of the supervisor itself.
#[derive(Debug, thiserror::Error)]
enum SupervisorError {
    #[error(
        "the MAELSTROM_SUPERVISOR environment variable is not set: this binary must be started by maelstromd"
    )]
    NoSettings,
    #[error("the MAELSTROM_SUPERVISOR environment variable is invalid")]
    Settings(#[source] serde_json::Error),
    #[error("no command specified")]
    NoCommand,
    #[error("cannot listen on {0}")]
    Listen(SocketAddr, #[source] io::Error),
    #[error("cannot {0}")]
    System(&'static str, #[source] io::Error),
}

/// Runs the command in `arguments` to completion, configured by `MAELSTROM_SUPERVISOR`.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<OsString> = arguments.collect();
    if arguments.first().is_some_and(exec::is_role) {
        return ExitCode::from(exec::run(&arguments));
    }

    let code = supervise(arguments).unwrap_or_else(|error| {
        log::note(&with_causes(&error));
        SUPERVISOR_ERROR_CODE
    });
    ExitCode::from(code)
}

fn supervise(mut command: Vec<OsString>) -> Result<u8, SupervisorError> {
    let is_parked = command
        .first()
        .is_some_and(|first| first == parking::PARKED_ARG);
    if is_parked {
        command.remove(0);
    }

    let settings = match Settings::from_environment() {
        // A parked service without service names needs no settings in its environment.
        Err(SupervisorError::NoSettings) if is_parked => Settings::parse(br#"{"kind":"exec"}"#),
        settings => settings,
    }?;
    if command.is_empty() {
        return Err(SupervisorError::NoCommand);
    }

    if settings.kind == SupervisorMode::Keeper {
        let kept = socket_holder::run_process(command[0].as_ref(), command.len() > 1);
        return kept
            .map(|()| 0)
            .map_err(|error| SupervisorError::System("start maelstrom-keeper", error));
    }

    if let Some(calls) = &settings.calls {
        prepare_mesh(calls, settings.kind)?;
    }
    if is_parked && !parking::wait() {
        return Ok(SUPERVISOR_ERROR_CODE);
    }

    if settings.kind == SupervisorMode::Exec {
        return Ok(exec(&command, &settings));
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| SupervisorError::System("start the event loop", error))?;
    let tasks = tokio::task::LocalSet::new();
    let result = tasks.block_on(&runtime, async {
        match settings.kind {
            SupervisorMode::Job => job::run(&settings, &command).await,
            SupervisorMode::Function => function::run(&settings, &command).await,
            SupervisorMode::Check | SupervisorMode::Exec | SupervisorMode::Keeper => Ok(0),
        }
    });

    // Persist the exit code. For a job that ran, this repeats the write made before its response
    // was sent.
    settings.store_exit_code(*result.as_ref().unwrap_or(&SUPERVISOR_ERROR_CODE));
    result
}

/// Sets up the service mesh, blocking until it is ready for calls.
fn prepare_mesh(calls: &MeshSettings, kind: SupervisorMode) -> Result<(), SupervisorError> {
    if let Some(hosts) = &calls.hosts {
        mounts::replace_hosts(hosts).map_err(|error| {
            SupervisorError::System("mount a hosts file for this instance", error)
        })?;
    }

    let started = match &calls.folder {
        Some(dir) if kind == SupervisorMode::Exec => socket_holder::start_process(dir),
        Some(dir) => socket_holder::start_thread(dir, calls),
        None => Ok(()),
    };
    started.map_err(|error| SupervisorError::System("open the service mesh sockets", error))
}

/// Execs the command, making it PID 1 in a container. Returns only on failure.
fn exec(command: &[OsString], settings: &Settings) -> u8 {
    let mut program = Command::new(&command[0]);
    program.args(&command[1..]).env_remove(VARIABLE);
    if let Some(arg0) = &settings.arg0 {
        program.arg0(arg0);
    }

    let error = program.exec();
    log::note(&format!("cannot start {}: {error}", command[0].display()));
    start_failure(&error)
}

/// Maps a spawn error to an exit code, as in `docker run`.
fn start_failure(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    }
}
