//! HTTP client for a node's Unix socket or TCP port, with timeouts on all operations.
//!
//! Connections are not pooled, as a CLI command sends only one or two requests. With several nodes,
//! the first that accepts a connection is used. Writes are never retried once sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::HeaderValue;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use maelstrom_base::id::CallId;
use maelstrom_sys::error::with_causes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::connect::Stream;
use super::{BodyStream, ClientError, Connection, LineStream, Target, connect, ssh};
use crate::api::{
    ApiError, ApiToken, BODY_MAX, CALL_ID_HEADER, ErrorCode, UNREPLICATED_HEADER,
    VersionPrecondition,
};

/// Timeout for a complete response: the server's timeout plus a network margin.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);

/// Timeout before a read fails over to the next node.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for component updates, project updates and uploads.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Maximum response size in bytes: 100,000 components at 0.5 KiB each.
const MAX_RESPONSE_SIZE: usize = 64 * 1024 * 1024;

/// Percent-encoding set for path segments. Leaves only unreserved characters unescaped.
const PATH_SEGMENT_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The body of a request: bytes in memory, or a file.
pub(super) trait RequestBody:
    Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static
{
}

impl<B> RequestBody for B where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static
{
}

/// An admin API client with failover across nodes.
#[derive(Debug, Clone)]
pub struct Client {
    /// The node addresses in failover order. Never empty.
    targets: Arc<[Target]>,
    /// One SSH session per target, shared by all connections to that target.
    sessions: Arc<[ssh::Session]>,
    /// Index of the target that last responded.
    current: Arc<AtomicUsize>,
    /// Whether any response had the [`UNREPLICATED_HEADER`].
    unreplicated: Arc<AtomicBool>,
    token: Option<ApiToken>,
    /// The call ID sent with requests that may run a job, so the job can be queried or terminated.
    pub(super) call: Option<CallId>,
}

impl Client {
    /// Creates a client that tries `targets` in order. Connects lazily.
    ///
    /// # Errors
    /// The token is malformed or `targets` is empty.
    pub fn new(targets: impl Into<Arc<[Target]>>, token: Option<&str>) -> Result<Self, ApiError> {
        let targets: Arc<[Target]> = targets.into();
        if targets.is_empty() {
            return Err(ApiError::invalid("no node specified"));
        }

        Ok(Self {
            sessions: targets.iter().map(|_| ssh::Session::default()).collect(),
            targets,
            current: Arc::default(),
            unreplicated: Arc::default(),
            token: token.map(str::parse).transpose()?,
            call: None,
        })
    }

    /// Begins a command with this call id, by which an in-flight request's job can be queried and terminated.
    #[must_use]
    pub fn with_call(self, call: Option<CallId>) -> Self {
        Self {
            call,
            unreplicated: Arc::default(),
            ..self
        }
    }

    /// The node addresses in failover order.
    pub fn targets(&self) -> &[Target] {
        &self.targets
    }

    /// Whether a node has acknowledged a write of this client while it could reach none of its peers.
    pub fn has_unreplicated_write(&self) -> bool {
        self.unreplicated.load(Ordering::Relaxed)
    }

