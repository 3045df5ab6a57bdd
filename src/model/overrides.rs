//! Operator overrides for a component: stop it, terminate its instances, or run it again.
//!
//! Stored separately from the definition, so that a concurrent deploy cannot undo them.

use maelstrom_base::time::Wall;
use serde::{Deserialize, Serialize};

use crate::failover::LeaseFence;
use crate::volume_move::VolumeAccess;
use crate::volume_restore::BootFence;

/// Operator overrides for one component. They persist across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OperatorOverrides {
    /// Whether the component is stopped until explicitly started. In a parsed component, also set
    /// once all replicas have completed.
    #[serde(default)]
    pub is_stopped: bool,
    /// Time of the latest request to terminate all instances. Strictly increasing.
    #[serde(default)]
    pub ended: Wall,
    /// Time of the latest restart that replaces the instances, as an update does. It is part of the
    /// fingerprint, but not of the definition.
    #[serde(default, skip_serializing_if = "is_never")]
    pub restarted: Wall,
    /// Set while a job has yet to run again on restored data. Its dependents do not start meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rerun: Option<Rerun>,
    /// The number of completed replicas of the current revision, derived from its observations.
    #[serde(skip)]
    pub completed: u32,
    /// Whether a newer version has written a row that may forbid the component to start on this node.
    #[serde(skip)]
    pub is_placement_unknown: bool,
    /// This node's volume access, derived locally from volume moves.
    #[serde(skip)]
    pub access: VolumeAccess,
    /// This node's boot fence, if it applies to the component.
    #[serde(skip)]
    pub boot_fence: BootFence,
    /// Whether the lease of the component's project lets it run on this node.
    #[serde(skip)]
    pub lease_fence: LeaseFence,
}

/// The time of a request that follows the one at `last`, whatever the clocks of their nodes say.
pub fn later(last: Wall, now: Wall) -> Wall {
    now.max(Wall(last.0.saturating_add(1)))
}

/// Whether a time in the overrides is unset.
pub fn is_never(time: &Wall) -> bool {
    *time == Wall::default()
}

/// A run of a job that a restore has asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rerun {
    pub requested: Wall,
    /// The number of runs since then, all of which have failed.
    pub failures: u32,
}

impl OperatorOverrides {
    /// Merges concurrently written siblings, given newest first; `None` is a tombstone. Every
    /// acknowledged override is honored: the latest termination time wins, and a stop wins over a
    /// concurrent start.
    pub fn read<'a>(siblings: impl IntoIterator<Item = Option<&'a [u8]>>) -> Option<Self> {
        let mut siblings = siblings.into_iter();
        // Treat an undecodable sibling, which a newer version wrote, as having no overrides.
        let parse = |bytes: &[u8]| serde_json::from_slice::<Self>(bytes).unwrap_or_default();
        let latest = parse(siblings.next()??);
        let others = siblings.flatten().map(parse);
        Some(others.fold(latest, |all, sibling| Self {
            is_stopped: all.is_stopped || sibling.is_stopped,
            ended: all.ended.max(sibling.ended),
            restarted: all.restarted.max(sibling.restarted),
            rerun: all.rerun.max(sibling.rerun),
            ..all
        }))
    }

    /// Returns a copy that terminates all currently running instances.
    #[must_use]
    pub fn end(self, now: Wall) -> Self {
        Self {
            ended: later(self.ended, now),
            ..self
        }
    }

    /// Stops the component, or lets it start again.
    #[must_use]
    pub fn stop(self, is_stopped: bool) -> Self {
        Self { is_stopped, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(siblings: &[Option<OperatorOverrides>]) -> Option<OperatorOverrides> {
        let bytes: Vec<Option<Vec<u8>>> = siblings
            .iter()
            .map(|copy| copy.map(|overrides| serde_json::to_vec(&overrides).expect("plain data")))
            .collect();
        OperatorOverrides::read(bytes.iter().map(Option::as_deref))
    }

    #[test]
    fn concurrent_overrides_do_not_undo_each_other() {
        let [none, stop] =
            [false, true].map(|is_stopped| OperatorOverrides::default().stop(is_stopped));
        let both = Some(stop.end(Wall(5)));
        assert_eq!(read(&[Some(none.end(Wall(5))), Some(stop)]), both);
        assert_eq!(read(&[Some(stop), Some(none.end(Wall(5)))]), both);
        assert_eq!(
            read(&[Some(none), Some(none.end(Wall(5)))]),
            Some(none.end(Wall(5)))
        );
        assert_eq!(read(&[Some(stop), None]), Some(stop));
    }

    #[test]
    fn later_removal_clears_overrides() {
        let stop = OperatorOverrides::default().stop(true);
        assert_eq!(read(&[None, Some(stop)]), None);
        assert_eq!(read(&[]), None);
    }
}
