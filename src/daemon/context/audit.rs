//! Records registry edits in the event log of the node that made them.

use std::sync::Arc;

use super::event_log::EventLog;
use crate::model::event_kind::EventKind;
use crate::registry::audit::{AuditEntry, fingerprint};
use crate::registry::catalog::Catalog;
use crate::registry::edit::{Edit, EditError, EditOutcome};
use crate::registry::rows::revisions;
use crate::registry::writer::RegistryWriter;

/// A registry writer that records its edits in the event log.
#[derive(Debug, Clone)]
pub(crate) struct AuditedWriter {
    pub(crate) writer: RegistryWriter,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) event_log: Arc<EventLog>,
}

impl AuditedWriter {
    /// Applies an edit and records it in the event log.
    ///
    /// # Errors
    /// The edit was rejected.
    pub(crate) async fn edit(&self, edit: Edit) -> Result<EditOutcome, EditError> {
        let mut edited = self.writer.edit(edit).await?;
        for entry in edited.audit.drain(..).filter(|_| edited.changed) {
            write(entry, &self.catalog, &self.event_log);
        }
        Ok(edited)
    }
}

fn write(entry: AuditEntry, catalog: &Catalog, event_log: &EventLog) {
    let (subject, component) = (entry.subject, entry.component.as_ref());
    event_log.note(entry.what, subject.clone(), component, &entry.text);
    let Some((name, before)) = component.zip(entry.before) else {
        return;
    };
    let started = {
        let definitions = catalog.read();
        let is_replaced = fingerprint(&definitions, name).is_some_and(|now| now != before);
        let revision = is_replaced.then(|| revisions::current_revision(&definitions, name));
        (revision.flatten()).map(|one| revisions::label(&definitions, name, one.number))
    };
    if let Some(label) = started {
        let text = format!("updating instances to {label}");
        event_log.note(EventKind::Rollout, subject, component, &text);
    }
}
