//! Reports the failure of tasks that the daemon cannot work without.
//!
//! The state is global, like the panic hook, because the reaction is too: the process exits.

use tokio::sync::SetOnce;
use tokio::task::JoinHandle;

/// The names of the first task that panicked, and of the first critical one that exited.
static PANICKED: SetOnce<&str> = SetOnce::const_new();
static EXITED: SetOnce<&str> = SetOnce::const_new();

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TaskFailure {
    #[error("task `{0}` panicked")]
    Panicked(&'static str),
    #[error("task `{0}` exited unexpectedly")]
    Exited(&'static str),
}

/// Waits until a critical or supervised task has panicked.
pub async fn task_panicked() -> TaskFailure {
    TaskFailure::Panicked(PANICKED.wait().await)
}

/// Waits until a critical task has exited. Drop this future before shutdown, when all critical
/// tasks exit normally.
pub async fn task_exited() -> TaskFailure {
    TaskFailure::Exited(EXITED.wait().await)
}

/// Spawns a task that must run until shutdown. If it panics or exits earlier, the daemon exits.
pub fn spawn_critical(
    name: &'static str,
    future: impl Future<Output: Send> + Send + 'static,
) -> JoinHandle<()> {
    spawn_guarded(TaskGuard::critical(name), future)
}

/// Spawns a task that may exit at any time, but that nothing would restart. If it panics, the
/// daemon exits.
pub fn spawn_supervised(
    name: &'static str,
    future: impl Future<Output: Send> + Send + 'static,
) -> JoinHandle<()> {
    spawn_guarded(
        TaskGuard {
            name,
            may_exit: true,
        },
        future,
    )
}

fn spawn_guarded(
    guard: TaskGuard,
    future: impl Future<Output: Send> + Send + 'static,
) -> JoinHandle<()> {
    // Boxed because each enclosing async block would double the future's size.
    let future = Box::pin(future);
    super::spawn(guard.name, async move {
        let _guard = guard;
        future.await;
    })
}

/// Drop guard that reports the exit of the owning task or thread.
#[derive(Debug)]
pub struct TaskGuard {
    name: &'static str,
    may_exit: bool,
}

impl TaskGuard {
    pub fn critical(name: &'static str) -> Self {
        Self {
            name,
            may_exit: false,
        }
    }

    /// Allows the task to exit normally from now on; only a panic is still reported.
    pub fn allow_exit(&mut self) {
        self.may_exit = true;
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        // Record only the first failure, because later ones are usually its consequences.
        if std::thread::panicking() {
            let _ = PANICKED.set(self.name);
        } else if !self.may_exit {
            let _ = EXITED.set(self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_the_panic_of_a_supervised_task_is_reported() {
        let _ = crate::telemetry::spawn("request", async { panic!("as planned") }).await;
        let _ = spawn_supervised("finished", async {}).await;
        let _ = spawn_supervised("doomed", async { panic!("as planned") }).await;

        assert_eq!(
            task_panicked().now_or_never(),
            Some(TaskFailure::Panicked("doomed"))
        );
    }
}
