//! The difference that an edit makes, and a view of the definitions after it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Denied, Principal};
use crate::base::id::{ComponentName, SourceName};
use crate::crdt::{Kind, Row, Write};
use crate::deploy::release::ProjectResources;
use crate::model::cfg::{CfgKey, CfgName};
use crate::model::component::VolumeKind;
use crate::model::{Component, Source};
use crate::registry::edit::EditError;
use crate::registry::rows::Definitions;
use crate::registry::rows::authors::Input;
use crate::registry::rows::previews::Preview;
use crate::registry::rows::releases::{ProjectSnapshot, SettingRow, SnapshotKind, dropped_sources};
use crate::registry::rows::settings::Setting;

/// What an edit changes. `None` and `false` mean removal.
#[derive(Debug)]
pub(crate) struct Change<'a> {
    pub(super) before: &'a Definitions,
    pub(super) principal: &'a Principal,
    pub(super) components: BTreeMap<ComponentName, Option<Component>>,
    pub(super) sources: BTreeMap<SourceName, Option<Source>>,
    pub(super) settings: BTreeMap<CfgKey, bool>,
    /// Newly discovered image volumes.
    pub(super) declared: Vec<(ComponentName, String)>,
    /// Volumes that are seeded, restored.
    pub(super) filled: BTreeSet<String>,
    /// Components that are run, stopped or restarted.
    pub(super) operated: BTreeSet<ComponentName>,
    /// The preview whose release begins.
    pub(super) preview: Option<Preview>,
}

impl<'a> Change<'a> {
    pub(crate) fn new(before: &'a Definitions, principal: &'a Principal) -> Self {
        Self {
            before,
            principal,
            components: BTreeMap::new(),
            sources: BTreeMap::new(),
            settings: BTreeMap::new(),
            declared: Vec::new(),
            filled: BTreeSet::new(),
            operated: BTreeSet::new(),
            preview: None,
        }
    }

    pub(crate) fn of_writes(
        before: &'a Definitions,
        principal: &'a Principal,
        writes: &[Write],
    ) -> Result<Self, EditError> {
        let mut change = Self::new(before, principal);
        for write in writes {
            change.add(write)?;
        }
        Ok(change)
    }

    fn add(&mut self, write: &Write) -> Result<(), EditError> {
        let (kind, name, row) = (write.key.kind(), write.key.name(), write.row.as_ref());
        let doc = || row.map(|row| serde_json::from_slice::<Value>(&row.bytes).unwrap_or_default());
        if kind == Kind::COMPONENT
            && let Ok(name) = name.parse()
        {
            let declared = self.before.image_volumes.of(&name);
            let new = doc().map(|doc| Component::parse_stored(&name, &doc, declared));
            self.set_component(name, new.transpose().map_err(EditError::Invalid)?);
        } else if kind == Kind::SOURCE
            && let Ok(name) = name.parse()
        {
            let new = doc().map(|doc| Source::parse(&name, &doc));
            self.set_source(name, new.transpose().map_err(EditError::Invalid)?);
        } else if kind == Kind::CONFIG
            && let Some(key) = CfgKey::from_row_name(name)
        {
            self.set_setting(key, row);
        } else if kind == Kind::OVERRIDES
            && let Ok(name) = name.parse()
        {
            self.operated.insert(name);
        } else if kind == Kind::VOLUMES
            && let (Ok(name), Some(Value::Object(paths))) = (name.parse(), doc())
        {
            let known = self.before.image_volumes.of(&name);
            for volume in paths.values().filter_map(Value::as_str) {
                if known.iter().all(|one| one.source != volume) {
                    self.declared.push((name.clone(), volume.to_owned()));
                }
            }
        } else if let Some((SnapshotKind::Target, target)) = ProjectSnapshot::written_by(write) {
            self.begin_release(&target);
        }
        Ok(())
    }

    /// Rewriting a value needs no permission, but if an admin does it, the value becomes trusted.
    fn counts<T: PartialEq>(&self, old: T, new: T) -> bool {
        self.principal.is_admin() || old != new
    }

    pub(crate) fn set_component(&mut self, name: ComponentName, new: Option<Component>) {
        if self.counts(
            self.old(&name).map(Component::to_doc),
            new.as_ref().map(Component::to_doc),
        ) {
            self.components.insert(name, new);
        }
    }

    pub(crate) fn set_source(&mut self, name: SourceName, new: Option<Source>) {
        if self.counts(self.old_source(&name), new.as_ref()) {
            self.sources.insert(name, new);
        }
    }

    pub(crate) fn set_setting(&mut self, key: CfgKey, new: Option<&Row>) {
        if self.counts(self.before.settings.get(&key).and_then(Setting::row), new) {
            self.settings.insert(key, new.is_some());
        }
    }

