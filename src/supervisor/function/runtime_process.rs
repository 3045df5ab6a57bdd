//! Starts the function's runtime process and restarts it on exit.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use rustix::process::Signal;

use crate::process::{Process, Reaper};
use crate::{clock, settings, start_failure};

use super::extensions;
use super::instance::FunctionInstance;
use super::invocation::{FunctionError, InvocationOutcome};
use super::log_lines::ProcessLog;
use super::state::{FatalError, RuntimeProcess};
use super::telemetry::LogSource;

/// Init timeout for restarts, added to the function's timeout. The node enforces the init timeout
/// of the first start.
const RESTART_INIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Log prefix for init failures, followed by the error type and message.
pub const NOT_STARTED: &str = "the function did not start: ";

pub(super) type EnvVars = BTreeMap<OsString, OsString>;

/// Restarts the function whenever it exits, until a start fails.
pub(super) async fn keep_running(
    instance: Rc<FunctionInstance>,
    reaper: Rc<Reaper>,
    command: Vec<OsString>,
    variables: EnvVars,
) {
    let mut result = extensions::start(&instance, &reaper, &variables).await;
    let mut is_restart = false;
    while result.is_ok() {
        result = match spawn(&reaper, &command, &variables) {
            Ok(process) => monitor(&instance, process, is_restart).await,
            Err(error) => Err(FatalError {
                exit_code: start_failure(&error),
                reason: format!("cannot start {}: {error}", command[0].display()),
            }),
        };

        is_restart = true;
        Rc::clone(&reaper).end_orphans();
        if instance.update(|state| state.is_shutting_down) {
            return;
        }

        if let Ok(false) = result {
            // The runtime process exited without handling an event. Restart it on demand to avoid a
            // crash loop.
            instance.until(FunctionInstance::has_waiting).await;
        }
    }

    if let Err(FatalError { exit_code, reason }) = result {
        instance.fail(exit_code, reason);
    }
}

/// Starts a process of the function or of an extension.
pub(super) fn spawn(
    reaper: &Reaper,
    command: &[OsString],
    variables: &EnvVars,
) -> io::Result<Process> {
    let mut process = Command::new(&command[0]);
    process
        .args(&command[1..])
        .env_remove(settings::VARIABLE)
        .envs(variables);
    reaper.spawn(&mut process, false)
}

/// Monitors the runtime process until it exits. Returns whether it received any invocation.
async fn monitor(
    instance: &Rc<FunctionInstance>,
    process: Process,
    is_restart: bool,
) -> Result<bool, FatalError> {
    let log = Rc::clone(&instance.log);
    let log = Rc::new(ProcessLog::new(process.outputs, LogSource::Function, log));
    let group = process.group;
    instance.update(|state| {
        state.set_runtime(Some(RuntimeProcess {
            group,
            log: Rc::clone(&log),
            started: clock::now(),
            has_polled: false,
            had_event: false,
            init_error: None,
        }))
    });

    let watched = Rc::clone(instance);
    let limit = RESTART_INIT_TIMEOUT + Duration::from_millis(instance.settings.timeout_ms);
    let watch = tokio::task::spawn_local(async move {
        let polled = watched.until(|state| state.runtime.as_ref()?.has_polled.then_some(()));
        if is_restart && tokio::time::timeout(limit, polled).await.is_err() {
            group.signal(Signal::KILL);
        }
    });

    let code = tokio::select! {
        code = process.ended => code.unwrap_or_default(),
        () = log.copy() => 0,
    };

    watch.abort();
    log.catch_up();
    group.signal(Signal::KILL);

    let (runtime, events) = instance.update(|state| state.set_runtime(None));
    for id in events {
        let message = format!("RequestId: {id} Error: {}", exit_text(code));
        let error = FunctionError::new("Runtime.ExitError", message);
        instance.finish(&id, InvocationOutcome::Error(error));
    }

    match runtime {
        Some(runtime) if runtime.has_polled => Ok(runtime.had_event),
        runtime => {
            let error = runtime
                .and_then(|runtime| runtime.init_error)
                .unwrap_or_else(|| FunctionError::new("Runtime.ExitError", exit_text(code)));
            Err(FatalError {
                exit_code: 1,
                reason: format!("{NOT_STARTED}{}: {}", error.kind, error.message),
            })
        }
    }
}

/// Formats an exit code as AWS Lambda does.
pub(super) fn exit_text(code: u8) -> String {
    let signal = match code {
        0 => return "Runtime exited without providing a reason".to_owned(),
        132 => "illegal instruction",
        134 => "aborted",
        135 => "bus error",
        136 => "floating point exception",
        137 => "killed",
        139 => "segmentation fault",
        143 => "terminated",
        _ => return format!("Runtime exited with error: exit status {code}"),
    };
    format!("Runtime exited with error: signal: {signal}")
}
