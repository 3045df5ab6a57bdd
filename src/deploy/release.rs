//! Releases: all-or-nothing changes to a project, or to one component.
//!
//! A [`Project`] is a registry row, written atomically with each change that the release makes, so
//! any node can resume the release after a failover. [`Release::next`] executes the steps that
//! [`crate::plan`] has ordered, and [`Project::merge`] resolves concurrent writes. The releases of a
//! single component have a row of their own.
//!
//! An open release locks its components. Two nodes can begin releases concurrently, so a release
//! runs no job until every live node reports it as the [`Project::lock_holder`]. From then on,
//! those nodes reject conflicting releases. The lock gives no mutual exclusion across a network
//! partition.
//!
//! The caller observes the components and executes the steps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId, SourceName};
use maelstrom_base::time::Wall;
use maelstrom_base::wire::known_entries;
use maelstrom_model::reason::{ProgramOutput, Reason};
use serde::{Deserialize, Serialize};

use crate::Revision;
use crate::plan::{HaltReason, Plan, Scope};

pub mod routes;
mod snapshots;
mod steps;

pub use snapshots::{SnapshotFailure, SnapshotState, restore_points};
pub use steps::{DriverState, Health, Observation, Presence, ReleaseAction};

/// Time all components must stay ready before a release completes. Many applications start and
/// respond, then exit on first use of a missing dependency.
pub const MIN_READY_TIME: Duration = Duration::from_secs(3);

/// How many earlier releases are kept, with their definitions and images.
const HISTORY_MAX: usize = 9;

/// A project, as the registry stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// The latest release, regardless of outcome.
    pub release: Release,
    /// Earlier releases, newest first.
    #[serde(deserialize_with = "known_entries")]
    pub history: Vec<Release>,
    pub members: ProjectResources,
}

/// Resources that a project's releases have created or are about to. A project never modifies or
/// removes anything else.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectResources {
    pub components: BTreeSet<ComponentName>,
    pub sources: BTreeSet<SourceName>,
    /// Setting keys, as `COMPONENT/NAME`.
    pub settings: BTreeSet<String>,
}

impl ProjectResources {
    pub fn extend(&mut self, other: Self) {
        self.components.extend(other.components);
        self.sources.extend(other.sources);
        self.settings.extend(other.settings);
    }
}

/// One attempt to bring a project into a new state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// Sequence number within the project.
    pub number: u32,
    /// Random ID. Distinguishes concurrent releases, and keys the rows that hold the definitions.
    pub id: u64,
    pub began: Wall,
    /// The node that executes the release, as long as that node is live and can write. Initially
    /// the node that received the release.
    pub driver: NodeId,
    /// The number of the last release that had succeeded when this one began.
    pub parent: Option<u32>,
    /// For an undo, the number of the release that it restores.
    pub undo_to: Option<u32>,
    pub author: Option<String>,
    /// The git commit that the client reported.
    pub commit: Option<String>,
    pub stage: Stage,
    /// Why the release must halt where it is: it was aborted after an irreversible change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aborted: Option<ReleaseFailure>,
    /// Whether all nodes have confirmed the release's lock. Only releases with jobs or snapshots
    /// request confirmation.
    pub is_locked: bool,
    /// The volumes to snapshot before anything changes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshots: BTreeMap<String, SnapshotState>,
    /// Incremented whenever the release writes another row. The registry drops a write of an
    /// unchanged value, which would hide a repeated step from [`Project::merge`].
    pub generation: u64,
    /// Components that this release has changed so far.
    pub put: BTreeSet<ComponentName>,
    /// Components that are stopped until a later step replaces or removes them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped: BTreeSet<ComponentName>,
    /// Services and jobs whose new version has been started, and so may have changed data.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub started: BTreeSet<ComponentName>,
    /// The HTTP status with which each routed service last answered its probe: before the release, and
    /// then at its end.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub answers: BTreeMap<ComponentName, u16>,
    /// Jobs that completed successfully for this release.
    pub ran: BTreeSet<ComponentName>,
    /// The optional services that have failed, with the reason. The release went on without them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tolerated: BTreeMap<ComponentName, String>,
    /// Components that the release's rollback did not revert, with the reason.
    pub kept: BTreeMap<ComponentName, RollbackSkipReason>,
}

/// The reason a rollback does not revert a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum RollbackSkipReason {
    #[strum(to_string = "the job has already run, and its effects are not reverted")]
    Migration,
    /// The registry rejected the write.
    #[strum(to_string = "{0}")]
    Rejected(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    Rolling,
    /// The components in [`Release::put`] are being rolled back.
    GoingBack(ReleaseFailure),
    Done,
    /// The rollback is complete.
    Failed(ReleaseFailure),
    /// The release failed and stays in place, because of [`Plan::halts`] or because no earlier one
    /// has succeeded.
    Halted(ReleaseFailure),
}

