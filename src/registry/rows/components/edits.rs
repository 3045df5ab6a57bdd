//! Component edits: put, record a rollout outcome, and remove.

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Write, WritePrecondition};
use maelstrom_deploy::{ChangeReason, Outcome};
use maelstrom_model::Component;
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::overrides::OperatorOverrides;
use maelstrom_model::reason::Reason;

use super::ComponentRows;
use crate::access::{Change, Principal};
use crate::audit::{AuditEntry, changed_fields, verb};
use crate::edit::{Edit, EditError, EditOutcome};
use crate::rows::{
    Definitions, ObservationRows, OverrideRows, RevisionRows, Rows as _, SettingRows, json_row,
    node_bindings, overrides, projects, revisions, sources, volume_claims, volume_moves,
};
use crate::workers;

/// A new definition of a component.
#[derive(Debug)]
pub struct PutComponent {
    pub component: Component,
    pub precondition: WritePrecondition,
    /// Whether to terminate the running instances.
    pub ends_instances: bool,
    /// The time of the last restart. `None` keeps the current one.
    pub restarted: Option<Wall>,
    /// The new node binding, if the definition requires one.
    pub node_binding: Option<NodeBinding>,
    /// Whether instances of the current definition are serving.
    pub is_serving: bool,
    pub reason: ChangeReason,
}

impl From<PutComponent> for Edit {
    fn from(new: PutComponent) -> Self {
        Self::new(move |definitions, now| {
            let component = new.component;
            workers::check_sources(definitions, &component)?;
            let name = &component.name;
            if let Some(project) = &component.project
                && !definitions
                    .projects
                    .get(project)
                    .is_some_and(|row| row.members.components.contains(name))
            {
                return Err(EditError::Rejected(format!(
                    "project: component {name} is not a service of project {project}, so it cannot join its networks or sleep with it; omit this field"
                )));
            }

            let is_undo = matches!(new.reason, ChangeReason::Undo { .. });
            let mut overrides = definitions.overrides.of(name);
            overrides.restarted = new.restarted.unwrap_or(overrides.restarted);
            if new.ends_instances {
                overrides = overrides.end(now);
            }
            let mut writes = put(
                definitions,
                (&component, overrides),
                new.precondition,
                new.reason,
                new.is_serving,
                now,
            )?;
            if let Some(binding) = &new.node_binding {
                writes.splice(..0, definitions.node_bindings.replaced(name, binding)?);
                writes.splice(
                    ..0,
                    volume_claims::follow(definitions, &component, binding.node)?,
                );
                writes.splice(
                    ..0,
                    volume_moves::revived(definitions, &component, binding)?,
                );
            }

            let before = definitions.component(name).map(|entry| &*entry.value);
            let created = before.is_none();
            let fields = before.map(|before| changed_fields(&before.to_doc(), &component.to_doc()));
            let text = match fields.as_deref() {
                // The release has only stopped the component, or changed its settings.
                Some("") if is_undo => "rolled back".to_owned(),
                Some("")
                    if before.is_some_and(|it| it.overrides.restarted != overrides.restarted) =>
                {
                    "restarted".to_owned()
                }
                fields => format!("{}{}", verb(created), fields.unwrap_or_default()),
            };
            let entry = AuditEntry::put(definitions, name, text);
            Ok(EditOutcome {
                created,
                ..EditOutcome::of(writes).logged(entry)
            })
        })
    }
}

/// Records a revision's outcome and, on failure, rolls back to `rollback_to` if given. A release in
/// progress rolls back by its own steps instead, because another service may have to stop first, and
/// no part of a halted one rolls back alone.
pub fn record_outcome(
    name: ComponentName,
    number: u32,
    outcome: Outcome,
    rollback_to: Option<u32>,
) -> Edit {
    Edit::new(move |definitions, now| {
        let current = revisions::current_revision(definitions, &name);
        if current.is_none_or(|revision| revision.number != number || revision.is_healthy()) {
            // Another node has rolled the revision back, or its release is done.
            return Ok(EditOutcome::default());
        }

        let holder = definitions.projects.lock_holder(&[name.clone()].into());
        let is_releasing = holder.is_some_and(|(_, row)| row.release.put.contains(&name));
        let project = definitions.projects.containing(&name);
        let is_halted = project.is_some_and(|(_, row)| row.halted().is_some());
        let rollback_to = if is_releasing || is_halted {
            None
        } else {
            rollback_to
        };

        let (kind, text) = outcome_event(definitions, &name, &outcome, rollback_to);
        let edit_outcome = match outcome.problem().zip(rollback_to) {
            Some((problem, to)) => {
                let writes = roll_back(definitions, &name, (number, to), &problem, now)?;
                // The writer would reject the whole edit, and the failure would never be recorded.
                if let Err(denied) =
                    Change::of_writes(definitions, &writes)?.check(&Principal::Rollback, now)
                {
                    let text = format!(
                        "not rolled back, because {}; rollout failure: {problem}",
                        denied.message
                    );
                    let outcome = Outcome::failed(problem.reworded(text));
                    return record_outcome(name, number, outcome, None).check(definitions, now);
                }
                EditOutcome::of(writes)
            }
            None => EditOutcome::of(revisions::marked(definitions, &name, number, outcome)?),
        };
        Ok(edit_outcome.logged(AuditEntry::component(kind, &name, text)))
    })
}

