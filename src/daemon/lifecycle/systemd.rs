//! Notifications to systemd, and the keep-alive pings for its watchdog.

use std::sync::Arc;

use maelstrom_io::telemetry;
use sd_notify::NotifyState;

use crate::agent::Agent;

/// Watchdog pings per timeout. systemd recommends two; more leave a margin on an overloaded
/// machine.
const PINGS_PER_TIMEOUT: u32 = 4;

/// Pings the watchdog as long as the node task is responsive, including during the drain. The node
/// task does not ping by itself, because the socket blocks while systemd is busy.
pub(crate) fn start_watchdog(agent: Arc<Agent>) {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    telemetry::spawn_critical("watchdog", async move {
        while agent.inspect(|_| ()).await.is_some() {
            let _ = tokio::task::spawn_blocking(|| notify_systemd(NotifyState::Watchdog)).await;
            tokio::time::sleep(timeout / PINGS_PER_TIMEOUT).await;
        }
    });
}

/// Sends a state notification to systemd. A no-op if systemd did not start this process or is not
/// listening.
pub(super) fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot send a status notification to systemd");
    }
}
