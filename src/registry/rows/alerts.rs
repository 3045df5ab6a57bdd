//! The definitions of alerts, as rows of the registry. They stay encrypted here, because each has a secret URL.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_base::id::AlertName;
use maelstrom_crdt::{Kind, Register, Row, WritePrecondition};
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;

use super::notification_logs::NotificationLogRows;
use super::{Definitions, Entry, Rows};
use crate::audit::{AuditEntry, verb};
use crate::edit::{Edit, EditError, EditOutcome, not_found};

/// Maximum number of alerts, since each runs a task on every node. Use Alertmanager for more
/// receivers.
const ALERTS_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct AlertRows(pub BTreeMap<AlertName, Entry<Row>>);

impl Rows for AlertRows {
    const KIND: Kind = Kind::ALERT;
    type Name = AlertName;
    type Value = Entry<Row>;
    type Stored = super::Sealed;

    fn read(_: &AlertName, register: &Register) -> Option<Entry<Row>> {
        Some(Entry {
            value: Arc::new(register.winner()?.clone()),
            version: register.version(),
            updated: register.latest().wall(),
            others: Vec::new(),
        })
    }

    fn set(definitions: &mut Definitions, name: AlertName, entry: Option<Entry<Row>>) {
        super::set(&mut definitions.alerts.0, name, entry);
    }
}

impl AlertRows {
    pub fn require(&self, name: &AlertName) -> Result<&Entry<Row>, EditError> {
        let known = self.0.keys().map(AlertName::as_str);
        self.0
            .get(name)
            .ok_or_else(|| not_found("alert", name.as_str(), known))
    }
}

/// Creates or replaces an alert. Its notification log is kept, so a corrected URL receives
/// undelivered notifications.
pub fn put(name: AlertName, row: Row, expect: WritePrecondition) -> Edit {
    Edit::new(move |definitions, _| {
        let created = !definitions.alerts.0.contains_key(&name);
        if created && definitions.alerts.0.len() >= ALERTS_MAX {
            return Err(EditError::Rejected(format!(
                "a cluster can have at most {ALERTS_MAX} alerts; remove one with `maelctl alert rm`"
            )));
        }

        let write = AlertRows::write_if(&name, Some(row), expect)?;
        Ok(EditOutcome {
            created,
            ..EditOutcome::of([write]).logged(audit(EventKind::Put, &name, verb(created)))
        })
    })
}

pub fn remove(name: AlertName) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.alerts.require(&name)?;
        let writes = [
            NotificationLogRows::write(&name, None)?,
            AlertRows::write(&name, None)?,
        ];
        Ok(EditOutcome::of(writes).logged(audit(EventKind::Removed, &name, "removed")))
    })
}

fn audit(what: EventKind, name: &AlertName, text: &str) -> AuditEntry {
    AuditEntry::new(what, Subject::Alert(name.to_string()), None, text)
}
