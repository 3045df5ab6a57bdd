//! Exit codes and user-facing error reporting.

use std::io::Write as _;
use std::process::ExitCode;

use maelstrom_admin::client::{ClientError, Target};
use maelstrom_admin::{ApiError, ErrorCode};
use maelstrom_model::terminal::sanitized;
use serde::Serialize;

use crate::output::Format;

/// Exit code for failures of `maelctl` rather than the job, as with `docker run`.
pub(crate) const CLIENT_FAILURE_EXIT_CODE: u8 = 125;

/// The exit codes. Scripts use them, so their meaning never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Exit {
    Ok = 0,
    Failure = 1,
    Usage = 2,
    Diff = 3,
    #[serde(rename = "unauthorized")]
    Auth = 4,
    NotFound = 5,
    Conflict = 6,
    Timeout = 7,
    Unreachable = 8,
    Partial = 9,
    Unhealthy = 10,
    HealthUnknown = 11,
}

impl Exit {
    /// All codes with their meaning, for `maelctl help exit-codes`.
    pub(crate) const ALL: [(Self, &str); 12] = [
        (
            Self::Ok,
            "The command succeeded, even if the result is empty",
        ),
        (
            Self::Failure,
            "The request failed or was rejected; see stderr for the reason",
        ),
        (
            Self::Usage,
            "The command line is invalid, and no request was sent",
        ),
        (Self::Diff, "`maelctl deploy --dry-run` found changes"),
        (Self::Auth, "Access was denied"),
        (Self::NotFound, "The resource was not found"),
        (
            Self::Conflict,
            "A precondition failed, or the change conflicts with another change",
        ),
        (
            Self::Timeout,
            "The command timed out, but the change may still have been applied",
        ),
        (
            Self::Unreachable,
            "The node is unreachable, and no request was sent",
        ),
        (
            Self::Partial,
            "The command partially succeeded: some items failed, or a node did not respond",
        ),
        (
            Self::Unhealthy,
            "`maelctl status` or `maelctl doctor` found problems, or a deployed release is failing requests",
        ),
        (
            Self::HealthUnknown,
            "`maelctl status` or `maelctl doctor` could not determine whether the cluster is healthy",
        ),
    ];
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// A command error, with its exit code and an optional hint.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// Error message. Empty if already printed.
    pub(crate) message: String,
    /// Lines below the message, such as one for each invalid field.
    details: Vec<String>,
    pub(crate) hint: Option<String>,
    /// The node's API error, for JSON output.
    api_error: Option<Box<ApiError>>,
    /// Exit code of a remote process, overriding `exit`.
    code_override: Option<u8>,
    /// Whether the node stopped responding, so that the command may still take effect.
    pub(crate) is_unanswered: bool,
}

