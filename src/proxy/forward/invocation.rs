//! Keeps a function's permit until its invocation is over, as AWS Lambda keeps an execution
//! environment: the runtime and its extensions have asked for the next event, or the timeout ended.
//!
//! That can be after the response, and after the client has left. The supervisor says when.

use std::sync::Arc;

use http::Request;
use maelstrom_base::time::Mono;
use maelstrom_io::telemetry;
use maelstrom_supervisor::{BUSY_HEADER, SECRET_HEADER};
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::admission::Permit;
use crate::body::Payload;
use crate::pool::InstancePool;
use crate::upstream::Upstream;

/// An invocation that a function may still be working on.
#[derive(Debug)]
pub(crate) struct Invocation {
    /// The supervisor ends the invocation by then.
    pub(super) deadline: Mono,
    /// Makes a shutdown wait.
    pub(super) _running: TaskTrackerToken,
}

impl Invocation {
    /// Takes over `permit` after the whole response was read from `upstream`.
    pub(crate) fn responded(
        self,
        mut upstream: Box<Upstream>,
        pool: Arc<InstancePool>,
        permit: &Permit,
    ) {
        let mut question = Request::get("/").header(BUSY_HEADER, "?");
        if let Some(secret) = permit.supervisor_secret() {
            question = question.header(SECRET_HEADER, secret);
        }
        let Ok(question) = question.body(Payload::default()) else {
            return;
        };

        self.hold(permit, async move {
            if upstream.settle() && upstream.exchange(question).await.is_ok() {
                pool.check_in(upstream);
            }
        });
    }

    /// Takes over `permit` when the rest of the response on `upstream` is no longer wanted.
    pub(crate) fn abandoned(self, upstream: &mut Upstream, permit: &Permit) {
        let Some(mut stream) = upstream.take_stream() else {
            return;
        };
        self.hold(permit, async move {
            // An error means that the instance is gone.
            _ = stream.shutdown().await;
            _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        });
    }

    fn hold(self, permit: &Permit, over: impl Future<Output = ()> + Send + 'static) {
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }

        let permit = permit.hand_over();
        let left = self.deadline.since(permit.now());
        telemetry::spawn("invocation", async move {
            _ = tokio::time::timeout(left, over).await;
            drop((permit, self));
        });
    }
}
