//! Tracks *orphans*: requests that an instance still works on after their client has disconnected.
//!
//! A server such as gunicorn does not notice the disconnect. If the permit were released at once,
//! its internal queue could grow without bound, and no response would ever reveal that.

use std::time::Duration;

use maelstrom_io::telemetry;
use maelstrom_observe::outliers::{Outcome, Sample};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Invocation;
use super::attempt::AttemptStart;
use crate::admission::Permit;
use crate::upstream::Upstream;
use crate::upstream_tls::MaybeTlsStream;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Turns the request on `upstream` into an orphan when dropped, if `start` or `invocation` is set.
pub(super) struct OrphanGuard<'a> {
    pub(super) upstream: &'a mut Upstream,
    pub(super) permit: &'a Permit,
    pub(super) start: Option<AttemptStart>,
    pub(super) invocation: Option<Invocation>,
}

impl Drop for OrphanGuard<'_> {
    fn drop(&mut self) {
        if let Some(invocation) = self.invocation.take() {
            invocation.abandoned(self.upstream, self.permit);
        } else if let Some(start) = self.start
            && tokio::runtime::Handle::try_current().is_ok()
            && let Some(stream) = self.upstream.take_stream()
        {
            telemetry::spawn("orphan", watch(stream, self.permit.hand_over(), start));
        }
    }
}

/// Holds the permit until the instance responds or closes the connection, or until the request
/// evidently delays no other.
async fn watch(mut stream: MaybeTlsStream, permit: Permit, start: AttemptStart) {
    // The half-close cancels the request in servers that support cancellation.
    if stream.shutdown().await.is_err() {
        return;
    }

    let endpoint = permit.endpoint();
    let since = permit.now();
    let may_be_queued = || {
        endpoint
            .limiter
            .lock()
            .may_be_queued(start.at, since, permit.now())
    };
    while !endpoint.is_ending() && may_be_queued() {
        let Ok(first_byte) = tokio::time::timeout(POLL_INTERVAL, stream.read_u8()).await else {
            continue;
        };
        if first_byte.is_ok() {
            let sample = Sample {
                started: start.at,
                latency: permit.now().since(start.at),
                concurrency: start.concurrency,
                outcome: Outcome::Success,
            };
            endpoint.record_latency(&sample, start.served);
        }
        return;
    }
}
