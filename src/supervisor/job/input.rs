//! The standard input of a job.

use std::cell::Cell;
use std::rc::Rc;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;

use crate::log;
use crate::process::ProcessGroup;

/// Pipes the body to the job's stdin. If the body is truncated, kills the job and sets
/// `incomplete`.
///
/// Unread input is drained, since a client blocked on sending may miss the response.
pub(super) async fn feed(
    mut body: Incoming,
    pipe: pipe::Sender,
    group: ProcessGroup,
    incomplete: Rc<Cell<bool>>,
) {
    let mut pipe = Some(pipe);
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            // Kill the job before closing the pipe, which would look like a clean EOF.
            if pipe.as_ref().is_some_and(has_reader) {
                group.signal(Signal::KILL);
                incomplete.set(true);
                log::note("the event body was truncated, so the job was killed");
            }
            return;
        };
        if let (Some(open), Ok(data)) = (&mut pipe, frame.into_data())
            && open.write_all(&data).await.is_err()
        {
            pipe = None;
        }
    }
}

/// Whether any process still has the other end of the pipe.
fn has_reader(pipe: &pipe::Sender) -> bool {
    let mut states = [PollFd::new(pipe, PollFlags::OUT)];
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    _ = poll(&mut states, Some(&now));
    !states[0].revents().contains(PollFlags::ERR)
}
