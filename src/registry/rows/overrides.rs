//! Registry rows for operator overrides of components.

use std::collections::BTreeMap;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::Component;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::overrides::{OperatorOverrides, Rerun};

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
    type Stored = OperatorOverrides;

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

    /// The jobs that have yet to run again, unless they are stopped.
    pub fn reruns(&self) -> impl Iterator<Item = (&ComponentName, Rerun)> {
        let enabled = self.0.iter().filter(|(_, it)| !it.is_stopped);
        enabled.filter_map(|(name, it)| Some((name, it.rerun?)))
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
        if !is_stopped {
            writes.extend(forget_exits(definitions, component)?);
        }
        Ok(EditOutcome::of(writes).logged(AuditEntry::component(kind, &name, text)))
    })
}

/// Terminates the instances of a component without changing its definition, so that a service that
/// keeps its container starts that one again.
pub fn restart(name: ComponentName) -> Edit {
    Edit::new(move |definitions, now| {
        let component = definitions.require_component(&name)?;
        let mut writes = vec![write(&name, definitions.overrides.of(&name).end(now))?];
        writes.extend(forget_exits(definitions, component)?);

        let entry = AuditEntry::put(definitions, &name, "restarted");
        Ok(EditOutcome::of(writes).logged(entry))
    })
}

/// The write that lets the replicas of a component run again with all their restarts, as a manual start
/// does in Docker. `None` if there is nothing to forget.
fn forget_exits(
    definitions: &Definitions,
    component: &Component,
) -> Result<Option<Write>, EditError> {
    let name = &component.name;
    let fingerprint = definitions.fingerprint(component);
    let observations = &definitions.observations;
    let has_exited =
        component.overrides.completed > 0 || observations.restarts(name, &fingerprint) > 0;
    has_exited
        .then(|| observations.reset_completions(name, &fingerprint))
        .transpose()
}

/// Builds the write that makes a job, or a service that has completed, run again.
pub(crate) fn rerun(
    definitions: &Definitions,
    name: &ComponentName,
    now: Wall,
) -> Result<Write, EditError> {
    let component = definitions.require_component(name)?;
    if component.is_completed() {
        let fingerprint = definitions.fingerprint(component);
        return definitions
            .observations
            .reset_completions(name, &fingerprint);
    }

    let mut overrides = definitions.overrides.of(name);
    overrides.rerun = Some(Rerun {
        requested: now,
        failures: 0,
    });
    write(name, overrides)
}

/// Records the result of a job's run, unless another restore has asked for a new one since.
pub fn end_rerun(name: ComponentName, run: Rerun, result: Result<(), String>) -> Edit {
    Edit::new(move |definitions, _| {
        let mut overrides = definitions.overrides.of(&name);
        if overrides.rerun.take() != Some(run) {
            return Ok(EditOutcome::default());
        }

        let (kind, text) = match result {
            Ok(()) => (
                EventKind::Action,
                "ran again on the restored data".to_owned(),
            ),
            Err(cause) => {
                overrides.rerun = Some(Rerun {
                    failures: run.failures.saturating_add(1),
                    ..run
                });
                (
                    EventKind::Failed,
                    format!("failed on the restored data, and will be retried: {cause}"),
                )
            }
        };
        let entry = AuditEntry::component(kind, &name, &text);
        Ok(EditOutcome::of([write(&name, overrides)?]).logged(entry))
    })
}

pub(super) fn write(
    name: &ComponentName,
    overrides: OperatorOverrides,
) -> Result<Write, EditError> {
    OverrideRows::write(name, Some(json_row(&overrides)))
}
