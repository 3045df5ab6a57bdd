//! The volume snapshots that a release takes before it changes anything.
//!
//! The release's lock is confirmed only by nodes that have replicated the results. A node that takes
//! over after a migration has started therefore never repeats a snapshot.

use std::collections::BTreeMap;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use serde::{Deserialize, Serialize};

use super::{Project, Release};

/// The pre-release snapshot of one volume. Concurrent values merge to their minimum, so the earliest
/// result wins: a later one, from the other side of a partition, may hold migrated data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotState {
    Finished {
        at: Wall,
        /// The snapshot's ID, or the reason why the release continued without one.
        result: Result<String, SnapshotFailure>,
    },
    Running {
        node: NodeId,
        operation: String,
    },
    Pending,
}

/// The recorded error message of a failed snapshot.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[error("{0}")]
pub struct SnapshotFailure(pub String);

impl SnapshotState {
    /// `None` until the snapshot has finished.
    pub fn result(&self) -> Option<&Result<String, SnapshotFailure>> {
        match self {
            Self::Finished { result, .. } => Some(result),
            Self::Running { .. } | Self::Pending => None,
        }
    }
}

impl Release {
    /// The first volume whose snapshot has not finished.
    pub fn next_snapshot(&self) -> Option<(&String, &SnapshotState)> {
        self.snapshots
            .iter()
            .find(|(_, state)| state.result().is_none())
    }

    pub(super) fn merge_snapshots(&mut self, other: BTreeMap<String, SnapshotState>) {
        for (volume, theirs) in other {
            if self
                .snapshots
                .get(&volume)
                .is_none_or(|ours| theirs < *ours)
            {
                self.snapshots.insert(volume, theirs);
            }
        }
    }
}

impl Project {
    /// The releases since the one to which the latest failure or undo leads back, whose changes to
    /// data remain. After several attempts, only the first has a snapshot of that older data.
    pub fn reverted(&self) -> Vec<&Release> {
        let latest = &self.release;
        let has_failed = latest.stage.failure().is_some();
        if latest.is_open() || !(has_failed || latest.undo_to.is_some()) {
            return Vec::new();
        }
        let goal = latest.undo_to.or(latest.parent);
        self.history
            .iter()
            .filter(|release| release.was_applied() && Some(release.number) > goal)
            .chain((has_failed && latest.is_locked).then_some(latest))
            .collect()
    }
}

/// Maps each volume to the ID of the earliest snapshot that `releases` took of it.
pub fn restore_points<'a>(
    releases: impl IntoIterator<Item = &'a Release>,
) -> BTreeMap<&'a str, &'a str> {
    let mut all: Vec<_> = releases
        .into_iter()
        .flat_map(|release| &release.snapshots)
        .collect();
    all.sort();
    all.dedup_by_key(|(volume, _)| *volume);
    all.into_iter()
        .filter_map(|(volume, state)| Some((volume.as_str(), state.result()?.as_deref().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use maelstrom_base::time::Mono;

    use super::*;
    use crate::plan::{Plan, Scope};
    use crate::release::{DriverState, ProjectResources, ReleaseAction, ReleaseFailure, Stage};

    fn taken(at: u64, id: &str) -> SnapshotState {
        SnapshotState::Finished {
            at: Wall(at),
            result: Ok(id.to_owned()),
        }
    }

    fn project(previous: Option<&Project>, stage: Stage, state: SnapshotState) -> Project {
        let release = Release {
            stage,
            snapshots: [("data".to_owned(), state)].into(),
            ..Release::new(previous, 0, Wall(1), NodeId(1))
        };
        Project::begin(previous, release, ProjectResources::default())
    }

    fn failure() -> ReleaseFailure {
        ReleaseFailure::new(None, "")
    }

    #[test]
    fn changes_wait_for_a_replicated_snapshot_but_rollbacks_do_not() {
        let next = |stage, state| {
            let release = project(None, stage, state).release;
            let driver = &mut DriverState::default();
            release.next(&Plan::default(), &BTreeMap::new(), driver, Mono(0))
        };
        assert_eq!(
            next(Stage::Rolling, SnapshotState::Pending),
            [ReleaseAction::Snapshot]
        );
        assert_eq!(next(Stage::Rolling, taken(1, "a")), [ReleaseAction::Lock]);
        assert_eq!(
            next(Stage::GoingBack(failure()), SnapshotState::Pending),
            [ReleaseAction::Route]
        );
    }

    #[test]
    fn the_earliest_snapshot_wins_a_merge() {
        let first = project(None, Stage::Rolling, taken(1, "b"));
        for state in [SnapshotState::Pending, taken(2, "a")] {
            let second = project(None, Stage::GoingBack(failure()), state);
            let merged =
                Project::merge([first.clone(), second], Scope::Project).expect("a project");
            assert_eq!(merged.release.snapshots, first.release.snapshots);
        }
    }

    #[test]
    fn an_undo_points_to_the_snapshot_of_the_first_reverted_release() {
        let mut all = project(None, Stage::Done, taken(1, "1"));
        all = project(Some(&all), Stage::Failed(failure()), taken(2, "2"));
        assert!(all.reverted().is_empty(), "nothing changes before the lock");
        all.release.is_locked = true;
        assert_eq!(restore_points(all.reverted())["data"], "2");
        for number in 3..=5 {
            all = project(Some(&all), Stage::Done, taken(number, &number.to_string()));
        }
        for (to, expected) in [(None, None), (Some(1), Some("3")), (Some(3), Some("4"))] {
            all.release.undo_to = to;
            assert_eq!(
                restore_points(all.reverted()).get("data").copied(),
                expected
            );
        }
    }
}
