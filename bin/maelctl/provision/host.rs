//! A host that is reached over SSH: its current state, and how the steps of `host.sh` run on it.

use std::collections::BTreeMap;
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_admin::client::{Client, Target, ssh_command};
use maelstrom_model::node_option::NodeOption;
use maelstrom_model::text::Text;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::config::NodeConfig;
use crate::exit::{Exit, Failure};

pub(super) const RETRY_HINT: &str = "fix the error and rerun the command to resume";

const SCRIPT: &str = include_str!("host.sh");

/// Separates a step's output from whatever the login shell prints.
const MARKER: &str = "maelstrom-provision\n";

/// Allows for installing Docker from a slow mirror.
const STEP_TIMEOUT: Duration = Duration::from_secs(30 * 60);

const EXIT_NO_SUDO: i32 = 77;
const EXIT_SSH_FAILED: i32 = 255;

/// The state of a host before any change.
pub(super) struct Host {
    pub(super) target: Target,
    pub(super) client: Client,
    pub(super) hostname: String,
    pub(super) architecture: String,
    /// The version of the installed package.
    pub(super) version: Option<String>,
    /// The checksum of the installed package, if the host has a copy of the file.
    pub(super) sha256: Option<String>,
    /// Identifies the cluster that the data directory belongs to.
    pub(super) cluster: Option<String>,
    /// The node ID, if the daemon is running.
    pub(super) node: Option<String>,
    pub(super) config: NodeConfig,
    pub(super) has_peers: bool,
    has_components: bool,
    pub(super) has_docker: bool,
    /// Whether the SSH user can open the admin socket.
    pub(super) has_access: bool,
    /// Whether an earlier installation failed or was interrupted.
    pub(super) is_pending: bool,
}

impl Host {
    pub(super) async fn probe(target: &Target) -> Result<Self, Failure> {
        let output = run(target, "provision this host", &["probe"], &[]).await?;
        let output = String::from_utf8_lossy(&output);

        let mut facts: BTreeMap<_, _> = output
            .lines()
            .filter_map(|line| line.split_once('='))
            .collect();
        facts.retain(|_, value| !value.is_empty());
        let fact = |key: &str| facts.get(key).map(|value| (*value).to_owned());
        let file = |key: &str| {
            let bytes = BASE64_STANDARD.decode(fact(key)?).ok()?;
            Some(str::to_owned(&Text::decode(&bytes)))
        };

        let config = file("config").unwrap_or_default();
        let options: BTreeMap<String, NodeOption> = toml::from_str(&config).map_err(|error| {
            let message = format!(
                "{target}: /etc/maelstrom/maelstrom.toml is invalid: {}",
                error.message()
            );
            Failure::other(message).hint(RETRY_HINT)
        })?;
        let options = options.into_iter();
        let options = options
            .map(|(key, value)| (key, value.to_string()))
            .collect();

        Ok(Self {
            target: target.clone(),
            client: Client::new([target.clone()], None)?,
            hostname: fact("hostname").unwrap_or_default(),
            architecture: fact("architecture").unwrap_or_default(),
            version: fact("version"),
            sha256: fact("sha256"),
            cluster: fact("cluster"),
            node: fact("node"),
            config: NodeConfig {
                options,
                acme_root: file("acme_root"),
            },
            has_peers: facts.contains_key("peers"),
            has_components: facts.contains_key("components"),
            has_docker: facts.contains_key("docker"),
            has_access: facts.contains_key("access"),
            is_pending: facts.contains_key("pending"),
        })
    }

    /// Whether the host has a cluster that must be preserved. A stopped node may have components,
    /// unless its installation never finished.
    pub(super) fn is_in_use(&self) -> bool {
        let is_stopped = self.cluster.is_some() && self.node.is_none() && !self.is_pending;
        self.has_peers || self.has_components || is_stopped
    }

    /// Calls a function of `host.sh` and returns its output. `action` follows "cannot" in errors.
    pub(super) async fn run(
        &self,
        action: &str,
        call: &[&str],
        input: &[u8],
    ) -> Result<Vec<u8>, Failure> {
        run(&self.target, action, call, input).await
    }

