//! The difference that an edit makes.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, ProjectName, SourceName};
use maelstrom_crdt::{Kind, Write};
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::{Component, Source};
use serde_json::Value;

use crate::edit::EditError;
use crate::rows::Definitions;
use crate::rows::projects::ReleaseOwner;
use crate::rows::releases::ProjectState;

/// What an edit changes. `None` and `false` mean removal.
#[derive(Debug)]
pub struct Change<'a> {
    pub(super) before: &'a Definitions,
    pub components: BTreeMap<ComponentName, Option<Component>>,
    pub sources: BTreeMap<SourceName, Option<Source>>,
    pub settings: BTreeMap<CfgKey, bool>,
    /// Components that are run, stopped or restarted.
    pub(super) operated: BTreeSet<ComponentName>,
    /// Volumes that a release fills with uploaded files.
    pub(super) seeded: BTreeSet<String>,
    /// The project whose release begins. It gets all of `components`.
    pub(super) project: Option<ProjectName>,
    /// Whether that project is a preview.
    pub(super) is_preview: bool,
}

impl<'a> Change<'a> {
    pub fn new(before: &'a Definitions) -> Self {
        Self {
            before,
            components: BTreeMap::new(),
            sources: BTreeMap::new(),
            settings: BTreeMap::new(),
            operated: BTreeSet::new(),
            seeded: BTreeSet::new(),
            project: None,
            is_preview: false,
        }
    }

    pub(crate) fn of_writes(before: &'a Definitions, writes: &[Write]) -> Result<Self, EditError> {
        let mut change = Self::new(before);
        writes.iter().try_for_each(|write| change.add(write))?;
        Ok(change)
    }

    fn add(&mut self, write: &Write) -> Result<(), EditError> {
        let kind = write.key.kind();
        let name = write.key.name();
        let row = write.row.as_ref();
        let doc = || row.map(|row| serde_json::from_slice::<Value>(&row.bytes).unwrap_or_default());

        if kind == Kind::COMPONENT
            && let Ok(name) = name.parse()
        {
            self.before.require_readable([&name])?;
            let declared = self.before.image_volumes.of(&name);
            let new = doc()
                .map(|doc| Component::parse_stored(&name, &doc, declared))
                .transpose()
                .map_err(EditError::Invalid)?;
            self.components.insert(name, new);
        } else if kind == Kind::SOURCE
            && let Ok(name) = name.parse()
        {
            let new = doc()
                .map(|doc| Source::parse_stored(&name, &doc))
                .transpose()
                .map_err(EditError::Invalid)?;
            self.sources.insert(name, new);
        } else if kind == Kind::CONFIG
            && let Some(key) = CfgKey::from_row_name(name)
        {
            self.settings.insert(key, row.is_some());
        } else if kind == Kind::OVERRIDES
            && let Ok(name) = name.parse()
        {
            self.operated.insert(name);
        } else if let Some((owner, target)) = ProjectState::target_of(write) {
            self.release(&owner, &target)?;
        }
        Ok(())
    }

    /// Adds all that a release of `target` will do, except to remove members of its project.
    pub fn release(
        &mut self,
        owner: &ReleaseOwner,
        target: &ProjectState,
    ) -> Result<(), EditError> {
        if let ReleaseOwner::Project(project) = owner {
            self.project = Some(project.clone());
            self.is_preview = target.preview.is_some();
        }
        self.operated.extend(target.external_jobs().cloned());
        self.seeded.extend(target.seeds.keys().cloned());

        let current = self.before.projects.of(owner);
        let members = current.iter().flat_map(|row| &row.members.components);
        let affected = members.chain(target.components.keys());
        self.before.require_readable(affected)?;

        let present = current.iter().flat_map(|row| &row.members.settings);
        let wanted = target.members().settings;
        for name in present.chain(&wanted) {
            if let Some(key) = CfgKey::from_row_name(name)
                && key
                    .component
                    .iter()
                    .any(|component| target.components.contains_key(component))
            {
                self.settings.insert(key, wanted.contains(name));
            }
        }

        for (name, wanted) in &target.components {
            let new = self
                .before
                .wanted(name, wanted)
                .map_err(EditError::Invalid)?;
            self.components.insert(name.clone(), Some(new));
        }
        for (name, doc) in &target.sources {
            let new = Source::parse_stored(name, doc).map_err(EditError::Invalid)?;
            self.sources.insert(name.clone(), Some(new));
        }
        Ok(())
    }

    /// The project of a component after the change.
    pub(super) fn project_of<'b>(&'b self, name: &'b ComponentName) -> &'b str {
        match &self.project {
            Some(project) if self.components.contains_key(name) => project.as_str(),
            Some(_) | None => self.before.project_of(name),
        }
    }

    pub(super) fn old_components(&self) -> impl Iterator<Item = &'a Component> + use<'a> {
        self.before.components().map(|entry| &*entry.value)
    }

    pub(super) fn old_sources(&self) -> impl Iterator<Item = &'a Source> + use<'a> {
        self.before.sources.values().map(|entry| &*entry.value)
    }

    /// The components that the change touches in any way.
    pub(super) fn affected(&self) -> BTreeSet<&ComponentName> {
        let replaced = self
            .sources
            .keys()
            .filter_map(|name| Some(&*self.before.sources.get(name)?.value));
        let sources = replaced.chain(self.sources.values().flatten());
        let configured = self.settings.keys().flat_map(|key| &key.component);
        let names = self
            .components
            .keys()
            .chain(&self.operated)
            .chain(configured);
        names
            .chain(sources.map(|source| &source.component))
            .collect()
    }
}
