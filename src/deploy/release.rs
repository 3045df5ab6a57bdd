//! Project releases: all-or-nothing changes to several components.
//!
//! A [`Project`] is a registry row, written atomically with each change that the release makes, so
//! any node can resume the release after a failover. [`Release::next`] decides the next step, and
//! [`Project::merge`] resolves concurrent writes.
//!
//! A change to a single component that needs a `before` job or a snapshot is also a release, stored
//! in its own row.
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
use maelstrom_base::time::{Mono, Wall};
use maelstrom_model::Component;
use serde::{Deserialize, Serialize};

use crate::Revision;

mod snapshots;

pub use snapshots::{SnapshotFailure, SnapshotState, restore_points};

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
    /// For an undo, the number of the release (or single component's revision) that it restores.
    pub undo_to: Option<u32>,
    pub author: Option<String>,
    /// The git commit that the client reported.
    pub commit: Option<String>,
    pub stage: Stage,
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
    /// Jobs that completed successfully for this release.
    pub ran: BTreeSet<ComponentName>,
    /// Components that the release's rollback did not revert, with the reason.
    pub kept: BTreeMap<ComponentName, RollbackSkipReason>,
}

/// The reason a rollback does not revert a component.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum RollbackSkipReason {
    #[strum(to_string = "the job has already run, and its effects are not reverted")]
    Migration,
    #[strum(
        to_string = "the new image is kept because it may have upgraded the volume's data format"
    )]
    Data,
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
}

/// The reason a release was aborted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFailure {
    pub component: Option<ComponentName>,
    pub text: String,
}

impl fmt::Display for ReleaseFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(component) = &self.component {
            write!(f, "{component}: ")?;
        }
        f.write_str(&self.text)
    }
}

/// Observed state of one component of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseComponent {
    /// Dependencies that must be ready, or have run, before this component changes.
    pub after: BTreeSet<ComponentName>,
    /// Whether the component's current definition or settings differ from those in the release.
    pub differs: bool,
    /// Whether the component is a job that must run for this release.
    pub runs: bool,
    pub health: Health,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// Instances are starting, or the job has not finished.
    Pending,
    /// Instances are ready, so dependents may change, but the revision can still fail its bake.
    Baking,
    Ready,
    Failed(String),
}

