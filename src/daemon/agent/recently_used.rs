//! Tracks the components that recently ran on this node, which are the candidates for parking.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::base::clock::Clock;
use crate::base::id::ComponentName;
use crate::base::time::Mono;

/// Maximum number of tracked components. A Linux bridge has no more ports than this.
const COMPONENTS_MAX: usize = 1024;

/// How long a use counts as recent. Covers daily schedules.
const RETENTION: Duration = Duration::from_secs(25 * 3600);

#[derive(Debug)]
pub(crate) struct RecentlyUsed {
    clock: Clock,
    last_used: Mutex<BTreeMap<ComponentName, Mono>>,
    /// Notified when an instance of a tracked component is gone.
    pub(crate) stopped: Notify,
}

impl RecentlyUsed {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            last_used: Mutex::default(),
            stopped: Notify::new(),
        }
    }

    pub(super) fn record_ready(&self, name: ComponentName) {
        let mut all = self.last_used.lock();
        all.insert(name, self.clock.mono());
        if all.len() > COMPONENTS_MAX {
            let oldest = all.values().min().copied();
            all.retain(|_, at| Some(*at) != oldest);
        }
    }

    pub(super) fn record_stop(&self, name: &ComponentName) {
        if let Some(at) = self.last_used.lock().get_mut(name) {
            *at = self.clock.mono();
            self.stopped.notify_one();
        }
    }

    /// Lists the components with the time of their last use, most recent first.
    pub(crate) fn list(&self) -> Vec<(Mono, ComponentName)> {
        let (mut all, now) = (self.last_used.lock(), self.clock.mono());
        all.retain(|_, at| now.since(*at) < RETENTION);
        let mut list = Vec::from_iter(all.iter().map(|(name, at)| (*at, name.clone())));
        list.sort_unstable_by(|one, other| other.cmp(one));
        list
    }
}
