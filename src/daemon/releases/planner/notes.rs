//! Advice about the definition of a component that is changed on its own.

use maelstrom_deploy::release::ProjectResources;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, ServiceDependency};

use super::ReleasePlanner;

impl ReleasePlanner<'_> {
    /// Says that a direct change to a project's component or event source does not last.
    pub(crate) fn overwrite_warning(
        &self,
        is_member: impl Fn(&ProjectResources) -> bool,
    ) -> Option<String> {
        let definitions = self.catalog.read();
        let mut projects = definitions.projects.iter();
        let (project, _) = projects.find(|(_, project)| is_member(&project.members))?;
        Some(format!(
            "the next `maelctl deploy` of project {project} overwrites this change; to keep it, make it in the Compose file"
        ))
    }

    /// Collects advisory messages about a definition.
    pub(crate) fn notes(&self, new: &Component, is_dry_run: bool) -> Vec<String> {
        let mut notes = self.notes_on_change(new, is_dry_run);
        if new.overrides.is_stopped {
            let text = format!(
                "the component remains stopped; start it with `maelctl start {}`",
                new.name
            );
            notes.push(text);
        }

        for ServiceDependency { component, .. } in
            new.uses.iter().filter(|used| used.component != new.name)
        {
            let kind = self
                .catalog
                .read()
                .component(component)
                .map(|entry| (entry.value.kind, entry.value.accepts_connections()));
            notes.extend(match kind {
                None => Some(format!(
                    "`uses`: component {component} does not exist yet, so requests to it will fail"
                )),
                Some((Kind::Worker, false)) => Some(format!(
                    "`uses`: component {component} is a worker and does not accept requests"
                )),
                Some(_) => None,
            });
        }
        notes
    }

    fn notes_on_change(&self, new: &Component, is_dry_run: bool) -> Vec<String> {
        let definitions = self.catalog.read();
        let Some(old) = definitions.component(&new.name).map(|entry| &*entry.value) else {
            return new.notes();
        };
        if old == new {
            return new.unchanged_warnings();
        }

        let (gone, changed) = old.differences(new);
        let mut notes = Vec::new();
        if !gone.is_empty() {
            let text = "`maelctl comp put` replaces the whole definition; `maelctl comp set` changes individual fields";
            notes.push(format!("removed fields: {} ({text})", gone.join(", ")));
        }

        if is_dry_run {
            let changed = if changed.is_empty() {
                "none".to_owned()
            } else {
                changed.join(", ")
            };
            notes.push(format!("added or changed fields: {changed}"));
            let is_replaced = definitions.fingerprint(old) != definitions.fingerprint(new);
            let effect = if is_replaced {
                "running instances will be replaced"
            } else {
                "existing instances keep running"
            };
            notes.push(effect.to_owned());
        }

        notes.extend(new.notes());
        notes
    }
}
