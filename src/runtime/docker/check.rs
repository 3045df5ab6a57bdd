//! Runs an image's or component's health check in a container. Docker's own first result arrives
//! only after its interval (30 s by default), too late for readiness.

use std::time::Duration;

use bollard::exec::StartExecResults;
use bollard::models::ExecConfig;
use futures_util::StreamExt as _;
use maelstrom_base::time::Backoff;

use super::Shared;
use super::client::{CallError, SHORT_TIMEOUT};
use super::retry::RetryBackoff;
use crate::CheckError;

/// Backoff for polling the command's exit status.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// Trailing bytes of output that are reported with a failure.
const OUTPUT_MAX: usize = 400;

/// Runs the health check once, for at most `limit`. The error says how it failed.
pub(super) async fn run(
    shared: &Shared,
    container: &str,
    command: Vec<String>,
    limit: Duration,
) -> Result<(), CheckError> {
    let config = ExecConfig {
        cmd: Some(command.clone()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..ExecConfig::default()
    };

    let command = command.join(" ");
    let code = tokio::time::timeout(limit, execute(shared, container, config)).await;
    match code {
        Ok(Ok((0, _))) => Ok(()),
        Ok(Ok((code, output))) => Err(CheckError::ExecFailed {
            command,
            code,
            output,
        }),
        Ok(Err(error)) => Err(CheckError::Exec(error.into())),
        Err(_) => Err(CheckError::ExecTimedOut { command, limit }),
    }
}

/// Returns the exit code and the end of the output, as one line.
async fn execute(
    shared: &Shared,
    container: &str,
    config: ExecConfig,
) -> Result<(i64, String), CallError> {
    let call = shared.client.call("exec", SHORT_TIMEOUT, async |docker| {
        docker.create_exec(container, config).await
    });
    let id = call.await?.id;
    let started = shared.client.call("exec", SHORT_TIMEOUT, async |docker| {
        docker.start_exec(&id, None).await
    });

    let mut tail = Vec::new();
    if let StartExecResults::Attached { mut output, .. } = started.await? {
        while let Some(Ok(chunk)) = output.next().await {
            tail.extend_from_slice(&chunk.into_bytes());
            tail.drain(..tail.len().saturating_sub(OUTPUT_MAX));
        }
    }
    let output = String::from_utf8_lossy(&tail)
        .trim()
        .replace(char::is_control, " ");

    let mut retry = RetryBackoff::new(POLL_BACKOFF);
    loop {
        retry.wait().await;
        let found = shared
            .client
            .call("exec", SHORT_TIMEOUT, async |docker| {
                docker.inspect_exec(&id).await
            })
            .await?;
        if found.running != Some(true)
            && let Some(code) = found.exit_code
        {
            return Ok((code, output));
        }
    }
}
