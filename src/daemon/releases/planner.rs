//! Prepares a release: gathers the facts for `deploy::plan`, which orders its steps, and describes the
//! changes and their effect on instances. Rejects a release that would modify resources that its
//! project does not own.
//!
//! Planning does no IO. `planning.rs` asks other nodes and has the release authorized.
//!
//! Never shows potentially secret values.

mod addresses;
mod change;
mod differences;
mod facts;
mod failover;
mod file_keys;
pub(crate) mod gather;
pub(crate) mod held_tags;
mod history;
pub(super) mod left_behind;
mod networking;
mod notes;
mod placement;
mod protection;
pub(crate) mod seeds;
mod sources;
pub(crate) mod taken_ports;
pub(crate) mod target;
#[cfg(test)]
mod tests;
pub(crate) mod volume_checks;

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_admin::api::{ApiError, EventView, PlannedAction, PlannedChange, ProjectPlan};
use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_catalog::Catalog;
use maelstrom_deploy::plan::{self, Facts, Refusal, Request, Scope, Service};
use maelstrom_deploy::release::{Project, ProjectResources};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, ONE_OFF_LABEL, RestartLimit, UpdateOrder, VolumeKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::overrides::later;
use maelstrom_node::ClusterView;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectState};
use serde::Serialize;
use serde_json::{Value, json};

use self::change::{Change, Effect};
use super::removal::check_queues_empty;
use crate::context::Context;
use crate::context::binding_resolver::BindingResolver;
use crate::releases::login_files;

pub(crate) use self::history::past_changes;
pub(crate) use self::networking::describe_ports;
pub(super) use self::placement::DataSearch;
pub(crate) use self::sources::listens_to;

/// Prefixes of the fields whose values are safe to show.
const NON_SECRET_FIELD_PREFIXES: [&str; 12] = [
    "image",
    "sleep_after",
    "pull",
    "kind",
    "port",
    "publish",
    "restart_limit",
    "instances",
    "memory",
    "cpu",
    "user",
    "stop",
];

/// The state of the cluster from which releases are planned.
pub(crate) struct ReleasePlanner<'a> {
    catalog: &'a Catalog,
    view: &'a ClusterView,
    node_bindings: BindingResolver<'a>,
    /// The nodes whose daemon is restarting.
    restarting: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PlanOptions {
    pub(crate) is_undo: bool,
    pub(crate) is_dry_run: bool,
    pub(crate) no_snapshot: bool,
    pub(crate) open_routes: bool,
    pub(crate) https_port: Option<u16>,
}

/// The result of [`ReleasePlanner::plan`].
pub(crate) struct Planned {
    pub(crate) plan: ProjectPlan,
    /// The history and the state that the plan is based on.
    pub(crate) base: (Option<Arc<Project>>, ProjectState),
    /// The requested components, bound to their nodes.
    pub(crate) components: Vec<Component>,
}

/// What a change is described from.
struct Comparison<'a> {
    facts: &'a Facts,
    request: &'a Request,
    before: &'a ProjectState,
    target: &'a ProjectState,
    events_of: &'a dyn Fn(&ComponentName) -> Vec<EventView>,
}

impl<'a> ReleasePlanner<'a> {
    pub(crate) fn of(context: &'a Context) -> Self {
        Self {
            catalog: &context.catalog,
            view: &context.view,
            node_bindings: context.node_bindings(),
            restarting: context
                .cluster
                .restarting(context.clock.mono())
                .into_keys()
                .collect(),
        }
    }

