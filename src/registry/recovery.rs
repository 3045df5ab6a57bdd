//! Relates the data in a project's volumes to its releases.

use std::collections::BTreeSet;

use maelstrom_base::id::ProjectName;
use maelstrom_model::snapshot::ReleaseRef;

use crate::rows::Definitions;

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
        let project = self.projects.get(self.project_using(volume)?)?;
        let release = project.in_place()?;
        Some(ReleaseRef {
            number: release.number,
            id: release.id,
        })
    }
}
