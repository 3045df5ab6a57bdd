//! Registry rows for operator overrides of components.

use std::collections::BTreeMap;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::overrides::OperatorOverrides;

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

/// Operator overrides by component, where present.
#[derive(Debug, Default)]
pub struct OverrideRows(BTreeMap<ComponentName, OperatorOverrides>);

impl Rows for OverrideRows {
    const KIND: Kind = Kind::OVERRIDES;
    type Name = ComponentName;
    type Value = OperatorOverrides;

    fn read(_: &ComponentName, register: &Register) -> Option<OperatorOverrides> {
        let siblings = register.siblings().iter();
        OperatorOverrides::read(siblings.map(|copy| copy.row.as_ref().map(|row| &*row.bytes)))
    }

    fn set(
        definitions: &mut Definitions,
        name: ComponentName,
        overrides: Option<OperatorOverrides>,
    ) {
        definitions.components.invalidate(&name);
        super::set(&mut definitions.overrides.0, name, overrides);
    }

    fn announce(_: &mut Definitions, name: ComponentName, changed: &mut Vec<ComponentName>) {
        changed.push(name);
    }

    fn restore(definitions: &Definitions, name: ComponentName) -> Option<(ComponentName, Edit)> {
        let is_stopped = definitions.overrides.of(&name).is_stopped;
        is_stopped.then(|| (name.clone(), stop(name, true)))
    }
}

impl OverrideRows {
    pub fn of(&self, name: &ComponentName) -> OperatorOverrides {
        self.0.get(name).copied().unwrap_or_default()
    }
}

/// Stops a component until it is started again, or starts it, including its completed replicas.
pub fn stop(name: ComponentName, is_stopped: bool) -> Edit {
    Edit::new(move |definitions, _| {
        let component = definitions.require_component(&name)?;
        let runs_again = !is_stopped && component.overrides.completed > 0;
        let overrides = definitions.overrides.of(&name);
        // Avoid writing a row and an event for a no-op.
        if overrides.is_stopped == is_stopped && !runs_again {
            return Ok(EditOutcome::default());
        }
        let (kind, text) = if is_stopped {
            (EventKind::Disabled, "stopped until manually started")
        } else {
            (EventKind::Enabled, "started")
        };
        let mut writes = vec![write(&name, overrides.stop(is_stopped))?];
        if runs_again {
            let fingerprint = definitions.fingerprint(component);
            writes.push(
                definitions
                    .observations
                    .reset_completions(&name, &fingerprint)?,
            );
        }
        Ok(EditOutcome::of(writes).logged(AuditEntry::component(kind, &name, text)))
    })
}

pub(super) fn write(
    name: &ComponentName,
    overrides: OperatorOverrides,
) -> Result<Write, EditError> {
    OverrideRows::write(name, Some(json_row(&overrides)))
}