    /// Plans the steps of a target that has been placed, and records them in it. `events_of` gives the
    /// latest events of a component.
    pub(crate) fn plan(
        &self,
        owner: &ReleaseOwner,
        target: &mut ProjectState,
        options: PlanOptions,
        events_of: &dyn Fn(&ComponentName) -> Vec<EventView>,
    ) -> Result<Planned, ApiError> {
        let history = self.catalog.read().history(owner);
        let mut before = self.deployed(owner, target);
        if owner.scope() == Scope::Component {
            for (name, wanted) in &mut target.components {
                let mut kept = before.components.get(name).cloned().unwrap_or_default();
                kept.doc = wanted.doc.take();
                kept.restarted = wanted.restarted;
                *wanted = kept;
            }
        }

        let request = Request {
            is_rollback: options.is_undo,
            is_dry_run: options.is_dry_run,
            ..self.request(owner, &before, target)?
        };
        let facts = self.facts(owner, history.as_deref(), &before, target, &request);
        for name in facts.obstacles.keys() {
            if let Some(new) = request.services.get(name) {
                self.check_engine_support(&new.component)?;
            }
        }

        // A rollback must not wait for a service that may be broken, so its events become dead letters.
        if !options.is_undo {
            check_queues_empty(&self.catalog.read(), &request.removed)?;
        }

        target.plan = plan::plan(&facts, &request).map_err(refused)?;
        // Visitors require a routed service, whatever other services say of it.
        for route in target.sources.values().filter(|it| it["http"].is_object()) {
            let optional = &mut target.plan.optional;
            optional.retain(|name| route["component"] != name.as_str());
        }

        let mut plan = self.describe(&Comparison {
            facts: &facts,
            request: &request,
            before: &before,
            target,
            events_of,
        });
        plan.name = owner.as_str().to_owned();
        if !options.is_undo {
            login_files::check_release(self.catalog, owner, &before, target)?;
        }
        sources::plan(
            &mut plan,
            &self.catalog.read(),
            owner,
            &before,
            target,
            options,
        )?;

        if facts.is_halted && plan.changes.is_empty() {
            let effect = "completes the release that has halted";
            plan.changes.push(planned(
                PlannedAction::Change,
                "project",
                &plan.name,
                effect,
            ));
        }

        // Hash only definitions and changes, because a new secret's ciphertext differs between plans.
        // Values are hashed as text, because stored ones may be encrypted after the confirmation.
        let [was, wanted] = [&before, &*target].map(|it| self.catalog.decrypted_state(it));
        let docs: Vec<_> = wanted
            .components
            .values()
            .map(|wanted| &wanted.doc)
            .collect();
        let changes = plan
            .changes
            .iter()
            .map(|change| (&change.action, &change.name, &change.fields));
        let release = history.as_ref().map(|project| project.release.id);
        let base = json_hash(&(release, &was, docs, changes.collect::<Vec<_>>()));
        plan.base = format!("{base:016x}");

        mark_restarts(&before, target);
        if owner.scope() == Scope::Component {
            before
                .components
                .retain(|name, _| target.components.contains_key(name));
        }

        Ok(Planned {
            plan,
            base: (history, before),
            components: request
                .services
                .into_values()
                .map(|new| new.component)
                .collect(),
        })
    }

