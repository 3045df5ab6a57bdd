//! Waits until the nodes have carried out a change, or until a timeout. The timeout ends only the
//! waiting, not the change.

use std::time::Duration;

use crate::cli;
use crate::exit::{Exit, Failure};

/// Time between two requests: short enough for a user who watches, and only five small answers a
/// second for the node.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WaitOptions {
    /// The longest time to wait (then exit code 7)
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = cli::duration)]
    timeout: Duration,
}

impl WaitOptions {
    /// Asks until there is an answer. After the timeout, `problem` says what is not done yet, and
    /// `hint` what happens to it now.
    pub(crate) async fn until<T>(
        self,
        problem: &str,
        hint: &str,
        mut ask: impl AsyncFnMut() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let asking = async {
            loop {
                if let Some(answer) = ask().await? {
                    return Ok(answer);
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        let late = || {
            let text = maelstrom::model::units::format_duration(self.timeout);
            Failure::new(Exit::Timeout, format!("timed out after {text}: {problem}")).hint(hint)
        };
        tokio::time::timeout(self.timeout, asking)
            .await
            .unwrap_or_else(|_| Err(late()))
    }
}
