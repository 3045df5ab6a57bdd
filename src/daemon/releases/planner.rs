//! Plans a release: the changes and their effect on instances. Rejects a release that cannot
//! succeed or would modify resources that the project does not own.
//!
//! Planning does no IO. It begins with [`ReleasePlanner::plan`]; between its later steps, the caller
//! authorizes the release and asks other nodes.
//!
//! Never shows potentially secret values.

mod component;
mod networking;
mod placement;
mod protection;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{
    ApiError, ErrorCode, EventView, PlannedAction, PlannedChange, ProjectPlan,
};
use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_deploy::release::{Project, ProjectResources, find_cycle};
use maelstrom_model::component::{Kind, UpdateOrder, VolumeKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::source::Trigger;
use maelstrom_model::{Component, Source};
use maelstrom_node::ClusterView;
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::catalog::Catalog;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectSnapshot, dropped_sources};
use maelstrom_router::table::conflict;
use serde::Serialize;
use serde_json::Value;

use self::component::require_job;
use super::locks::check_unlocked;
use crate::context::Context;
use crate::context::binding_resolver::BindingResolver;

pub(crate) use self::component::ComponentRelease;
pub(super) use self::placement::DataSearch;

/// Prefixes of the fields whose values are safe to show.
const NON_SECRET_FIELD_PREFIXES: [&str; 10] = [
    "image",
    "pull",
    "kind",
    "port",
    "publish",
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
}

impl<'a> ReleasePlanner<'a> {
    pub(crate) fn of(context: &'a Context) -> Self {
        Self {
            catalog: &context.catalog,
            view: &context.view,
            node_bindings: context.node_bindings(),
        }
    }

    /// Computes the release plan and records in `target` which jobs must run. Also returns the
    /// snapshot of current state that the plan is based on. `events_of` gives the latest events of a
    /// component.
    pub(crate) fn plan(
        &self,
        name: &ProjectName,
        project: Option<&Project>,
        target: &mut ProjectSnapshot,
        is_undo: bool,
        https_port: Option<u16>,
        events_of: &impl Fn(&ComponentName) -> Vec<EventView>,
    ) -> Result<(ProjectPlan, ProjectSnapshot), ApiError> {
        if let Some(project) = project {
            check_unlocked(&self.catalog.read(), &project.members.components)?;
        }
        self.restart_stale_callers(target);
        let own = project
            .map(|project| project.members.clone())
            .unwrap_or_default();
        let mut members = own.clone();
        members.extend(target.members());
        let definitions = self.catalog.read();
        check_names(&definitions, target, &own)?;
        let known = definitions.current_content(name).map(|content| &**content);
        let before = definitions.snapshot(&members, &known.into_iter().collect::<Vec<_>>());
        let source_changes = source_changes(&definitions, &before, target, https_port)?;
        let mut changed = BTreeMap::new();
        for (name, wanted) in &target.components {
            if definitions.differs(name, wanted, &members) {
                let invalid = |invalid| ApiError::fields(&format!("component {name}"), invalid);
                let new = definitions.wanted(name, wanted).map_err(invalid)?;
                let old = definitions
                    .component(name)
                    .map(|entry| Component::clone(&entry.value));
                changed.insert(name.clone(), (old, new));
            }
        }
        target.migrations = if is_undo {
            BTreeMap::new()
        } else {
            migrations(&definitions, target, &changed)?
        };
        drop(definitions);
        // A new service changes the peers of all others, which is no reason to run their jobs again.
        let needs_jobs = |name: &ComponentName| {
            let [had, has] = [&before, &*target]
                .map(|content| content.components.get(name).map(|wanted| &wanted.settings));
            changed.get(name).is_some_and(|(old, new)| {
                had != has
                    || old
                        .as_ref()
                        .is_none_or(|old| !differs_only_in_peers(old, new))
            })
        };
        target.jobs = jobs(target, |name| needs_jobs(name) && !is_undo);
        target.jobs.extend(target.migrations.values().cloned());
        let mut plan = ProjectPlan {
            name: name.to_string(),
            ..ProjectPlan::default()
        };
        let run =
            |job: &ComponentName| planned(PlannedAction::Run, "component", job, JOB_RUN_EFFECT);
        plan.changes.extend(target.external_jobs().map(run));
        for (name, wanted) in &target.components {
            let runs = target.jobs.contains(name);
            match changed.get(name) {
                None if runs => plan.changes.push(run(name)),
                None => plan.warnings.extend(self.completed_server_warning(name)),
                Some((old, new)) => {
                    self.check_nodes_for(new, &mut plan.warnings)?;
                    if let Some(old) = old {
                        plan.warnings.extend(data_warnings(old, new, is_undo));
                    }
                    let old = old.as_ref().zip(before.components.get(name));
                    plan.changes
                        .push(self.describe(old, (new, wanted), runs, events_of));
                }
            }
        }
        for name in before
            .components
            .keys()
            .filter(|name| !target.components.contains_key(*name))
        {
            if target.prune {
                let effect = "stops all instances; volumes are kept";
                plan.changes
                    .push(planned(PlannedAction::Remove, "component", name, effect));
            } else {
                plan.warnings.push(format!(
                    "component {name} is no longer in the project but was kept; remove it with `--prune`"
                ))
            }
        }
        plan.changes.extend(source_changes);
        // Hash only definitions and changes, because a new secret's ciphertext differs between plans.
        let docs: Vec<_> = target
            .components
            .values()
            .map(|wanted| &wanted.doc)
            .collect();
        let changes = plan
            .changes
            .iter()
            .map(|change| (change.action, &change.name, &change.fields));
        let release = project.map(|project| project.release.id);
        let base = json_hash(&(release, &before, docs, changes.collect::<Vec<_>>()));
        plan.base = format!("{base:016x}");
        Ok((plan, before))
    }