/// Returns the event log entry for an outcome.
fn outcome_event(
    definitions: &Definitions,
    name: &ComponentName,
    outcome: &Outcome,
    rollback_to: Option<u32>,
) -> (EventKind, Reason) {
    let label = revisions::label(definitions, name);
    match (outcome.problem(), rollback_to) {
        (None, _) => (
            EventKind::RolledOut,
            format!("{label} is rolled out").into(),
        ),
        (Some(problem), Some(_)) => (
            EventKind::RolledBack,
            problem.reworded(format!("{label} failed and was rolled back: {problem}")),
        ),
        (Some(problem), None) => (
            EventKind::RolloutFailed,
            problem.reworded(format!("{label} failed: {problem}")),
        ),
    }
}

/// Removes a component with its sources, revisions and own settings. Its events stay as dead letters,
/// unless it belongs to a preview.
pub fn remove(name: ComponentName, expect: WritePrecondition) -> Edit {
    Edit::new(move |definitions, now| {
        definitions.require_component(&name)?;
        definitions.require_unused_job(&name, |_| false)?;

        let mut edit_outcome = EditOutcome::default();
        let writes = &mut edit_outcome.writes;
        let mut also_removed = Vec::new();
        for source in definitions.sources.of(&name) {
            writes.extend(sources::removed(
                definitions,
                source,
                WritePrecondition::Any,
            )?);
            edit_outcome.sources.push(source.clone());
            also_removed.push(format!("event source {source}"));
        }

        if definitions.previews.of(&name).is_some() {
            let events = definitions.queued_events.removed(&name)?;
            if !events.is_empty() {
                also_removed.push(format!("{} queued events", events.len()));
            }
            edit_outcome.queued_events = events.len();
            writes.extend(events);
        } else {
            writes.extend(definitions.queued_events.orphaned(&name, now)?);
        }

        writes.push(RevisionRows::write(&name, None)?);
        writes.push(OverrideRows::write(&name, None)?);
        if definitions.observations.contains(&name) {
            writes.push(ObservationRows::write(&name, None)?);
        }

        let owner = projects::ReleaseOwner::Component(name.clone());
        // Keep the rows of a release in progress, which may be rolling back the component's creation.
        if definitions
            .projects
            .of(&owner)
            .is_some_and(|row| !row.release.is_open())
        {
            writes.extend(projects::remove_rows(definitions, &owner)?);
        }

        // Keep a binding that locates data: it outlives the component, and another component may
        // mount it.
        if definitions
            .node_bindings
            .own(&name)
            .is_some_and(|binding| !binding.locates_data())
        {
            writes.push(node_bindings::write(&(&name).into(), None)?);
        }
        writes.extend(volume_claims::orphan(definitions, &name)?);

        for setting in definitions.settings.own(&name) {
            let key = CfgKey {
                component: Some(name.clone()),
                name: setting.clone(),
            };
            writes.push(SettingRows::write(&key.row_name(), None)?);
            edit_outcome.settings.push(setting.clone());
            also_removed.push(format!("setting {setting}"));
        }

        writes.push(ComponentRows::write_if(&name, None, expect)?);
        let text = if also_removed.is_empty() {
            "removed".to_owned()
        } else {
            format!("removed, along with {}", also_removed.join(", "))
        };
        Ok(edit_outcome.logged(AuditEntry::component(EventKind::Removed, &name, text)))
    })
}

/// Builds the writes that roll the failed revision `of` back to revision `to`.
fn roll_back(
    definitions: &Definitions,
    name: &ComponentName,
    (of, to): (u32, u32),
    problem: &Reason,
    now: Wall,
) -> Result<Vec<Write>, EditError> {
    let all = definitions.revisions(name).unwrap_or_default();
    let good = all
        .get(to)
        .and_then(|good| Some((good.at(), good.doc.as_ref()?)));
    let (since, doc) = good.ok_or(EditError::Conflict)?;
    let declared = definitions.image_volumes.of(name);
    let component = Component::parse_stored(name, doc, declared).map_err(EditError::Invalid)?;

    let why = ChangeReason::Rollback {
        of,
        to,
        problem: problem.text.clone(),
        output: problem.output.clone(),
    };
    let mut writes = put(
        definitions,
        (&component, definitions.overrides.of(name)),
        WritePrecondition::Any,
        why,
        false,
        now,
    )?;
    writes.extend(projects::failed_since(definitions, name, since, problem)?);
    Ok(writes)
}

