//! Lambda extensions, which are notified of each invocation. Internal ones run in the function's
//! process; external ones are executables in the extensions directory and start before the
//! function.

use std::collections::VecDeque;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use rustix::process::Signal;
use serde_json::json;

use crate::clock::Timestamp;
use crate::process::{Process, Reaper};

use super::id;
use super::instance::FunctionInstance;
use super::log_lines::ProcessLog;
use super::runtime_process::{self, EnvVars};
use super::state::{FatalError, FunctionState};
use super::telemetry::LogSource;

#[derive(Debug)]
pub(super) struct Extension {
    pub(super) id: String,
    pub(super) name: String,
    wants_invoke: bool,
    wants_shutdown: bool,
    events: VecDeque<Bytes>,
    /// Whether a `/next` request is pending.
    is_waiting: bool,
    /// ID of the last invocation sent to the extension, which it may still be processing.
    request: Option<String>,
}

impl Extension {
    fn new(name: &str, events: &[String]) -> Self {
        let wants = |event| events.iter().any(|wanted| wanted == event);
        Self {
            id: id::random_uuid(),
            name: name.to_owned(),
            wants_invoke: wants("INVOKE"),
            wants_shutdown: wants("SHUTDOWN"),
            events: VecDeque::new(),
            is_waiting: false,
            request: None,
        }
    }

    pub(super) fn has_started(&self, name: &str) -> bool {
        self.name == name && self.is_waiting
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_waiting && self.events.is_empty()
    }

    /// Whether the extension is still processing the last invocation.
    pub(super) fn is_busy(&self) -> bool {
        self.request.is_some() && !self.is_idle()
    }

    pub(super) fn invoke(&mut self, id: &str, deadline: Timestamp, arn: &str, trace: &str) {
        // Skip extensions still busy with the previous invocation.
        if !self.wants_invoke || self.is_busy() || !self.events.is_empty() {
            return;
        }

        let event = json!({
            "eventType": "INVOKE", "deadlineMs": deadline.0, "requestId": id,
            "invokedFunctionArn": arn, "tracing": {"type": "X-Amzn-Trace-Id", "value": trace},
        });
        self.request = Some(id.to_owned());
        self.events.push_back(event.to_string().into());
    }

    /// Stops waiting for the extension after invocation `id` timed out.
    pub(super) fn give_up(&mut self, id: &str) {
        if self.request.as_deref() == Some(id) {
            self.request = None;
        }
    }

    pub(super) fn shut_down(&mut self, deadline: Timestamp) {
        if self.wants_shutdown {
            let event = json!({
                "eventType": "SHUTDOWN", "shutdownReason": "spindown", "deadlineMs": deadline.0,
            });
            self.events.push_back(event.to_string().into());
        }
    }
}

/// Adds an extension and returns its identifier.
pub(super) fn register(instance: &FunctionInstance, name: &str, events: &[String]) -> String {
    let extension = Extension::new(name, events);
    let id = extension.id.clone();
    instance.update(|state| {
        state
            .extensions
            .retain(|existing| existing.name != extension.name);
        state.extensions.push(extension);
    });
    id
}

/// Waits for an extension's next event. `None` if `id` is unknown.
pub(super) async fn next(instance: &FunctionInstance, id: &str) -> Option<Bytes> {
    let set_waiting = |is_waiting| {
        instance.update(|state| {
            let extension = find(state, id)?;
            extension.is_waiting = is_waiting;
            Some(())
        })
    };

    set_waiting(true)?;
    let _open = OnDrop(|| _ = set_waiting(false));
    Some(
        instance
            .until(|state| find(state, id)?.events.pop_front())
            .await,
    )
}

fn find<'a>(state: &'a mut FunctionState, id: &str) -> Option<&'a mut Extension> {
    state
        .extensions
        .iter_mut()
        .find(|extension| extension.id == id)
}

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Starts external extensions and waits for all to register.
pub(super) async fn start(
    instance: &Rc<FunctionInstance>,
    reaper: &Rc<Reaper>,
    variables: &EnvVars,
) -> Result<bool, FatalError> {
    for path in executables(instance.settings.extensions.as_deref()) {
        let process =
            runtime_process::spawn(reaper, &[path.clone().into()], variables).map_err(|error| {
                FatalError {
                    exit_code: 1,
                    reason: format!(
                        "Extension.LaunchError: cannot start {}: {error}",
                        path.display()
                    ),
                }
            })?;

        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        instance.update(|state| state.external.insert(name.clone(), process.group));
        tokio::task::spawn_local(monitor(Rc::clone(instance), name, process));
    }

    instance
        .until(|state| {
            let is_registered = |name: &String| {
                state
                    .extensions
                    .iter()
                    .any(|extension| extension.name == *name)
            };
            state.external.keys().all(is_registered).then_some(())
        })
        .await;
    Ok(true)
}

/// Monitors an extension process. An unexpected exit fails the instance.
async fn monitor(instance: Rc<FunctionInstance>, name: String, process: Process) {
    let log = ProcessLog::new(
        process.outputs,
        LogSource::Extension,
        Rc::clone(&instance.log),
    );
    let code = tokio::select! {
        code = process.ended => code.unwrap_or_default(),
        () = log.copy() => 0,
    };

    log.catch_up();
    process.group.signal(Signal::KILL);
    let is_shutting_down = instance.update(|state| {
        state.external.remove(&name);
        state.is_shutting_down
    });

    if !is_shutting_down {
        instance.fail(
            1,
            format!("Extension.Crash: {name} exited with code {code}"),
        );
    }
}

fn executables(dir: Option<&Path>) -> Vec<PathBuf> {
    let entries = dir
        .and_then(|dir| std::fs::read_dir(dir).ok())
        .into_iter()
        .flatten()
        .flatten();
    let is_executable = |path: &PathBuf| {
        let metadata = std::fs::metadata(path);
        metadata
            .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };

    let mut paths: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(is_executable)
        .collect();
    paths.sort();
    paths
}
