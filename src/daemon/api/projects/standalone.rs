//! Presents a component outside any project as a project of its own, whose releases are the
//! component's revisions.

use maelstrom_admin::api::{
    ApiError, PlannedAction, PlannedChange, ProjectPlan, ProjectView, ReleaseQuery, RolloutState,
    RolloutView,
};
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_deploy::release::{Project, ProjectResources, Release, ReleaseFailure, Stage};
use maelstrom_deploy::{ChangeReason, Outcome, Revision};
use maelstrom_model::Component;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rollout_view;
use maelstrom_registry::rows::{Definitions, components, revisions};

use crate::api::ApiContext;
use crate::releases::locks::check_not_releasing;
use crate::releases::planner::{self, ComponentRelease};

impl ApiContext {
    /// The component of this name, if it is outside any project. A project of the same name takes
    /// precedence.
    pub(super) fn standalone(&self, name: &ProjectName) -> Option<ComponentName> {
        let component: ComponentName = name.as_str().parse().ok()?;
        let definitions = self.catalog.read();
        let is_standalone = !definitions.projects.contains_key(name)
            && definitions.component(&component).is_some()
            && definitions.projects.containing(&component).is_none();
        is_standalone.then_some(component)
    }

    /// The component as a project, and the rollout of its latest release.
    pub(super) fn standalone_project(
        &self,
        name: &ComponentName,
    ) -> Result<(Project, RolloutView), ApiError> {
        // Pass empty counters, because the bake statistics are not shown.
        let rollout = rollout_view::status(&self.catalog, &self.view, name, &Default::default());
        let found = rollout.and_then(|rollout| {
            let project = self.project_of_revisions(&self.catalog.read(), name, rollout.state)?;
            Some((project, rollout))
        });
        found.ok_or_else(|| self.unknown_component(name))
    }

    fn project_of_revisions(
        &self,
        definitions: &Definitions,
        name: &ComponentName,
        state: RolloutState,
    ) -> Option<Project> {
        let current = revisions::current_revision(definitions, name)?;
        let is_rolling = matches!(state, RolloutState::Rolling | RolloutState::Failing);
        let release = |revision: &Revision| Release {
            number: revision.number,
            undo_to: match revision.why {
                ChangeReason::Undo { to } | ChangeReason::Rollback { to, .. } => Some(to),
                ChangeReason::Put => None,
            },
            stage: match revision.outcome.as_ref().and_then(Outcome::problem) {
                Some(problem) => Stage::Failed(ReleaseFailure {
                    component: Some(name.clone()),
                    text: problem.clone(),
                }),
                None if is_rolling && revision.number == current.number => Stage::Rolling,
                None => Stage::Done,
            },
            ..Release::new(
                None,
                u64::from(revision.number),
                revision.at(),
                self.me.node,
            )
        };
        let all = definitions.revisions(name)?;
        let others = all
            .iter()
            .rev()
            .filter(|revision| revision.number != current.number);
        Some(Project {
            release: release(&current),
            history: others.map(release).collect(),
            members: ProjectResources {
                components: [name.clone()].into(),
                sources: definitions.sources.of(name).cloned().collect(),
                ..ProjectResources::default()
            },
        })
    }

    pub(super) fn standalone_view(
        &self,
        name: &ProjectName,
        component: &ComponentName,
    ) -> Result<ProjectView, ApiError> {
        let (mut project, rollout) = self.standalone_project(component)?;
        let current = revisions::current_revision(&self.catalog.read(), component);
        let mut is_rolled_back = false;
        // As in a project, an automatic rollback is reported as the outcome of the failed release.
        if let Some(ChangeReason::Rollback { of, .. }) = current.map(|revision| revision.why)
            && let Some(failed) = project.history.iter().find(|release| release.number == of)
        {
            project.release = failed.clone();
            is_rolled_back = true;
        }
        let mut view = self.project_view(name, &project);
        // The reasons refer to the stored definitions of a project's release.
        view.waiting.clear();
        view.restore_commands = rollout.restore_commands;
        if view.problem.is_some() && !is_rolled_back {
            let reason = "automatic rollback is disabled or has no release to go back to";
            view.kept.insert(name.to_string(), reason.to_owned());
        }
        Ok(view)
    }

    /// Makes the plan of a rollback, and applies it unless this is a dry run or nothing changes.
    pub(super) async fn undo_standalone(
        &self,
        name: &ComponentName,
        query: &ReleaseQuery,
    ) -> Result<ProjectPlan, ApiError> {
        let old = self.catalog.read().component(name).cloned();
        let old = old.ok_or_else(|| self.unknown_component(name))?;
        let (to, doc) = revisions::rollback_target(&self.catalog.read(), name, query.to)?;
        let earlier = Component::parse_stored(name, &doc, &[])
            .map_err(|invalid| ApiError::fields("the definition", invalid))?;
        self.may_put(&earlier).await?;
        let home = old.value.home.as_ref().map(|home| home.node);
        self.may_mount(&earlier, home).await?;
        let mut plan = ProjectPlan {
            name: name.to_string(),
            base: old.version.to_string(),
            ..ProjectPlan::default()
        };
        if query.base.as_ref().is_some_and(|base| *base != plan.base) {
            return Err(EditError::Conflict.into());
        }
        if earlier.to_doc() == old.value.to_doc() {
            return Ok(plan);
        }
        let mut release = ComponentRelease::new(&earlier, true, None);
        release.undo_to = Some(to);
        if !query.no_snapshot {
            release.plan_snapshots(self, &mut plan.warnings)?;
        }
        let mut effects = vec![format!("rolls back to release {to}")];
        effects.extend(release.describe_snapshots());
        plan.changes.push(PlannedChange {
            fields: planner::fields(&old.value, &earlier),
            ..planner::planned(
                PlannedAction::Change,
                "component",
                name,
                &effects.join("; "),
            )
        });
        if query.dry_run {
            return Ok(plan);
        }
        check_not_releasing(&self.catalog.read(), name)?;
        if release.is_needed() {
            // The notes only confirm the snapshots that the plan announces.
            let mut notes = Vec::new();
            self.run_release(release, Some(&*old), &mut notes).await?;
        } else {
            self.edit(components::undo(name.clone(), to)).await?;
        }
        let (project, _) = self.standalone_project(name)?;
        plan.release = Some(format!("{:016x}", project.release.id));
        Ok(plan)
    }
}
