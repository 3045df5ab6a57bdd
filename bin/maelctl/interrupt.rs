//! Ctrl-C handling while a job runs: the first cancels the job and awaits its result, the second
//! exits immediately.
//!
//! The first use replaces the default SIGINT handler for the rest of the process.

use std::time::Duration;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::client::ClientError;

use crate::context::Context;
use crate::exit::Failure;

/// Grace period for the in-flight response of a job that just exited.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// Awaits a job's response, canceling the job on Ctrl-C. The given message is shown if no job could
/// be canceled.
pub(crate) async fn cancel_on_interrupt<T>(
    response: impl Future<Output = T>,
    interrupt_message: &str,
    context: &Context,
) -> Result<T, Failure> {
    let mut response = std::pin::pin!(response);
    tokio::select! {
        response = &mut response => return Ok(response),
        () = wait_for_ctrl_c() => {}
    }

    context.print_status("stopping the job; press Ctrl-C again to exit immediately");
    let cancellation = async {
        match context.client.end_call().await {
            Ok(_) => std::future::pending().await,
            Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => {
                // The job may have just exited, so wait briefly for its response.
                tokio::time::sleep(RESPONSE_GRACE).await;
                interrupted(interrupt_message)
            }
            Err(error) => {
                let error = Failure::from(error);
                interrupted(&format!(
                    "{interrupt_message}; failed to stop the job: {}",
                    error.message
                ))
            }
        }
    };

    tokio::select! {
        response = &mut response => Ok(response),
        failure = cancellation => Err(failure),
        () = wait_for_ctrl_c() => Err(interrupted("the job is being stopped, which can take up to 10 seconds")),
    }
}

/// Awaits an operation that continues on the node after Ctrl-C. On Ctrl-C, fails with the given
/// message.
pub(crate) async fn detach_on_interrupt<T>(
    response: impl Future<Output = Result<T, Failure>>,
    detach_message: &str,
) -> Result<T, Failure> {
    tokio::select! {
        response = response => response,
        () = wait_for_ctrl_c() => Err(interrupted(detach_message)),
    }
}

fn interrupted(text: &str) -> Failure {
    Failure::other(format!("interrupted: {text}")).with_code(Failure::INTERRUPTED)
}

async fn wait_for_ctrl_c() {
    if tokio::signal::ctrl_c().await.is_err() {
        // The handler could not be installed, so never resolve and leave SIGINT at its default
        // disposition.
        std::future::pending().await
    }
}
