//! Runs blocking file IO off the async worker threads. A disk can hang for minutes (network volume,
//! worn SD card), which must not stall request handling.

use std::any::Any;
use std::io;

use tokio::sync::Semaphore;

/// Maximum threads blocked on disk IO. Well below the blocking pool's 512, so DNS lookups still
/// work while the disk hangs.
const MAX_DISK_THREADS: usize = 128;

static PERMITS: Semaphore = Semaphore::const_new(MAX_DISK_THREADS);

/// Runs `work` on the blocking pool. Returns `None` if it panics. The wait queue is bounded by the
/// callers, which submit one operation per instance or request.
///
/// Once started, `work` runs to completion even if the future is dropped.
pub async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let output = run_erased(Box::new(|| Box::new(work()))).await?;
    output.downcast().ok().map(|output| *output)
}

type AnyOutput = Box<dyn Any + Send>;

/// Not generic, so that tokio's task code is compiled once instead of for each of a hundred callers.
async fn run_erased(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> Option<AnyOutput> {
    let permit = PERMITS.acquire().await.ok()?;
    let work = move || {
        let _permit = permit;
        work()
    };
    tokio::task::spawn_blocking(work).await.ok()
}

/// Like [`on_disk`] for fallible `work`, but reports a panic as an error.
pub async fn try_on_disk<T: Send + 'static, E: From<io::Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let panicked = || Err(io::Error::other("internal error; see the maelstromd log").into());
    on_disk(work).await.unwrap_or_else(panicked)
}
