//! What the node tells the supervisor, in one variable, and the exit code that it leaves to the
//! node in a file.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;

use super::{SupervisorError, log};

/// The variable with the settings. Children do not get it.
pub const VARIABLE: &str = "MAELSTROM_SUPERVISOR";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    /// One process for one event.
    Job,
    /// A function made for AWS Lambda.
    Function,
    /// Nothing: a node finds out whether its machine allows what the other settings ask for.
    Check,
    /// A service or a worker, which takes the place of this process. With a user it has the second name, so that
    /// an older supervisor fails and does not run the program as root.
    #[serde(alias = "exec_as")]
    Exec,
    /// The keeper of such an instance. Its argument is the folder of [`Calls`].
    Keeper,
}

/// Unknown fields are ignored: the node may be newer than the supervisor of an instance.
#[derive(Debug, Deserialize)]
pub(super) struct Settings {
    pub(super) kind: Kind,
    /// Where the node sends events.
    #[serde(default = "nowhere")]
    pub(super) listen: SocketAddr,
    /// Whether standard input is a socket that listens there already. The node can then send the
    /// event while this program starts.
    #[serde(default)]
    pub(super) is_listening: bool,
    /// Where the exit code is stored. A node that was restarted meanwhile is not the parent and
    /// cannot wait for the supervisor.
    #[serde(default)]
    pub(super) exit_file: Option<PathBuf>,
    /// The size of a `/tmp` that is the instance's own. Otherwise it has that of its machine or image.
    #[serde(default)]
    pub(super) own_tmp: Option<u64>,
    #[serde(default)]
    pub(super) function: FunctionSettings,
    #[serde(default)]
    pub(super) calls: Option<Calls>,
    /// The name by which the program of [`Kind::Exec`] is called, if not by its path.
    #[serde(default)]
    pub(super) arg0: Option<String>,
    /// The user of the program of [`Kind::Exec`], if it is not that of this process.
    #[serde(default)]
    pub(super) user: Option<super::user::Account>,
    /// The user of the node, if other users of its machine can reach `listen`.
    #[serde(default)]
    pub(super) node_user: Option<u32>,
}

fn nowhere() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// What an instance needs to call other components.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Calls {
    /// The folder with the daemon's socket. `None` if the instance needs no keeper, or has one already.
    pub(super) folder: Option<PathBuf>,
    /// The file that takes the place of `/etc/hosts`.
    pub(super) hosts: Option<PathBuf>,
    /// Where a function reaches the Invoke API.
    pub(super) invoke_api: Option<SocketAddr>,
    /// Whether the program must wait until the daemon has opened the sockets for its names.
    pub(super) has_names: bool,
}

/// What only functions have.
#[derive(Debug, Clone, Deserialize)]
#[serde(default)]
pub(super) struct FunctionSettings {
    pub(super) name: String,
    pub(super) handler: Option<String>,
    /// For one event, from the moment when the function has it.
    pub(super) timeout_ms: u64,
    pub(super) memory_mb: u32,
    /// Events at once.
    pub(super) concurrency: usize,
    /// The form of events that come from HTTP clients.
    pub(super) events: EventFormat,
    /// The processes stand still between events, as on AWS.
    pub(super) freeze: bool,
    /// Bytes of an event or a result.
    pub(super) max_body: usize,
    /// The folder with the programs of extensions.
    pub(super) extensions: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum EventFormat {
    /// Function URLs and HTTP APIs.
    #[serde(rename = "2.0")]
    V2,
    /// REST APIs.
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
        }
    }
}

impl Settings {
    pub(super) fn from_environment() -> Result<Self, SupervisorError> {
        let text = std::env::var_os(VARIABLE).ok_or(SupervisorError::NoSettings)?;
        serde_json::from_slice(text.as_encoded_bytes()).map_err(SupervisorError::Settings)
    }

    /// Stores the exit code, so that a reader sees all of it or no file.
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
                "cannot store the exit code {code} in {}: {error}",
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
        let folder = tempfile::tempdir().expect("a directory");
        let settings = Settings {
            calls: None,
            arg0: None,
            user: None,
            node_user: None,
            kind: Kind::Job,
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            is_listening: false,
            exit_file: Some(folder.path().join("exit")),
            own_tmp: None,
            function: FunctionSettings::default(),
        };
        settings.store_exit_code(125);
        settings.store_exit_code(3);
        let files: Vec<_> = std::fs::read_dir(folder.path())
            .expect("a directory")
            .map(|entry| entry.expect("an entry").file_name())
            .collect();
        assert_eq!(files, ["exit"]);
        let text = std::fs::read_to_string(folder.path().join("exit"));
        assert_eq!(text.expect("the file"), "3");
    }
}
