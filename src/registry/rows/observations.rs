//! What nodes have observed about a component's instances, and must remember after they are gone.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_base::time::Wall;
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
    /// Those among them that have failed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    failed: BTreeMap<InstanceId, FinalFailure>,
    /// How many restarts each node has counted against the restart limit, by fingerprint.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    restarts: BTreeMap<String, BTreeMap<NodeId, u32>>,
    /// The declared ports on which a ready instance last listened, or 0 if it listened only on others.
    listening: BTreeSet<u16>,
    /// What the runtime has warned of at the last start.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    warnings: BTreeSet<String>,
    /// The fingerprints that instances had before values of their definitions were encrypted, by the
    /// hash that each definition has since.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    former_fingerprints: BTreeMap<String, String>,
}

/// The exit of an instance that has failed and is not replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FinalFailure {
    pub at: Wall,
    pub code: i32,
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
                all.failed.extend(sibling.failed);
                for (fingerprint, counts) in sibling.restarts {
                    let merged = all.restarts.entry(fingerprint).or_default();
                    for (node, count) in counts {
                        let known = merged.entry(node).or_default();
                        *known = count.max(*known);
                    }
                }
                all.listening.extend(sibling.listening);
                all.warnings.extend(sibling.warnings);
                all.former_fingerprints.extend(sibling.former_fingerprints);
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

    /// The number of restarts that count against the limit of the definition with this fingerprint.
    pub fn restarts(&self, name: &ComponentName, fingerprint: &str) -> u32 {
        let counts = self
            .0
            .get(name)
            .and_then(|row| row.restarts.get(fingerprint));
        let counts = counts.into_iter().flat_map(BTreeMap::values);
        counts.fold(0, |sum, count| sum.saturating_add(*count))
    }

    pub(super) fn former_fingerprint(&self, name: &ComponentName, hash: &str) -> Option<&String> {
        self.0.get(name)?.former_fingerprints.get(hash)
    }

    /// The write that lets the definitions with these hashes keep their former fingerprints.
    pub(super) fn keep_fingerprints(
        &self,
        name: &ComponentName,
        former: BTreeMap<String, String>,
    ) -> Result<Write, EditError> {
        self.update(name, |row| row.former_fingerprints.extend(former))
    }

    pub(super) fn contains(&self, name: &ComponentName) -> bool {
        self.0.contains_key(name)
    }

    /// The write that makes a component's replicas with this fingerprint run again, with all their
    /// restarts.
    pub(super) fn reset_completions(
        &self,
        name: &ComponentName,
        fingerprint: &str,
    ) -> Result<Write, EditError> {
        self.update(name, |row| {
            row.completed.retain(|_, other| other != fingerprint);
            row.restarts.remove(fingerprint);
        })
    }

    fn update(
        &self,
        name: &ComponentName,
        change: impl FnOnce(&mut Observations),
    ) -> Result<Write, EditError> {
        let mut row = self.0.get(name).cloned().unwrap_or_default();
        change(&mut row);
        row.failed.retain(|id, _| row.completed.contains_key(id));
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

    /// The first failure among the completed replicas of a component's current definition.
    pub fn final_failure(&self, component: &Component) -> Option<FinalFailure> {
        let row = self.observations.0.get(&component.name)?;
        if component.overrides.completed == 0 || row.failed.is_empty() {
            return None;
        }

        let current = self.fingerprint(component);
        let failed = row.failed.iter();
        let failed = failed.filter(|(id, _)| row.completed.get(*id) == Some(&current));
        failed.map(|(_, failure)| *failure).min()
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

/// Records that an instance has exited with `code` and is not replaced, unless its definition is
/// outdated.
pub fn complete(id: InstanceId, fingerprint: String, code: i32) -> Edit {
    Edit::new(move |definitions, now| {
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
            row.failed.remove(&id);
            if code != 0 {
                row.failed
                    .insert(id.clone(), FinalFailure { at: now, code });
            }
            row.completed.insert(id, fingerprint);
        })?;
        Ok(EditOutcome::of([write]))
    })
}

/// Counts a restart on `node` against the limit of a definition, unless that is outdated.
pub fn count_restart(name: ComponentName, fingerprint: String, node: NodeId) -> Edit {
    Edit::new(move |definitions, _| {
        if !definitions.awaits_completion(&name, &fingerprint) {
            return Ok(EditOutcome::default());
        }

        let write = definitions.observations.update(&name, |row| {
            row.restarts.retain(|other, _| *other == fingerprint);
            let counts = row.restarts.entry(fingerprint).or_default();
            let count = counts.entry(node).or_default();
            *count = count.saturating_add(1);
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

#[cfg(test)]
mod tests {
    use maelstrom_crdt::{Hlc, Registry};
    use serde_json::json;

    use super::*;
    use crate::rows::{ComponentRows, overrides};

    /// A registry with the worker `import`.
    struct Fixture {
        registry: Registry,
        name: ComponentName,
    }

    impl Fixture {
        fn new() -> Self {
            let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
            let name: ComponentName = "import".parse().expect("a name");
            let doc = json!({"image": "app", "kind": "worker", "restart_policy": "on-failure"});
            let write = ComponentRows::write(&name, Some(json_row(&doc))).expect("a write");
            registry.write(vec![write], Wall(1)).expect("written");
            Self { registry, name }
        }

        fn make(&mut self, edit: Edit) {
            let definitions = Definitions::of(&self.registry);
            let outcome = edit.check(&definitions, Wall(5)).expect("a valid edit");
            self.registry
                .write(outcome.writes, Wall(5))
                .expect("written");
        }

        fn fingerprint(&self) -> String {
            crate::audit::fingerprint(&Definitions::of(&self.registry), &self.name)
                .expect("defined")
        }

        /// The restarts so far, and the code of the final failure.
        fn state(&self) -> (u32, Option<i32>) {
            let definitions = Definitions::of(&self.registry);
            let component = &definitions.component(&self.name).expect("defined").value;
            let restarts = definitions
                .observations
                .restarts(&self.name, &self.fingerprint());
            (
                restarts,
                definitions.final_failure(component).map(|it| it.code),
            )
        }

        fn restart_on(&mut self, node: u64) {
            self.make(count_restart(
                self.name.clone(),
                self.fingerprint(),
                NodeId(node),
            ));
        }

        fn exit(&mut self, code: i32) {
            let id = InstanceId::new(&self.name, 1);
            self.make(complete(id, self.fingerprint(), code));
        }
    }

    #[test]
    fn a_failure_is_remembered_until_the_service_is_started() {
        let mut fixture = Fixture::new();
        for node in [1, 1, 2] {
            fixture.restart_on(node);
        }
        fixture.exit(7);
        assert_eq!(fixture.state(), (3, Some(7)));

        fixture.make(overrides::stop(fixture.name.clone(), false));
        assert_eq!(fixture.state(), (0, None));
        fixture.exit(0);
        assert_eq!(fixture.state(), (0, None));
    }

    #[test]
    fn only_a_start_that_starts_something_resets_the_count() {
        let mut fixture = Fixture::new();
        let name = fixture.name.clone();
        fixture.restart_on(1);
        fixture.make(overrides::stop(name.clone(), false));
        fixture.make(overrides::stop(name.clone(), true));
        assert_eq!(fixture.state(), (1, None));
        fixture.make(overrides::stop(name.clone(), false));
        assert_eq!(fixture.state(), (0, None));

        fixture.restart_on(1);
        fixture.make(overrides::restart(name));
        assert_eq!(fixture.state(), (0, None));
    }
}