    /// Lists the changes to components, and the warnings about them.
    fn describe(&self, comparison: &Comparison<'_>) -> ProjectPlan {
        let Comparison {
            facts,
            request,
            target,
            ..
        } = *comparison;
        let steps = &target.plan;
        let mut plan = ProjectPlan::default();
        let run = |job| Change::new(PlannedAction::Run, job, Effect::RunsJob);
        let mut changes: Vec<_> = target.external_jobs().map(run).collect();

        for (name, new) in &request.services {
            let obstacle = facts.obstacles.get(name);
            plan.warnings
                .extend(obstacle.map(|reason| format!("{name} cannot start: {reason}")));
            let old = facts.deployed.get(name);
            let is_started = steps.starts.contains(name);
            if request.scope == Scope::Project && facts.stopped.contains(name) && !is_started {
                plan.warnings.push(format!(
                    "{name} is stopped, and stays so; start it with `maelctl start {name}`"
                ));
            }

            let runs = steps.jobs().any(|job| job == name);
            let is_same = |old: &Service| {
                old.component.to_doc() == new.component.to_doc()
                    && (old.settings, &old.depends_on) == (new.settings, &new.depends_on)
            };
            match old {
                None => {
                    let effect = Effect::of_start(&new.component, runs);
                    changes.push(Change::new(PlannedAction::Create, name, effect));
                }
                Some(old) if !is_same(old) => {
                    let is_undo = request.is_rollback;
                    plan.warnings
                        .extend(data_warnings(&old.component, &new.component, is_undo));
                    plan.notes
                        .extend(restart_default_note(&old.component, &new.component));
                    changes.push(self.describe_change(comparison, old, new, runs));
                }
                Some(_) if runs => changes.push(run(name)),
                Some(_) if is_started => {
                    let effect = Effect::Resumes(&new.component);
                    changes.push(Change::new(PlannedAction::Change, name, effect));
                }
                Some(_) if steps.restarts.contains_key(name) => {}
                Some(old) => plan
                    .warnings
                    .extend(completed_server_warning(&old.component)),
            }
        }

        differences::describe(&mut plan, comparison);
        plan.notes.extend(steps.halts.iter().map(|(name, reason)| {
            format!("once {name} is up, a failure halts this release instead of rolling it back, because {reason}")
        }));
        for (name, reason) in &steps.restarts {
            let effect = Effect::Restarts(reason);
            match changes.iter_mut().find(|change| change.name == name) {
                Some(change) => change.effect = effect,
                None => changes.push(Change::new(PlannedAction::Change, name, effect)),
            }
        }

        for (name, old) in &facts.deployed {
            if request.removed.contains(name) {
                changes.push(Change::new(PlannedAction::Remove, name, Effect::Stops));
                plan.warnings.extend(old.component.persistent_image_volumes().map(|volume| {
                    format!(
                        "what {name} has stored in its image's `VOLUME {}` stays in volume {}; a service of another name does not get it, unless it mounts that as an external volume",
                        volume.target, volume.source
                    )
                }));
            } else if request.scope == Scope::Project
                && !request.services.contains_key(name)
                && !old.component.labels.contains_key(ONE_OFF_LABEL)
            {
                plan.warnings.push(format!(
                    "component {name} is no longer in the project but was kept; remove it with `--prune`"
                ));
            }
        }

        plan.changes = changes.into_iter().map(|it| it.render(steps)).collect();
        plan
    }

    /// Rejects names that are in use outside a project.
    pub(crate) fn check_names(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectState,
    ) -> Result<(), ApiError> {
        let ReleaseOwner::Project(project) = owner else {
            return Ok(());
        };

        let definitions = self.catalog.read();
        let own = definitions
            .projects
            .get(project)
            .map(|project| project.members.clone())
            .unwrap_or_default();

        let check = |what: String, exists: bool, is_member: &dyn Fn(&ProjectResources) -> bool| {
            let mut projects = definitions.projects.iter();
            let whose = match projects.find(|(_, project)| is_member(&project.members)) {
                Some((other, _)) => format!("belongs to project {other}"),
                None if exists => "already exists and is not managed by this project".to_owned(),
                None => return Ok(()),
            };
            let hint = "give the project another name with `--project-name`, or rename the service";
            Err(ApiError::conflict(format!("{what} {whose}")).hint(hint))
        };

        let wanted = target.members();
        for name in wanted.components.difference(&own.components) {
            let exists = definitions.component(name).is_some();
            check(format!("component {name}"), exists, &|members| {
                members.components.contains(name)
            })?;
        }
        for name in wanted.sources.difference(&own.sources) {
            let exists = definitions.sources.contains_key(name);
            check(format!("event source {name}"), exists, &|members| {
                members.sources.contains(name)
            })?;
        }
        Ok(())
    }