impl Stage {
    pub fn failure(&self) -> Option<&ReleaseFailure> {
        match self {
            Self::GoingBack(failure) | Self::Failed(failure) | Self::Halted(failure) => {
                Some(failure)
            }
            Self::Rolling | Self::Done => None,
        }
    }

    /// The last lines of the program that has failed, if any.
    pub fn output(&self) -> ProgramOutput {
        self.failure()
            .map(|it| it.output.clone())
            .unwrap_or_default()
    }
}

/// The reason a release was aborted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFailure {
    pub component: Option<ComponentName>,
    pub text: String,
    #[serde(default, skip_serializing_if = "ProgramOutput::is_empty")]
    pub output: ProgramOutput,
}

impl ReleaseFailure {
    pub fn new(component: Option<ComponentName>, reason: impl Into<Reason>) -> Self {
        let Reason { text, output } = reason.into();
        Self {
            component,
            text,
            output,
        }
    }

    pub fn of(component: &ComponentName, reason: impl Into<Reason>) -> Self {
        Self::new(Some(component.clone()), reason)
    }
}

impl fmt::Display for ReleaseFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(component) = &self.component {
            write!(f, "{component}: ")?;
        }
        f.write_str(&self.text)
    }
}

impl Release {
    /// The next release of `project`.
    pub fn new(project: Option<&Project>, id: u64, began: Wall, driver: NodeId) -> Self {
        Self {
            number: project.map_or(1, |project| project.release.number.saturating_add(1)),
            id,
            began,
            driver,
            parent: project
                .and_then(Project::current)
                .map(|current| current.number),
            undo_to: None,
            author: None,
            commit: None,
            is_locked: false,
            snapshots: BTreeMap::new(),
            generation: 0,
            stage: Stage::Rolling,
            aborted: None,
            put: BTreeSet::new(),
            stopped: BTreeSet::new(),
            started: BTreeSet::new(),
            answers: BTreeMap::new(),
            ran: BTreeSet::new(),
            tolerated: BTreeMap::new(),
            kept: BTreeMap::new(),
        }
    }

    pub fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Rolling | Stage::GoingBack(_))
    }

    /// Whether the release has ended without being rolled back.
    pub fn was_applied(&self) -> bool {
        matches!(self.stage, Stage::Done | Stage::Halted(_))
    }

    /// The recorded answer of a service, unless it is a server error.
    pub fn good_answer(&self, name: &ComponentName) -> Option<u16> {
        self.answers
            .get(name)
            .copied()
            .filter(|status| *status < 500)
    }

    /// The services of [`Plan::halts`] that the release has changed so far.
    pub fn irreversible<'a>(
        &'a self,
        plan: &'a Plan,
    ) -> impl Iterator<Item = (&'a ComponentName, &'a HaltReason)> {
        plan.halts
            .iter()
            .filter(|(name, _)| self.put.contains(*name))
    }

    /// Whether a component's current revision comes from this release.
    pub fn introduced(&self, name: &ComponentName, revision: &Revision) -> bool {
        self.put.contains(name) && revision.at() >= self.began
    }

    /// Whether the release has yet to get its lock confirmed, before a job or after a snapshot.
    pub fn needs_lock(&self, plan: &Plan) -> bool {
        !self.is_locked && (!self.snapshots.is_empty() || plan.jobs().next().is_some())
    }

    /// A deterministic delivery id for the job, so another node can find it after failover.
    pub fn delivery(&self, job: &ComponentName) -> String {
        format!("release/{:016x}/{job}", self.id)
    }
}

impl Project {
    /// The project after `release` has begun.
    pub fn begin(previous: Option<&Self>, release: Release, members: ProjectResources) -> Self {
        let mut history: Vec<_> = previous
            .into_iter()
            .flat_map(Self::releases)
            .cloned()
            .collect();

        // Evict the oldest release other than the currently deployed one, which must survive a
        // series of failed releases.
        let in_place = previous.and_then(Self::in_place);
        if history.len() > HISTORY_MAX
            && let Some(oldest) = history
                .iter()
                .rposition(|past| Some(past.number) != release.parent && Some(past) != in_place)
        {
            history.remove(oldest);
        }

        Self {
            release,
            history,
            members,
        }
    }

    /// Iterates over the project's releases, newest first.
    pub fn releases(&self) -> impl Iterator<Item = &Release> {
        std::iter::once(&self.release).chain(&self.history)
    }

    /// The releases that succeeded, newest first.
    pub fn succeeded(&self) -> impl Iterator<Item = &Release> {
        self.releases()
            .filter(|release| release.stage == Stage::Done)
    }

