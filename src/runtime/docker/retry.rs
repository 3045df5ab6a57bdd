//! Retry backoff for Docker calls.

use maelstrom_base::time::Backoff;

/// Backoff state tracking consecutive failures.
#[derive(Debug)]
pub(super) struct RetryBackoff {
    backoff: Backoff,
    failures: u32,
}

impl RetryBackoff {
    pub(super) fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            failures: 0,
        }
    }

    /// Resets the backoff to its initial delay.
    pub(super) fn reset(&mut self) {
        self.failures = 0;
    }

    pub(super) async fn wait(&mut self) {
        self.failures = self.failures.saturating_add(1);
        tokio::time::sleep(self.backoff.pause(self.failures, fastrand::u64(..))).await;
    }
}
