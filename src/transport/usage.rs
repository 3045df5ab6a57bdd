//! Idle and liveness tracking for an open data connection.
//!
//! A power loss or broken network path does not close the connection. Detecting it here spares
//! requests the wait for membership to converge. Only counts streams; `data.rs` opens them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use maelstrom_io::telemetry;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::close::CloseCode;
use super::hello::PeerConnection;
use super::settings::DATA_IDLE;
use super::socket::SocketReader;

/// Liveness check interval for a connection in use.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Datagrams per [`CHECK_INTERVAL`] from which a connection's thread reads the socket itself. Below
/// that, the control plane's fallback timer would cost more wake-ups than are saved.
const BUSY_DATAGRAMS: u64 = 40;

/// Unanswered probes after which the peer is considered unresponsive. QUIC sends two per probe
/// timeout (RTT plus 25 ms, doubling each time): after about 30, 90, 190 and 400 ms on a LAN. At 20
/// % packet loss a false positive needs nine unanswered packets in a row (1 in 10,000) and only
/// causes rerouting. Longer process stalls are rare.
const SILENT_PROBES: u64 = 8;

/// References to a [`LinkActivity`] that do not belong to streams: the table of connections, the task that
/// accepts streams, and [`monitor`].
const BASE_REFERENCES: usize = 3;

/// Activity and liveness state of a data connection, shared by all its open streams.
#[derive(Debug, Default)]
pub(super) struct LinkActivity {
    opened: Notify,
    is_silent: watch::Sender<bool>,
}

impl LinkActivity {
    /// Registers a new stream. The connection counts as in use while the returned reference is
    /// held.
    pub(super) fn begin(self: &Arc<Self>) -> Arc<Self> {
        self.opened.notify_one();
        Arc::clone(self)
    }

    /// Returns a watch that is true while the peer acknowledges no packets.
    pub(super) fn silence(&self) -> watch::Receiver<bool> {
        self.is_silent.subscribe()
    }

    pub(super) fn is_silent(&self) -> bool {
        *self.is_silent.borrow()
    }
}

/// Returns the numbers of datagrams received and probes sent. Probes are counted by their
/// `IMMEDIATE_ACK` frames, which quinn sends with every probe and nothing else; a transport test
/// verifies this.
fn counts(connection: &PeerConnection) -> (u64, u64) {
    let stats = connection.stats();
    (stats.udp_rx.datagrams, stats.frame_tx.immediate_ack)
}

/// Detects an unresponsive peer while the connection is in use, and closes the connection when
/// idle. Returns once it is closed.
pub(super) async fn monitor(
    connection: PeerConnection,
    usage: Arc<LinkActivity>,
    reader: Weak<SocketReader>,
) {
    let mut lease: Option<AbortOnDropHandle<()>> = None;
    let (mut received, mut probes) = counts(&connection);
    loop {
        if Arc::strong_count(&usage) <= BASE_REFERENCES && !usage.is_silent() && lease.is_none() {
            tokio::select! {
                _ = connection.closed() => return,
                () = usage.opened.notified() => {}
                () = tokio::time::sleep(DATA_IDLE) => {
                    if Arc::strong_count(&usage) <= BASE_REFERENCES {
                        tracing::debug!(node = %connection.node(), "closing an idle data connection");
                        return connection.close(CloseCode::Unused.number(), b"");
                    }
                }
            }
        }

        tokio::select! {
            _ = connection.closed() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }

        // The thread of a busy connection reads the socket itself, which saves a wake-up per packet.
        let latest = counts(&connection);
        if latest.0 - received < BUSY_DATAGRAMS {
            lease = None;
        } else if lease.as_ref().is_none_or(AbortOnDropHandle::is_finished)
            && let Some(reader) = reader.upgrade()
        {
            let task = telemetry::spawn("peer socket", reader.lease());
            lease = Some(AbortOnDropHandle::new(task));
        }

        // Only the probes sent since the last received datagram count as unanswered.
        if latest.0 != received {
            (received, probes) = latest;
        }
        let is_silent = latest.1 - probes >= SILENT_PROBES;
        usage
            .is_silent
            .send_if_modified(|known| std::mem::replace(known, is_silent) != is_silent);
    }
}
