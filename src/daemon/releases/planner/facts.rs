//! Gathers what `deploy::plan` needs to know from the cluster state and the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::ApiError;
use maelstrom_base::id::ComponentName;
use maelstrom_base::text::Join;
use maelstrom_deploy::plan::{Facts, Request, Service, Services};
use maelstrom_deploy::release::Project;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, NodeBinding};
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectState, ReleaseSide};
use maelstrom_registry::rows::revisions;

use super::{ReleasePlanner, json_hash};

fn service(component: Component, described: &DesiredComponent) -> Service {
    Service {
        component,
        depends_on: described.depends_on.clone(),
        runs: described.runs,
        settings: json_hash(&described.settings),
    }
}

impl ReleasePlanner<'_> {
    /// The current state of what `target` can affect. For a component, that is its whole project.
    pub(super) fn deployed(&self, owner: &ReleaseOwner, target: &ProjectState) -> ProjectState {
        let definitions = self.catalog.read();
        let mut members = target.members();
        let project = match owner {
            ReleaseOwner::Project(name) => {
                let project = definitions.projects.get(name);
                members.extend(project.map(|row| row.members.clone()).unwrap_or_default());
                Some(name)
            }
            ReleaseOwner::Component(name) => {
                let project = definitions.projects.containing(name);
                let others = project.iter().flat_map(|(_, row)| &row.members.components);
                members.components.extend(others.chain([name]).cloned());
                project.map(|(name, _)| name)
            }
        };
        let known = project.and_then(|name| definitions.current_content(name));
        definitions.project_state(&members, known.map(|known| &**known).as_slice())
    }

    /// Parses a target that has been placed, and binds its components to their nodes.
    pub(super) fn request(
        &self,
        owner: &ReleaseOwner,
        before: &ProjectState,
        target: &ProjectState,
    ) -> Result<Request, ApiError> {
        let mut services = Services::new();
        for (name, wanted) in &target.components {
            let new = self
                .catalog
                .read()
                .wanted(name, wanted)
                .map_err(|errors| ApiError::fields(&format!("component {name}"), errors))?;
            let planned = target.bindings.get(name);
            let (bound, _) = self.node_bindings.bind(new, &[], planned)?;
            services.insert(name.clone(), service(bound, wanted));
        }

        let mut removed: BTreeSet<_> = before.components.keys().cloned().collect();
        removed.retain(|name| {
            let is_covered = match owner {
                ReleaseOwner::Project(_) => true,
                ReleaseOwner::Component(own) => own == name,
            };
            target.prune && is_covered && !services.contains_key(name)
        });

        let definitions = self.catalog.read();
        for name in &removed {
            let is_known = |user: &_| removed.contains(user) || services.contains_key(user);
            definitions.require_unused_job(name, is_known)?;
        }

        let is_restart = before.components.iter().any(|(name, old)| {
            let new = target.components.get(name);
            new.is_some_and(|new| new.restarted > old.restarted)
        });
        Ok(Request {
            is_restart,
            scope: owner.scope(),
            services,
            removed,
            ..Request::default()
        })
    }

    pub(super) fn facts(
        &self,
        owner: &ReleaseOwner,
        history: Option<&Project>,
        before: &ProjectState,
        target: &ProjectState,
        request: &Request,
    ) -> Facts {
        let mut facts = Facts::default();
        let definitions = self.catalog.read();
        for (name, described) in &before.components {
            let component = definitions
                .component(name)
                .map(|entry| Component::clone(&entry.value));
            let deployed = component.map(|component| (name.clone(), service(component, described)));
            if deployed.is_some() && definitions.overrides.of(name).is_stopped {
                facts.stopped.insert(name.clone());
            }
            facts.deployed.extend(deployed);
        }

        if let Some(halted) = history.and_then(Project::halted)
            && let Some(failure) = halted.stage.failure()
        {
            if let Some(content) = definitions
                .releases
                .get(owner, halted.id, ReleaseSide::Target)
            {
                facts.unstarted = &content.plan.starts - &halted.put;
            }
            facts.is_halted = true;
            let has_failed = |name: &&ComponentName| {
                revisions::current_revision(&definitions, name).is_some_and(|it| it.has_failed())
            };
            let others = facts.deployed.keys().filter(has_failed);
            facts.failed = others.chain(&failure.component).cloned().collect();
        }

        let jobs = request
            .services
            .values()
            .filter_map(|new| new.component.before.as_ref())
            .filter(|job| {
                definitions
                    .component(job)
                    .is_some_and(|entry| entry.value.kind == Kind::Job)
            });
        facts.other_jobs = jobs.cloned().collect();
        drop(definitions);

        let all: BTreeMap<_, _> = facts.deployed.iter().chain(&request.services).collect();
        for (name, service) in all {
            let obstacle = self
                .missing_setting(&service.component, target.components.get(name))
                .or_else(|| self.missing_node(&service.component));
            facts
                .obstacles
                .extend(obstacle.map(|reason| (name.clone(), reason)));
            if self.view.status().is_serving(name) {
                facts.running.insert(name.clone());
            }
        }
        facts
    }

    fn missing_setting(
        &self,
        new: &Component,
        wanted: Option<&DesiredComponent>,
    ) -> Option<String> {
        let definitions = self.catalog.read();
        let used = definitions.settings.resolve(new).into_iter();
        let mut missing = used
            .filter(|used| used.setting.is_none())
            .map(|used| used.key.name);
        let name = missing.find(|name| {
            wanted.is_none_or(|wanted| !wanted.settings.contains_key(name.as_str()))
        })?;
        Some(format!(
            "setting {name} does not exist; create it with `maelctl cfg put {name}=VALUE`"
        ))
    }

    fn missing_node(&self, new: &Component) -> Option<String> {
        let placement = self.view.placement();
        let needs = needs(new);
        // A node whose daemon is being upgraded looks drained, but is back in a moment.
        let is_back_soon = |node: &_| !placement.violates_constraints(*node, &needs);
        if placement.fits_anywhere(&needs) || self.restarting.iter().any(is_back_soon) {
            return None;
        }

        let replaced = new
            .home
            .as_ref()
            .and_then(|binding| self.explain_replaced_node(binding));
        let reason = replaced.unwrap_or_else(|| {
            let advice = self.advise_move(new).unwrap_or_default();
            format!("{}{advice}", placement.explain_no_fit(&needs))
        });
        Some(format!("no node can run the component: {reason}"))
    }

    /// Explains how to continue if a new node has taken the name of the bound one. The binding does
    /// not follow the name, because a database would silently start empty.
    fn explain_replaced_node(&self, binding: &NodeBinding) -> Option<String> {
        let old = binding.node;
        let name = &binding.name;
        let live: BTreeSet<_> = self.view.status().nodes.keys().copied().collect();
        if live.contains(&old) {
            return None;
        }
        let new = live
            .iter()
            .find(|node| self.node_bindings.name(**node) == *name)?;

        let advice = if !binding.volumes.is_empty() {
            let volumes = binding.volumes.iter().join(" ");
            format!(
                "recover the data with `maelctl volume restore {volumes}`, or start without the data with `--constraint node={new} --allow-empty`"
            )
        } else if !binding.paths.is_empty() {
            format!(
                "copy the bind-mounted data to the new host, and then use `--constraint node={new} --allow-empty`"
            )
        } else {
            format!("remove the old node with `maelctl node rm {old}`")
        };
        Some(format!(
            "the component is pinned to node {name}, which was replaced by a new node with the same name; {advice}"
        ))
    }
}
