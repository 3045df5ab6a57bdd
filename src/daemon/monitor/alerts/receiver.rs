//! Delivers a notification to an alert receiver, over HTTP or through `sendmail`.
//!
//! The URL is secret, so errors include neither any part of it nor the response body, which may
//! echo it.

use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use http::header::{CONTENT_TYPE, RETRY_AFTER};
use maelstrom_base::id::AlertName;
use maelstrom_model::alert::AlertFormat;
use maelstrom_model::terminal::sanitized;
use maelstrom_observe::alerts::{AlertMessage, NotificationError, SEND_TIMEOUT};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use url::Url;

use crate::context::http_client::{self, cause};

/// The longest URL in bytes, as in most browsers and servers.
const URL_MAX: usize = 2048;

/// Maximum bytes of `sendmail` stderr included in an error.
const STDERR_MAX: u64 = 200;

const ALERTMANAGER_PATH: &str = "/api/v2/alerts";

/// An error from submitting a mail to `sendmail`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MailError {
    #[error(
        "sendmail not found; install a mail transfer agent, such as dma or msmtp-mta, on every node"
    )]
    NotInstalled,
    #[error("cannot run sendmail: {0}")]
    Io(#[from] io::Error),
    #[error("sendmail failed ({status}): {stderr}")]
    Failed { status: ExitStatus, stderr: String },
}

/// The destination of an alert's notifications. Does not implement `Debug`, as the URL is secret.
pub(crate) struct Receiver {
    format: AlertFormat,
    /// The receiver URL. reqwest sends any embedded user and password as basic authentication.
    url: Url,
    /// The ntfy topic or the email recipients.
    to: String,
}

