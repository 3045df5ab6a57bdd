//! Threads for work on files. A disk may hang for minutes (a network volume, a worn SD card), and
//! whoever uses it hangs with it. So this work is never done on the few threads that serve requests.

use tokio::sync::Semaphore;

/// How many threads may wait for the disk. The runtime has 512 for everything that blocks, and host
/// names must still be looked up while the disk hangs.
const THREADS: usize = 128;

static PLACES: Semaphore = Semaphore::const_new(THREADS);

/// Does work that may block on a disk. `None` if it panicked. Whoever waits for a thread is bounded
/// by what it asks for: one piece of work for each instance and each request.
///
/// The work goes on to its end even if the caller goes away.
pub(crate) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let place = PLACES.acquire().await.ok()?;
    let work = move || {
        let _place = place;
        work()
    };
    tokio::task::spawn_blocking(work).await.ok()
}
