//! Plans the direct change of one component: its pre-deploy job, its snapshots and the notes for the
//! user.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::ApiError;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_deploy::release::SnapshotState;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, NodeBinding, ServiceDependency};
use maelstrom_model::units::format_duration;
use maelstrom_placement::scheduler;
use maelstrom_registry::rows::Entry;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectSnapshot};
use maelstrom_registry::workers;
use serde_json::Value;

use super::ReleasePlanner;
use crate::context::Context;
use crate::releases::volume_checks::check_volume_nodes;

/// The release of a single component, for a change that needs a `before` job or a snapshot.
pub(crate) struct ComponentRelease<'a> {
    pub(crate) target: ProjectSnapshot,
    /// For a rollback, the revision to restore.
    pub(crate) undo_to: Option<u32>,
    pub(crate) new: &'a Component,
    pub(crate) snapshots: BTreeMap<String, SnapshotState>,
}

impl<'a> ComponentRelease<'a> {
    pub(crate) fn new(
        new: &'a Component,
        has_explicit_kind: bool,
        job: Option<ComponentName>,
    ) -> Self {
        let mut wanted = DesiredComponent {
            doc: new.to_doc(),
            ..DesiredComponent::default()
        };
        if has_explicit_kind {
            wanted.doc["kind"] = serde_json::json!(new.kind);
        }
        let target = ProjectSnapshot {
            components: [(new.name.clone(), wanted)].into(),
            jobs: job.iter().cloned().collect(),
            migrations: job.into_iter().map(|job| (new.name.clone(), job)).collect(),
            ..ProjectSnapshot::default()
        };
        Self {
            target,
            undo_to: None,
            new,
            snapshots: BTreeMap::new(),
        }
    }

    /// Adds the snapshots that the change needs, and reports the impossible ones in `notes`. None is
    /// optional, because the user has seen no plan.
    pub(crate) fn plan_snapshots(
        &mut self,
        context: &Context,
        notes: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let planner = ReleasePlanner::of(context);
        let owner = ReleaseOwner::Component(self.new.name.clone());
        for (volume, node) in planner.existing_volumes_at_risk(&owner, &self.target) {
            let policy = context.catalog.read().snapshot_policies.get(&volume);
            match planner.impossible(&policy, node) {
                Some(reason) => {
                    notes.push(format!("volume {volume} cannot be snapshotted: {reason}"))
                }
                None => _ = self.snapshots.insert(volume, SnapshotState::Pending),
            }
        }
        check_volume_nodes(context, self.snapshots.keys())
    }

    pub(crate) fn describe_snapshots(&self) -> impl Iterator<Item = String> {
        self.snapshots.keys().map(|volume| {
            format!("a snapshot of volume {volume} will be taken before the change is applied")
        })
    }

    /// Whether anything must precede the change. If not, the caller writes it directly.
    pub(crate) fn is_needed(&self) -> bool {
        !self.target.jobs.is_empty() || !self.snapshots.is_empty()
    }
}

/// Checks that the component named as a pre-deploy job (`before`) exists and is a job. `kind` is
/// `None` if it does not exist.
pub(super) fn require_job(job: &ComponentName, kind: Option<Kind>) -> Result<(), ApiError> {
    let problem = match kind {
        Some(Kind::Job) => return Ok(()),
        Some(_) => "is not a job",
        None => "does not exist",
    };
    let message = format!("invalid `before` field: component {job} {problem}");
    Err(ApiError::invalid(message).hint(format!(
        "set `before` to an existing job, or define the job with `maelctl comp put {job} --kind job ...`"
    )))
}

impl ReleasePlanner<'_> {
    /// The pre-deploy job to run, or `None` if the change replaces no instances. Label changes are
    /// ignored, because they are used to trigger restarts.
    pub(crate) fn job_before(
        &self,
        new: &Component,
        old: Option<&Entry<Component>>,
    ) -> Result<Option<ComponentName>, ApiError> {
        let is_replaced = old.is_none_or(|old| new.is_new_version_of(&old.value));
        let Some(job) = new.before.as_ref().filter(|_| is_replaced) else {
            return Ok(None);
        };
        let definitions = self.catalog.read();
        require_job(
            job,
            definitions.component(job).map(|entry| entry.value.kind),
        )?;
        Ok(Some(job.clone()))
    }

    /// Says that a direct change to a project's component does not last.
    pub(crate) fn overwrite_note(&self, name: &ComponentName) -> Option<String> {
        let definitions = self.catalog.read();
        let (project, _) = definitions.projects.containing(name)?;
        Some(format!(
            "the next `maelctl deploy` of project {project} overwrites this change; to keep it, make it in the Compose file"
        ))
    }

    /// Collects advisory messages about a definition.
    pub(crate) fn notes(
        &self,
        new: &Component,
        doc: &Value,
        is_dry_run: bool,
        live: &BTreeSet<NodeId>,
    ) -> Vec<String> {
        let mut notes = self.notes_on_change(new, doc, is_dry_run);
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
        for used in self.catalog.read().settings.resolve(new) {
            if used.setting.is_none() {
                let name = used.key.name;
                notes.push(format!(
                    "setting {name} does not exist, so no instance can start; create it with \
                     `maelctl cfg put {name}=VALUE`"
                ));
            }
        }
        let placement = self.view.placement();
        let needs = scheduler::needs(new);
        if !placement.fits_anywhere(&needs) {
            let replaced = new
                .home
                .as_ref()
                .and_then(|binding| self.explain_replaced_node(binding, live));
            let reason = replaced.unwrap_or_else(|| placement.explain_no_fit(&needs));
            notes.push(format!("no node can run the component: {reason}"));
        }
        notes
    }

    /// Explains how to continue if a new node has taken the name of the bound one. The binding does
    /// not follow the name, because a database would silently start empty.
    fn explain_replaced_node(
        &self,
        binding: &NodeBinding,
        live: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let old = binding.node;
        let name = &binding.name;
        if live.contains(&old) {
            return None;
        }
        let new = live
            .iter()
            .find(|node| self.node_bindings.name(**node) == *name)?;
        let advice = if !binding.volumes.is_empty() {
            let volumes = binding
                .volumes
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(" ");
            format!(
                "recover the data with `maelctl volume restore {volumes}`, or start without the data with --constraint node={new}"
            )
        } else if !binding.paths.is_empty() {
            format!(
                "copy the bind-mounted data to the new host, and then use --constraint node={new}"
            )
        } else {
            format!("remove the old node with `maelctl node rm {old}`")
        };
        Some(format!(
            "the component is pinned to node {name}, which was replaced by a new node with the same name; {advice}"
        ))
    }

    fn notes_on_change(&self, new: &Component, doc: &Value, is_dry_run: bool) -> Vec<String> {
        let definitions = self.catalog.read();
        let may_be_worker =
            new.min_instances > 0 && workers::infer_worker(&definitions, new).is_some();
        let worker = may_be_worker.then(|| {
            format!(
                "if the command does not listen on a port, use --kind worker; without that flag, \
                 the component is detected as a worker only after the start timeout ({})",
                format_duration(new.start_timeout)
            )
        });
        let Some(old) = definitions.component(&new.name).map(|entry| &*entry.value) else {
            return worker.into_iter().chain(new.notes(doc)).collect();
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
        notes.extend(worker);
        notes.extend(new.notes(doc));
        notes
    }
}