/// Builds the writes that store a new definition and record the replaced one in the revision
/// history.
fn put(
    definitions: &Definitions,
    (component, mut overrides): (&Component, OperatorOverrides),
    expect: WritePrecondition,
    reason: ChangeReason,
    is_serving: bool,
    now: Wall,
) -> Result<Vec<Write>, EditError> {
    let before = definitions
        .component(&component.name)
        .map(|entry| &*entry.value);
    let mut component =
        before.map_or_else(|| component.clone(), |before| component.bound_like(before));
    if let Some(before) = before
        && reason != ChangeReason::Put
    {
        component.inherit_credentials(before);
    }

    let fingerprint = definitions.fingerprint_after(&component, overrides.restarted);
    // Deploying an earlier definition runs it again, but rolling back to it does not.
    let runs_again = reason == ChangeReason::Put
        && definitions.completions(&component) > 0
        && before.is_none_or(|before| {
            !before.can_complete() || definitions.fingerprint(before) != fingerprint
        });
    let reset = runs_again.then(|| {
        definitions
            .observations
            .reset_completions(&component.name, &fingerprint)
    });

    let replaced = revisions::replaced(
        definitions,
        (&component, fingerprint),
        reason,
        is_serving,
        now,
    )?;
    let row = Some(json_row(&component.to_doc()));
    let put = ComponentRows::write_if(&component.name, row, expect)?;

    // Terminate instances with per-instance volumes, which would otherwise keep writing ephemeral
    // data.
    let keeps_volumes =
        |component: &Component| component.persistent_image_volumes().next().is_some();
    let had_own = before.is_some_and(|before| before.max_instances.get() > 1);
    let name = &component.name;
    if had_own && keeps_volumes(&component) {
        overrides = overrides.end(now);
    }

    let overridden =
        (overrides != definitions.overrides.of(name)).then(|| overrides::write(name, overrides));
    Ok(overridden
        .transpose()?
        .into_iter()
        .chain(reset.transpose()?)
        .chain(replaced)
        .chain([put])
        .collect())
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_crdt::{Hlc, Registry};
    use serde_json::json;

    use super::*;
    use crate::rows::image_volumes;

    fn make(registry: &mut Registry, edit: Edit) {
        let edit_outcome = edit
            .check(&Definitions::of(registry), Wall(5))
            .expect("a valid edit");
        registry
            .write(edit_outcome.writes, Wall(5))
            .expect("written");
    }

    #[test]
    fn raising_max_warns_about_image_volume_and_max_1_remounts_it() {
        let name: ComponentName = "db".parse().expect("a name");
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        let put = |registry: &mut Registry, max: u32| {
            let before = Definitions::of(registry);
            let doc = json!({"image": "db", "max": max});
            let component =
                Component::parse_with(&name, &doc, before.image_volumes.of(&name)).expect("valid");
            let old = before.component(&name);
            let warnings = old.and_then(|old| component.orphaned_data_warning(&old.value));
            let put = PutComponent {
                component,
                precondition: WritePrecondition::Any,
                ends_instances: false,
                restarted: None,
                node_binding: None,
                is_serving: false,
                reason: ChangeReason::Put,
            };
            make(registry, put.into());
            let overrides = Definitions::of(registry).overrides.of(&name);
            (
                warnings.unwrap_or_default(),
                overrides != before.overrides.of(&name),
            )
        };
        put(&mut registry, 1);
        let declared = [("/data".to_owned(), "db-data".to_owned())];
        make(
            &mut registry,
            image_volumes::declare(name.clone(), declared.into()),
        );
        let (warning, ends) = put(&mut registry, 3);
        assert!(
            warning.contains("without the data in volume db-data") && !ends,
            "{warning}"
        );
        assert_eq!(put(&mut registry, 1), (String::new(), true));

        for (max, is_persistent) in [(1, true), (3, false)] {
            put(&mut registry, max);
            let declared = [("/more".to_owned(), "db-more".to_owned())];
            let edit = image_volumes::declare(name.clone(), declared.into());
            let outcome = edit.check(&Definitions::of(&registry), Wall(5));
            let event = format!("{:?}", outcome.expect("a valid edit").audit);
            assert_eq!(
                event.contains("a persistent volume was added"),
                is_persistent
            );
        }
    }
}
