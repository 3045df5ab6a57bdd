//! Previews: temporary projects that are removed with their data. A row outlives its project until
//! the volumes are gone, which keeps their names reserved.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Write};
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, decode_siblings, json_row};
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    pub name: ProjectName,
    pub expires: Wall,
    /// Whether the removal has begun, after which the preview cannot be renewed.
    pub is_terminating: bool,
    /// The components of all its releases.
    pub components: BTreeSet<ComponentName>,
    /// The named volumes of all its releases. None of them existed before the preview.
    pub volumes: BTreeSet<String>,
}

impl Preview {
    /// Whether a volume or network name has the prefix that Compose gives to this project's.
    pub fn is_prefix_of(&self, name: &str) -> bool {
        name.strip_prefix(self.name.as_str())
            .is_some_and(|rest| rest.starts_with('_'))
    }

    /// Its volumes, including those that images declare.
    pub fn all_volumes<'a>(
        &'a self,
        definitions: &'a Definitions,
    ) -> impl Iterator<Item = &'a String> {
        let declared = self
            .components
            .iter()
            .flat_map(|name| definitions.image_volumes.of(name));
        self.volumes
            .iter()
            .chain(declared.map(|volume| &volume.source))
    }

    /// The write that creates or renews the preview.
    pub(super) fn write(&self, definitions: &Definitions) -> Result<Write, EditError> {
        let mut new = self.clone();
        if let Some(old) = definitions.previews.0.get(&self.name) {
            if old.is_terminating {
                return Err(EditError::Conflict);
            }
            new.components.extend(old.components.iter().cloned());
            new.volumes.extend(old.volumes.iter().cloned());
        }
        PreviewRows::write(&self.name, Some(json_row(&new)))
    }
}

#[derive(Debug, Default)]
pub struct PreviewRows(pub BTreeMap<ProjectName, Preview>);

impl Rows for PreviewRows {
    const KIND: Kind = Kind(46);
    type Name = ProjectName;
    type Value = Preview;
    type Stored = Preview;

    fn read(_: &ProjectName, register: &Register) -> Option<Preview> {
        decode_siblings::<Preview>(register).reduce(|mut all, sibling| {
            all.expires = all.expires.max(sibling.expires);
            all.is_terminating |= sibling.is_terminating;
            all.components.extend(sibling.components);
            all.volumes.extend(sibling.volumes);
            all
        })
    }

    fn set(definitions: &mut Definitions, name: ProjectName, preview: Option<Preview>) {
        super::set(&mut definitions.previews.0, name, preview);
    }
}

impl PreviewRows {
    /// The name of the preview that a component belongs to.
    pub fn of(&self, component: &ComponentName) -> Option<&ProjectName> {
        self.0
            .values()
            .find(|preview| preview.components.contains(component))
            .map(|preview| &preview.name)
    }
}

pub fn renew(preview: Preview) -> Edit {
    Edit::new(move |definitions, _| Ok(EditOutcome::of([preview.write(definitions)?])))
}

/// Begins the removal. Fails with a conflict if the preview was renewed since it was read.
pub fn terminate(mut preview: Preview) -> Edit {
    Edit::new(move |definitions, _| {
        if definitions.previews.0.get(&preview.name) != Some(&preview) {
            return Err(EditError::Conflict);
        }
        preview.is_terminating = true;
        Ok(EditOutcome::of([PreviewRows::write(
            &preview.name,
            Some(json_row(&preview)),
        )?]))
    })
}

/// Deletes the row, unless it has changed since it was read.
pub fn remove(preview: Preview) -> Edit {
    Edit::new(move |definitions, _| {
        let is_same = definitions.previews.0.get(&preview.name) == Some(&preview);
        let write = is_same.then(|| PreviewRows::write(&preview.name, None));
        Ok(EditOutcome::of(write.transpose()?))
    })
}