    /// The node that gets the next request.
    pub fn target(&self) -> &Target {
        &self.targets[self.current.load(Ordering::Relaxed) % self.targets.len()]
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &impl Serialize,
    ) -> Result<T, ClientError> {
        // Fail over on a timeout too, because a hung node accepts connections but never responds.
        for _ in 1..self.targets.len() {
            let request = self.request(Method::GET, path, query, "")?;
            match self.request_json(request, FAILOVER_TIMEOUT).await {
                Err(ClientError::Timeout { .. }) => self.current.fetch_add(1, Ordering::Relaxed),
                answer => return answer,
            };
        }

        let request = self.request(Method::GET, path, query, "")?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Fetches a dashboard asset or API resource. `target` is a path and query.
    ///
    /// # Errors
    /// No node responded, or one returned an error.
    pub async fn page(&self, target: &str) -> Result<http::Response<Incoming>, ClientError> {
        let mut request = self.request(Method::GET, &[], &(), "")?;
        let invalid = |_| ApiError::invalid(format!("invalid request path {target:?}"));
        *request.uri_mut() = target.parse().map_err(invalid)?;

        for _ in 1..self.targets.len() {
            match self.send(request.clone(), FAILOVER_TIMEOUT).await {
                Err(ClientError::Timeout { .. }) => self.current.fetch_add(1, Ordering::Relaxed),
                answer => return answer,
            };
        }
        self.send(request, RESPONSE_TIMEOUT).await
    }

    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &impl Serialize,
    ) -> Result<T, ClientError> {
        let request = self.request(Method::POST, path, query, "")?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Sends a `DELETE` without a version precondition.
    pub(super) async fn remove<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &impl Serialize,
    ) -> Result<T, ClientError> {
        let request = self.request(Method::DELETE, path, query, "")?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Sends `body` as JSON, without a version precondition.
    pub(super) async fn submit<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        query: &impl Serialize,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let request = self.request(method, path, query, serde_json::json!(body).to_string())?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Sends a write with the version precondition `precondition`.
    pub(super) async fn edit<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        query: &impl Serialize,
        body: impl Into<Bytes>,
        precondition: &VersionPrecondition,
    ) -> Result<T, ClientError> {
        let timeout = match (&method, path) {
            // A component update may wait for a snapshot or a pre-deploy job, and a removal for an exit.
            (_, ["components", _] | ["components", _, "restart"]) => CHANGE_TIMEOUT,
            // A project update waits for its images to replicate to a second node.
            (&Method::PUT | &Method::POST, ["projects", ..]) => CHANGE_TIMEOUT,
            _ => RESPONSE_TIMEOUT,
        };

        // A node stops reading at the limit, so the sender would see only a broken connection.
        let body = body.into();
        if body.len() > BODY_MAX {
            let message = format!(
                "the request has {} bytes, which exceeds the limit of {BODY_MAX} bytes",
                body.len()
            );
            let hint = "move large values into mounted files, or split the project";
            return Err(ApiError::new(ErrorCode::TooLarge, message)
                .hint(hint)
                .into());
        }

        let mut request = self.request(method, path, query, body)?;
        let headers = request.headers_mut();
        match precondition {
            VersionPrecondition::Any => {}
            VersionPrecondition::Absent => {
                headers.insert(http::header::IF_NONE_MATCH, HeaderValue::from_static("*"));
            }
            VersionPrecondition::Version(version) => {
                let tag = HeaderValue::from_str(&format!("\"{version}\"")).map_err(|_| {
                    ApiError::invalid(format!("invalid resource version {version:?}"))
                })?;
                headers.insert(http::header::IF_MATCH, tag);
            }
        }

        self.request_json(request, timeout).await
    }

