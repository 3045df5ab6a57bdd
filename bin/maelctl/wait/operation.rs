//! Shows the progress of a volume operation, such as a snapshot or a restore.

use std::time::Duration;

use maelstrom_admin::api::{ErrorCode, OperationState, OperationView};
use maelstrom_admin::client::ClientError;

use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::interrupt;
use crate::output::transfer_bar;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long transient errors are retried. Covers a restart of the node that serves the API.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Prints an operation's steps and warnings to stderr until it ends. Fails unless it succeeds.
pub(crate) async fn watch(
    context: &Context,
    operation: OperationView,
) -> Result<OperationView, Failure> {
    let detach_message = format!(
        "the volume operation continues in the background on node {}",
        operation.node
    );
    interrupt::detach_on_interrupt(follow(context, operation), &detach_message).await
}

/// Like [`watch`], for callers that handle Ctrl-C themselves.
pub(crate) async fn follow(
    context: &Context,
    mut view: OperationView,
) -> Result<OperationView, Failure> {
    let mut phase = String::new();
    let mut warnings = 0;
    let mut bar = None;
    loop {
        // An unknown state is no outcome, so the wait goes on.
        if matches!(view.state.known(), Some(OperationState::Running) | None) {
            tokio::time::sleep(POLL_INTERVAL).await;
            view = match poll(context, &view).await {
                // Repeating a restore would undo the writes since.
                Err(failure) if view.applied => {
                    context.warn_all(&[format!("{}; its upload goes on later", failure.message)]);
                    return Ok(view);
                }
                polled => polled?,
            };
        }

        if view.phase != phase || view.warnings.len() > warnings {
            // Dropping the bar clears its line.
            bar = None;
        }
        context.warn_all(view.warnings.iter().skip(warnings));
        warnings = view.warnings.len();

        match view.state.known() {
            Some(OperationState::Running) | None => {}
            Some(OperationState::Succeeded) => return Ok(view),
            Some(OperationState::Failed) => {
                return Err(Failure::other(view.error.unwrap_or_default()));
            }
        }

        if view.phase != phase {
            phase.clone_from(&view.phase);
            context.print_status(&phase);
        }
        match &bar {
            // The bar is first drawn one poll later, when it can estimate a rate.
            None => bar = Some(transfer_bar(view.total).with_message("copied")),
            Some(bar) if view.bytes > 0 => bar.set_position(view.bytes),
            Some(_) => {}
        }
    }
}

/// Fetches an operation's status, retrying transient errors.
async fn poll(context: &Context, view: &OperationView) -> Result<OperationView, Failure> {
    let mut cause = "the request timed out".to_owned();
    let attempts = async {
        loop {
            match context.client.operation(view).await {
                Ok(next) => return Ok(next),
                Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => {
                    let text = format!("node {} restarted during the volume operation", view.node);
                    return Err(outcome_unknown(Exit::Failure, text));
                }
                Err(ClientError::Api(error)) if error.code.status().is_client_error() => {
                    return Err(ClientError::Api(error).into());
                }
                Err(error) => cause = Failure::from(error).message,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };

    let result = tokio::time::timeout(RETRY_TIMEOUT, attempts).await;
    result.unwrap_or_else(|_| {
        let text = format!("the result of the volume operation is unknown: {cause}");
        Err(outcome_unknown(Exit::Timeout, text))
    })
}

fn outcome_unknown(exit: Exit, text: String) -> Failure {
    Failure::new(exit, text).hint(
        "check the volume status with `maelctl volume ls`, and rerun the command if necessary",
    )
}
