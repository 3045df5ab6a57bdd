//! Undoes cascade deletes when a component survives a concurrent removal.
//!
//! During a network partition, one side may remove a component while the other updates it. If the
//! update is later, the component survives the merge, but its sources and settings are deleted.
//! Nodes therefore retain remotely deleted definitions and restore them on detecting the conflict.
//!
//! The registry writer applies the resulting edits.

use std::collections::VecDeque;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::{Dot, Key, Kind, Registry};

use super::edit::Edit;
use super::rows::Definitions;

/// Maximum number of deleted rows retained, more than any component has sources and settings. They
/// are needed only for the few seconds until the rest of the removal has replicated.
const RETAINED_MAX: usize = 1024;

/// A component's dependent row that a peer deleted.
#[derive(Debug)]
struct DeletedRow {
    /// The dot (write ID) of the deletion, shared by all rows deleted in the same write.
    by: Dot,
    component: ComponentName,
    restores: Edit,
}

#[derive(Debug, Default)]
pub struct CascadeDeletes(VecDeque<DeletedRow>);

impl CascadeDeletes {
    /// Records the deletions among `keys`. `definitions` is the state before the change.
    pub fn record(&mut self, registry: &Registry, definitions: &Definitions, keys: &[Key]) {
        for key in keys {
            let Some(register) = registry.register(key) else {
                continue;
            };
            let latest = register.siblings().first();
            let Some(deleted) = latest.filter(|latest| latest.row.is_none()) else {
                continue;
            };
            let Some((component, restores)) = definitions.restore(key) else {
                continue;
            };

            if self.0.len() == RETAINED_MAX {
                self.0.pop_front();
            }
            self.0.push_back(DeletedRow {
                by: deleted.dot,
                component,
                restores,
            });
        }
    }

    /// Returns the surviving components and the edits that restore their dependent rows.
    pub fn restore(&mut self, registry: &Registry) -> Vec<(ComponentName, Edit)> {
        let has_survived = |removed: &DeletedRow| {
            let key = Key::new(Kind::COMPONENT, removed.component.as_str()).ok();
            let register = key.and_then(|key| registry.register(&key));
            register.is_some_and(|register| {
                let mut siblings = register.siblings().iter();
                register.winner().is_some()
                    && siblings.any(|other| other.row.is_none() && other.dot == removed.by)
            })
        };

        let (survivors, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.0)
            .into_iter()
            .partition(has_survived);
        self.0 = kept.into();
        survivors
            .into_iter()
            .map(|removed| (removed.component, removed.restores))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, Register, WritePrecondition};
    use maelstrom_model::{Component, Source};

    use super::*;
    use crate::rows::{components, sources};

    /// Applies each edit at its timestamp and returns the resulting definitions.
    fn edit(registry: &mut Registry, edits: Vec<(u64, Edit)>) -> Definitions {
        for (at, edit) in edits {
            let definitions = Definitions::of(registry);
            let checked = edit.check(&definitions, Wall(at));
            let writes = checked.expect("a valid edit").writes;
            registry.write(writes, Wall(at)).expect("written");
        }
        Definitions::of(registry)
    }

    fn component(command: &str) -> Edit {
        let name = "shop".parse();
        let doc = serde_json::json!({ "command": command });
        Edit::from(components::PutComponent {
            component: Component::parse(&name.expect("a name"), &doc).expect("valid"),
            precondition: WritePrecondition::Any,
            ends_instances: false,
            restarted: None,
            node_binding: None,
            is_serving: false,
            reason: maelstrom_deploy::ChangeReason::Put,
        })
    }

    fn source(name: &str) -> Edit {
        let doc = serde_json::json!({
            "component": "shop",
            "http": { "host": format!("{name}.test") },
        });
        let source = Source::parse(&name.parse().expect("a name"), &doc);
        sources::put(source.expect("valid"), WritePrecondition::Any)
    }

    fn rows(registry: &Registry) -> Vec<(Key, Register)> {
        let rows = registry.registers();
        rows.map(|(key, register)| (key.clone(), register.clone()))
            .collect()
    }

    #[test]
    fn restores_only_cascade_deleted_sources_of_surviving_component() {
        for (changed_at, expected) in [(500, vec!["web"]), (300, vec![])] {
            let mut first = Registry::restore(NodeId(1), Hlc::default(), []);
            edit(
                &mut first,
                vec![
                    (100, component("a")),
                    (101, source("web")),
                    (102, source("old")),
                ],
            );
            let mut second = Registry::restore(NodeId(2), Hlc::default(), rows(&first));
            let before = edit(&mut second, vec![(changed_at, component("b"))]);
            let removals = vec![
                (
                    200,
                    sources::remove("old".parse().expect("a name"), WritePrecondition::Any),
                ),
                (
                    400,
                    components::remove("shop".parse().expect("a name"), WritePrecondition::Any),
                ),
            ];
            edit(&mut first, removals);
            // The rows arrive one by one, the component before or after its sources.
            let mut removed = CascadeDeletes::default();
            let mut restored = Vec::new();
            for (key, register) in rows(&first) {
                second.merge(key.clone(), register);
                removed.record(&second, &before, &[key]);
                restored.extend(removed.restore(&second));
            }
            let restored = restored.into_iter().map(|(_, edit)| (600, edit));
            let after = edit(&mut second, restored.collect());
            let names = after.sources.keys().map(|name| name.as_str());
            assert_eq!(names.collect::<Vec<_>>(), expected);
        }
    }
}
