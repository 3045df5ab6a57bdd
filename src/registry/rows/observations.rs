//! What nodes have observed about a component's instances, and must remember after they are gone.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::Component;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, json_row, values};
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Default)]
pub struct ObservationRows(BTreeMap<ComponentName, Observations>);

/// The observations of one component. Concurrent writes merge by union.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Observations {
    /// The instances that have completed, with the fingerprints of their definitions.
    completed: BTreeMap<InstanceId, String>,
    /// The declared ports on which a ready instance last listened, or 0 if it listened only on others.
    listening: BTreeSet<u16>,
    /// What the runtime has warned of at the last start.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    warnings: BTreeSet<String>,
}

impl Rows for ObservationRows {
    const KIND: Kind = Kind(37);
    type Name = ComponentName;
    type Value = Observations;
    type Stored = Observations;

    fn read(_: &ComponentName, register: &Register) -> Option<Observations> {
        values(register)
            .filter_map(|bytes| serde_json::from_slice::<Observations>(bytes).ok())
            .reduce(|mut all, sibling| {
                all.completed.extend(sibling.completed);
                all.listening.extend(sibling.listening);
                all.warnings.extend(sibling.warnings);
                all
            })
    }

    fn set(definitions: &mut Definitions, name: ComponentName, value: Option<Observations>) {
        definitions.components.invalidate(&name);
        super::set(&mut definitions.observations.0, name, value);
    }

    fn announce(_: &mut Definitions, name: ComponentName, changed: &mut Vec<ComponentName>) {
        changed.push(name);
    }
}

impl ObservationRows {
    pub fn listening(&self, name: &ComponentName) -> BTreeSet<u16> {
        self.0
            .get(name)
            .map(|row| row.listening.clone())
            .unwrap_or_default()
    }

    pub fn warnings(&self, name: &ComponentName) -> BTreeSet<String> {
        let row = self.0.get(name);
        row.map(|row| row.warnings.clone()).unwrap_or_default()
    }

    pub(super) fn contains(&self, name: &ComponentName) -> bool {
        self.0.contains_key(name)
    }

    /// The write that makes a component's replicas with this fingerprint run again.
    pub(super) fn reset_completions(
        &self,
        name: &ComponentName,
        fingerprint: &str,
    ) -> Result<Write, EditError> {
        self.update(name, |row| {
            row.completed.retain(|_, other| other != fingerprint)
        })
    }

    fn update(
        &self,
        name: &ComponentName,
        change: impl FnOnce(&mut Observations),
    ) -> Result<Write, EditError> {
        let mut row = self.0.get(name).cloned().unwrap_or_default();
        change(&mut row);
        Self::write(name, Some(json_row(&row)))
    }
}

impl Definitions {
    /// The number of instances that have completed with this definition and its current settings.
    pub(super) fn completions(&self, component: &Component) -> u32 {
        if !component.can_complete() {
            return 0;
        }
        let Some(row) = self.observations.0.get(&component.name) else {
            return 0;
        };

        let current = self.fingerprint(component);
        let count = row
            .completed
            .values()
            .filter(|completed| **completed == current)
            .count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Whether an instance with this fingerprint counts as a completed replica if it succeeds.
    pub fn awaits_completion(&self, name: &ComponentName, fingerprint: &str) -> bool {
        self.component(name).is_some_and(|entry| {
            let component = &entry.value;
            component.can_complete()
                && !component.overrides.is_stopped
                && self.fingerprint(component) == fingerprint
        })
    }
}

/// Records that an instance has completed, unless its definition is outdated.
pub fn complete(id: InstanceId, fingerprint: String) -> Edit {
    Edit::new(move |definitions, _| {
        let name = id.component();
        if !definitions.awaits_completion(&name, &fingerprint) {
            return Ok(EditOutcome::default());
        }

        // Earlier revisions stay completed, so that a rollback does not repeat an old migration.
        let history = definitions.revisions(&name).unwrap_or_default();
        let write = definitions.observations.update(&name, |row| {
            row.completed.retain(|_, other| {
                history
                    .iter()
                    .any(|revision| revision.fingerprint == *other)
            });
            row.completed.insert(id, fingerprint);
        })?;
        Ok(EditOutcome::of([write]))
    })
}

/// Records what the runtime has warned of when it started an instance of a component.
pub fn set_warnings(name: ComponentName, warnings: BTreeSet<String>) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.require_component(&name)?;
        let write = definitions
            .observations
            .update(&name, |row| row.warnings = warnings)?;
        Ok(EditOutcome::of([write]))
    })
}

/// Records the declared ports on which a component listens.
pub fn set_listening(name: ComponentName, ports: BTreeSet<u16>) -> Edit {
    Edit::new(move |definitions, _| {
        definitions.require_component(&name)?;
        let write = definitions
            .observations
            .update(&name, |row| row.listening = ports)?;
        Ok(EditOutcome::of([write]))
    })
}
