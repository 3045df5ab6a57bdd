//! Runs an image's or component's health check in a container. Docker's own first result arrives
//! only after its interval (30 s by default), too late for readiness.

use std::time::Duration;

use bollard::exec::StartExecOptions;
use bollard::models::ExecConfig;

use super::Shared;
use super::client::{CallError, SHORT_TIMEOUT};
use super::retry::RetryBackoff;
use crate::base::time::Backoff;
use crate::runtime::CheckError;

/// Backoff for polling the command's exit status.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// Runs the health check once, for at most `limit`. The error says how it failed.
pub(super) async fn run(
    shared: &Shared,
    container: &str,
    command: Vec<String>,
    limit: Duration,
) -> Result<(), CheckError> {
    let config = ExecConfig {
        cmd: Some(command.clone()),
        ..ExecConfig::default()
    };
    let command = command.join(" ");
    let code = tokio::time::timeout(limit, exit_code(shared, container, config)).await;
    match code {
        Ok(Ok(0)) => Ok(()),
        Ok(Ok(code)) => Err(CheckError::ExecFailed { command, code }),
        Ok(Err(error)) => Err(CheckError::Exec(error.into())),
        Err(_) => Err(CheckError::ExecTimedOut { command, limit }),
    }
}

async fn exit_code(shared: &Shared, container: &str, config: ExecConfig) -> Result<i64, CallError> {
    let call = shared.client.call("exec", SHORT_TIMEOUT, async |docker| {
        docker.create_exec(container, config).await
    });
    let id = call.await?.id;
    let options = StartExecOptions {
        detach: true,
        ..StartExecOptions::default()
    };
    shared
        .client
        .call("exec", SHORT_TIMEOUT, async |docker| {
            docker.start_exec(&id, Some(options)).await
        })
        .await?;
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
            return Ok(code);
        }
    }
}
