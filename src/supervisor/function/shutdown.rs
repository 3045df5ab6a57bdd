//! Graceful shutdown of a function and its extensions, with AWS Lambda's grace periods.

use std::time::Duration;

use rustix::process::Signal;

use crate::clock::Timestamp;

use super::instance::FunctionInstance;

/// AWS Lambda's shutdown grace period for a runtime with only internal extensions. The next two
/// constants apply to a runtime with external extensions, and to those extensions.
const RUNTIME_GRACE: Duration = Duration::from_millis(500);
const RUNTIME_GRACE_WITH_EXTERNAL_EXTENSIONS: Duration = Duration::from_millis(300);
const EXTENSION_GRACE: Duration = Duration::from_millis(1700);

impl FunctionInstance {
    /// Shuts down gracefully after in-flight invocations finish or time out.
    pub(super) async fn shut_down(&self) {
        self.update(|state| state.is_shutting_down = true);
        self.until(|state| {
            let is_busy_after_response = state.after_response.is_some() && state.runtime.is_some();
            (state.running.is_empty() && !is_busy_after_response).then_some(())
        })
        .await;

        let (has_extensions, has_external) = self.update(|state| {
            state.thaw();
            (!state.extensions.is_empty(), !state.external.is_empty())
        });

        if has_extensions {
            self.update(|state| {
                if let Some(runtime) = &state.runtime {
                    runtime.group.signal(Signal::TERM);
                }
            });
            let limit = if has_external {
                RUNTIME_GRACE_WITH_EXTERNAL_EXTENSIONS
            } else {
                RUNTIME_GRACE
            };
            let ended = self.until(|state| state.runtime.is_none().then_some(()));
            _ = tokio::time::timeout(limit, ended).await;
        }

        if has_external {
            let deadline = Timestamp(Timestamp::now().0 + EXTENSION_GRACE.as_millis() as u64);
            self.update(|state| {
                state.kill_runtime();
                for extension in &mut state.extensions {
                    extension.shut_down(deadline);
                }
            });
            let ended = self.until(|state| state.external.is_empty().then_some(()));
            _ = tokio::time::timeout(EXTENSION_GRACE, ended).await;
        }
    }

    /// Kills all remaining processes.
    pub(super) fn kill(&self) {
        self.update(|state| {
            state.is_shutting_down = true;
            state.signal_all(Signal::KILL);
        });
    }
}
