//! How this version treats components that a newer one wrote.

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Hlc, Registry, Write, WritePrecondition};
use maelstrom_deploy::release::{Project, ProjectResources, Release};
use maelstrom_model::blob::Digest;
use serde_json::{Value, json};

use super::{ComponentRows, remove};
use crate::edit::{Edit, EditError, EditOutcome};
use crate::rows::projects::{BeginRelease, ProjectRows, ReleaseOwner};
use crate::rows::releases::{ProjectState, ReleaseRows, ReleaseSide};
use crate::rows::{Definitions, Rows as _, json_row};

const RELEASE: u64 = 7;

fn name() -> ComponentName {
    "shop-web".parse().unwrap()
}

fn owner() -> ReleaseOwner {
    "shop".parse().unwrap()
}

/// A definition with uploaded files and an unknown field.
fn newer(upload: u8) -> Value {
    json!({"command": ["serve"], "files": Digest([upload; 32]), "brand_new": true})
}

fn component(doc: &Value) -> Write {
    ComponentRows::write(&name(), Some(json_row(doc))).unwrap()
}

fn target(doc: &Value) -> Write {
    let content = json!({"components": {"shop-web": {"doc": doc}}});
    let row_name = ReleaseSide::Target.row_name(&owner(), RELEASE);
    ReleaseRows::write(&row_name, Some(json_row(&content))).unwrap()
}

fn project() -> Write {
    let members = ProjectResources {
        components: [name()].into(),
        ..ProjectResources::default()
    };
    let release = Release::new(None, RELEASE, Wall(1), NodeId(1));
    let project = Project::begin(None, release, members);
    ProjectRows::write(&owner(), Some(json_row(&project))).unwrap()
}

fn stored(writes: Vec<Write>) -> Definitions {
    let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
    registry.write(writes, Wall(1)).unwrap();
    Definitions::of(&registry)
}

fn is_refused(edit: Edit, definitions: &Definitions) -> bool {
    let result = edit.authorized(definitions, Wall(2));
    matches!(result, Err(EditError::Unreadable(_)))
}

#[test]
fn an_unreadable_component_is_reported_and_neither_replaced_nor_removed() {
    let known = json!({"command": ["serve"]});
    let unknown_type = json!({"command": ["serve"], "instances": {"min": "auto"}});
    for doc in [newer(1), unknown_type] {
        let definitions = stored(vec![component(&doc), project()]);
        for write in [component(&known), target(&known)] {
            let edit = Edit::new(move |_, _| Ok(EditOutcome::of([write])));
            assert!(is_refused(edit, &definitions));
        }
        let removal = remove(name(), WritePrecondition::Any);
        assert!(is_refused(removal, &definitions));
        let removal = BeginRelease {
            name: "shop".parse().unwrap(),
            release: Release::new(None, 2, Wall(2), NodeId(1)),
            target: ProjectState {
                prune: true,
                ..ProjectState::default()
            },
            base: (
                definitions.projects.values().next().cloned(),
                definitions.project_state(&ProjectResources::default(), &[]),
            ),
        };
        assert!(is_refused(removal.into(), &definitions));
        assert_eq!(
            definitions.unreadable().cloned().collect::<Vec<_>>(),
            [name()]
        );
    }
}

#[test]
fn a_release_may_advance_only_if_its_target_and_members_are_readable() {
    let may_advance = |current: &Value, wanted: &Value| {
        let definitions = stored(vec![component(current), target(wanted), project()]);
        let row = definitions.projects.of(&owner()).unwrap();
        definitions.require_readable_release(&owner(), row).is_ok()
    };
    let known = json!({"command": ["serve"]});
    assert!(may_advance(&known, &known));
    assert!(!may_advance(&known, &newer(1)));
    assert!(!may_advance(&newer(1), &known));
}
