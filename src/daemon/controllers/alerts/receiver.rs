//! Hands one message to the receiver of an alert, over HTTP or through `sendmail`.
//!
//! The URL is a secret. So no error has a part of it, nor the body of an answer, which may repeat it.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use http::{Method, Request, Uri};
use http_body_util::Full;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::base::disk::on_disk;
use crate::base::id::AlertName;
use crate::daemon::api::client_tls::{self, cause};
use crate::model::alert::AlertFormat;
use crate::model::terminal::sanitized;
use crate::observe::alerts::{Message, SEND_TIMEOUT, Undelivered};

/// The longest URL in bytes, as in most browsers and servers.
const URL_MAX: usize = 2048;

/// How many bytes of what a failed `sendmail` has printed are shown.
const COMPLAINT_MAX: u64 = 200;

const ALERTMANAGER_PATH: &str = "/api/v2/alerts";

/// Where the messages of an alert go. It has no `Debug`.
pub(crate) struct Receiver {
    format: AlertFormat,
    /// Without user and password. For mail it is not used.
    uri: Uri,
    authorization: Option<String>,
    /// The topic of ntfy, or the recipients of mail.
    to: String,
}

impl Receiver {
    /// # Errors
    /// What is wrong with the URL, as the rest of a sentence.
    pub(crate) fn new(url: &str, format: AlertFormat) -> Result<Self, &'static str> {
        const NO_URL: &str = "must be https://HOST/PATH, http://HOST/PATH or mailto:ADDRESS";
        if url.len() > URL_MAX || !url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("must have at most 2048 characters of ASCII, and no spaces");
        }
        let mut receiver = Self {
            format,
            uri: Uri::default(),
            authorization: None,
            to: String::new(),
        };
        match (url.strip_prefix("mailto:"), format == AlertFormat::Mail) {
            (None, false) => {}
            (Some(to), true) if !to.contains('?') && !to.split(',').any(str::is_empty) => {
                receiver.to = to.replace(',', ", ");
                return Ok(receiver);
            }
            (_, true) => {
                return Err(
                    "must be mailto:ADDRESS for mail, with commas between several addresses",
                );
            }
            (Some(_), false) => return Err("begins with mailto:, so the format must be mail"),
        }
        let uri: Uri = url.parse().map_err(|_| NO_URL)?;
        let scheme = uri
            .scheme_str()
            .filter(|scheme| ["http", "https"].contains(scheme));
        let authority = uri
            .authority()
            .filter(|authority| !authority.host().is_empty());
        let (scheme, mut host) = scheme
            .zip(authority.map(|one| one.as_str()))
            .ok_or(NO_URL)?;
        if let Some((user, rest)) = host.rsplit_once('@') {
            let mut credentials: Vec<u8> = percent_decode_str(user).collect();
            credentials.extend((!user.contains(':')).then_some(b':'));
            receiver.authorization = Some(format!("Basic {}", BASE64_STANDARD.encode(credentials)));
            host = rest;
        }
        let mut path = uri.path().to_owned();
        if format == AlertFormat::Ntfy {
            // At the address of the topic, ntfy would show the JSON as text.
            let parts = uri.path().trim_end_matches('/').rsplit_once('/');
            let (root, topic) =
                parts.ok_or("must end with the topic for ntfy: https://ntfy.sh/TOPIC")?;
            (path, receiver.to) = (format!("{root}/"), topic.to_owned());
        } else if format == AlertFormat::Alertmanager && !path.ends_with(ALERTMANAGER_PATH) {
            path = format!("{}{ALERTMANAGER_PATH}", path.trim_end_matches('/'));
        }
        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        receiver.uri = format!("{scheme}://{host}{path}{query}")
            .parse()
            .map_err(|_| NO_URL)?;
        Ok(receiver)
    }

    /// # Errors
    /// What this machine lacks for sending.
    pub(crate) async fn check(&self) -> Result<(), String> {
        if self.format == AlertFormat::Mail {
            sendmail().await?;
        }
        Ok(())
    }

    pub(crate) async fn send(
        &self,
        alert: &AlertName,
        message: &Message,
    ) -> Result<(), Undelivered> {
        let send = async {
            let body = match self.format {
                AlertFormat::Mail => return Ok(self.mail(message).await?),
                AlertFormat::Heartbeat => None,
                AlertFormat::Slack => Some(message.slack()),
                AlertFormat::Ntfy => Some(message.ntfy(&self.to)),
                AlertFormat::Alertmanager => Some(message.alertmanager()),
                AlertFormat::Webhook => Some(message.webhook(alert.as_str())),
            };
            self.call(body.map(|body| body.to_string())).await
        };
        let sent = tokio::time::timeout(SEND_TIMEOUT, send).await;
        sent.unwrap_or_else(|_| Err(format!("no answer within {SEND_TIMEOUT:?}").into()))
    }

    /// A POST of this JSON, or a GET. Messages are rare, so each has a client of its own, and the root certificates
    /// are in memory only meanwhile.
    async fn call(&self, body: Option<String>) -> Result<(), Undelivered> {
        let mut request = Request::get(&self.uri)
            .header(USER_AGENT, concat!("maelstrom/", env!("CARGO_PKG_VERSION")));
        if body.is_some() {
            request = request
                .method(Method::POST)
                .header(CONTENT_TYPE, "application/json");
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(Full::new(Bytes::from(body.unwrap_or_default())));
        let request = request.map_err(|error| cause(&error))?;
        let is_https = self.uri.scheme_str() == Some("https");
        let tls = if is_https {
            on_disk(|| client_tls::config(None)).await
        } else {
            Some(client_tls::config(Some(&[])))
        };
        let tls = tls.ok_or_else(|| "this node is stopping".to_owned())?;
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls?)
            .https_or_http()
            .enable_http1()
            .build();
        let client = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build(connector);
        let answer = client.request(request).await;
        let answer = answer
            .map_err(|error| cause(&error).replace(self.uri.host().unwrap_or_default(), "HOST"))?;
        if answer.status().is_success() {
            return Ok(());
        }
        let seconds = answer.headers().get(RETRY_AFTER);
        let seconds = seconds.and_then(|value| value.to_str().ok()?.parse().ok());
        Err(Undelivered {
            reason: format!("the receiver answered {}", answer.status()),
            retry_after: seconds.map(Duration::from_secs),
        })
    }

    async fn mail(&self, message: &Message) -> Result<(), String> {
        let failed = |error: io::Error| format!("cannot run sendmail: {error}");
        let mut command = tokio::process::Command::new(sendmail().await?);
        command.args(["-t", "-i"]).kill_on_drop(true);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = command.spawn().map_err(failed)?;
        let (mut written, errors) = (Ok(()), child.stderr.take());
        if let Some(mut input) = child.stdin.take() {
            written = input.write_all(message.mail(&self.to).as_bytes()).await;
        }
        // Some hand the mail to a process in the background, which keeps standard error open.
        let status = child.wait().await.map_err(failed)?;
        if status.success() {
            return written.map_err(failed);
        }
        let mut complaint = Vec::new();
        if let Some(errors) = errors {
            let _ = errors.take(COMPLAINT_MAX).read_to_end(&mut complaint).await;
        }
        let complaint = String::from_utf8_lossy(&complaint);
        let words = complaint.split_whitespace();
        let words =
            Vec::from_iter(words.map(|word| if word.contains('@') { "ADDRESS" } else { word }));
        Err(format!(
            "sendmail failed ({status}): {}",
            sanitized(&words.join(" "))
        ))
    }
}

/// Finds the program in `PATH`, or where mail servers put it.
async fn sendmail() -> Result<PathBuf, String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
    folders.extend(["/usr/sbin", "/usr/lib"].map(PathBuf::from));
    for program in folders.iter().map(|folder| folder.join("sendmail")) {
        if tokio::fs::metadata(&program)
            .await
            .is_ok_and(|found| found.is_file())
        {
            return Ok(program);
        }
    }
    Err(
        "the node has no sendmail; install one on every node, such as the package dma or msmtp-mta"
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_leads_to_the_address_that_its_kind_of_receiver_takes() {
        let read = |url| Receiver::new(url, AlertFormat::of(url));
        let ntfy = read("https://me:p%40ss@ntfy.example:8443/sub/topic?auth=x").expect("valid");
        assert_eq!(ntfy.uri, "https://ntfy.example:8443/sub/?auth=x");
        assert_eq!(
            (&*ntfy.to, ntfy.authorization.as_deref()),
            ("topic", Some("Basic bWU6cEBzcw=="))
        );
        let manager = Receiver::new("http://[::1]:9093", AlertFormat::Alertmanager).expect("valid");
        assert_eq!(manager.uri, "http://[::1]:9093/api/v2/alerts");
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
