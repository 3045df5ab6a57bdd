//! Shared runtime support for `maelctl exec`: supervisor arguments (`src/supervisor/exec.rs`) and
//! temporary instance specs.

use std::fmt;
use std::sync::Arc;

use maelstrom_model::Component;
use maelstrom_model::component::{Kind, Volume, VolumeKind, Workload};
use maelstrom_session::Exec;
use maelstrom_supervisor::exec::{IDLE_ARG, SESSION_ARG};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{AdoptedInstance, InstanceSpec, supervisor};
use crate::ExecError;

/// Sentinel version that identifies temporary instances on adoption. Cannot collide with a
/// fingerprint.
const TEMPORARY_VERSION: &str = "temporary";

/// In-container path of a temporary instance's idle process.
const IDLE_PROGRAM: &str = "/run/maelstrom/idle";

/// The input and output streams of an exec session, connected to a supervisor or a client.
pub struct Pipes {
    pub send: Box<dyn AsyncWrite + Send + Unpin>,
    pub receive: Box<dyn AsyncRead + Send + Unpin>,
}

impl fmt::Debug for Pipes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pipes").finish_non_exhaustive()
    }
}

/// The command line of the supervisor of a session, given the component's entrypoint and command.
pub(super) fn arguments(
    program: &str,
    exec: &Exec,
    entrypoint: &[String],
    command: &[String],
) -> Vec<String> {
    let mut exec = exec.clone();
    if exec.new {
        exec.command = match &exec.entrypoint {
            Some(own) => [own.as_slice(), &exec.command].concat(),
            None if exec.command.is_empty() => [entrypoint, command].concat(),
            None => [entrypoint, &exec.command].concat(),
        };
    }

    // The runtime sets the variables, because every user of the host can read a command line.
    exec.env.clear();
    let exec = serde_json::json!(exec).to_string();
    vec![program.to_owned(), SESSION_ARG.to_owned(), exec]
}

/// Returns the path of the statically linked supervisor binary used in containers.
pub(super) fn static_supervisor() -> Result<std::path::PathBuf, ExecError> {
    supervisor::installed().ok_or(ExecError::SupervisorMissing)
}

impl InstanceSpec {
    /// Converts this to a spec with the same environment that runs only
    /// [`Runtime::exec`](super::Runtime::exec) commands.
    ///
    /// # Errors
    /// The container supervisor is not installed.
    pub fn into_temporary(self) -> Result<Self, ExecError> {
        let mut component = Component::clone(&self.component);
        match &mut component.workload {
            Workload::Command(command) => {
                let program = supervisor::host_binary().display().to_string();
                command.argv = vec![program, IDLE_ARG.to_owned()];
                // Run without a port, since another instance may be using the component's port.
                component.kind = Kind::Worker;
                component.port = None;
            }
            Workload::Image(image) => {
                image.entrypoint = vec![IDLE_PROGRAM.to_owned(), IDLE_ARG.to_owned()];
                image.command.clear();
                component.volumes.push(Volume {
                    kind: VolumeKind::Bind,
                    source: static_supervisor()?.display().to_string(),
                    target: IDLE_PROGRAM.to_owned(),
                    read_only: true,
                    options: String::new(),
                    seed: None,
                });
                // Clear the labels, or a proxy with label-based discovery would route requests to
                // this instance.
                component.labels.clear();
            }
        }

        Ok(Self {
            component: Arc::new(component),
            version: TEMPORARY_VERSION.to_owned(),
            ..self
        })
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.version == TEMPORARY_VERSION
    }
}

impl AdoptedInstance {
    /// Whether this is a temporary instance from an exec session of a previous daemon.
    pub fn is_temporary(&self) -> bool {
        self.version == TEMPORARY_VERSION
    }
}
