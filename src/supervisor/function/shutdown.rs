//! Graceful shutdown of a function and its extensions, with AWS Lambda's grace periods.

use std::time::Duration;

use rustix::process::Signal;

use crate::supervisor::clock::Timestamp;

use super::instance::Instance;

/// AWS Lambda's shutdown grace period for a runtime with only internal extensions. The next two
/// constants apply to a runtime with external extensions, and to those extensions.
const END_MAX: Duration = Duration::from_millis(500);
const END_BESIDE_EXTENSIONS_MAX: Duration = Duration::from_millis(300);
const END_OF_EXTENSIONS_MAX: Duration = Duration::from_millis(1700);

impl Instance {
    /// Shuts down gracefully after in-flight invocations finish or time out.
    pub(super) async fn shut_down(&self) {
        self.update(|state| state.is_ending = true);
        self.until(|state| state.running.is_empty().then_some(()))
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
                END_BESIDE_EXTENSIONS_MAX
            } else {
                END_MAX
            };
            let ended = self.until(|state| state.runtime.is_none().then_some(()));
            _ = tokio::time::timeout(limit, ended).await;
        }
        if has_external {
            let deadline = Timestamp(Timestamp::now().0 + END_OF_EXTENSIONS_MAX.as_millis() as u64);
            self.update(|state| {
                state.kill_runtime();
                state
                    .extensions
                    .iter_mut()
                    .for_each(|one| one.shut_down(deadline));
            });
            let ended = self.until(|state| state.external.is_empty().then_some(()));
            _ = tokio::time::timeout(END_OF_EXTENSIONS_MAX, ended).await;
        }
    }

    /// Kills all remaining processes.
    pub(super) fn kill(&self) {
        self.update(|state| {
            state.is_ending = true;
            state.signal_all(Signal::KILL);
        });
    }
}