    pub(super) async fn stream<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &impl Serialize,
    ) -> Result<LineStream<T>, ClientError> {
        let request = self.request(Method::GET, path, query, "")?;
        let response = self.send(request, RESPONSE_TIMEOUT).await?;
        let body = BodyStream::new(self.target().clone(), response.into_body());
        Ok(LineStream::new(body))
    }

    /// Sends a request and upgrades the connection to `protocol`.
    pub(super) async fn upgrade(
        &self,
        mut request: Request<Full<Bytes>>,
        protocol: &'static str,
        timeout: Duration,
    ) -> Result<Connection, ClientError> {
        let headers = request.headers_mut();
        headers.insert(
            http::header::CONNECTION,
            HeaderValue::from_static("upgrade"),
        );
        headers.insert(http::header::UPGRADE, HeaderValue::from_static(protocol));

        let upgraded = hyper::upgrade::on(self.send(request, timeout).await?).await;
        let failed = |error| self.protocol(format!("HTTP connection upgrade failed: {error}"));
        upgraded.map(Connection::new).map_err(failed)
    }

    pub(super) fn request(
        &self,
        method: Method,
        path: &[&str],
        query: &impl Serialize,
        body: impl Into<Bytes>,
    ) -> Result<Request<Full<Bytes>>, ApiError> {
        let query = serde_urlencoded::to_string(query).map_err(|error| {
            ApiError::invalid(format!("cannot encode the query string: {error}"))
        })?;
        let mark = if query.is_empty() { "" } else { "?" };
        let path = path_of(path);

        let mut request = Request::new(Full::new(body.into()));
        *request.method_mut() = method;
        *request.uri_mut() = format!("{path}{mark}{query}").parse().unwrap_or_default();

        if let Some(Ok(mut value)) = self
            .token
            .as_ref()
            .map(|token| HeaderValue::try_from(format!("Bearer {token}")))
        {
            value.set_sensitive(true);
            request
                .headers_mut()
                .insert(http::header::AUTHORIZATION, value);
        }
        if let Some(call) = &self.call {
            // The conversion cannot fail, because a call ID is printable ASCII.
            let id = HeaderValue::from_str(call.as_str());
            request
                .headers_mut()
                .extend(id.ok().map(|id| (CALL_ID_HEADER, id)));
        }

        Ok(request)
    }

    /// Sends a request and deserializes the JSON response.
    pub(super) async fn request_json<T: DeserializeOwned>(
        &self,
        request: Request<impl RequestBody>,
        timeout: Duration,
    ) -> Result<T, ClientError> {
        // Connect outside the timeout, because `ssh` may prompt for a password.
        let stream = self.connect().await?;
        let result = async {
            let response = self.send_over(stream, request, timeout).await?;
            let body = self.read_body(response.into_body()).await?;
            serde_json::from_slice(&body).map_err(|error| {
                self.protocol(format!(
                    "cannot parse the response; maelctl and the node may have different versions: {error}"
                ))
            })
        };
        self.within(timeout, result).await
    }

    /// Sends a request and waits for the response head. Error statuses become `Err`.
    pub(super) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<http::Response<Incoming>, ClientError> {
        self.send_over(self.connect().await?, request, timeout)
            .await
    }

    async fn send_over(
        &self,
        stream: Box<dyn Stream>,
        mut request: Request<impl RequestBody>,
        timeout: Duration,
    ) -> Result<http::Response<Incoming>, ClientError> {
        let host = HeaderValue::from_str(&self.target().authority());
        request.headers_mut().insert(
            http::header::HOST,
            host.unwrap_or(HeaderValue::from_static("localhost")),
        );

        let result = async {
            connect::exchange(stream, request).await.map_err(|error| {
                self.protocol(format!("the connection was lost: {}", with_causes(&error)))
            })
        };
        let response = self.within(timeout, result).await?;

        if response.headers().contains_key(UNREPLICATED_HEADER) {
            self.unreplicated.store(true, Ordering::Relaxed);
        }
        if response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }

        let status = response.status();
        let body = self
            .within(RESPONSE_TIMEOUT, self.read_body(response.into_body()))
            .await?;
        match serde_json::from_slice::<ApiError>(&body) {
            Ok(error) => Err(error.into()),
            Err(_) if status == StatusCode::UNAUTHORIZED || status == StatusCode::FORBIDDEN => {
                Err(ApiError::new(
                    ErrorCode::Unauthorized,
                    format!(
                        "node {} denied access ({status}): {:.300}",
                        self.target(),
                        String::from_utf8_lossy(&body).trim()
                    ),
                )
                .into())
            }
            Err(_) => Err(self.protocol(format!("the response ({status}) is not from a Maelstrom admin API; check the address and port"))),
        }
    }

    /// Connects to the first reachable node, starting with the last one used. Failover is always
    /// safe here because nothing has been sent. If all fail, a permission error takes precedence.
    pub(super) async fn connect(&self) -> Result<Box<dyn Stream>, ClientError> {
        let first = self.current.load(Ordering::Relaxed);
        let mut failed: Option<ClientError> = None;
        for index in first..first + self.targets.len() {
            let index = index % self.targets.len();
            match connect::connect(
                &self.targets[index],
                &self.sessions[index],
                self.token.as_ref(),
            )
            .await
            {
                Ok(stream) => {
                    self.current.store(index, Ordering::Relaxed);
                    return Ok(stream);
                }
                Err(_) if failed.as_ref().is_some_and(ClientError::is_denied) => {}
                Err(error) => failed = Some(error),
            }
        }

        Err(failed.unwrap_or_else(|| unreachable!("a client has at least one node")))
    }

    async fn read_body(&self, body: Incoming) -> Result<Bytes, ClientError> {
        let whole = Limited::new(body, MAX_RESPONSE_SIZE).collect().await;
        whole
            .map(http_body_util::Collected::to_bytes)
            .map_err(|error| {
                self.protocol(format!(
                    "cannot read the response: {}",
                    with_causes(&*error)
                ))
            })
    }

    async fn within<T>(
        &self,
        timeout: Duration,
        result: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let timed_out = || ClientError::Timeout {
            target: self.target().clone(),
            limit: timeout,
        };
        tokio::time::timeout(timeout, result)
            .await
            .unwrap_or_else(|_| Err(timed_out()))
    }

    pub(super) fn protocol(&self, what: impl Into<String>) -> ClientError {
        ClientError::protocol(self.target(), what)
    }
}

/// Builds an API path from percent-encoded segments.
fn path_of(parts: &[&str]) -> String {
    let parts = parts
        .iter()
        .map(|part| utf8_percent_encode(part, PATH_SEGMENT_ENCODE_SET));
    parts.fold("/v1".to_owned(), |path, part| format!("{path}/{part}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_percent_encoded() {
        assert_eq!(
            path_of(&["components", "a/../b?c#d"]),
            "/v1/components/a%2F..%2Fb%3Fc%23d"
        );
    }
}