    /// The last release that succeeded.
    pub fn current(&self) -> Option<&Release> {
        self.succeeded().next()
    }

    /// The release whose definitions are deployed: the current one, or a later one that has halted.
    pub fn in_place(&self) -> Option<&Release> {
        self.releases().find(|release| release.was_applied())
    }

    /// The release in place, if it has halted.
    pub fn halted(&self) -> Option<&Release> {
        self.in_place()
            .filter(|release| release.stage != Stage::Done)
    }

    /// The release that introduced the current state, and that an undo therefore reverts.
    pub fn origin(&self) -> Option<&Release> {
        let mut releases = self.succeeded();
        let mut origin = releases.next()?;
        while let Some(number) = origin.undo_to {
            origin = releases.find(|release| release.number == number)?;
        }
        Some(origin)
    }

    /// Returns the project whose in-progress release holds the lock on any of `components`. A
    /// confirmed lock wins, then the lowest release ID.
    pub fn lock_holder<'a, K>(
        all: impl IntoIterator<Item = (K, &'a Self)>,
        components: &BTreeSet<ComponentName>,
    ) -> Option<(K, &'a Self)> {
        all.into_iter()
            .filter(|(_, project)| {
                project.release.is_open() && !project.members.components.is_disjoint(components)
            })
            .min_by_key(|(_, project)| (!project.release.is_locked, project.release.id))
    }

    /// Merges concurrently written siblings, independently of their order.
    ///
    /// One release wins. Components are merged separately by last-writer-wins and may come from
    /// either side, so the release of a project is reopened until a node has reconciled them all.
    /// Concurrent definitions of a single component remain a conflict, which is shown to the user.
    pub fn merge(siblings: impl IntoIterator<Item = Self>, scope: Scope) -> Option<Self> {
        let mut siblings: Vec<_> = siblings.into_iter().collect();
        siblings.sort_by_cached_key(|sibling| {
            let Release { number, id, .. } = sibling.release;
            // An aborted sibling wins over others of the same release.
            let is_aborted = sibling.release.stage.failure().is_some();
            (number, id, is_aborted, serde_json::to_vec(sibling).ok())
        });

        // Deduplicate, so that equal siblings do not reopen the release. The registry does not
        // treat them as a conflict, so rewriting the value would never resolve them.
        siblings.dedup();

        let mut merged = siblings.pop()?;
        let release = &mut merged.release;
        let is_reopened = !siblings.is_empty() && scope == Scope::Project;
        for other in siblings {
            merged.members.extend(other.members);
            // Also reconcile components changed by earlier releases that only the other sibling
            // finished or rolled back.
            let unseen = other
                .history
                .iter()
                .filter(|release| !merged.history.contains(release));
            let changed =
                unseen.flat_map(|release| release.put.intersection(&merged.members.components));
            release.put.extend(changed.cloned());
            release.put.extend(other.release.put);
            release.stopped.extend(other.release.stopped);
            if other.release.id == release.id {
                release.started.extend(other.release.started);
                release.is_locked |= other.release.is_locked;
                release.aborted = release.aborted.take().or(other.release.aborted);
                release.ran.extend(other.release.ran);
                release.merge_snapshots(other.release.snapshots);
            }
        }

        if is_reopened {
            match release.stage.clone() {
                Stage::Rolling | Stage::Done | Stage::Halted(_) => release.stage = Stage::Rolling,
                Stage::GoingBack(why) | Stage::Failed(why) => release.stage = Stage::GoingBack(why),
            }
        }
        Some(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(previous: Option<&Project>, stage: Stage) -> Project {
        let release = Release {
            stage,
            ..Release::new(previous, 0, Wall(1), NodeId(1))
        };
        Project::begin(previous, release, ProjectResources::default())
    }

    #[test]
    fn a_failed_undo_still_points_to_the_release_that_changed_the_data() {
        let failure = ReleaseFailure::of(&"db".parse().unwrap(), "");
        for upgrade in [Stage::Done, Stage::Halted(failure.clone())] {
            let upgraded = after(Some(&after(None, Stage::Done)), upgrade);
            let mut project = after(Some(&upgraded), Stage::Failed(failure.clone()));
            project.release.undo_to = Some(1);
            assert_eq!(project.reverted(), [&upgraded.release]);
        }
    }

    #[test]
    fn the_history_is_bounded_and_keeps_the_running_release() {
        let failed = Stage::Failed(ReleaseFailure::new(None, ""));
        let mut project = after(None, Stage::Done);
        for _ in 0..20 {
            project = after(Some(&project), failed.clone());
        }
        assert_eq!(project.history.len(), HISTORY_MAX);
        assert_eq!(project.current().map(|release| release.number), Some(1));
    }
}
