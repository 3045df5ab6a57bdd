//! Supervisor configuration, passed in one environment variable, and the exit code file.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;

use super::{SupervisorError, log};

/// Environment variable holding the settings. Not passed to children.
pub const VARIABLE: &str = "MAELSTROM_SUPERVISOR";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SupervisorMode {
    /// One process per event.
    Job,
    /// An AWS Lambda function.
    Function,
    /// Runs nothing; only checks that the host permits the other settings.
    Check,
    /// Execs a service or worker.
    Exec,
    /// Holds the service mesh listening sockets of a service or worker. The command argument is the
    /// directory from [`MeshSettings`].
    Keeper,
}

/// Supervisor configuration. Unknown fields are ignored, since the node may be newer.
#[derive(Debug, Deserialize)]
pub(super) struct Settings {
    pub(super) kind: SupervisorMode,
    /// Address on which to receive events.
    #[serde(default = "any_local_port")]
    pub(super) listen: SocketAddr,
    /// Whether stdin is a socket already listening on `listen`, so the node can send the event
    /// during startup.
    #[serde(default)]
    pub(super) is_listening: bool,
    /// File for the exit code. A restarted daemon is no longer the parent and cannot `wait` for it.
    #[serde(default)]
    pub(super) exit_file: Option<PathBuf>,
    #[serde(default)]
    pub(super) function: FunctionSettings,
    #[serde(default)]
    pub(super) calls: Option<MeshSettings>,
    /// `argv[0]` override for [`SupervisorMode::Exec`].
    #[serde(default)]
    pub(super) arg0: Option<String>,
    /// What the node sends with each request, because others can reach `listen` too. Absent only if
    /// the daemon is older than this binary, as it is during an upgrade.
    #[serde(default)]
    pub(super) secret: Option<String>,
}

fn any_local_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Service mesh configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct MeshSettings {
    /// Directory of the daemon's socket. `None` if no socket holder needs to be started.
    pub(super) folder: Option<PathBuf>,
    /// Replacement for `/etc/hosts`.
    pub(super) hosts: Option<PathBuf>,
    /// The address at which a function reaches the Invoke API.
    pub(super) invoke_api: Option<SocketAddr>,
    /// Whether startup must wait for the daemon to bind the mesh sockets.
    pub(super) has_names: bool,
}

/// Function-specific settings.
#[derive(Debug, Clone, Deserialize)]
#[serde(default)]
pub(super) struct FunctionSettings {
    pub(super) name: String,
    pub(super) handler: Option<String>,
    /// Invocation timeout, measured from delivery to the function.
    pub(super) timeout_ms: u64,
    pub(super) memory_mb: u32,
    /// Maximum concurrent invocations.
    pub(super) concurrency: usize,
    /// Payload format for HTTP events.
    pub(super) events: EventFormat,
    /// Whether to freeze the processes between invocations, as on AWS.
    pub(super) freeze: bool,
    /// Maximum event or result size in bytes.
    pub(super) max_body: usize,
    /// Directory of extension executables.
    pub(super) extensions: Option<PathBuf>,
    /// Whether the node keeps the function from reaching the cloud's metadata service.
    pub(super) is_metadata_blocked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum EventFormat {
    /// Lambda payload format 2.0, used by function URLs and API Gateway HTTP APIs.
    #[serde(rename = "2.0")]
    V2,
    /// Lambda payload format 1.0, used by API Gateway REST APIs.
    #[serde(rename = "1.0")]
    V1,
    /// Application load balancers.
    #[serde(rename = "alb")]
    Alb,
}

impl Default for FunctionSettings {
    fn default() -> Self {
        Self {
            name: "function".to_owned(),
            handler: None,
            timeout_ms: 30_000,
            memory_mb: 128,
            concurrency: 1,
            events: EventFormat::V2,
            freeze: true,
            max_body: 6 * 1024 * 1024,
            extensions: None,
            is_metadata_blocked: false,
        }
    }
}

impl Settings {
    pub(super) fn from_environment() -> Result<Self, SupervisorError> {
        let text = std::env::var_os(VARIABLE).ok_or(SupervisorError::NoSettings)?;
        Self::parse(text.as_encoded_bytes())
    }

    pub(super) fn parse(json: &[u8]) -> Result<Self, SupervisorError> {
        serde_json::from_slice(json).map_err(SupervisorError::Settings)
    }

    /// Writes the exit code file atomically.
    pub(super) fn store_exit_code(&self, code: u8) {
        let Some(path) = &self.exit_file else {
            return;
        };
        let mut new = path.clone().into_os_string();
        new.push(".new");
        let stored =
            std::fs::write(&new, code.to_string()).and_then(|()| std::fs::rename(&new, path));
        if let Err(error) = stored {
            log::note(&format!(
                "cannot write exit code {code} to {}: {error}",
                path.display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_code_replaces_the_one_before_and_leaves_no_other_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = Settings {
            calls: None,
            arg0: None,
            secret: None,
            kind: SupervisorMode::Job,
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            is_listening: false,
            exit_file: Some(dir.path().join("exit")),
            function: FunctionSettings::default(),
        };
        settings.store_exit_code(125);
        settings.store_exit_code(3);
        let files: Vec<_> = std::fs::read_dir(dir.path())
            .expect("a directory")
            .map(|entry| entry.expect("an entry").file_name())
            .collect();
        assert_eq!(files, ["exit"]);
        let text = std::fs::read_to_string(dir.path().join("exit"));
        assert_eq!(text.expect("the file"), "3");
    }
}