    /// Plans a release for seeds alone. A rollback reverts them even if it leaves a component in place.
    pub(crate) fn plan_seeds(&self, plan: &mut ProjectPlan, target: &ProjectState) {
        if !plan.changes.is_empty() {
            return;
        }
        for (volume, seed) in &target.seeds {
            if self
                .catalog
                .read()
                .seed(volume)
                .is_none_or(|current| current.seed != *seed)
            {
                let effect = "syncs local file changes to the volume";
                plan.changes
                    .push(planned(PlannedAction::Change, "volume", volume, effect));
            }
        }
    }

    /// Plans a release for a change of the update policy.
    fn plan_updates(&self, plan: &mut ProjectPlan, project: &ProjectName, target: &ProjectState) {
        let old = self
            .catalog
            .read()
            .current_content(project)
            .map(|it| it.update.clone());
        let (old, new) = (old.unwrap_or_default(), &target.update);
        if (&old.schedule, &old.follows) == (&new.schedule, &new.follows) {
            return;
        }

        let effect = match &new.schedule {
            Some(_) if old.schedule == new.schedule => {
                "changes which services follow their tags on its schedule".to_owned()
            }
            Some(schedule) => {
                format!("deploys newer images by itself, on the schedule {schedule} (UTC)")
            }
            None => "no longer deploys newer images by itself".to_owned(),
        };
        plan.changes.push(PlannedChange {
            fields: vec!["update".to_owned()],
            ..planned(PlannedAction::Change, "project", project, &effect)
        });
    }

    /// The components of `target`, without the invalid ones, which [`Self::plan`] reports.
    pub(crate) fn target_components(&self, target: &ProjectState) -> Vec<Component> {
        let definitions = self.catalog.read();
        let components = target.components.iter();
        components
            .filter_map(|(name, wanted)| definitions.wanted(name, wanted).ok())
            .collect()
    }

    /// Fails if there are Docker engines, and all lack a feature that the component requests.
    fn check_engine_support(&self, new: &Component) -> Result<(), ApiError> {
        let status = self.view.status();
        let engines: Vec<_> = status
            .nodes
            .values()
            .filter(|node| node.runtime == "docker")
            .collect();
        for label in new.engine_constraints() {
            if !engines.is_empty() && !engines.iter().any(|node| label.is_met(&node.labels)) {
                let message = format!(
                    "component {} requests a GPU or a custom container runtime, but no node has the label {label}",
                    new.name
                );
                let hint = format!(
                    "configure the GPU or OCI runtime in Docker on a node and run `maelctl node set NODE --label {label}`, or remove the requirement"
                );
                return Err(ApiError::invalid(message).hint(hint));
            }
        }
        Ok(())
    }

    /// Describes a component change: its changed fields and effect.
    fn describe_change<'c>(
        &self,
        comparison: &Comparison<'c>,
        old: &Service,
        new: &'c Service,
        runs: bool,
    ) -> Change<'c> {
        let is_replaced = new.replaces(old);
        let old = &old.component;
        let new = &new.component;
        let was = &comparison.before.components[&new.name];
        let wanted = &comparison.target.components[&new.name];

        let mut fields = fields(old, new);
        if !wanted.service.is_empty() {
            fields = file_keys::rename(fields, old, new);
        }
        fields.extend(project_fields(was, wanted));

        let count = self
            .view
            .status()
            .instance_reports(&new.name)
            .filter(|report| report.serves())
            .count();
        let effect = match count {
            _ if new.kind == Kind::Job => Effect::of_start(new, runs),
            _ if comparison.target.plan.starts.contains(&new.name) => Effect::of_start(new, runs),
            _ if comparison.facts.stopped.contains(&new.name) => Effect::RemainsStopped,
            _ if !is_replaced => Effect::KeepsRunning,
            0 => Effect::of_start(new, runs),
            1 if new.update_order == UpdateOrder::StopFirst => {
                let is_routed = self.catalog.read().sources.is_routed(&new.name);
                let can_overlap = !new.workload.publishes_ports()
                    && !new.uses_host_network()
                    && !new.has_shared_writes()
                    && new.writable_volumes().is_empty();
                let service = Some(wanted.service.as_str()).filter(|name| !name.is_empty());
                Effect::Interrupts {
                    service: service.unwrap_or_else(|| new.name.as_str()),
                    seconds: start_seconds(&(comparison.events_of)(&new.name)),
                    could_start_first: is_routed && can_overlap,
                }
            }
            _ if new.update_order == UpdateOrder::StopFirst && new.max_per_node.get() > 1 => {
                Effect::ReplacesByNode(count)
            }
            _ => Effect::Replaces(count),
        };

        Change {
            action: PlannedAction::Change,
            name: &new.name,
            fields,
            effect,
            keeps_volumes: is_replaced && !old.kept_volumes().is_disjoint(&new.kept_volumes()),
        }
    }
}

