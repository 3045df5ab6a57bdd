//! Registry rows for operator overrides of components.

use std::collections::BTreeMap;

use super::{Definitions, Rows, json_row};
use crate::base::id::ComponentName;
use crate::crdt::{Kind, Register, Write};
use crate::model::event_kind::EventKind;
use crate::model::orders::Orders;
use crate::registry::audit::AuditEntry;
use crate::registry::catalog::Catalog;
use crate::registry::edit::{Edit, EditError, Edited};

/// Operator overrides by component, where present.
#[derive(Debug, Default)]
pub(crate) struct OrderRows(BTreeMap<ComponentName, Orders>);

impl Rows for OrderRows {
    const KIND: Kind = Kind::ORDERS;
    type Name = ComponentName;
    type Value = Orders;

    fn read(_: &ComponentName, register: &Register) -> Option<Orders> {
        let copies = register.siblings().iter();
        Orders::read(copies.map(|copy| copy.row.as_ref().map(|row| &*row.bytes)))
    }

    fn set(definitions: &mut Definitions, name: ComponentName, orders: Option<Orders>) {
        definitions.components.parse_again(&name);
        super::set(&mut definitions.orders.0, name, orders);
    }

    fn announce(_: &Catalog, name: ComponentName, changed: &mut Vec<ComponentName>) {
        changed.push(name);
    }

    fn restore(definitions: &Definitions, name: ComponentName) -> Option<(ComponentName, Edit)> {
        let is_stopped = definitions.orders.of(&name).is_stopped;
        is_stopped.then(|| (name.clone(), stop(name, true)))
    }
}

impl OrderRows {
    pub(crate) fn of(&self, name: &ComponentName) -> Orders {
        self.0.get(name).copied().unwrap_or_default()
    }
}

/// Stops a component until it is started again, or starts it.
pub(crate) fn stop(name: ComponentName, is_stopped: bool) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.require_component(&name)?;
        let orders = definitions.orders.of(&name);
        // Avoid writing a row and an event for a no-op.
        if orders.is_stopped == is_stopped {
            return Ok(Edited::default());
        }
        let (what, text) = if is_stopped {
            (EventKind::Disabled, "stopped until it is started again")
        } else {
            (EventKind::Enabled, "started")
        };
        let write = write(&name, orders.stop(is_stopped))?;
        Ok(Edited::of([write]).logged(AuditEntry::component(what, &name, text)))
    })
}

pub(super) fn write(name: &ComponentName, orders: Orders) -> Result<Write, EditError> {
    OrderRows::write(name, Some(json_row(&orders)))
}
