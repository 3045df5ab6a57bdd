//! The last step in the release of a single component: writes its definition after the snapshots and
//! the migration. The rollout controller takes over from there, as for any other change.

use std::collections::BTreeSet;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::WritePrecondition;
use maelstrom_deploy::ChangeReason;
use maelstrom_deploy::release::Stage;
use maelstrom_model::Component;
use maelstrom_registry::edit::{EditError, EditOutcome};
use maelstrom_registry::rollout_view;
use maelstrom_registry::rows::projects::ObservedRelease;
use maelstrom_registry::rows::releases::ProjectSnapshot;
use maelstrom_registry::rows::{Definitions, components, revisions};
use serde_json::Value;

use crate::context::Context;
use crate::context::event_log::AUTHOR;

pub(super) async fn commit(
    context: &Context,
    observed: &ObservedRelease,
    name: &ComponentName,
    before: &ProjectSnapshot,
    target: &ProjectSnapshot,
) -> Result<EditOutcome, EditError> {
    let (new, precondition) = resolve(&context.catalog.read(), name, before, target)?;
    let change = if let Some(revision) = observed.project.release.undo_to {
        components::undo(name.clone(), revision)
    } else {
        let (component, binding) = context
            .node_bindings()
            .bind(new, &[], target.bindings.get(name))
            .map_err(|error| EditError::Rejected(error.message))?;
        let put = components::PutComponent {
            component,
            has_explicit_kind: true,
            precondition,
            ends_instances: target.ends_instances,
            node_binding: binding,
            is_serving: rollout_view::serves(&context.catalog, &context.view, name),
            reason: ChangeReason::Put,
        };
        put.into()
    };
    let edit = observed.with(Some(change), |_, project| {
        project.release.stage = Stage::Done
    });
    let author = observed.project.release.author.clone().unwrap_or_default();
    match AUTHOR.scope(author, context.audited_edit(edit)).await {
        Err(EditError::Stale(_)) => Err(EditError::Conflict),
        result => result,
    }
}

/// Computes the definition to write, accounting for changes made to the component while its
/// pre-deploy job ran. Scaling and restarts are preserved, an automatic rollback is overwritten,
/// and any other change is a conflict.
fn resolve(
    definitions: &Definitions,
    name: &ComponentName,
    before: &ProjectSnapshot,
    target: &ProjectSnapshot,
) -> Result<(Component, WritePrecondition), EditError> {
    let conflict = || EditError::Rejected("the component changed mid-deploy; retry".to_owned());
    let parse = |content: &ProjectSnapshot| {
        let wanted = content.components.get(name);
        wanted
            .map(|wanted| definitions.wanted(name, wanted))
            .transpose()
            .map_err(EditError::Invalid)
    };
    let new = parse(target)?.ok_or_else(conflict)?;
    let (old, current) = match (parse(before)?, definitions.component(name)) {
        (None, None) => return Ok((new, WritePrecondition::Absent)),
        (Some(old), Some(current)) => (old, current),
        (None, Some(_)) | (Some(_), None) => return Err(conflict()),
    };
    let precondition = WritePrecondition::Version(current.version);
    if current.value.is_new_version_of(&old) {
        let reason = revisions::current_revision(definitions, name).map(|revision| revision.why);
        let is_rollback = matches!(reason, Some(ChangeReason::Rollback { .. }));
        return is_rollback
            .then_some((new, precondition))
            .ok_or_else(conflict);
    }
    let doc = merge(&old.to_doc(), &new.to_doc(), &current.value.to_doc());
    let merged = Component::parse_stored(name, &doc, definitions.image_volumes.of(name));
    // If the merged definition is invalid, use the release's definition unmerged, because its
    // migration has already run.
    Ok((merged.unwrap_or(new), precondition))
}

/// A three-way merge in which `ours` wins conflicts.
fn merge(base: &Value, ours: &Value, theirs: &Value) -> Value {
    match (ours, theirs) {
        _ if ours == base => theirs.clone(),
        (Value::Object(left), Value::Object(right)) if theirs != base => {
            let keys: BTreeSet<_> = left.keys().chain(right.keys()).collect();
            keys.into_iter()
                .map(|key| (key.clone(), merge(&base[key], &ours[key], &theirs[key])))
                .filter(|(_, value)| !value.is_null())
                .collect()
        }
        _ => ours.clone(),
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, Registry};
    use maelstrom_registry::rows::{Rows as _, json_row};
    use serde_json::json;

    use super::*;

    #[test]
    fn release_keeps_a_concurrent_change_of_another_field() {
        let name: ComponentName = "shop".parse().unwrap();
        let [before, target] = ["app:1", "app:2"].map(|image| {
            let doc = json!({"components": {"shop": {"doc": {"image": image}}}});
            serde_json::from_value::<ProjectSnapshot>(doc).unwrap()
        });
        let scaled = json_row(&json!({"image": "app:1", "max": 7}));
        let write = components::ComponentRows::write(&name, Some(scaled)).unwrap();
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        registry.write(vec![write], Wall(1)).unwrap();
        let (new, _) = resolve(&Definitions::of(&registry), &name, &before, &target).unwrap();
        assert_eq!(new.max_instances.get(), 7);
        assert_eq!(new.to_doc()["image"], "app:2");
    }
}