    pub(super) async fn grant_access(&self) -> Result<(), Failure> {
        self.run(
            "add the user to the maelstrom group",
            &["grant_access"],
            &[],
        )
        .await?;
        // A shared connection (ControlMaster) keeps the user's old groups. Usually there is none.
        let _ = ssh(&self.target, &["-O", "stop"])?.output().await;
        Ok(())
    }
}

fn ssh(target: &Target, flags: &[&str]) -> Result<Command, Failure> {
    let Target::Ssh {
        destination, port, ..
    } = target
    else {
        return Err(Failure::usage(format!(
            "{target} is not an SSH address; use ssh://USER@HOST"
        )));
    };
    Ok(ssh_command(destination, *port, flags))
}

/// Sends the script and its arguments on stdin, which keeps them out of process lists and sudo's log.
async fn run(
    target: &Target,
    action: &str,
    call: &[&str],
    input: &[u8],
) -> Result<Vec<u8>, Failure> {
    let call: Vec<_> = call
        .iter()
        .map(|word| format!("'{}'", word.replace('\'', r"'\''")))
        .collect();
    // The braces make a truncated call a syntax error.
    let script = format!("{SCRIPT}\necho {MARKER}{{ {}; }}", call.join(" "));

    let mut command = ssh(target, &[])?;
    // Unlike a shell, dd reads no further than the end of the script.
    command.arg(format!(
        r#"sh -c 'sudo=; [ "$(id -u)" = 0 ] || sudo="sudo -n"; $sudo sh -c : </dev/null || exit {EXIT_NO_SUDO}; exec $sudo sh -c "$1"' sh 'eval "$(dd bs=1 count={} 2>/dev/null)"'"#,
        script.len()
    ));

    let mut output = tokio::time::timeout(STEP_TIMEOUT, communicate(command, &script, input))
        .await
        .map_err(|_| {
            Failure::new(
                Exit::Timeout,
                format!("{target}: cannot {action}: timed out"),
            )
            .hint(RETRY_HINT)
        })?
        .map_err(|error| Failure::other(format!("cannot run ssh: {error}")))?;

    let marker = output
        .stdout
        .windows(MARKER.len())
        .position(|window| window == MARKER.as_bytes());
    match marker {
        Some(at) if output.status.success() => Ok(output.stdout.split_off(at + MARKER.len())),
        _ => Err(step_failure(target, action, &output, marker.is_some())),
    }
}

async fn communicate(mut command: Command, script: &str, input: &[u8]) -> io::Result<Output> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut stdin = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let send = async move {
        stdin.write_all(script.as_bytes()).await?;
        stdin.write_all(input).await
    };
    // If the pipe breaks, the exit status explains why.
    let (_, output) = tokio::join!(send, child.wait_with_output());
    output
}

fn step_failure(target: &Target, action: &str, output: &Output, has_started: bool) -> Failure {
    let (exit, problem, hint) = match (output.status.code(), has_started) {
        (Some(EXIT_SSH_FAILED), false) => (
            Exit::Unreachable,
            "SSH login failed".to_owned(),
            format!(
                "check the address, the username and your SSH key; to test the connection, run `ssh {target} true`"
            ),
        ),
        (Some(EXIT_NO_SUDO), false) => (
            Exit::Auth,
            "the SSH user cannot run sudo without a password".to_owned(),
            "connect as root, or install sudo and add `USER ALL=(ALL) NOPASSWD: ALL` with visudo"
                .to_owned(),
        ),
        // The connection was lost, or a signal ended either side.
        (None | Some(129..), _) => (
            Exit::Failure,
            format!("interrupted while trying to {action}"),
            "rerun the command to resume".to_owned(),
        ),
        _ => (
            Exit::Failure,
            format!("cannot {action}"),
            RETRY_HINT.to_owned(),
        ),
    };

    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines = stderr
        .lines()
        .map(|line| line.trim().trim_start_matches("error: "));
    let is_noise = |line: &str| {
        line.contains("try '--help'")
            || line == "Permission denied, please try again."
            || line.starts_with("Warning: Permanently added")
    };
    let lines: Vec<_> = lines
        .filter(|line| !line.is_empty() && !is_noise(line))
        .collect();

    let message = format!("{target}: {problem}");
    match lines[..] {
        [cause] => Failure::new(exit, format!("{message}: {cause}")),
        _ => Failure::new(exit, message)
            .details(lines.iter().map(|line| (*line).to_owned()).collect()),
    }
    .hint(hint)
}
