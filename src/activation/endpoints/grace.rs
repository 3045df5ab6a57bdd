//! Grace period for WebSockets and event streams whose instance is stopping.

use std::time::Duration;

use maelstrom_base::time::Mono;

use super::Endpoint;

/// Time a connection stays open after its instance begins to stop, so clients can finish their
/// work.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The grace period of one connection.
#[derive(Debug, Default)]
pub struct GracePeriod {
    /// Start of the grace period. Reset by each frame of an event stream.
    since: Option<Mono>,
    /// Time at which the instance was first observed stopping.
    stops_since: Option<Mono>,
    frames: Option<u64>,
}

impl GracePeriod {
    /// Whether to close the connection now. Poll about once a second. `frames` is the number of
    /// frames an event stream has sent, or `None` for a WebSocket.
    ///
    /// A WebSocket closes ten seconds after its instance begins to stop; an event stream must also
    /// have been idle that long. If the replacement cannot start until the instance exits, a
    /// WebSocket closes immediately and an event stream after ten seconds, even if active.
    pub fn is_over(&mut self, endpoint: &Endpoint, frames: Option<u64>, now: Mono) -> bool {
        if !endpoint.is_ending() {
            return false;
        }

        if std::mem::replace(&mut self.frames, frames) != frames {
            self.since = None;
        }
        let since = *self.since.get_or_insert(now);
        let stops_since = *self.stops_since.get_or_insert(now);

        if endpoint.disconnects_now() {
            frames.is_none() || now.since(stops_since) >= GRACE_PERIOD
        } else {
            now.since(since) >= GRACE_PERIOD
        }
    }
}
