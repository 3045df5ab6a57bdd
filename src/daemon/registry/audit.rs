//! Writes the changes that users make to the event log, without the values of settings. Only the node
//! that made a change writes it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::catalog::Catalog;
use super::edit::{Edit, EditError, Edited};
use super::rows::{Definitions, revisions};
use super::writer::RegistryWriter;
use crate::daemon::cluster::event_log::EventLog;
use crate::id::ComponentName;
use crate::model::event_kind::EventKind;
use crate::timeline::Subject;

/// Makes a change and writes it to the event log.
///
/// # Errors
/// Why the change was refused.
pub(crate) async fn edit(
    edit: Edit,
    registry_writer: &RegistryWriter,
    catalog: &Catalog,
    event_log: &EventLog,
) -> Result<Edited, EditError> {
    let mut edited = registry_writer.edit(edit).await?;
    if let Some(entry) = edited.audit.take().filter(|_| edited.changed) {
        entry.write(catalog, event_log);
    }
    Ok(edited)
}

/// What the event log says about a change.
#[derive(Debug)]
pub(super) struct AuditEntry {
    what: EventKind,
    subject: Subject,
    /// The component whose events show the entry.
    component: Option<ComponentName>,
    text: String,
    /// The fingerprint of that component, if the change may begin a rollout.
    before: Option<String>,
}

impl AuditEntry {
    pub(super) fn new(
        what: EventKind,
        subject: Subject,
        component: Option<&ComponentName>,
        text: impl Into<String>,
    ) -> Self {
        Self {
            what,
            subject,
            component: component.cloned(),
            text: text.into(),
            before: None,
        }
    }

    /// An entry about a component.
    pub(super) fn component(
        what: EventKind,
        name: &ComponentName,
        text: impl Into<String>,
    ) -> Self {
        Self::new(what, Subject::Component(name.to_string()), Some(name), text)
    }

    /// An entry about a change of what a component is. If its instances are replaced because of the
    /// change, a second entry says so.
    pub(super) fn put(before: &Definitions, name: &ComponentName, text: impl Into<String>) -> Self {
        Self {
            before: fingerprint(before, name),
            ..Self::component(EventKind::Put, name, text)
        }
    }

    fn write(self, catalog: &Catalog, event_log: &EventLog) {
        let (subject, component) = (self.subject, self.component.as_ref());
        event_log.note(self.what, subject.clone(), component, &self.text);
        let Some((name, before)) = component.zip(self.before) else {
            return;
        };
        if fingerprint(&catalog.read(), name).is_some_and(|now| now != before) {
            let revision = revisions::in_force(&catalog.read(), name).map_or(0, |one| one.number);
            let text = format!(
                "revision {revision} is in force; instances of other revisions are replaced"
            );
            event_log.note(EventKind::Rollout, subject, component, &text);
        }
    }
}

/// The word for a put.
pub(super) fn verb(is_created: bool) -> &'static str {
    if is_created { "created" } else { "changed" }
}

/// The names of the fields in which two documents differ: ` env, image`. Values may be secret.
pub(super) fn changed_fields(before: &Value, after: &Value) -> String {
    let all = [before, after]
        .into_iter()
        .filter_map(Value::as_object)
        .flatten();
    let changed = all
        .map(|(field, _)| field)
        .filter(|field| before[field] != after[field]);
    let names = BTreeSet::from_iter(changed.map(|field| format!(" {field}")));
    Vec::from_iter(names).join(",")
}

fn fingerprint(definitions: &Definitions, name: &ComponentName) -> Option<String> {
    Some(definitions.fingerprint(&definitions.component(name)?.value))
}
