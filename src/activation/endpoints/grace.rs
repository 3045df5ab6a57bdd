//! Decides when a WebSocket or an event stream is closed because its instance stops.

use std::time::Duration;

use super::Endpoint;
use crate::base::time::Mono;

/// How long a connection stays open after its instance began to stop. Pages can finish what they
/// are doing.
const GRACE: Duration = Duration::from_secs(10);

/// The grace period of one connection.
#[derive(Debug, Default)]
pub struct Grace {
    /// When the period began. An event stream begins it again with each frame.
    since: Option<Mono>,
    /// When the instance was first seen to stop.
    stops_since: Option<Mono>,
    frames: Option<u64>,
}

impl Grace {
    /// Whether to close the connection now. Call it about once a second. `frames` is the number of
    /// frames that an event stream has sent, and `None` for a WebSocket.
    ///
    /// A WebSocket ends ten seconds after its instance began to stop; an event stream once it has also
    /// been silent for that long. If the successor cannot start before the instance is gone, a
    /// WebSocket ends at once, and an event stream after ten seconds even if it is active.
    pub fn is_over(&mut self, endpoint: &Endpoint, frames: Option<u64>, now: Mono) -> bool {
        if !endpoint.is_ending() {
            return false;
        }
        if std::mem::replace(&mut self.frames, frames) != frames {
            self.since = None;
        }
        let (since, stops_since) = (
            *self.since.get_or_insert(now),
            *self.stops_since.get_or_insert(now),
        );
        if endpoint.disconnects_now() {
            frames.is_none() || now.since(stops_since) >= GRACE
        } else {
            now.since(since) >= GRACE
        }
    }
}