fn refused(refusal: Refusal) -> ApiError {
    let message = format!("nothing was changed: {refusal}");
    match refusal {
        Refusal::Impossible { .. } => ApiError::conflict(message),
        Refusal::Orphan { from, .. } => ApiError::conflict(message).hint(format!(
            "add `--prune`, which stops {from} first and removes it; its volumes are kept"
        )),
        Refusal::Stopped(name) => ApiError::conflict(message)
            .hint(format!("start it with `maelctl start {name}`, and try again")),
        Refusal::Cycle(..) => ApiError::invalid(message),
        Refusal::NoJob { job, .. } => ApiError::invalid(message).hint(format!(
            "set `before` to an existing job, or define the job with `maelctl comp put {job} --kind job ...`"
        )),
    }
}

/// Gives the services that the plan restarts a new time of restart, which replaces their instances. The
/// others keep theirs, also in a rollback to a release from before it.
fn mark_restarts(before: &ProjectState, target: &mut ProjectState) {
    for name in target.plan.restarts.keys() {
        let wanted = target.components.entry(name.clone());
        wanted.or_insert_with(|| before.components[name].clone());
    }

    let now = Clock::wall();
    for (name, wanted) in &mut target.components {
        let old = before.components.get(name).map(|it| it.restarted);
        wanted.restarted = wanted.restarted.max(old.unwrap_or_default());
        if target.plan.restarts.contains_key(name) {
            wanted.restarted = later(wanted.restarted, now);
        }
    }
}

/// Explains the limit that a service gets when it has no `restart`.
fn restart_default_note(old: &Component, new: &Component) -> Option<String> {
    let name = &new.name;
    let is_new = new.restart_limit != old.restart_limit;
    (is_new && new.restart_limit == Some(RestartLimit::Auto)).then(|| {
        format!(
            "{name} will stay down if it fails, unless its image has a port or a health check; to have it restarted, set `restart: on-failure`"
        )
    })
}

fn completed_server_warning(component: &Component) -> Option<String> {
    let name = &component.name;
    let has_ports = component.declared_ports().next().is_some();
    (has_ports && component.is_completed()).then(|| {
        format!(
            "{name} has completed (exited) and no longer listens on its ports; rerun it with `maelctl \
             start {name}`, or set `restart: always`"
        )
    })
}

/// Estimated downtime in seconds: the last start's duration plus one second for the stop.
fn start_seconds(events: &[EventView]) -> Option<u64> {
    let last = events
        .iter()
        .rfind(|event| event.kind == EventKind::Ready.to_string())?;
    // An instance becomes ready again whenever a new daemon adopts it.
    let first = |kind: EventKind| {
        let mut own = events.iter().filter(|event| event.subject == last.subject);
        Wall::parse(&own.find(|event| event.kind == kind.to_string())?.at)
    };
    let took = first(EventKind::Ready)?.since(first(EventKind::Starting)?);
    Some(took.as_secs() + 1)
}

fn json_hash(value: &impl Serialize) -> u64 {
    hash64(&serde_json::to_vec(value).unwrap_or_default())
}

/// Whether the plan changes a resource. Only then is a warning about its definition worth repeating.
pub(crate) fn is_affected(plan: &ProjectPlan, resource: &str) -> bool {
    plan.changes.iter().any(|change| change.name == resource)
}

