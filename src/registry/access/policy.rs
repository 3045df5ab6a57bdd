//! Who may change a project, and when it may gain privileges.

use std::collections::BTreeSet;

use maelstrom_admin::api::Role;
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_model::Component;
use maelstrom_model::component::Workload;

use super::references::{Reference, Scope};
use super::{Change, Denied, Principal, Token, covers};
use crate::rows::Definitions;
use crate::rows::projects::ReleaseOwner;
use crate::rows::releases::SnapshotKind;

const NEEDS_ROOT: &str = "host privileges need an admin, or a token that was created with --privileged; to deploy the rest with this token, move the component to a project of its own";

impl Token {
    /// `what` completes the phrase "may not ...".
    pub fn deny(&self, what: &str, hint: &str) -> Denied {
        let only =
            (!covers(&self.only, "")).then(|| format!(", scoped to {}", self.only.join(",")));
        Denied {
            message: format!(
                "token {} (role deploy{}) may not {what}",
                self.name,
                only.unwrap_or_default()
            ),
            hint: hint.to_owned(),
        }
    }

    /// Checks that the token may change and run everything in a project, and so read its secrets.
    pub fn may_change(&self, definitions: &Definitions, project: &str) -> Result<(), Denied> {
        if !covers(&self.only, project) {
            let hint = "use a project within the token's scope";
            return Err(self.deny(&format!("use project {project}"), hint));
        }
        match definitions.privilege_of(project) {
            Some((name, privilege)) if !self.is_privileged => {
                let what = format!("change project {project}, because {name} has {privilege}");
                Err(self.deny(&what, NEEDS_ROOT))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the token may read and replace the data of a volume and of its snapshots.
    pub fn may_change_volume(&self, definitions: &Definitions, volume: &str) -> Result<(), Denied> {
        let change = Change::new(definitions);
        let reference = Reference::Volume {
            name: volume,
            is_written: true,
        };
        Scope::Token(self).check(&change, None, &reference)
    }
}

impl Definitions {
    /// The name of a token without privileges that covers a project.
    fn ordinary_token(&self, project: &str, now: Wall) -> Option<&String> {
        let found = self.tokens.0.iter().find(|(_, grant)| {
            grant.role == Role::Deploy
                && !grant.is_privileged
                && covers(&grant.only, project)
                && self.tokens.is_valid(grant, now)
        });
        found.map(|(name, _)| name)
    }

    /// A privileged component of a project, and its privilege. A release in progress counts with
    /// both the state that it applies and the state that it would go back to.
    fn privilege_of(&self, project: &str) -> Option<(ComponentName, &'static str)> {
        let privilege =
            |component: &Component| Some((component.name.clone(), component.privilege()?));
        let is_ours = |owner: &ReleaseOwner| match owner {
            ReleaseOwner::Project(name) => name.as_str() == project,
            ReleaseOwner::Component(name) => self.project_of(name) == project,
        };
        let open = self.projects.open().filter(|(owner, _)| is_ours(owner));
        let states = open.flat_map(|(owner, row)| {
            [SnapshotKind::Target, SnapshotKind::Before]
                .map(|side| self.releases.get(&owner, row.release.id, side))
        });
        self.members(project).find_map(privilege).or_else(|| {
            let mut planned = states.flatten().flat_map(|state| &state.components);
            planned.find_map(|(name, wanted)| privilege(&self.wanted(name, wanted).ok()?))
        })
    }
}

impl Change<'_> {
    pub fn check(&self, principal: &Principal, now: Wall) -> Result<(), Denied> {
        match principal {
            Principal::System => {}
            Principal::Rollback => self.check_restored_settings(now)?,
            Principal::Admin => self.check_previews()?,
            Principal::Token(token) => {
                self.check_token(token)?;
                self.check_previews()?;
            }
        }
        self.check_new_privileges(now)
    }

    /// The projects that the change touches.
    fn projects(&self) -> BTreeSet<&str> {
        let affected = self.affected().into_iter();
        let affected = affected.map(|name| self.project_of(name));
        affected
            .chain(self.project.as_ref().map(ProjectName::as_str))
            .collect()
    }

    fn check_token(&self, token: &Token) -> Result<(), Denied> {
        if self.settings.keys().any(|key| key.component.is_none()) {
            return Err(token.deny("change a shared setting", "add --component NAME"));
        }
        for project in self.projects() {
            token.may_change(self.before, project)?;
            self.check_references(Scope::Token(token), project)?;
        }
        for new in self.components.values().flatten() {
            if let Some(privilege) = new.privilege().filter(|_| !token.is_privileged) {
                let what = format!("deploy component {} with {privilege}", new.name);
                return Err(token.deny(&what, NEEDS_ROOT));
            }
            self.check_name(token, &new.name)?;
        }
        Ok(())
    }

    /// Logs and image volumes are kept by component name, so a release must not take the name of
    /// another project's service.
    fn check_name(&self, token: &Token, name: &ComponentName) -> Result<(), Denied> {
        let is_prefix = |project: &&ProjectName| {
            let rest = name.as_str().strip_prefix(project.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        let Some(project) = &self.project else {
            return Ok(());
        };
        let current = self.before.project_of(name);
        let owner = if self.before.component(name).is_some() || current != name.as_str() {
            current
        } else {
            let projects = self.before.projects.keys().chain([project]);
            let longest = projects.filter(is_prefix).max();
            longest.map_or(current, ProjectName::as_str)
        };
        token.may_change(self.before, owner).map_err(|_| {
            let what = format!("use the name {name}, which belongs to project {owner}");
            token.deny(&what, "rename the service")
        })
    }

    /// A preview is deployed from the file that describes production, so this binds admins too.
    fn check_previews(&self) -> Result<(), Denied> {
        let is_preview = |project: &str| {
            (self.is_preview && self.project.iter().any(|name| name.as_str() == project))
                || (self.before.previews.0.keys()).any(|name| name.as_str() == project)
        };
        for project in self.projects().into_iter().filter(|name| is_preview(name)) {
            let scope = Scope::Preview(project);
            for new in self.components.values().flatten() {
                // A host process has no isolation that a preview could keep.
                if self.project_of(&new.name) == project
                    && matches!(new.workload, Workload::Image(_))
                    && let Some(privilege) = new.privilege()
                {
                    return Err(scope.deny(&format!("use {privilege} in {}", new.name)));
                }
            }
            self.check_references(scope, project)?;
        }
        Ok(())
    }

    /// A token could remove its own setting and provoke a rollback to a definition that names it,
    /// which would then get the shared setting of that name.
    fn check_restored_settings(&self, now: Wall) -> Result<(), Denied> {
        for project in self.projects() {
            if let Some(token) = self.before.ordinary_token(project, now)
                && let Some(setting) = self
                    .new_references(project)
                    .iter()
                    .find(|reference| self.is_shared_setting(reference))
            {
                return Err(Denied {
                    message: format!(
                        "project {project}, which token {token} can change, would get {setting}"
                    ),
                    hint: "roll back as an admin".to_owned(),
                });
            }
        }
        Ok(())
    }

    /// What a token has written or queued would get the new privileges, so they need the same
    /// consent as a privileged token. This binds admins and automatic rollbacks too.
    fn check_new_privileges(&self, now: Wall) -> Result<(), Denied> {
        for new in self.components.values().flatten() {
            let (project, Some(privilege)) = (self.project_of(&new.name), new.privilege()) else {
                continue;
            };
            let ordinary = |project| self.before.ordinary_token(project, now);
            let of_project = ordinary(project).filter(|_| {
                self.before.privilege_of(project).is_none() && !self.is_pristine(project)
            });
            // Until a component joins a project, its name is a project of its own.
            let earlier = self.before.project_of(&new.name);
            let of_name =
                ordinary(earlier).filter(|_| earlier != project && self.is_prepared(&new.name));
            let found = of_project
                .zip(Some(project))
                .or_else(|| of_name.zip(Some(earlier)));
            if let Some((token, project)) = found {
                return Err(Denied {
                    message: format!(
                        "component {} may not get {privilege}, because token {token} can change project {project} and would gain root access",
                        new.name
                    ),
                    hint: format!(
                        "move the component to a project that no deploy token covers, or run `maelctl token rm {token}`; to keep deploying this project with a token, create one with --privileged"
                    ),
                });
            }
        }
        Ok(())
    }

    /// Whether nothing exists yet that a token could have prepared for a new project.
    fn is_pristine(&self, project: &str) -> bool {
        let before = self.before;
        let is_ours = |name: &ComponentName| self.project_of(name) == project;
        let exists = |reference: &Reference<'_>| match reference {
            Reference::Volume { name, .. } => {
                !before.users(name).is_empty()
                    || !before.volume_claims.claimants(name).is_empty()
                    || before.snapshots.get(name).is_some()
            }
            Reference::Network { name, .. } => before.network_members(name).next().is_some(),
            Reference::Component(_)
            | Reference::Setting { .. }
            | Reference::Port(_)
            | Reference::Queue(_)
            | Reference::Route(_) => false,
        };
        let has_leftovers = |new: &Component| {
            self.is_prepared(&new.name) || self.of_component(new).iter().any(exists)
        };
        let mut new = self.components.values().flatten();
        before.members(project).next().is_none()
            && !new.any(|component| is_ours(&component.name) && has_leftovers(component))
    }

    /// Whether settings, image volumes or other projects' references await a new component.
    fn is_prepared(&self, name: &ComponentName) -> bool {
        let is_other = |user: &ComponentName| self.project_of(user) != self.project_of(name);
        let components = self
            .old_components()
            .filter(|component| is_other(&component.name));
        let sources = self
            .old_sources()
            .filter(|source| is_other(&source.component));
        let mut references = components
            .flat_map(|component| self.of_component(component))
            .chain(sources.flat_map(|source| self.of_source(source)));
        self.before.settings.own(name).next().is_some()
            || !self.before.image_volumes.of(name).is_empty()
            || references
                .any(|reference| matches!(reference, Reference::Component(used) if used == *name))
    }
}
