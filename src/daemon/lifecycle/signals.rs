//! The signals that a daemon reacts to.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::base::telemetry;

/// SIGINT and SIGTERM, which end the daemon, and SIGUSR2, which replaces it with a successor.
#[derive(Debug)]
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    replace: Signal,
}

/// What a signal asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    /// Stop in an orderly way.
    End,
    /// Replace this process with a successor.
    Replace,
}

impl Signals {
    /// Begins to catch these signals. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The system does not allow it.
    pub fn new() -> std::io::Result<Self> {
        let replace = signal(SignalKind::user_defined2())?;
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            replace,
        })
    }

    /// Waits for the next signal that ends the daemon, and returns its number.
    pub async fn end(&mut self) -> i32 {
        tokio::select! {
            _ = self.interrupt.recv() => 2,
            _ = self.terminate.recv() => 15,
        }
    }

    /// Waits for the next signal, whatever it asks for.
    pub(crate) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.interrupt.recv() => SignalAction::End,
            _ = self.terminate.recv() => SignalAction::End,
            _ = self.replace.recv() => SignalAction::Replace,
        }
    }

    /// From now on a second signal ends the process at once. The next start adopts the instances or
    /// removes them. `had_first`: whether the daemon ends because of a signal.
    pub(crate) fn end_at_second_signal(mut self, had_first: bool) {
        telemetry::spawn("second signal", async move {
            if !had_first {
                self.end().await;
            }
            let number = self.end().await;
            tracing::warn!(
                "second signal: exiting at once; instances may keep running, and the next start \
                 takes them over"
            );
            #[expect(
                clippy::disallowed_methods,
                reason = "the user asked for an end without clean-up"
            )]
            std::process::exit(128 + number);
        });
    }
}
