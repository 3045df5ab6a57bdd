//! The parent process of an instance that is a job or a function: it speaks HTTP to the node, and
//! to its child what the child understands. For any instance that calls other components it first sets
//! up their names, and then gives way to the program of a service or a worker.
//!
//! A small program of its own, because it is in every such instance, also in containers, and lives
//! on when the daemon is restarted. So this module uses no other one, except for the frames of `session`.

mod body;
mod clock;
pub mod exec;
mod function;
mod job;
mod log;
mod mounts;
pub mod peer;
mod process;
mod server;
mod settings;
pub mod socket_holder;
mod tail;
pub mod user;

use std::error::Error;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

pub use function::NOT_STARTED;
pub use settings::VARIABLE;
use settings::{Calls, Kind, Settings};

/// The exit code for faults of the supervisor or its settings, as `docker run` has it.
const FAULT: u8 = 125;

/// Why the supervisor ends without a result of its child.
#[derive(Debug, thiserror::Error)]
enum SupervisorError {
    #[error("MAELSTROM_SUPERVISOR is not set: a Maelstrom node starts this program and sets it")]
    NoSettings,
    #[error("MAELSTROM_SUPERVISOR has no valid settings")]
    Settings(#[source] serde_json::Error),
    #[error("the arguments name no command")]
    NoCommand,
    #[error("cannot listen on {0}")]
    Listen(SocketAddr, #[source] io::Error),
    #[error("cannot {0}")]
    System(&'static str, #[source] io::Error),
}

/// Runs the command that the arguments name, until it has ended. Settings come from the variable
/// `MAELSTROM_SUPERVISOR`.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<OsString> = arguments.collect();
    if arguments.first().is_some_and(exec::is_role) {
        return ExitCode::from(exec::run(&arguments));
    }
    let code = supervise(arguments).unwrap_or_else(|error| {
        log::note(&with_causes(&error));
        FAULT
    });
    ExitCode::from(code)
}

fn supervise(command: Vec<OsString>) -> Result<u8, SupervisorError> {
    let settings = Settings::from_environment()?;
    if command.is_empty() {
        return Err(SupervisorError::NoCommand);
    }
    if settings.kind == Kind::Keeper {
        let kept = socket_holder::run_process(command[0].as_ref(), command.len() > 1);
        return kept
            .map(|()| 0)
            .map_err(|error| SupervisorError::System("start the keeper", error));
    }
    if let Some(bytes) = settings.own_tmp {
        let parts = command.iter().map(PathBuf::from);
        let parts: Vec<PathBuf> = parts.chain(settings.exit_file.clone()).collect();
        mounts::replace_tmp(bytes, &parts)
            .map_err(|error| SupervisorError::System("make a /tmp for this instance", error))?;
    }
    if let Some(calls) = &settings.calls {
        prepare_calls(calls, settings.kind)?;
    }
    if settings.kind == Kind::Exec {
        if let Some(user) = &settings.user {
            let entered = user.enter(command[0].as_ref());
            entered.map_err(|error| SupervisorError::System("start", error))?;
        }
        return Ok(exec(&command, &settings));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| SupervisorError::System("start the event loop", error))?;
    let tasks = tokio::task::LocalSet::new();
    let result = tasks.block_on(&runtime, async {
        match settings.kind {
            Kind::Job => job::run(&settings, &command).await,
            Kind::Function => function::run(&settings, &command).await,
            Kind::Check | Kind::Exec | Kind::Keeper => Ok(0),
        }
    });
    // A job has already stored its code, before its answer.
    settings.store_exit_code(*result.as_ref().unwrap_or(&FAULT));
    result
}

/// Returns when the program can call other components with its first instruction.
fn prepare_calls(calls: &Calls, kind: Kind) -> Result<(), SupervisorError> {
    if let Some(hosts) = &calls.hosts {
        mounts::replace_hosts(hosts)
            .map_err(|error| SupervisorError::System("give this instance a hosts file", error))?;
    }
    let started = match &calls.folder {
        Some(folder) if kind == Kind::Exec => socket_holder::start_process(folder),
        Some(folder) => socket_holder::start_thread(folder, calls),
        None => Ok(()),
    };
    started.map_err(|error| SupervisorError::System("open the sockets for calls", error))
}

/// Replaces this process by the command, which so is process 1 in a container. Returns only if the
/// command cannot be started.
fn exec(command: &[OsString], settings: &Settings) -> u8 {
    let mut program = Command::new(&command[0]);
    program.args(&command[1..]).env_remove(VARIABLE);
    if settings.user.is_some() {
        user::pass_variables(&mut program);
    }
    if let Some(arg0) = &settings.arg0 {
        program.arg0(arg0);
    }
    let error = program.exec();
    log::note(&format!("cannot start {}: {error}", command[0].display()));
    start_failure(&error)
}

/// The exit code for a command that cannot be started, as `docker run` has it.
fn start_failure(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    }
}

/// An error and all its causes in one line.
fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text = format!("{text}: {cause}");
        next = cause.source();
    }
    text
}
