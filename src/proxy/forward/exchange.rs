//! A single upstream attempt: checks out or opens a connection, sends the request and awaits the
//! response head.
//!
//! The caller handles deadlines and retries.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use maelstrom_model::Component;
use maelstrom_model::source::former_ports;
use maelstrom_supervisor::{BUSY_HEADER, SECRET_HEADER};
use maelstrom_sys::error::with_causes;

use super::Invocation;
use super::orphan::OrphanGuard;
use super::sender::{ExchangeResult, HttpSender};
use crate::admission::{Admission, Permit};
use crate::body::{Payload, UploadProgress};
use crate::headers;
use crate::pool::InstancePool;
use crate::retry::AttemptError;
use crate::upstream::{ConnectError, Upstream, UpstreamAddress, UpstreamHandle};

/// Response delay on a new connection that suggests a serial server, such as Python's `HTTPServer`,
/// waiting for another connection to close.
const SERIAL_SERVER_THRESHOLD: Duration = Duration::from_millis(100);

/// Connect timeout for an instance above its nominal concurrency. It may be slow to accept, and the
/// kernel retransmits the SYN after 1, 3, 7, 15 and 31 s.
const OVERLOAD_CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum idle time from which a close is attributed to the instance's idle timeout. Earlier
/// closes indicate a restart or a per-connection request limit.
const IDLE_MIN: Duration = Duration::from_millis(200);