/// Warnings about the effect of a change on a component's existing volumes.
fn data_warnings(old: &Component, new: &Component, is_undo: bool) -> Vec<String> {
    let mut all = Vec::new();
    if is_undo && old.may_have_upgraded_data(new) {
        all.push(
            "the older image may not be able to read volume data written by the newer image"
                .to_owned(),
        );
    }
    all.extend(new.orphaned_data_warning(old));
    if !is_undo {
        all.extend(new.moved_volume_warnings(old));
    }

    for name in new.named_volumes().map(|volume| &volume.source) {
        if old.named_volumes().any(|volume| volume.source == *name)
            && old.volume_driver(name) != new.volume_driver(name)
        {
            all.push(format!("cannot change the driver or options of existing volume {name}; set a different `name` on the volume to create a new one (data is not copied)"));
        }
    }
    all.iter()
        .map(|text| format!("{}: {text}", new.name))
        .collect()
}

/// A change that lists no fields.
fn planned(action: PlannedAction, kind: &str, name: &impl ToString, effect: &str) -> PlannedChange {
    PlannedChange {
        action: action.into(),
        kind: kind.to_owned(),
        name: name.to_string(),
        fields: Vec::new(),
        effect: effect.to_owned(),
        keeps_instances: false,
    }
}

/// Formats the value of a field.
fn shown(value: &Value) -> String {
    match value.as_str() {
        Some(text) => text.to_owned(),
        None if value.is_null() || *value == json!([]) => "none".to_owned(),
        None => value.to_string(),
    }
}

/// The changes to what a project keeps beside the definition of a component.
fn project_fields(was: &DesiredComponent, wanted: &DesiredComponent) -> Vec<String> {
    let depends_on = (was.depends_on != wanted.depends_on).then(|| "depends_on".to_owned());
    let names: BTreeSet<_> = was.settings.keys().chain(wanted.settings.keys()).collect();
    let secrets = names
        .into_iter()
        .filter(|name| was.settings.get(*name) != wanted.settings.get(*name))
        .map(|name| format!("secret {name}"));
    depends_on.into_iter().chain(secrets).collect()
}

/// Lists the differences between two definitions.
fn fields(old: &Component, new: &Component) -> Vec<String> {
    let (gone, changed) = old.differences(new);
    let before = old.redacted();
    let after = new.redacted();
    let value = |doc: &Value, path: &str| shown(path.split('.').fold(doc, |doc, key| &doc[key]));

    let mut all = Vec::new();
    let is_new_image = before["pinned"] != after["pinned"];
    if is_new_image && before["image"] == after["image"] {
        all.push("image: new digest".to_owned());
    }

    let files: Vec<_> = new
        .volumes
        .iter()
        .filter(|volume| volume.kind == VolumeKind::Files || volume.seed.is_some())
        .filter(|volume| !old.volumes.contains(volume))
        .collect();
    all.extend(
        files
            .iter()
            .map(|volume| format!("files at {}", volume.target)),
    );

    for path in gone.into_iter().chain(changed).collect::<BTreeSet<_>>() {
        // Maelstrom derives these: the address of a direct service, its project, and the origin of a new image.
        if path == "host_number" || path == "project" || (path == "pull" && is_new_image) {
            continue;
        }
        if NON_SECRET_FIELD_PREFIXES
            .iter()
            .any(|start| path.starts_with(start))
        {
            let (before, after) = (value(&before, &path), value(&after, &path));
            // One of the documents only spells out a default.
            if before != after {
                all.push(format!("{path}: {before} -> {after}"));
            }
        } else if path
            .strip_prefix("env.")
            .is_some_and(|name| !new.env.contains_key(name))
        {
            all.push(format!("{path}: removed"));
        } else if path != "volumes" || files.is_empty() {
            all.push(path);
        }
    }
    all
}
