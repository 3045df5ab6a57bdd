//! Polls until a change has been applied. A timeout does not cancel the change.

use std::time::Duration;

use crate::cli;
use crate::exit::{Exit, Failure};

/// Poll interval: responsive for the user, yet only five small requests per second.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WaitOptions {
    /// Maximum time to wait for the operation to finish. If the timeout expires, maelctl exits with
    /// code 7
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = cli::duration)]
    timeout: Duration,
}

impl WaitOptions {
    /// Polls the closure until it returns a value. On timeout, fails with `problem` and `hint`.
    pub(crate) async fn until<T>(
        self,
        problem: &str,
        hint: &str,
        mut poll: impl AsyncFnMut() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let polling = async {
            loop {
                if let Some(value) = poll().await? {
                    return Ok(value);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let timed_out = || {
            let text = maelstrom_model::units::format_duration(self.timeout);
            Failure::new(Exit::Timeout, format!("timed out after {text}: {problem}")).hint(hint)
        };
        tokio::time::timeout(self.timeout, polling)
            .await
            .unwrap_or_else(|_| Err(timed_out()))
    }
}
