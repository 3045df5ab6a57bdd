//! Registry rows for each alert's notification log.

use std::collections::BTreeMap;

use maelstrom_base::id::AlertName;
use maelstrom_crdt::{Kind, Register};
use maelstrom_observe::alerts::{NotificationLog, NotificationLogWrite};

use super::{Definitions, Rows, json_row};
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Default)]
pub struct NotificationLogRows(BTreeMap<AlertName, NotificationLog>);

impl Rows for NotificationLogRows {
    const KIND: Kind = Kind::NOTIFICATION_LOG;
    type Name = AlertName;
    type Value = NotificationLog;
    type Stored = NotificationLog;

    fn read(_: &AlertName, register: &Register) -> Option<NotificationLog> {
        super::decode_siblings(register).reduce(NotificationLog::merge)
    }

    fn set(definitions: &mut Definitions, name: AlertName, log: Option<NotificationLog>) {
        super::set(&mut definitions.notification_logs.0, name, log);
    }
}

impl NotificationLogRows {
    pub fn of(&self, name: &AlertName) -> NotificationLog {
        self.0.get(name).cloned().unwrap_or_default()
    }
}

/// Writes a notification log, unless the alert was removed or the log changed concurrently.
pub fn save(name: AlertName, save: NotificationLogWrite) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.alerts.require(&name)?;
        if definitions.notification_logs.of(&name) != save.before {
            return Err(EditError::Conflict);
        }
        Ok(EditOutcome::of([NotificationLogRows::write(
            &name,
            Some(json_row(&save.after)),
        )?]))
    })
}
