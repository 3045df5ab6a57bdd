//! Registry rows for revision history. A revision is written atomically with the definition that
//! replaces it. `deploy::revisions` defines retention.

use std::collections::BTreeMap;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::row::ROW_MAX;
use maelstrom_crdt::{Kind, Register, Version, Write};
use maelstrom_deploy::release::Stage;
use maelstrom_deploy::{ChangeReason, Outcome, Revision, Revisions};
use maelstrom_model::Component;
use serde_json::Value;

use super::projects::ReleaseOwner;
use super::{Definitions, Rows, row, values};
use crate::edit::EditError;

/// Lazily parsed revision histories of components modified since creation.
#[derive(Debug, Default)]
pub struct RevisionRows(BTreeMap<ComponentName, Register>);

impl Rows for RevisionRows {
    const KIND: Kind = Kind::REVISIONS;
    type Name = ComponentName;
    type Value = Register;
    type Stored = Revisions;

    fn read(_: &ComponentName, register: &Register) -> Option<Register> {
        (!register.is_tombstone()).then(|| register.clone())
    }

    fn set(definitions: &mut Definitions, name: ComponentName, register: Option<Register>) {
        super::set(&mut definitions.revisions.0, name, register);
    }
}

impl RevisionRows {
    pub(super) fn version(&self, name: &ComponentName) -> Option<Version> {
        self.0.get(name).map(Register::version)
    }
}

impl Definitions {
    /// Returns all revisions of a component, including the current one. `None` if it has no
    /// readable definition.
    pub fn revisions(&self, name: &ComponentName) -> Option<Revisions> {
        let entry = self.component(name)?;
        let siblings = self.revisions.0.get(name).into_iter().flat_map(values);
        let kept = Revisions::read(siblings);
        // Include the settings' update times, because a setting change starts a revision without
        // writing the component's row.
        let settings = self.settings.resolve(&entry.value).into_iter();
        let updated = settings
            .filter_map(|resolved| Some(resolved.setting?.updated()))
            .fold(entry.updated, Wall::max);
        Some(kept.with(self.fingerprint(&entry.value), updated))
    }

    /// Returns the documents in a component's history, and its current one if that is unreadable.
    pub fn unparsed_documents(&self, name: &ComponentName) -> Vec<Value> {
        let siblings = self.revisions.0.get(name).into_iter().flat_map(values);
        let kept = Revisions::read(siblings);
        let docs = kept.iter().filter_map(|revision| revision.doc.clone());
        let unknown = self.unknown.entries::<RevisionRows>(name);
        docs.chain(unknown.map(|revision| revision["doc"].clone()))
            .chain(self.unreadable_document(name))
            .collect()
    }
}

/// A component's definition, unless this version reads only a part of it. That part must be neither
/// recorded nor judged as a revision.
fn whole_definition<'a>(
    definitions: &'a Definitions,
    name: &ComponentName,
) -> Option<&'a Component> {
    let entry = definitions.component(name)?;
    (!definitions.is_unreadable(name)).then_some(&entry.value)
}

/// Returns the revision history with the current revision's document filled in. Without the
/// document, that revision would lose its definition when a setting change supersedes it.
fn complete(definitions: &Definitions, name: &ComponentName) -> Option<Revisions> {
    let current = whole_definition(definitions, name)?;
    let mut revisions = definitions.revisions(name)?;
    revisions.record(&definitions.fingerprint(current), current.to_doc());
    Some(revisions)
}

/// The write that stores the current revision before a changed setting supersedes it.
pub(super) fn recorded(
    definitions: &Definitions,
    name: &ComponentName,
) -> Result<Option<Write>, EditError> {
    complete(definitions, name)
        .map(|revisions| write(name, &revisions))
        .transpose()
}

pub(super) fn write(name: &ComponentName, revisions: &Revisions) -> Result<Write, EditError> {
    RevisionRows::write(name, Some(row(revisions.encode(ROW_MAX))))
}

/// Builds the history write that accompanies a definition and its fingerprint. `None` if that is
/// unchanged or this is the first definition. A rollback also records the failure.
///
/// If `serves`, the current definition has serving instances and is a valid rollback target even
/// before its rollout is evaluated.
pub(crate) fn replaced(
    definitions: &Definitions,
    (new, after): (&Component, String),
    reason: ChangeReason,
    serves: bool,
    now: Wall,
) -> Result<Option<Write>, EditError> {
    let Some(current) = definitions.component(&new.name) else {
        return Ok(None);
    };
    let before = definitions.fingerprint(&current.value);
    if before == after {
        return Ok(None);
    }

    let Some(mut revisions) = definitions.revisions(&new.name) else {
        return Ok(None);
    };
    revisions.conclude(&before, &reason, serves);
    revisions.push(
        (&before, &current.value.to_doc()),
        after,
        now,
        reason,
        new.to_doc(),
    );
    write(&new.name, &revisions).map(Some)
}

/// The write that records the outcome of a revision. `None` if it is recorded already.
pub(crate) fn marked(
    definitions: &Definitions,
    name: &ComponentName,
    number: u32,
    outcome: Outcome,
) -> Result<Option<Write>, EditError> {
    let revisions = complete(definitions, name);
    let marked =
        revisions.and_then(|mut revisions| revisions.mark(number, outcome).then_some(revisions));
    marked.map(|revisions| write(name, &revisions)).transpose()
}

/// Returns the current revision.
pub fn current_revision(definitions: &Definitions, name: &ComponentName) -> Option<Revision> {
    let fingerprint = definitions.fingerprint(whole_definition(definitions, name)?);
    definitions
        .revisions(name)?
        .newest_of(&fingerprint)
        .cloned()
}

/// The number of the release that wrote a component's latest definition. For a project's component,
/// that is known only while the release rolls it out.
pub fn release_number(definitions: &Definitions, name: &ComponentName) -> Option<u32> {
    let Some((_, project)) = definitions.projects.containing(name) else {
        let history = definitions.history(&ReleaseOwner::Component(name.clone()))?;
        let mut releases = history.releases();
        return Some(releases.find(|release| release.put.contains(name))?.number);
    };
    let release = &project.release;
    (release.stage == Stage::Rolling && release.put.contains(name)).then_some(release.number)
}

/// Names a component's latest definition in a message.
pub fn label(definitions: &Definitions, name: &ComponentName) -> String {
    match release_number(definitions, name) {
        Some(number) => format!("release {number}"),
        None => "the latest change".to_owned(),
    }
}

/// Whether `revision` differs from the current definition, whose fingerprint is `now`, in more than
/// its settings.
pub fn has_different_definition(
    definitions: &Definitions,
    name: &ComponentName,
    revision: &Revision,
    now: &str,
) -> bool {
    let doc = revision.doc.as_ref();
    let old = doc.and_then(|doc| Component::parse_stored(name, doc, &[]).ok());
    old.is_none_or(|old| definitions.fingerprint(&old) != now)
}

/// The number of the newest revision with this definition, whatever its settings were.
pub fn matching(definitions: &Definitions, component: &Component) -> Option<u32> {
    let name = &component.name;
    let fingerprint = definitions.fingerprint(component);
    let all = definitions.revisions(name)?;
    let found = all
        .iter()
        .rfind(|revision| !has_different_definition(definitions, name, revision, &fingerprint))?;
    Some(found.number)
}
