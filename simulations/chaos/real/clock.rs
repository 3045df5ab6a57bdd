//! Run clock, signal handling and progress output.
//!
//! All times are milliseconds since the start of the run.

#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "a run of real processes takes real time"
)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Set by Ctrl-C and SIGTERM, for the whole process.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Interval at which waiting threads check for interruption.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Start of the run on the monotonic and wall clocks.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    started_at: Instant,
    /// Start of the run as Unix time in milliseconds.
    pub began: u64,
}

impl Clock {
    pub fn start() -> Self {
        Self {
            started_at: Instant::now(),
            began: wall(),
        }
    }

    pub fn ms(&self) -> u64 {
        self.at(Instant::now())
    }

    pub fn at(&self, instant: Instant) -> u64 {
        u64::try_from(
            instant
                .saturating_duration_since(self.started_at)
                .as_millis(),
        )
        .unwrap_or(u64::MAX)
    }

    /// Converts milliseconds since 1970 to milliseconds since the start of the run.
    pub fn of_wall(&self, wall: u64) -> u64 {
        wall.saturating_sub(self.began)
    }

    /// Prints a progress message to stderr.
    pub fn print_status(&self, what: &str) {
        let ms = self.ms();
        eprintln!("{:>5}.{} {what}", ms / 1000, ms % 1000 / 100);
    }
}

fn wall() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Sleeps for `time`, or until the run is interrupted.
pub fn wait(time: Duration) {
    let end = Instant::now() + time;
    while !is_interrupted() && Instant::now() < end {
        std::thread::sleep(POLL_INTERVAL.min(end.saturating_duration_since(Instant::now())));
    }
}

/// Waits until `done`. Returns false on timeout or interruption.
pub fn until(timeout: Duration, mut done: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + timeout;
    loop {
        if done() {
            return true;
        }
        if is_interrupted() || Instant::now() > end {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Makes Ctrl-C and SIGTERM abort the run gracefully.
pub fn install_signal_handlers() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (mut interrupt, mut terminate) = {
        let _inside = runtime.enter();
        (
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        )
    };

    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
        });
        eprintln!("interrupted: cleaning up");
        INTERRUPTED.store(true, Ordering::Relaxed);
    });
    Ok(())
}