impl HttpSender<'_> {
    /// Returns the head of the response, and the connection that delivers its body.
    pub(super) async fn exchange(
        &mut self,
        component: &Component,
        permit: &Permit,
        mut request: Request<Payload>,
    ) -> ExchangeResult {
        if self.is_grpc {
            return Box::pin(self.over_http2(permit, request)).await;
        }

        let limit = self.connect_timeout(component, permit);
        let admission = &*self.forwarder.admission;
        let to = self.destination(permit);
        let instance = &permit.endpoint().instance;
        // On the host network, any other port may belong to someone else.
        let is_to_supervisor = permit.endpoint().is_supervised && to.is_main;
        if is_to_supervisor && let Some(secret) = permit.supervisor_secret() {
            request.headers_mut().insert(SECRET_HEADER, secret);
        }

        let pool = self
            .forwarder
            .pool
            .instance(instance, self.port(permit), self.tls.as_deref());
        // An upgraded connection never returns to the pool, so open a fresh one, which cannot be
        // stale.
        let mut started = admission.now();
        let mut pooled = if self.is_upgrade {
            None
        } else {
            pool.check_out(started)
        };

        let start = self.orphan_start.take();
        loop {
            let reused = pooled.is_some();
            let opened = match pooled.take() {
                Some(upstream) => Ok(upstream),
                None if self.is_upgrade => {
                    Box::pin(Upstream::open_to_upgrade(to, self.tls.as_deref(), limit)).await
                }
                None => Box::pin(Upstream::open(to, self.tls.as_deref(), limit)).await,
            };
            let mut upstream = match opened {
                Ok(upstream) => upstream,
                Err(error) => return Err(refused(admission, permit, request, &error)),
            };
            let connected = if reused { started } else { admission.now() };

            let mut guard = OrphanGuard {
                upstream: &mut upstream,
                permit,
                start,
                invocation: self.begin_invocation(is_to_supervisor),
            };
            let response = {
                let response = pin!(guard.upstream.exchange(request));
                if reused || !pool.may_be_serial() {
                    response.await
                } else {
                    await_maybe_serial(&pool, response).await
                }
            };
            guard.start = None;
            let invocation = guard.invocation.take();
            drop(guard);

            let mut error = match response {
                Ok(response) => {
                    self.connect = connected.since(started);
                    upstream.responded_at = admission.now();
                    self.first_byte = upstream.responded_at.since(connected);
                    if !reused {
                        pool.detect_parallelism();
                    }
                    let connection = self.response_handle(upstream, pool, &response, invocation);
                    return Ok((response, connection));
                }
                Err(error) => error,
            };

            match error.take_message() {
                // The instance closed this pooled connection while it was idle. Retry on a new
                // connection, which shows whether the instance is alive.
                Some(unsent) if reused => {
                    let idle_time = connected.since(upstream.responded_at);
                    if idle_time > IDLE_MIN {
                        pool.record_keep_alive(idle_time);
                    }
                    request = unsent;
                    started = admission.now();
                }
                unsent => {
                    let reason = with_causes(error.error());
                    if !reused && (unsent.is_some() || !self.has_upload_failed()) {
                        admission.suspect(instance, &reason);
                    }
                    return Err(unsent_or_lost(unsent, reason));
                }
            }
        }
    }

    /// Starts to track the request as an invocation, if it goes to the supervisor of a function.
    fn begin_invocation(&self, is_to_supervisor: bool) -> Option<Invocation> {
        if !is_to_supervisor {
            return None;
        }
        Some(Invocation {
            deadline: self.invocation_deadline?,
            _running: self.forwarder.invocations.token(),
        })
    }

    /// Returns the handle through which the body of `response` is read. Its head says how long the
    /// connection may be idle afterwards, and whether the invocation outlasts the response.
    fn response_handle(
        &self,
        mut upstream: Box<Upstream>,
        pool: Arc<InstancePool>,
        response: &Response<Incoming>,
        invocation: Option<Invocation>,
    ) -> UpstreamHandle {
        if let Some(timeout) = headers::keep_alive(response.headers()) {
            pool.record_keep_alive(timeout);
        }

        let early = self
            .progress
            .as_deref()
            .is_some_and(UploadProgress::is_running);
        upstream.invocation = invocation.filter(|_| response.headers().contains_key(BUSY_HEADER));
        upstream.into_handle(pool, early)
    }

    fn connect_timeout(&self, component: &Component, permit: &Permit) -> Duration {
        if permit.endpoint().in_flight() > component.nominal_concurrency().get() {
            OVERLOAD_CONNECT_TIMEOUT
        } else {
            self.forwarder.options.connect_timeout
        }
    }

    fn has_upload_failed(&self) -> bool {
        self.progress.as_deref().is_some_and(UploadProgress::failed)
    }

    fn destination(&self, permit: &Permit) -> UpstreamAddress {
        UpstreamAddress::new(permit.endpoint().address, self.port(permit))
    }

    /// The port on which the permit's instance serves the route. `None` is its main port.
    fn port(&self, permit: &Permit) -> Option<u16> {
        let text = self.former_ports.as_ref().and_then(|it| it.to_str().ok());
        let mut former = text.into_iter().flat_map(former_ports);
        match former.find(|(version, _)| *version == permit.endpoint().version) {
            Some((_, port)) => port.map(u16::from),
            None => self.port,
        }
    }

    async fn over_http2(&mut self, permit: &Permit, request: Request<Payload>) -> ExchangeResult {
        let admission = &*self.forwarder.admission;
        let to = self.destination(permit);
        let pool = self.forwarder.pool.instance(
            &permit.endpoint().instance,
            self.port(permit),
            self.tls.as_deref(),
        );

        let started = admission.now();
        let connection = match pool
            .shared(
                to,
                self.tls.as_deref(),
                self.forwarder.options.connect_timeout,
            )
            .await
        {
            Ok(connection) => connection,
            Err(error) => return Err(refused(admission, permit, request, &error)),
        };

        let connected = admission.now();
        match connection.sender.clone().try_send_request(request).await {
            Ok(response) => {
                self.connect = connected.since(started);
                self.first_byte = admission.now().since(connected);
                Ok((response, UpstreamHandle::Stream(connection)))
            }
            Err(mut error) => {
                let reason = format!(
                    "{} (for gRPC, the instance must serve HTTP/2 without TLS, unless the route sets `upstream_tls`)",
                    with_causes(error.error())
                );
                Err(unsent_or_lost(error.take_message(), reason))
            }
        }
    }
}

/// Awaits the response on a new connection. If it is late, closes the idle connections, for which a
/// serial server may be waiting.
async fn await_maybe_serial<F: Future>(
    pool: &Arc<InstancePool>,
    mut response: Pin<&mut F>,
) -> F::Output {
    match tokio::time::timeout(SERIAL_SERVER_THRESHOLD, response.as_mut()).await {
        Ok(response) => response,
        Err(_) => {
            let _pause_guard = pool.pause();
            response.await
        }
    }
}

fn unsent_or_lost(unsent: Option<Request<Payload>>, reason: String) -> AttemptError {
    match unsent {
        Some(unsent) => AttemptError::Unsent(Box::new(unsent), reason),
        None => AttemptError::Lost(reason),
    }
}

fn refused(
    admission: &dyn Admission,
    permit: &Permit,
    request: Request<Payload>,
    error: &ConnectError,
) -> AttemptError {
    let reason = with_causes(error);
    admission.suspect(&permit.endpoint().instance, &reason);
    // Instances are local, so a SYN goes unanswered when the kernel drops it at a full listen backlog.
    // Without other requests, load cannot be the cause.
    if matches!(error, ConnectError::Timeout(..)) && permit.endpoint().in_flight() > 1 {
        return AttemptError::BacklogFull(Box::new(request));
    }
    AttemptError::Unsent(Box::new(request), reason)
}