/// An action for the release controller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReleaseAction {
    /// Start or poll the snapshot of [`Release::next_snapshot`], and record its state.
    Snapshot,
    /// Set [`Release::is_locked`] if every live node names this release as the lock holder, and has
    /// the results of its snapshots.
    Lock,
    /// Write the component, and add it to [`Release::put`] in the same edit.
    Put(ComponentName),
    /// Run the job, unless it is already running.
    Run(ComponentName),
    /// Add the job to [`Release::ran`].
    Ran(ComponentName),
    /// Write the event sources, remove pruned resources, and enter [`Stage::Done`].
    Finish,
    /// Start the rollback by entering [`Stage::GoingBack`].
    Abort(ReleaseFailure),
    /// Restore these components' previous definitions, and enter [`Stage::Failed`].
    Restore(BTreeSet<ComponentName>, ReleaseFailure),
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
            put: BTreeSet::new(),
            ran: BTreeSet::new(),
            kept: BTreeMap::new(),
        }
    }

    pub fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Rolling | Stage::GoingBack(_))
    }

    /// Whether a component's current revision comes from this release.
    pub fn introduced(&self, name: &ComponentName, revision: &Revision) -> bool {
        self.put.contains(name) && revision.at() >= self.began
    }

    /// Returns the reason the rollback must skip a component, if any. `before` is the component's
    /// previous definition.
    pub fn keeps(
        &self,
        current: &Component,
        before: Option<&Component>,
    ) -> Option<RollbackSkipReason> {
        let name = &current.name;
        if matches!(&self.stage, Stage::GoingBack(problem) if problem.component.as_ref() == Some(name))
        {
            return None;
        }
        current
            .may_have_upgraded_data(before?)
            .then_some(RollbackSkipReason::Data)
    }

    /// A deterministic delivery id for the job, so another node can find it after failover.
    pub fn delivery(&self, job: &ComponentName) -> String {
        format!("release/{:016x}/{job}", self.id)
    }

    /// Returns the steps that are due. `ready_since` is caller-held state: the time at which all
    /// components became ready.
    pub fn next(
        &self,
        components: &BTreeMap<ComponentName, ReleaseComponent>,
        ready_since: &mut Option<Mono>,
        now: Mono,
    ) -> Vec<ReleaseAction> {
        match &self.stage {
            Stage::Rolling => {}
            Stage::GoingBack(why) => {
                return vec![ReleaseAction::Restore(self.put.clone(), why.clone())];
            }
            Stage::Done | Stage::Failed(_) => return Vec::new(),
        }
        if self.next_snapshot().is_some() {
            return vec![ReleaseAction::Snapshot];
        }
        let needs_lock = !self.snapshots.is_empty() || components.values().any(|part| part.runs);
        if needs_lock && !self.is_locked {
            return vec![ReleaseAction::Lock];
        }
        let mut problems = components.iter();
        if let Some(problem) = problems.find_map(|(name, part)| self.problem(name, part)) {
            return vec![ReleaseAction::Abort(problem)];
        }
        if components.keys().all(|name| self.is_done(name, components)) {
            let is_steady = now.since(*ready_since.get_or_insert(now)) >= MIN_READY_TIME;
            let is_baking = components
                .values()
                .any(|part| part.health == Health::Baking);
            return (is_steady && !is_baking)
                .then_some(ReleaseAction::Finish)
                .into_iter()
                .collect();
        }
        *ready_since = None;
        let step = |(name, part): (&ComponentName, &ReleaseComponent)| {
            let may_begin = self.may_begin(name, components);
            let name = name.clone();
            match (part.differs, part.runs && !self.ran.contains(&name)) {
                (false, true) if part.health == Health::Ready => Some(ReleaseAction::Ran(name)),
                _ if !may_begin => None,
                (true, _) => Some(ReleaseAction::Put(name)),
                (false, true) => Some(ReleaseAction::Run(name)),
                (false, false) => None,
            }
        };
        components.iter().filter_map(step).collect()
    }

    /// Whether all transitive dependencies are done, including those reached through unchanged
    /// components.
    fn may_begin(
        &self,
        name: &ComponentName,
        components: &BTreeMap<ComponentName, ReleaseComponent>,
    ) -> bool {
        let mut seen = BTreeSet::new();
        let mut open = vec![name];
        while let Some(next) = open.pop() {
            let before = components
                .get(next)
                .into_iter()
                .flat_map(|part| &part.after);
            open.extend(before.filter(|dependency| seen.insert(*dependency)));
        }
        seen.into_iter()
            .all(|dependency| self.is_done(dependency, components))
    }

    /// Whether a component needs no further work. Unchanged components are not awaited, because
    /// this release may be the fix for them.
    fn is_done(
        &self,
        name: &ComponentName,
        components: &BTreeMap<ComponentName, ReleaseComponent>,
    ) -> bool {
        components.get(name).is_none_or(|part| {
            if part.differs {
                false
            } else if part.runs {
                self.ran.contains(name)
            } else {
                !self.put.contains(name) || matches!(part.health, Health::Baking | Health::Ready)
            }
        })
    }

    fn problem(&self, name: &ComponentName, part: &ReleaseComponent) -> Option<ReleaseFailure> {
        let text = match &part.health {
            Health::Failed(text) if self.put.contains(name) || part.runs => text.clone(),
            Health::Pending | Health::Baking | Health::Ready | Health::Failed(_) => return None,
        };
        let component = Some(name.clone());
        Some(ReleaseFailure { component, text })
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
        if history.len() > HISTORY_MAX
            && let Some(oldest) = history
                .iter()
                .rposition(|past| Some(past.number) != release.parent)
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
    /// either side, so the release is reopened until a node has reconciled them all.
    pub fn merge(siblings: impl IntoIterator<Item = Self>) -> Option<Self> {
        let mut siblings: Vec<_> = siblings.into_iter().collect();
        siblings.sort_by_cached_key(|sibling| {
            let Release { number, id, .. } = sibling.release;
            // An aborted sibling wins over others of the same release.
            let is_aborted = matches!(
                sibling.release.stage,
                Stage::GoingBack(_) | Stage::Failed(_)
            );
            (number, id, is_aborted, serde_json::to_vec(sibling).ok())
        });
        // Deduplicate, so that equal siblings do not reopen the release. The registry does not
        // treat them as a conflict, so rewriting the value would never resolve them.
        siblings.dedup();
        let mut merged = siblings.pop()?;
        let release = &mut merged.release;
        let is_reopened = !siblings.is_empty();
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
            if other.release.id == release.id {
                release.is_locked |= other.release.is_locked;
                release.ran.extend(other.release.ran);
                release.merge_snapshots(other.release.snapshots);
            }
        }
        if is_reopened {
            match release.stage.clone() {
                Stage::Rolling | Stage::Done => release.stage = Stage::Rolling,
                Stage::GoingBack(why) | Stage::Failed(why) => release.stage = Stage::GoingBack(why),
            }
        }
        Some(merged)
    }
}

/// Returns the names blocked by a dependency cycle, or `None` if the graph is acyclic.
pub fn find_cycle<N: Ord + Clone>(after: &BTreeMap<N, BTreeSet<N>>) -> Option<Vec<N>> {
    let mut remaining: BTreeSet<&N> = after.keys().collect();
    loop {
        let before = remaining.clone();
        remaining.retain(|name| {
            after[name]
                .iter()
                .any(|dependency| before.contains(dependency))
        });
        if remaining.len() == before.len() {
            return (!remaining.is_empty()).then(|| remaining.into_iter().cloned().collect());
        }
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
    fn the_history_is_bounded_and_keeps_the_running_release() {
        let failed = Stage::Failed(ReleaseFailure {
            component: None,
            text: String::new(),
        });
        let mut project = after(None, Stage::Done);
        for _ in 0..20 {
            project = after(Some(&project), failed.clone());
        }
        assert_eq!(project.history.len(), HISTORY_MAX);
        assert_eq!(project.current().map(|release| release.number), Some(1));
    }

    #[test]
    fn a_rollback_keeps_an_upgraded_database_unless_it_is_what_failed() {
        for (failed, image, mount, expected) in [
            ("web", "db:2", "data:/data", Some(RollbackSkipReason::Data)),
            ("db", "db:2", "data:/data", None),
            ("web", "db:1", "data:/data", None),
            ("web", "db:2", "data:/data:ro", None),
        ] {
            let [old, new] = ["db:1", image].map(|image| {
                let doc = serde_json::json!({"image": image, "volumes": [mount]});
                Component::parse(&"db".parse().expect("a name"), &doc).expect("valid")
            });
            let problem = ReleaseFailure {
                component: failed.parse().ok(),
                text: String::new(),
            };
            let release = after(None, Stage::GoingBack(problem)).release;
            assert_eq!(
                release.keeps(&new, Some(&old)),
                expected,
                "{failed} {image} {mount}"
            );
        }
    }
}