    /// Adds the effects of a release that are not rows: its jobs and volume seeds.
    pub(super) fn begin_release(&mut self, target: &ProjectSnapshot) {
        self.preview.clone_from(&target.preview);
        self.operated.extend(target.jobs.iter().cloned());
        for (volume, seed) in &target.seeds {
            let is_trusted = self
                .before
                .authors
                .of(&Input::Volume(volume.clone()))
                .is_none();
            let mut current = self
                .before
                .projects
                .keys()
                .filter_map(|name| self.before.current_content(name));
            if !(is_trusted && current.any(|one| one.seeds.get(volume) == Some(seed))) {
                self.filled.insert(volume.clone());
            }
        }
    }

    pub(super) fn release_components(
        &mut self,
        members: &ProjectResources,
        target: &ProjectSnapshot,
    ) -> Result<(), EditError> {
        for (name, wanted) in &target.components {
            if !self.before.differs(name, wanted, members) {
                continue;
            }
            let new = self
                .before
                .wanted(name, wanted)
                .map_err(EditError::Invalid)?;
            self.set_component(name.clone(), Some(new));
            let present = self.before.member_settings(name, members);
            for setting in present.keys().chain(wanted.settings.keys()) {
                if let Some(key) = CfgKey::from_row_name(&format!("{name}/{setting}")) {
                    self.set_setting(
                        key,
                        wanted.settings.get(setting).map(SettingRow::row).as_ref(),
                    );
                }
            }
        }
        Ok(())
    }

    pub(super) fn finish_release(
        &mut self,
        members: &ProjectResources,
        target: &ProjectSnapshot,
    ) -> Result<(), EditError> {
        let present = Vec::from_iter(
            members
                .sources
                .iter()
                .filter_map(|name| self.old_source(name)),
        );
        for source in dropped_sources(present.into_iter(), target) {
            self.set_source(source.name.clone(), None);
        }
        for (name, doc) in &target.sources {
            self.set_source(
                name.clone(),
                Some(Source::parse(name, doc).map_err(EditError::Invalid)?),
            );
        }
        for name in &members.components {
            if target.prune && !target.components.contains_key(name) {
                self.set_component(name.clone(), None);
            }
        }
        Ok(())
    }

    pub(crate) fn check(&self) -> Result<(), Denied> {
        self.check_policy()?;
        self.check_previews()?;
        self.check_inputs()
    }

    pub(super) fn old(&self, name: &ComponentName) -> Option<&'a Component> {
        self.before.component(name).map(|entry| &*entry.value)
    }

    pub(super) fn old_source(&self, name: &SourceName) -> Option<&'a Source> {
        self.before.sources.get(name).map(|entry| &*entry.value)
    }

    pub(super) fn old_components(&self) -> impl Iterator<Item = &Component> {
        self.before.components().map(|entry| &*entry.value)
    }

    pub(super) fn old_sources(&self) -> impl Iterator<Item = &Source> {
        self.before.sources.values().map(|entry| &*entry.value)
    }

    /// All components after the change.
    pub(super) fn all_components(&self) -> impl Iterator<Item = &Component> {
        let kept = self
            .old_components()
            .filter(|one| !self.components.contains_key(&one.name));
        kept.chain(self.components.values().flatten())
    }

    /// All event sources after the change.
    pub(super) fn all_sources(&self) -> impl Iterator<Item = &Source> {
        let kept = self
            .old_sources()
            .filter(|one| !self.sources.contains_key(&one.name));
        kept.chain(self.sources.values().flatten())
    }

    /// The key that a component's reference to a setting resolves to after the change.
    pub(super) fn resolve(&self, component: &ComponentName, name: &CfgName) -> CfgKey {
        let mut key = CfgKey {
            component: Some(component.clone()),
            name: name.clone(),
        };
        let existed = self.before.settings.get(&key).is_some();
        if !self.settings.get(&key).copied().unwrap_or(existed) {
            key.component = None;
        }
        key
    }

    /// The named volumes of a component, including those that its image declares.
    pub(super) fn volumes(&self, component: &Component) -> BTreeSet<String> {
        let all = component
            .volumes
            .iter()
            .chain(self.before.image_volumes.of(&component.name));
        let named = all
            .filter(|one| one.kind == VolumeKind::Volume)
            .map(|one| &one.source);
        let declared = self
            .declared
            .iter()
            .filter(|(name, _)| *name == component.name);
        named
            .chain(declared.map(|(_, volume)| volume))
            .cloned()
            .collect()
    }
}

/// The components that `component` calls or triggers.
pub(super) fn callees(component: &Component) -> impl Iterator<Item = &ComponentName> {
    let used = component.uses.iter().map(|one| &one.component);
    used.chain(&component.before).chain(&component.dead_letter)
}

/// The components that receive requests from a source.
pub(super) fn receivers(source: &Source) -> Vec<ComponentName> {
    let mut all = vec![source.component.clone()];
    all.extend(source.dependency());
    all
}
