//! Encrypts values that a project has stored in plain text, in its definitions and in their history.
//!
//! Only the storage changes. There is no release, and each definition keeps its fingerprint, so that no
//! instance is replaced and no completed service runs again.

use std::collections::BTreeMap;

use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_crdt::Write;
use maelstrom_model::Component;
use maelstrom_model::encrypted::{self, Holder, Selection};
use serde_json::Value;

use super::projects::ReleaseOwner;
use super::releases::ProjectState;
use super::sources::SourceRows;
use super::{ComponentRows, Definitions, ReleaseRows, Rows as _, json_row, revisions};
use crate::edit::{Edit, EditError, EditOutcome};

/// Encrypts the selected values of a project. It writes nothing while a release is in progress.
///
/// `encrypt` takes a value's name and text. It must give equal results for equal arguments, or a rollback
/// would replace services that have not changed. The caller authorizes the edit, because the usual
/// check would take each earlier release for a new one.
pub fn encrypt_stored(
    project: ProjectName,
    selection: Selection,
    encrypt: impl Fn(&Holder, &str, &str) -> Result<String, EditError> + Send + Sync + 'static,
) -> Edit {
    Edit::new(move |definitions, _| {
        let Some(members) = definitions.projects.get(&project).map(|row| &row.members) else {
            return Ok(EditOutcome::default());
        };
        let holder = definitions.projects.lock_holder(&members.components);
        if holder.is_some() {
            return Ok(EditOutcome::default());
        }
        definitions.require_readable(&members.components)?;

        let rewrite = Rewrite {
            definitions,
            selection: &selection,
            encrypt: &encrypt,
        };
        let mut writes = rewrite.releases(&ReleaseOwner::Project(project))?;
        for name in &members.components {
            writes.extend(rewrite.releases(&ReleaseOwner::Component(name.clone()))?);
            writes.extend(rewrite.component(name)?);
        }

        let sources = members.sources.iter();
        for entry in sources.filter_map(|name| definitions.sources.get(name)) {
            let name = &entry.value.name;
            let mut doc = entry.value.to_doc();
            if rewrite.document(&Holder::Source(name.clone()), &mut doc)? {
                writes.push(SourceRows::write(name, Some(json_row(&doc)))?);
            }
        }

        for write in &mut writes {
            definitions.unknown.preserve(write)?;
        }
        Ok(EditOutcome::of(writes).forced())
    })
}

impl ProjectState {
    /// The documents of the components and sources.
    pub fn documents_mut(&mut self) -> impl Iterator<Item = (Holder, &mut Value)> {
        let components = self.components.iter_mut();
        let sources = self.sources.iter_mut();
        components
            .map(|(name, wanted)| (Holder::Component(name.clone()), &mut wanted.doc))
            .chain(sources.map(|(name, doc)| (Holder::Source(name.clone()), doc)))
    }
}

struct Rewrite<'a, F> {
    definitions: &'a Definitions,
    selection: &'a Selection,
    encrypt: &'a F,
}

impl<F: Fn(&Holder, &str, &str) -> Result<String, EditError>> Rewrite<'_, F> {
    /// Returns whether the document has changed.
    fn document(&self, holder: &Holder, doc: &mut Value) -> Result<bool, EditError> {
        let Some(names) = self.selection.get(holder) else {
            return Ok(false);
        };

        let mut is_changed = false;
        for (name, value) in encrypted::values_mut(doc) {
            if names.contains(name) && encrypted::is_exposed(name, value) {
                *value = (self.encrypt)(holder, name, value)?;
                is_changed = true;
            }
        }
        Ok(is_changed)
    }

    fn releases(&self, owner: &ReleaseOwner) -> Result<Vec<Write>, EditError> {
        let rows = &self.definitions.releases;
        let mut writes = Vec::new();
        for (row, state) in rows.of(owner).zip(rows.states_of(owner)) {
            let mut state = ProjectState::clone(state);
            let mut is_changed = false;
            for (holder, doc) in state.documents_mut() {
                is_changed |= self.document(&holder, doc)?;
            }
            if is_changed {
                writes.push(ReleaseRows::write(row, Some(json_row(&state)))?);
            }
        }
        Ok(writes)
    }

    /// Rewrites a component's definition and revisions.
    fn component(&self, name: &ComponentName) -> Result<Vec<Write>, EditError> {
        let definitions = self.definitions;
        let Some((entry, mut history)) =
            definitions.component(name).zip(definitions.revisions(name))
        else {
            return Ok(Vec::new());
        };

        let mut former = BTreeMap::new();
        let mut is_history_changed = false;
        for doc in history.documents_mut() {
            is_history_changed |= self.definition(name, doc, &mut former)?;
        }
        let mut doc = entry.value.to_doc();
        let is_changed = self.definition(name, &mut doc, &mut former)?;

        // A peer must learn the former fingerprints no later than the new definition.
        let mut writes = Vec::new();
        if !former.is_empty() {
            writes.push(definitions.observations.keep_fingerprints(name, former)?);
        }
        if is_history_changed {
            writes.push(revisions::write(name, &history)?);
        }
        if is_changed {
            writes.push(ComponentRows::write(name, Some(json_row(&doc)))?);
        }
        Ok(writes)
    }

    /// Like [`Self::document`], and adds the component's fingerprint to `former` under its new hash.
    fn definition(
        &self,
        name: &ComponentName,
        doc: &mut Value,
        former: &mut BTreeMap<String, String>,
    ) -> Result<bool, EditError> {
        let definitions = self.definitions;
        let plain = doc.clone();
        if !self.document(&Holder::Component(name.clone()), doc)? {
            return Ok(false);
        }

        let volumes = definitions.image_volumes.of(name);
        let parse = |doc: &Value| Component::parse_stored(name, doc, volumes).ok();
        if let Some((old, new)) = parse(&plain).zip(parse(doc)) {
            former.insert(definitions.hash(&new), definitions.fingerprint(&old));
        }
        Ok(true)
    }
}
