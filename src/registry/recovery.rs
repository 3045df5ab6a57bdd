//! Relates the data in a project's volumes to its releases.
//!
//! A snapshot records the release whose jobs its data has seen. A restore marks the later jobs in the
//! edit that commits it, so no service starts on an older schema, whatever happens to the client.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::Write;
use maelstrom_deploy::release::Stage;
use maelstrom_model::component::Kind;
use maelstrom_model::snapshot::{ReleaseRef, Rewind};

use crate::edit::EditError;
use crate::rows::owners::{self, Owner, Resource};
use crate::rows::releases::ReleaseSide;
use crate::rows::{Definitions, overrides, project_nodes, snapshots};

impl Definitions {
    /// The volumes that a project's components mount.
    pub fn project_volumes(&self, project: &ProjectName) -> BTreeSet<String> {
        let row = self.projects.get(project).into_iter();
        row.flat_map(|row| &row.members.components)
            .filter_map(|name| self.component(name))
            .flat_map(|entry| entry.value.named_volumes())
            .map(|mount| mount.source.clone())
            .collect()
    }

    /// The project that writes to a volume, or else one that reads it.
    pub fn project_using(&self, volume: &String) -> Option<&ProjectName> {
        let users = self.users(volume).into_iter().filter_map(|name| {
            let is_reader = !self
                .component(&name)?
                .value
                .writable_volumes()
                .contains(volume);
            Some((is_reader, self.projects.containing(&name)?.0))
        });
        users.min().map(|(_, project)| project)
    }

    /// The last release whose jobs have all run on the present data of a volume.
    pub fn release_of(&self, volume: &String) -> Option<ReleaseRef> {
        let deployed = self.deployed_release(volume);
        let epoch = self.volume_moves.get(volume).map(|last| last.epoch);
        match self.snapshots.get(volume).and_then(|it| it.rewind) {
            Some(rewind) if (Some(rewind.epoch), rewind.deployed) == (epoch, deployed) => {
                rewind.data
            }
            _ => deployed,
        }
    }

    /// The release in place of a volume's project, unless a job has yet to run again.
    fn deployed_release(&self, volume: &String) -> Option<ReleaseRef> {
        let project = self.projects.get(self.project_using(volume)?)?;
        if self
            .overrides
            .reruns()
            .any(|(job, _)| project.members.components.contains(job))
        {
            return None;
        }
        let release = project.in_place()?;
        Some(ReleaseRef {
            number: release.number,
            id: release.id,
        })
    }

    /// The jobs that the deployed code relies on, and that have run since `release` ended, if that is
    /// known. A service that has completed, such as a migration without dependents, counts as a job.
    pub fn jobs_since(
        &self,
        volume: &String,
        release: Option<ReleaseRef>,
    ) -> BTreeSet<ComponentName> {
        let mut jobs = BTreeSet::new();
        let Some(name) = self.project_using(volume) else {
            return jobs;
        };

        // An empty cache is no reason to repeat what was done to the database.
        let is_concerned = |name: &ComponentName| {
            self.wants_snapshots(volume)
                || self
                    .users(volume)
                    .iter()
                    .any(|user| user == name || self.all_dependencies(name).contains(user))
        };
        let component = |name: &ComponentName| {
            Some(&self.component(name)?.value).filter(|it| is_concerned(&it.name))
        };
        let is_job = |name: &&ComponentName| component(name).is_some_and(|it| it.kind == Kind::Job);
        let is_completed =
            |name: &&ComponentName| component(name).is_some_and(|it| it.is_completed());

        for later in self.projects[name].releases() {
            if release.is_some_and(|it| it.id == later.id) {
                return jobs;
            }
            if later.was_applied() || later.stage == Stage::Rolling {
                jobs.extend(later.ran.iter().filter(is_job).cloned());
                jobs.extend(later.put.iter().filter(is_completed).cloned());
            }
        }

        // The data is older than the history.
        if let Some(current) = self.current_content(name)
            && self.projects[name].halted().is_none()
        {
            let due = current.components.iter().filter(|(_, it)| it.runs);
            jobs.extend(due.map(|(name, _)| name).filter(is_job).cloned());
        }
        jobs
    }

    /// Whether a first release, or one with jobs, has ended since a volume was saved at `release`.
    pub fn has_migrated_since(&self, volume: &String, release: Option<ReleaseRef>) -> bool {
        self.release_of(volume)
            .is_some_and(|present| Some(present) != release)
            && self
                .project_using(volume)
                .is_some_and(|name| !self.projects[name].release.is_open())
            && (release.is_none() || !self.jobs_since(volume, release).is_empty())
    }

    /// A job that must run again before a component starts.
    pub fn awaited_job(&self, name: &ComponentName) -> Option<ComponentName> {
        let mut jobs = self.overrides.reruns().map(|(job, _)| job);
        let found = jobs.find(|job| {
            let before = self.component(name).and_then(|it| it.value.before.as_ref());
            before == Some(job) || self.all_dependencies(name).contains(job)
        });
        found.cloned()
    }

    /// Whether a job may run again now. Two runs of a migration must not overlap.
    pub fn may_rerun(&self, job: &ComponentName) -> bool {
        let is_planned = self.projects.open().any(|(owner, row)| {
            let target = self
                .releases
                .get(&owner, row.release.id, ReleaseSide::Target);
            row.release.stage == Stage::Rolling
                && !row.release.ran.contains(job)
                && target.is_some_and(|it| it.plan.jobs().any(|planned| planned == job))
        });
        !is_planned && self.awaited_job(job).is_none()
    }
}

/// What changes along with the commit of a restore.
#[derive(Debug, Clone, Default)]
pub struct Recovery {
    /// The volumes whose data must catch up with the deployed code, each with its release.
    pub releases: Vec<(String, Option<ReleaseRef>)>,
    /// The volumes that go back to their own past instead, each with its release.
    pub rewound: Vec<(String, Option<ReleaseRef>)>,
    /// The project that gets clones, and the source of each.
    pub clones: Option<(ProjectName, BTreeMap<String, String>)>,
}

impl Recovery {
    /// The writes for the restore with this `epoch` on `node`, which is called `name`.
    pub(crate) fn writes(
        &self,
        definitions: &Definitions,
        epoch: u64,
        node: NodeId,
        name: &str,
        now: Wall,
    ) -> Result<Vec<Write>, EditError> {
        let mut jobs = BTreeSet::new();
        for (volume, release) in &self.releases {
            jobs.extend(definitions.jobs_since(volume, *release));
        }
        let mut writes: Vec<_> = jobs
            .iter()
            .map(|job| overrides::rerun(definitions, job, now))
            .collect();

        for (volume, data) in &self.rewound {
            let rewind = Some(Rewind {
                epoch,
                deployed: definitions.deployed_release(volume),
                data: *data,
            });
            let edit = snapshots::update([volume.clone()], move |_, it, _| it.rewind = rewind);
            writes.extend(edit.check(definitions, now)?.writes.into_iter().map(Ok));
        }

        if let Some((project, sources)) = &self.clones {
            for (volume, source) in sources {
                let owner = Owner {
                    clone_of: Some(source.clone()),
                    ..Owner::new(project.as_str())
                };
                writes.push(owners::write(
                    &Resource::Volume(volume.clone()),
                    Some(&owner),
                ));
            }
            // The first release would not find the volumes that only an image declares.
            if !definitions.projects.contains_key(project) {
                writes.push(project_nodes::write(project, node, name));
            }
        }
        writes.into_iter().collect()
    }
}
