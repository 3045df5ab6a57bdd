//! When each component wants to be called again.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::ComponentName;
use crate::time::Mono;

/// At most one timer for each component.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_time: BTreeSet<(Mono, ComponentName)>,
    by_name: BTreeMap<ComponentName, Mono>,
}

impl Timers {
    /// Replaces the timer of a component; `None` removes it.
    pub(super) fn set(&mut self, name: &ComponentName, moment: Option<Mono>) {
        if let Some(before) = self.by_name.remove(name) {
            self.by_time.remove(&(before, name.clone()));
        }
        if let Some(moment) = moment {
            self.by_name.insert(name.clone(), moment);
            self.by_time.insert((moment, name.clone()));
        }
    }

    /// The earliest timer.
    pub(super) fn first(&self) -> Option<&(Mono, ComponentName)> {
        self.by_time.first()
    }
}
