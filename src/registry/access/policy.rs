//! Who may change a project, and when it may gain privileges.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_model::Component;
use maelstrom_model::component::Workload;
use maelstrom_model::role::Role;

use super::references::{Reference, Scope};
use super::{Change, Denied, Principal, Token, covers};
use crate::rows::Definitions;
use crate::rows::releases::ReleaseSide;
use crate::rows::tokens::TokenGrant;

pub(super) const NEEDS_ROOT: &str = "host privileges need an admin, or a token that was created with --privileged; to deploy the rest with this token, move the component to a project of its own";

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
    /// The tokens without privileges that cover a project.
    fn ordinary_tokens(
        &self,
        project: &str,
        now: Wall,
    ) -> impl Iterator<Item = (&String, &Arc<TokenGrant>)> {
        self.tokens.0.iter().filter(move |(_, grant)| {
            grant.role == Role::Deploy
                && !grant.is_privileged
                && covers(&grant.only, project)
                && self.tokens.is_valid(grant, now)
        })
    }

    pub(super) fn ordinary_token(&self, project: &str, now: Wall) -> Option<&String> {
        let (name, _) = self.ordinary_tokens(project, now).next()?;
        Some(name)
    }

    /// The definitions that open releases apply or would go back to, of the projects that `is_wanted`.
    fn planned(&self, is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = Component> {
        let open = self
            .projects
            .open()
            .filter(move |(owner, _)| is_wanted(self.project_released_by(owner)));
        let states = open.flat_map(|(owner, row)| {
            [ReleaseSide::Target, ReleaseSide::Before]
                .map(|side| self.releases.get(&owner, row.release.id, side))
        });
        let planned = states.flatten().flat_map(|state| &state.components);
        planned.filter_map(|(name, wanted)| self.wanted(name, wanted).ok())
    }

    /// A privileged component that a project has or has planned, and its privilege.
    pub(super) fn privilege_of(&self, project: &str) -> Option<(ComponentName, &'static str)> {
        let privilege =
            |component: &Component| Some((component.name.clone(), component.privilege()?));
        self.members(project).find_map(privilege).or_else(|| {
            let mut planned = self.planned(|other| other == project);
            planned.find_map(|component| privilege(&component))
        })
    }
}

impl Change<'_> {
    pub fn check(&self, principal: &Principal, now: Wall) -> Result<(), Denied> {
        match principal {
            Principal::System => {}
            Principal::Rollback => self.check_restored_settings(now)?,
            Principal::Admin => {
                self.check_reused_names(now)?;
                self.check_previews()?;
            }
            Principal::Token(token) => {
                self.check_token(token)?;
                self.check_reused_names(now)?;
                self.check_previews()?;
            }
        }
        self.check_new_privileges(now)
    }

    /// The projects that the change touches.
    fn projects(&self) -> BTreeSet<&str> {
        let affected = self
            .affected()
            .into_iter()
            .map(|name| self.project_of(name));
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
            if let Some(privilege) = new.privilege()
                && !token.is_privileged
            {
                let what = format!("deploy component {} with {privilege}", new.name);
                return Err(token.deny(&what, NEEDS_ROOT));
            }
            self.check_name(token, &new.name)?;
        }
        Ok(())
    }

    /// Logs, image volumes, settings and other projects' references go with a component's name.
    fn check_name(&self, token: &Token, name: &ComponentName) -> Result<(), Denied> {
        let before = self.before;
        let project = self.project_of(name);
        let deny = |reason: &str| {
            let what = format!("use the name {name}, which {reason}");
            let hint = "rename the service, or ask an admin to deploy this change first";
            Err(token.deny(&what, hint))
        };
        let is_outside = |owner: &str| token.may_change(before, owner).is_err();

        let owner = before.name_owner(name);
        if let Some(owner) = owner.filter(|owner| is_outside(owner)) {
            return deny(&format!("belongs to project {owner}"));
        }
        if before.project_of(name) == project || covers(&token.only, name.as_str()) {
            return Ok(());
        }

        if !name.as_str().starts_with(&format!("{project}-")) {
            return deny(&format!("does not start with {project}-"));
        }
        if before.settings.own(name).next().is_some() {
            return deny("has settings that may be meant for another project");
        }

        // What refers to a name that the project has had before is meant for it.
        if owner.is_none()
            && let Some(other) = self.referrers(name).iter().find(|other| is_outside(other))
        {
            return deny(&format!("project {other} refers to"));
        }
        Ok(())
    }

    /// A reference was granted for the project that had the name then, and not for the next one.
    fn check_reused_names(&self, now: Wall) -> Result<(), Denied> {
        for name in self.components.keys() {
            let Some(owner) = self.previous_owner(name) else {
                continue;
            };
            for other in self.referrers(name) {
                let mut tokens = self.before.ordinary_tokens(&other, now);
                let gains = tokens.find(|(_, grant)| !covers(&grant.only, self.project_of(name)));
                if let Some((token, _)) = gains {
                    return Err(Denied {
                        message: format!(
                            "the name {name} belonged to project {owner}, and project {other} still refers to it, so token {token} would gain access"
                        ),
                        hint: format!(
                            "use another name, or remove that reference from {other} first"
                        ),
                    });
                }
            }
        }
        Ok(())
    }

    /// A preview is deployed from the file that describes production, so this binds admins too.
    fn check_previews(&self) -> Result<(), Denied> {
        let is_preview = |project: &str| {
            (self.is_preview && self.project.iter().any(|name| name.as_str() == project))
                || self
                    .before
                    .previews
                    .0
                    .keys()
                    .any(|name| name.as_str() == project)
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
                    .find(|reference| self.shared_setting(reference).is_some())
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
            let of_project = match ordinary(project) {
                Some(token)
                    if self.before.privilege_of(project).is_none()
                        && !self.is_pristine(project) =>
                {
                    Some(token)
                }
                _ => None,
            };

            // Until a component joins a project, its name is a project of its own.
            let earlier = self.before.project_of(&new.name);
            let of_name = match ordinary(earlier) {
                Some(token) if earlier != project && self.is_prepared(&new.name) => Some(token),
                _ => None,
            };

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
                !before.users(name).is_empty() || before.has_data(name)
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
        self.before.settings.own(name).next().is_some()
            || !self.before.image_volumes.of(name).is_empty()
            || !self.referrers(name).is_empty()
    }

    /// The other projects that refer to a component, or have begun a release that does.
    fn referrers(&self, name: &ComponentName) -> BTreeSet<String> {
        let planned: Vec<_> = self.before.planned(|_| true).collect();
        let components = self
            .old_components()
            .map(|it| (&it.name, self.of_component(it)));
        let planned = planned.iter().map(|it| (&it.name, self.of_component(it)));
        let sources = self
            .old_sources()
            .map(|it| (&it.component, self.of_source(it)));
        let is_name = |it: &Reference<'_>| matches!(it, Reference::Component(used) if used == name);

        components
            .chain(planned)
            .chain(sources)
            .filter(|(_, references)| references.iter().any(is_name))
            .map(|(user, _)| self.project_of(user).to_owned())
            .filter(|project| project != self.project_of(name))
            .collect()
    }
}