impl Failure {
    /// Exit code for termination by Ctrl-C.
    pub(crate) const INTERRUPTED: u8 = 130;

    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            details: Vec::new(),
            hint: None,
            api_error: None,
            code_override: None,
            is_unanswered: false,
        }
    }

    /// Creates an error that has no exit code of its own.
    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(Exit::Failure, message)
    }

    /// Creates a usage error.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a failure that sets the exit code but prints nothing.
    pub(crate) fn silent(exit: Exit) -> Self {
        Self::new(exit, "")
    }

    /// Overrides the exit code, e.g. with that of a remote process.
    pub(crate) fn with_code(mut self, code: u8) -> Self {
        self.code_override = Some(code);
        self
    }

    pub(crate) fn details(mut self, details: Vec<String>) -> Self {
        self.details = details;
        self
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Whether the command was interrupted by Ctrl-C.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.code_override == Some(Self::INTERRUPTED)
    }

    /// Prints the error to stderr.
    pub(crate) fn report(&self, format: Format) -> ExitCode {
        // Ignore errors writing to stderr: there is nowhere to report them.
        let _ = std::io::stderr().write_all(self.formatted(format).as_bytes());
        self.code_override
            .map_or_else(|| self.exit.into(), ExitCode::from)
    }

    /// The lines to print. Empty if the error has been printed already.
    pub(crate) fn formatted(&self, format: Format) -> String {
        if self.message.is_empty() {
            String::new()
        } else if format == Format::Json {
            self.json()
        } else {
            self.text()
        }
    }

    fn text(&self) -> String {
        let mut text = format!("error: {}\n", sanitized(&self.message));
        for detail in &self.details {
            text.push_str(&format!("  {}\n", sanitized(detail)));
        }
        if let Some(hint) = &self.hint {
            let lines: Vec<_> = hint.lines().map(sanitized).collect();
            text.push_str(&format!("hint: {}\n", lines.join("\n")));
        }
        text
    }

    fn json(&self) -> String {
        let error = match &self.api_error {
            Some(api_error) => serde_json::json!(api_error),
            None => {
                serde_json::json!({"code": self.exit, "message": self.message, "hint": self.hint})
            }
        };
        format!("{}\n", serde_json::json!({"error": error}))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let is_unanswered = !matches!(error, ClientError::Api(_));
        let failure = match error {
            ClientError::Unreachable { target: target @ Target::Ssh { .. }, source } => {
                if source.kind() == std::io::ErrorKind::PermissionDenied {
                    Self::new(Exit::Auth, format!("node {target}: the remote user is not in the maelstrom group"))
                        .hint("run this on the node as the SSH user: `sudo usermod -aG maelstrom $USER`")
                } else {
                    Self::new(Exit::Unreachable, format!("node {target} cannot be reached: {source}"))
                        .hint("check that `ssh HOST maelctl version` works from this machine")
                }
            }
            error @ ClientError::Unreachable { .. } if error.is_denied() => {
                Self::new(Exit::Auth, format!("{error}: permission denied on the admin socket"))
                    .hint("rerun the command with sudo, or add your user to the maelstrom group \
                        (`sudo usermod -aG maelstrom $USER`) and log in again")
            }
            ClientError::Unreachable { target, source } => Self::new(
                Exit::Unreachable,
                format!("node {target} cannot be reached: {source}"),
            )
            .hint(
                "check that maelstromd is running (`systemctl status maelstrom`), or choose another node \
                 with --node or MAEL_NODE. If you have no cluster yet, run `maelctl cluster init`",
            ),
            error @ ClientError::Timeout { .. } => {
                Self::new(Exit::Timeout, error.to_string())
                    .hint("the change may have been applied; check the current state before you retry")
            }
            error @ ClientError::Protocol { .. } => Self::other(error.to_string())
                .hint("a change may have been applied, so check the current state before you retry. If every \
                    command fails, check that --node is the address of the admin API (port 8374 by default), not \
                    of the HTTP ingress"),
            ClientError::Api(api_error) => api_error.into(),
        };
        Self {
            is_unanswered,
            ..failure
        }
    }
}

impl From<ApiError> for Failure {
    fn from(api_error: ApiError) -> Self {
        let exit = match api_error.code.known().unwrap_or(ErrorCode::Internal) {
            ErrorCode::Unauthorized => Exit::Auth,
            ErrorCode::NotFound => Exit::NotFound,
            ErrorCode::Conflict | ErrorCode::Busy => Exit::Conflict,
            ErrorCode::Timeout => Exit::Timeout,
            ErrorCode::Invalid
            | ErrorCode::MethodNotAllowed
            | ErrorCode::TooLarge
            | ErrorCode::TooManyRequests
            | ErrorCode::Unavailable
            | ErrorCode::Upstream
            | ErrorCode::Internal => Exit::Failure,
        };
        Self {
            exit,
            message: api_error.message.clone(),
            details: api_error.fields.iter().map(ToString::to_string).collect(),
            hint: api_error.hint.clone(),
            api_error: Some(Box::new(api_error)),
            code_override: None,
            is_unanswered: false,
        }
    }
}
