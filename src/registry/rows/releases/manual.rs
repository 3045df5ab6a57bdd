//! Carries the pauses and protections that operators have put on event sources through a release.
//!
//! As with `kubectl apply`, a three-way merge tells them from the file's own values: they differ
//! from the file that was applied last.

use maelstrom_model::source::Trigger;
use maelstrom_model::{Source, ValidationErrors};
use serde_json::Value;

use super::{ProjectState, ReleaseSide};
use crate::rows::Definitions;
use crate::rows::projects::ReleaseOwner;

/// The fields that `maelctl es pause` sets, as JSON pointers.
pub const PAUSE_FIELDS: [&str; 2] = ["/enabled", "/http/hold"];

/// The fields that restrict who reaches a service.
pub const PROTECTION_FIELDS: [&str; 8] = [
    "/http/allow",
    "/http/basic_auth",
    "/http/bearer_auth",
    "/http/forward_auth",
    "/http/forward_auth_headers",
    "/http/rate",
    "/http/hsts",
    "/tcp/allow",
];

/// Sets a field of a source's document, unless it belongs to another kind of trigger.
pub fn set_field(doc: &mut Value, pointer: &str, value: Option<&Value>) {
    if let Some((section, field)) = pointer.rsplit_once('/')
        && let Some(Value::Object(section)) = doc.pointer_mut(section)
    {
        match value {
            Some(value) => section.insert(field.to_owned(), value.clone()),
            None => section.remove(field),
        };
    }
}

impl Definitions {
    /// What the file of the release in place says about a source.
    fn last_applied(&self, owner: &ReleaseOwner, source: &Source) -> Option<&Value> {
        let id = self.projects.of(owner)?.in_place()?.id;
        let file = self.releases.get(owner, id, ReleaseSide::Target)?;
        file.sources.get(&source.name)
    }

    /// The pauses and protections of a source that its project's file did not ask for. Each comes
    /// with the value that the file has instead.
    pub fn manual_fields(
        &self,
        owner: &ReleaseOwner,
        source: &Source,
    ) -> Vec<(&'static str, Option<&Value>)> {
        let stored = source.to_doc();
        let file = self.last_applied(owner, source);
        let fields = PAUSE_FIELDS.into_iter().chain(PROTECTION_FIELDS);
        fields
            .map(|field| (field, file.and_then(|file| file.pointer(field))))
            .filter(|(field, in_file)| stored.pointer(field).is_some_and(|it| Some(it) != *in_file))
            .collect()
    }

    /// The sources that a release of `content` stores. They keep their manual fields, unless the file
    /// gives one a new value. `reverted` is the target of the release, if this is its rollback.
    ///
    /// # Errors
    /// A source is invalid, possibly because of a field that it keeps.
    pub fn wanted_sources(
        &self,
        owner: &ReleaseOwner,
        content: &ProjectState,
        reverted: Option<&ProjectState>,
    ) -> Result<Vec<Source>, ValidationErrors> {
        let members = self
            .projects
            .of(owner)
            .into_iter()
            .flat_map(|it| &it.members.sources);
        let stored = members.filter_map(|name| Some(&*self.sources.get(name)?.value));

        let wanted = content.sources.iter().map(|(name, doc)| {
            let new = Source::parse_stored(name, doc)?;
            let has_moved = |old: &&Source| {
                let is_exclusive = matches!(old.trigger, Trigger::Http(_) | Trigger::Tcp(_));
                old.has_same_trigger(&new)
                    && (is_exclusive || !content.sources.contains_key(&old.name))
            };
            let old = stored.clone().find(has_moved);
            let Some(old) = old.or_else(|| stored.clone().find(|old| old.name == *name)) else {
                return Ok(new);
            };

            let mut doc = doc.clone();
            let old_doc = old.to_doc();
            if reverted.is_some() {
                // The previous state may include a pause that has ended since.
                let file = self.last_applied(owner, &new);
                for field in PAUSE_FIELDS {
                    set_field(&mut doc, field, file.and_then(|file| file.pointer(field)));
                }
            }

            for (field, in_file) in self.manual_fields(owner, old) {
                let value = old_doc.pointer(field);
                let failed = reverted.and_then(|it| it.sources.get(&old.name)?.pointer(field));
                if value != failed && doc.pointer(field).is_none_or(|it| Some(it) == in_file) {
                    set_field(&mut doc, field, value);
                }
            }
            Source::parse(name, &doc)
        });
        wanted.collect()
    }
}