impl Receiver {
    /// Validates the receiver URL and normalizes it for `format`.
    ///
    /// # Errors
    /// The URL is invalid. The message is a sentence fragment that follows the word "url".
    pub(crate) fn new(url: &str, format: AlertFormat) -> Result<Self, &'static str> {
        const NO_URL: &str = "must be https://HOST/PATH, http://HOST/PATH or mailto:ADDRESS";
        if url.len() > URL_MAX || !url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("must be at most 2048 ASCII characters, without spaces");
        }

        let mut to = String::new();
        match (url.strip_prefix("mailto:"), format == AlertFormat::Mail) {
            (None, false) => {}
            (Some(list), true) if !list.contains('?') && !list.split(',').any(str::is_empty) => {
                let url = url.parse().map_err(|_| NO_URL)?;
                let to = list.replace(',', ", ");
                return Ok(Self { format, url, to });
            }
            (_, true) => {
                return Err("must be mailto:ADDRESS[,ADDRESS...] for the `mail` format");
            }
            (Some(_), false) => return Err("is a mailto: URL, which requires the `mail` format"),
        }

        let mut url: Url = url.parse().map_err(|_| NO_URL)?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(NO_URL);
        }

        let path = url.path().trim_end_matches('/').to_owned();
        if format == AlertFormat::Ntfy {
            // Post to the root URL; on the topic URL, ntfy would display the JSON verbatim.
            let parts = path.rsplit_once('/');
            let (root, topic) =
                parts.ok_or("must end with the ntfy topic, as in https://ntfy.sh/TOPIC")?;
            url.set_path(&format!("{root}/"));
            to = topic.to_owned();
        } else if format == AlertFormat::Alertmanager && !path.ends_with(ALERTMANAGER_PATH) {
            url.set_path(&format!("{path}{ALERTMANAGER_PATH}"));
        }
        Ok(Self { format, url, to })
    }

    /// Checks that this node has the prerequisites to deliver notifications.
    ///
    /// # Errors
    /// The format is mail and `sendmail` is not installed.
    pub(crate) async fn check(&self) -> Result<(), MailError> {
        if self.format == AlertFormat::Mail {
            sendmail().await?;
        }
        Ok(())
    }

    pub(crate) async fn send(
        &self,
        alert: &AlertName,
        message: &AlertMessage,
    ) -> Result<(), NotificationError> {
        let send = async {
            let body = match self.format {
                AlertFormat::Mail => {
                    return Ok(self
                        .mail(message)
                        .await
                        .map_err(|error| error.to_string())?);
                }
                AlertFormat::Heartbeat => None,
                AlertFormat::Slack => Some(message.slack()),
                AlertFormat::Ntfy => Some(message.ntfy(&self.to)),
                AlertFormat::Alertmanager => Some(message.alertmanager()),
                AlertFormat::Webhook => Some(message.webhook(alert.as_str())),
            };
            self.call(body.map(|body| body.to_string())).await
        };
        let sent = tokio::time::timeout(SEND_TIMEOUT, send).await;
        sent.unwrap_or_else(|_| Err(format!("request timed out after {SEND_TIMEOUT:?}").into()))
    }

    /// POSTs the JSON body, or sends a GET without one. Notifications are rare, so each builds its
    /// own client instead of keeping root certificates in memory.
    async fn call(&self, body: Option<String>) -> Result<(), NotificationError> {
        let client = http_client::for_url(&self.url, None)
            .await
            .map_err(|error| error.to_string())?;
        let request = match body {
            Some(json) => client
                .post(self.url.clone())
                .header(CONTENT_TYPE, "application/json")
                .body(json),
            None => client.get(self.url.clone()),
        };

        let host = self.url.host_str().unwrap_or_default();
        let response = request
            .send()
            .await
            .map_err(|error| cause(&error.without_url()).replace(host, "HOST"))?;
        if response.status().is_success() {
            return Ok(());
        }

        let seconds = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        Err(NotificationError {
            reason: format!("the receiver returned {}", response.status()),
            retry_after: seconds.map(Duration::from_secs),
        })
    }

    async fn mail(&self, message: &AlertMessage) -> Result<(), MailError> {
        let mut command = tokio::process::Command::new(sendmail().await?);
        command.args(["-t", "-i"]).kill_on_drop(true);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = command.spawn()?;

        let mut written = Ok(());
        let errors = child.stderr.take();
        if let Some(mut input) = child.stdin.take() {
            written = input.write_all(message.mail(&self.to).as_bytes()).await;
        }

        // Wait for exit, not EOF: some implementations fork a background process that keeps stderr
        // open.
        let status = child.wait().await?;
        if status.success() {
            return Ok(written?);
        }

        let mut stderr_output = Vec::new();
        if let Some(errors) = errors {
            let _ = errors
                .take(STDERR_MAX)
                .read_to_end(&mut stderr_output)
                .await;
        }
        let stderr_output = String::from_utf8_lossy(&stderr_output);
        let words: Vec<_> = stderr_output
            .split_whitespace()
            .map(|word| if word.contains('@') { "ADDRESS" } else { word })
            .collect();
        let stderr = sanitized(&words.join(" ")).into_owned();
        Err(MailError::Failed { status, stderr })
    }
}

/// Locates `sendmail` in `PATH` or its conventional directories.
async fn sendmail() -> Result<PathBuf, MailError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<PathBuf> = std::env::split_paths(&path).collect();
    dirs.extend(["/usr/sbin", "/usr/lib"].map(PathBuf::from));
    for program in dirs.iter().map(|dir| dir.join("sendmail")) {
        if tokio::fs::metadata(&program)
            .await
            .is_ok_and(|found| found.is_file())
        {
            return Ok(program);
        }
    }
    Err(MailError::NotInstalled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_normalized_per_receiver_format() {
        let read = |url| Receiver::new(url, AlertFormat::of(url));
        let ntfy = read("https://me:p%40ss@ntfy.example:8443/sub/topic?auth=x").expect("valid");
        let request = http_client::direct()
            .unwrap()
            .get(ntfy.url)
            .build()
            .unwrap();
        assert_eq!(
            request.url().as_str(),
            "https://ntfy.example:8443/sub/?auth=x"
        );
        assert_eq!(request.headers()["authorization"], "Basic bWU6cEBzcw==");
        assert_eq!(ntfy.to, "topic");
        let manager = Receiver::new("http://[::1]:9093", AlertFormat::Alertmanager).expect("valid");
        assert_eq!(manager.url.as_str(), "http://[::1]:9093/api/v2/alerts");
        for wrong in [
            "",
            "example.com",
            "ftp://a/b",
            "https://ntfy.sh/",
            "mailto:",
            "mailto:a@b\nBcc:c@d",
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
