//! Daemon signal handling.

use maelstrom_io::telemetry;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// SIGINT and SIGTERM, which end the daemon, and SIGUSR2, which replaces it with a successor.
#[derive(Debug)]
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    replace: Signal,
}

/// The action requested by a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    /// Shut down gracefully.
    Shutdown,
    /// Replace this process with a successor.
    Reload,
}

impl Signals {
    /// Installs the signal handlers. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// A handler cannot be registered.
    pub fn new() -> std::io::Result<Self> {
        let replace = signal(SignalKind::user_defined2())?;
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            replace,
        })
    }

    /// Waits for SIGINT or SIGTERM and returns the signal number.
    pub async fn end(&mut self) -> i32 {
        tokio::select! {
            _ = self.interrupt.recv() => 2,
            _ = self.terminate.recv() => 15,
        }
    }

    /// Waits for any handled signal.
    pub(crate) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.interrupt.recv() => SignalAction::Shutdown,
            _ = self.terminate.recv() => SignalAction::Shutdown,
            _ = self.replace.recv() => SignalAction::Reload,
        }
    }

    /// Makes a second termination signal exit the process immediately. The next start adopts or
    /// removes the instances. `had_first` says whether the first signal was already received.
    pub(crate) fn exit_on_second_signal(mut self, had_first: bool) {
        telemetry::spawn("second signal", async move {
            if !had_first {
                self.end().await;
            }
            let number = self.end().await;
            tracing::warn!(
                "received a second signal: exiting immediately; instances that are still running \
                 will be reattached when the daemon restarts"
            );
            #[expect(
                clippy::disallowed_methods,
                reason = "the user asked for an end without clean-up"
            )]
            std::process::exit(128 + number);
        });
    }
}