    /// Plans a release for seeds alone. A rollback reverts them even if it leaves a component in place.
    pub(crate) fn plan_seeds(&self, plan: &mut ProjectPlan, target: &ProjectSnapshot) {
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

    /// The components of `target`, without the invalid ones, which [`Self::plan`] reports.
    pub(crate) fn target_components(&self, target: &ProjectSnapshot) -> Vec<Component> {
        let definitions = self.catalog.read();
        let components = target.components.iter();
        components
            .filter_map(|(name, wanted)| definitions.wanted(name, wanted).ok())
            .collect()
    }

    fn completed_server_warning(&self, name: &ComponentName) -> Option<String> {
        let entry = self.catalog.read().component(name).cloned()?;
        let has_ports = entry.value.declared_ports().next().is_some();
        (has_ports && entry.value.is_completed()).then(|| {
            format!(
                "{name} has completed (exited) and no longer listens on its ports; rerun it with `maelctl \
                 start {name}`, or set `restart: always`"
            )
        })
    }

    fn check_nodes_for(&self, new: &Component, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let (bound, _) = self.node_bindings.bind(new.clone(), &[], None)?;
        let placement = self.view.placement();
        let needs = needs(&bound);
        if !placement.fits_anywhere(&needs) {
            self.check_engine_support(new)?;
            let reason = placement.explain_no_fit(&needs);
            warnings.push(format!("no node can run {} now: {reason}", new.name));
        }
        Ok(())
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

    /// Describes a component change: its action, changed fields and effect.
    fn describe(
        &self,
        old: Option<(&Component, &DesiredComponent)>,
        (new, wanted): (&Component, &DesiredComponent),
        runs: bool,
        events_of: &impl Fn(&ComponentName) -> Vec<EventView>,
    ) -> PlannedChange {
        let Some((old, was)) = old else {
            return planned(
                PlannedAction::Create,
                "component",
                &new.name,
                &starts(new, runs),
            );
        };
        let mut fields = fields(old, new);
        let names: BTreeSet<_> = was.settings.keys().chain(wanted.settings.keys()).collect();
        let secrets = names
            .into_iter()
            .filter(|name| was.settings.get(*name) != wanted.settings.get(*name));
        let secrets: Vec<_> = secrets.map(|name| format!("secret {name}")).collect();
        let is_replaced = old.fingerprint(None) != new.fingerprint(None)
            || old.cfg != new.cfg
            || !secrets.is_empty();
        fields.extend(secrets);
        let count = self
            .view
            .status()
            .instance_reports(&new.name)
            .filter(|report| report.serves())
            .count();
        let mut effect = match count {
            _ if new.kind == Kind::Job => starts(new, runs),
            _ if !is_replaced => "no restart needed".to_owned(),
            0 => starts(new, runs),
            1 if new.update_order == UpdateOrder::StopFirst => {
                let time = start_seconds(&events_of(&new.name));
                let time = time.map_or_else(
                    || "until the new instance is ready".to_owned(),
                    |time| format!("for about {time} s"),
                );
                format!(
                    "replaces the instance; {} will be unavailable {time}",
                    wanted.service
                )
            }
            1 => "replaces the instance; the new one starts first".to_owned(),
            count if new.update_order == UpdateOrder::StopFirst && new.max_per_node.get() > 1 => {
                format!(
                    "replaces {count} instances; on each node, old instances stop before new ones start"
                )
            }
            count => format!("replaces {count} instances, one at a time"),
        };
        let keeps_data = !old.kept_volumes().is_disjoint(&new.kept_volumes());
        if is_replaced && keeps_data {
            effect.push_str("; volumes are kept");
        }
        PlannedChange {
            fields,
            ..planned(PlannedAction::Change, "component", &new.name, &effect)
        }
    }
}

/// Estimated downtime in seconds: the last start's duration plus one second for the stop.
fn start_seconds(events: &[EventView]) -> Option<u64> {
    let ready = events
        .iter()
        .rfind(|event| event.kind == EventKind::Ready.to_string())?;
    let mut events = events.iter();
    let began = events.rfind(|event| {
        event.kind == EventKind::Starting.to_string() && event.subject == ready.subject
    })?;
    Some(
        Wall::parse(&ready.at)?
            .since(Wall::parse(&began.at)?)
            .as_secs()
            + 1,
    )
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

const JOB_RUN_EFFECT: &str = "runs once, before its dependents are updated";

/// A change that lists no fields.
pub(crate) fn planned(
    action: PlannedAction,
    kind: &str,
    name: &impl ToString,
    effect: &str,
) -> PlannedChange {
    PlannedChange {
        action,
        kind: kind.to_owned(),
        name: name.to_string(),
        fields: Vec::new(),
        effect: effect.to_owned(),
    }
}

fn starts(component: &Component, runs: bool) -> String {
    match (component.kind, component.min_instances) {
        (Kind::Job, _) if runs => JOB_RUN_EFFECT.to_owned(),
        (Kind::Job, _) => "does not run during this release".to_owned(),
        _ if component.is_global => "starts one instance on each node".to_owned(),
        (Kind::Worker, 0) => "starts no instances".to_owned(),
        (_, 0) => "starts 1 instance; scales to zero when idle".to_owned(),
        (_, 1) => "starts 1 instance".to_owned(),
        (_, count) => format!("starts {count} instances"),
    }
}

fn differs_only_in_peers(old: &Component, new: &Component) -> bool {
    let mut rest = new.clone();
    rest.peers.clone_from(&old.peers);
    old.peers != new.peers && rest.to_doc() == old.to_doc()
}

/// The jobs to run: those that changed, and direct dependencies of changed components.
fn jobs(
    target: &ProjectSnapshot,
    changes: impl Fn(&ComponentName) -> bool,
) -> BTreeSet<ComponentName> {
    let changed = target.components.iter().filter(|(name, _)| changes(name));
    let concerned = changed.flat_map(|(name, wanted)| wanted.after.iter().chain([name]));
    let runs = |name: &&ComponentName| {
        target
            .components
            .get(*name)
            .is_some_and(|wanted| wanted.runs)
    };
    concerned.filter(runs).cloned().collect()
}

/// Maps each changed component to its pre-deploy (`before`) job. `changed` holds the components'
/// old and new definitions.
fn migrations(
    definitions: &Definitions,
    target: &ProjectSnapshot,
    changed: &BTreeMap<ComponentName, (Option<Component>, Component)>,
) -> Result<BTreeMap<ComponentName, ComponentName>, ApiError> {
    let mut migrations = BTreeMap::new();
    let components = target.components.iter();
    let mut order: BTreeMap<_, _> = components
        .map(|(name, wanted)| (name.clone(), wanted.after.clone()))
        .collect();
    for (name, (old, new)) in changed {
        if let Some(job) = &new.before
            && old.as_ref().is_none_or(|old| new.is_new_version_of(old))
        {
            let current = definitions.component(job).map(|entry| entry.value.kind);
            require_job(job, changed.get(job).map(|(_, job)| job.kind).or(current))?;
            order.entry(name.clone()).or_default().insert(job.clone());
            migrations.insert(name.clone(), job.clone());
        }
    }
    if let Some(names) = find_cycle(&order) {
        let names = names
            .iter()
            .map(ComponentName::as_str)
            .collect::<Vec<_>>()
            .join(", ");
        return Err(ApiError::invalid(format!(
            "the `before` field creates a dependency cycle between {names}"
        )));
    }
    Ok(migrations)
}

/// Lists the differences between two definitions.
pub(crate) fn fields(old: &Component, new: &Component) -> Vec<String> {
    let (gone, changed) = old.differences(new);
    let before = old.redacted();
    let after = new.redacted();
    let value = |doc: &Value, path: &str| match doc.pointer(&format!("/{}", path.replace('.', "/")))
    {
        None | Some(Value::Null) => "none".to_owned(),
        Some(value) => value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned),
    };
    let mut all = Vec::new();
    let is_new_image = before["pinned"] != after["pinned"];
    if is_new_image && before["image"] == after["image"] {
        all.push("image: new digest".to_owned());
    }
    let files = new
        .volumes
        .iter()
        .filter(|volume| volume.kind == VolumeKind::Files || volume.seed.is_some());
    let files: Vec<_> = files
        .filter(|volume| !old.volumes.contains(volume))
        .collect();
    all.extend(
        files
            .iter()
            .map(|volume| format!("files at {}", volume.target)),
    );
    for path in gone.into_iter().chain(changed).collect::<BTreeSet<_>>() {
        // Maelstrom derives these: the address of a direct service, and the origin of a new image.
        if path == "host_number" || (path == "pull" && is_new_image) {
            continue;
        }
        if NON_SECRET_FIELD_PREFIXES
            .iter()
            .any(|start| path.starts_with(start))
        {
            all.push(format!(
                "{path}: {} -> {}",
                value(&before, &path),
                value(&after, &path)
            ));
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

/// Rejects names that are in use outside this project.
fn check_names(
    definitions: &Definitions,
    target: &ProjectSnapshot,
    own: &ProjectResources,
) -> Result<(), ApiError> {
    let check = |what: String, exists: bool, is_member: &dyn Fn(&ProjectResources) -> bool| {
        let mut projects = definitions.projects.iter();
        let whose = match projects.find(|(_, project)| is_member(&project.members)) {
            Some((other, _)) => format!("belongs to project {other}"),
            None if exists => "already exists and is not managed by this project".to_owned(),
            None => return Ok(()),
        };
        let hint = "give the project another name with `--project-name`, or rename the service";
        Err(ApiError::new(ErrorCode::Conflict, format!("{what} {whose}")).hint(hint))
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

/// Plans the source changes. Rejects a source whose route or port conflicts with another.
fn source_changes(
    definitions: &Definitions,
    before: &ProjectSnapshot,
    target: &ProjectSnapshot,
    https_port: Option<u16>,
) -> Result<Vec<PlannedChange>, ApiError> {
    let all = || definitions.sources.values().map(|entry| &*entry.value);
    let own = all().filter(|source| before.sources.contains_key(&source.name));
    let dropped: Vec<_> = dropped_sources(own, target).collect();
    let new = target.sources.iter();
    let new: Vec<_> = new
        .filter_map(|(name, doc)| Source::parse(name, doc).ok())
        .collect();
    let staying = all()
        .filter(|source| !dropped.contains(source) && !target.sources.contains_key(&source.name));
    let future: Vec<_> = staying.chain(&new).collect();
    let change = |action, source: &Source| {
        let trigger = listens_to(source, definitions, https_port);
        planned(action, "source", &source.name, &trigger)
    };
    let mut changes: Vec<_> = dropped
        .iter()
        .map(|source| change(PlannedAction::Remove, source))
        .collect();
    for source in &new {
        let has_port =
            |other: &&&Source| other.name != source.name && other.tcp_port() == source.tcp_port();
        let port = source.tcp_port().and_then(|_| future.iter().find(has_port));
        let other = conflict(source, future.iter().copied()).or_else(|| Some(&port?.name));
        if let Some(other) = other {
            let message = format!(
                "{} is already used by event source {other}",
                listens_to(source, definitions, https_port)
            );
            let hint = if before.sources.contains_key(other) {
                "use `--prune` to remove resources that are no longer in the project"
            } else {
                "choose another hostname with `--host`, or publish another port"
            };
            return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
        }
        match before.sources.get(&source.name) {
            None => changes.push(change(PlannedAction::Create, source)),
            Some(doc) if *doc != source.to_doc() => {
                changes.push(change(PlannedAction::Change, source))
            }
            Some(_) => {}
        }
    }
    Ok(changes)
}

/// A short description of a source's trigger.
pub(crate) fn listens_to(
    source: &Source,
    definitions: &Definitions,
    https_port: Option<u16>,
) -> String {
    match &source.trigger {
        Trigger::Http(http) => {
            let host = http.host.as_deref().unwrap_or("*");
            let path = format!("{}{}", http.path, http.method_label());
            match https_port.filter(|_| definitions.expects_certificate(host)) {
                Some(443) => format!("https://{host}{path}"),
                Some(port) => format!("https://{host}:{port}{path}"),
                None => format!("http://{host}{path}"),
            }
        }
        Trigger::Tcp(tcp) => format!("TCP port {}", tcp.listen.map_or(0, u16::from)),
        Trigger::Cron(cron) => format!("schedule {}", cron.expression),
        Trigger::Sqs(_) => "a queue".to_owned(),
    }
}
