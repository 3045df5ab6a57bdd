//! The time that a request has left for its response to begin, which restarts while its body advances.

use std::sync::Arc;
use std::time::Duration;

use crate::body::UploadProgress;

/// Bytes per second of the timeout by which a body must advance to restart it, as with `MinRate` of
/// Apache's `mod_reqtimeout`. A client could otherwise hold a permit with one byte now and then.
const MIN_RATE: u64 = 1024;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The caller waits for [`Self::interval`], and then calls [`Self::tick`].
pub(crate) struct ResponseTimer {
    left: Duration,
    /// The streamed body, and the timeout that it restarts.
    upload: Option<(Arc<UploadProgress>, Duration)>,
    /// The body's position at the last restart.
    counted: u64,
}

impl ResponseTimer {
    pub(crate) fn new(left: Duration, upload: Option<(Arc<UploadProgress>, Duration)>) -> Self {
        Self {
            left,
            upload,
            counted: 0,
        }
    }

    pub(crate) fn interval(&self) -> Duration {
        self.left.min(POLL_INTERVAL)
    }

    /// Returns whether any time is left.
    pub(crate) fn tick(&mut self) -> bool {
        self.left -= self.interval();
        if let Some((progress, timeout)) = &self.upload {
            let new = progress.bytes() - self.counted;
            // The handler gets its whole timeout after a long upload.
            let is_tail = new > 0 && self.counted > 0 && progress.is_done();
            if is_tail || new >= MIN_RATE * timeout.as_secs().max(1) {
                self.counted += new;
                self.left = self.left.max(*timeout);
            }
        }

        !self.left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::body::{BodyChunk, Payload};

    /// The second in which a request times out that sends `rate` bytes in each of its first `seconds`.
    async fn expiry(timeout: u64, rate: u64, seconds: u64) -> u64 {
        let (sender, chunks) = tokio::sync::mpsc::channel(1);
        let mut body = Payload::pieces(chunks, Some(rate * seconds));
        let timeout = Duration::from_secs(timeout);
        let mut timer = ResponseTimer::new(timeout, body.progress().zip(Some(timeout)));
        let mut now = 0;
        loop {
            now += 1;
            if now <= seconds {
                let frame = Frame::data(vec![0; rate as usize].into());
                sender
                    .send(BodyChunk::Frame(frame))
                    .await
                    .expect("the receiver is open");
                body.frame().await.expect("a frame").expect("data");
            }
            if !timer.tick() {
                return now;
            }
        }
    }

    #[tokio::test]
    async fn the_timeout_follows_the_last_byte_unless_the_body_trickles() {
        for timeout in [1, 7, 300] {
            for seconds in [timeout, 3 * timeout + 1, 1000] {
                for rate in [MIN_RATE, 1500, 50_000] {
                    assert_eq!(expiry(timeout, rate, seconds).await, seconds + timeout);
                }
                for rate in [1, MIN_RATE - 1] {
                    assert_eq!(expiry(timeout, rate, seconds).await, timeout);
                }
            }
        }
    }
}
