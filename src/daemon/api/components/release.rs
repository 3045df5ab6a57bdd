//! Submits a change that needs a `before` job or a snapshot as a release, and waits for its outcome.
//! The release continues if the client or this node goes away.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::admin::api::{ApiError, ErrorCode, restore_advice};
use crate::base::clock::Clock;
use crate::base::id::ComponentName;
use crate::daemon::api::projects::{check_unlocked, snapshot_outcomes};
use crate::daemon::api::{ApiContext, change};
use crate::daemon::context::event_log::AUTHOR;
use crate::deploy::release::{Release, ReleaseFailure, SnapshotState, Stage};
use crate::model::Component;
use crate::registry::edit::{EditError, EditOutcome};
use crate::registry::rows::Entry;
use crate::registry::rows::projects::{BeginRelease, ReleaseOwner};
use crate::registry::rows::releases::{DesiredComponent, ProjectSnapshot};

/// The planned release of a single component.
pub(in crate::daemon::api) struct ComponentRelease<'a> {
    pub(in crate::daemon::api) target: ProjectSnapshot,
    /// For a rollback, the revision to restore.
    pub(in crate::daemon::api) undo_to: Option<u32>,
    new: &'a Component,
    snapshots: BTreeMap<String, SnapshotState>,
}

impl<'a> ComponentRelease<'a> {
    pub(in crate::daemon::api) fn new(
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

    /// Adds the snapshots that the change needs. Unprotected volumes are reported in `notes`.
    pub(in crate::daemon::api) fn plan_snapshots(
        &mut self,
        context: &ApiContext,
        notes: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let owner = ReleaseOwner::Component(self.new.name.clone());
        self.snapshots = context.component_snapshots(&owner, &self.target, notes);
        context.check_volume_nodes(self.snapshots.keys())
    }

    pub(in crate::daemon::api) fn describe_snapshots(&self) -> impl Iterator<Item = String> {
        self.snapshots.keys().map(|volume| {
            format!("a snapshot of volume {volume} will be taken before the change is applied")
        })
    }

    /// Whether anything must precede the change. If not, the caller writes it directly.
    pub(in crate::daemon::api) fn is_needed(&self) -> bool {
        !self.target.jobs.is_empty() || !self.snapshots.is_empty()
    }

    /// Replaces `old`, and reports the snapshots in `notes`.
    pub(in crate::daemon::api) async fn run(
        self,
        context: &ApiContext,
        old: Option<&Entry<Component>>,
        notes: &mut Vec<String>,
    ) -> Result<EditOutcome, ApiError> {
        let Self {
            target,
            undo_to,
            new,
            snapshots,
        } = self;
        let name = &new.name;
        let Ok(_upgrade_waits) = Arc::clone(&context.deploys).try_read_owned() else {
            return Err(busy(
                name,
                "cannot be changed while this node is being upgraded",
            ));
        };
        let (owner, id) = (
            ReleaseOwner::Component(name.clone()),
            context.admission.random(),
        );
        let base = {
            let definitions = context.catalog.read();
            check_unlocked(&definitions, &(&target.members().components | &target.jobs))?;
            if definitions.component(name).map(|entry| entry.version)
                != old.map(|entry| entry.version)
            {
                return Err(lost_race(name));
            }
            (
                definitions.projects.of(&owner).cloned(),
                definitions.snapshot(&target.members(), &[]),
            )
        };
        let release = Release {
            undo_to,
            snapshots,
            author: AUTHOR.try_with(Clone::clone).ok(),
            ..Release::new(base.0.as_deref(), id, Clock::wall(), context.view.me())
        };
        let begin = BeginRelease {
            name: owner,
            release,
            target,
            base,
        };
        match context.try_edit(begin.into()).await {
            Err(EditError::Conflict) => return Err(lost_race(name)),
            result => result.map_err(change::to_api_error)?,
        };
        let release = outcome(context, name, id).await?;
        let version = context
            .catalog
            .read()
            .component(name)
            .map(|entry| entry.version);
        let Stage::Failed(ReleaseFailure { component, text }) = &release.stage else {
            let taken = snapshot_outcomes(&release).into_iter();
            notes.extend(taken.map(|(volume, text)| format!("volume {volume}: {text}")));
            return Ok(EditOutcome {
                version,
                created: old.is_none(),
                changed: true,
                warnings: Vec::from_iter(old.and_then(|old| new.orphaned_data_warning(&old.value))),
                ..EditOutcome::default()
            });
        };
        let commands = context
            .catalog
            .read()
            .restore_commands(release.is_locked.then_some(&release));
        let restore = String::from_iter(
            commands
                .iter()
                .map(|command| format!("; {}", restore_advice(command))),
        );
        Err(match component {
            Some(failed) if failed == name => {
                let message = if release.ran.is_empty() {
                    format!("component {name} was not changed: {text}")
                } else {
                    format!(
                        "component {name} was not changed, but its pre-deploy job already ran: {text}{restore}"
                    )
                };
                ApiError::conflict(
                    message,
                    version.map(|version| version.to_string()).as_deref(),
                )
            }
            Some(job) => {
                let message = format!(
                    "the component was not changed, because pre-deploy job {job} failed: {text}"
                );
                ApiError::new(ErrorCode::Upstream, message).hint(format!(
                    "view the job output with `maelctl logs {job}`{restore}"
                ))
            }
            None => ApiError::new(ErrorCode::Upstream, format!("nothing was changed: {text}")),
        })
    }
}

/// Waits for a release to finish.
async fn outcome(context: &ApiContext, name: &ComponentName, id: u64) -> Result<Release, ApiError> {
    let (owner, mut changes) = (
        ReleaseOwner::Component(name.clone()),
        context.catalog.changes(),
    );
    loop {
        let row = context.catalog.read().projects.of(&owner).cloned();
        let release = row
            .as_ref()
            .and_then(|row| row.releases().find(|one| one.id == id));
        let release = release.ok_or_else(|| lost_race(name))?;
        if !release.is_open() {
            return Ok(release.clone());
        }
        if context
            .stopping
            .run_until_cancelled(changes.changed())
            .await
            .is_none()
        {
            let message = "this node is shutting down; the deploy will resume on another node or after this node restarts";
            return Err(ApiError::new(ErrorCode::Unavailable, message).hint(format!(
                "check whether the change was applied with `maelctl comp show {name}`"
            )));
        }
    }
}

fn lost_race(name: &ComponentName) -> ApiError {
    busy(name, "is locked by a concurrent deploy")
}

fn busy(name: &ComponentName, reason: &str) -> ApiError {
    ApiError::new(ErrorCode::Busy, format!("component {name} {reason}"))
        .hint("try again later; `maelctl` retries automatically")
}
