//! Registry rows for each alert's notification log.

use std::collections::BTreeMap;

use super::{Definitions, Rows, json_row};
use crate::base::id::AlertName;
use crate::crdt::{Kind, Register};
use crate::observe::alerts::{Ledger, Save};
use crate::registry::edit::{Edit, EditError, Edited};

#[derive(Debug, Default)]
pub(crate) struct AlertLedgerRows(BTreeMap<AlertName, Ledger>);

impl Rows for AlertLedgerRows {
    const KIND: Kind = Kind::ALERT_LEDGER;
    type Name = AlertName;
    type Value = Ledger;

    fn read(_: &AlertName, register: &Register) -> Option<Ledger> {
        super::decode_siblings(register).reduce(Ledger::merge)
    }

    fn set(definitions: &mut Definitions, name: AlertName, ledger: Option<Ledger>) {
        super::set(&mut definitions.alert_ledgers.0, name, ledger);
    }
}

impl AlertLedgerRows {
    pub(crate) fn of(&self, name: &AlertName) -> Ledger {
        self.0.get(name).cloned().unwrap_or_default()
    }
}

/// Writes a notification log, unless the alert was removed or the log changed concurrently.
pub(crate) fn save(name: AlertName, save: Save) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.alerts.require(&name)?;
        if definitions.alert_ledgers.of(&name) != save.before {
            return Err(EditError::Overtaken);
        }
        Ok(Edited::of([AlertLedgerRows::write(
            &name,
            Some(json_row(&save.after)),
        )?]))
    })
}
