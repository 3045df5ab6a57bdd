//! Submits a change that needs a `before` job or a snapshot as a release, and waits for its outcome.
//! The release continues if the client or this node goes away.

use maelstrom_admin::api::{ApiError, ErrorCode, restore_advice};
use maelstrom_base::id::ComponentName;
use maelstrom_deploy::release::{Release, ReleaseFailure, Stage};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_registry::edit::{EditError, EditOutcome};
use maelstrom_registry::rows::Entry;
use maelstrom_registry::rows::projects::{BeginRelease, ReleaseOwner};

use crate::api::ApiContext;
use crate::api::projects::snapshot_outcomes;
use crate::context::event_log::AUTHOR;
use crate::releases::locks::check_unlocked;
use crate::releases::planner::ComponentRelease;

impl ApiContext {
    /// Replaces `old`, and reports the snapshots in `notes`.
    pub(in crate::api) async fn run_release(
        &self,
        release: ComponentRelease<'_>,
        old: Option<&Entry<Component>>,
        notes: &mut Vec<String>,
    ) -> Result<EditOutcome, ApiError> {
        let ComponentRelease {
            target,
            undo_to,
            new,
            snapshots,
        } = release;
        let name = &new.name;
        let Ok(_upgrade_waits) = self.deploys.try_read() else {
            return Err(busy(
                name,
                "cannot be changed while this node is being upgraded",
            ));
        };
        let owner = ReleaseOwner::Component(name.clone());
        let id = self.agent.admission.random();
        let base = {
            let definitions = self.catalog.read();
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
            ..Release::new(base.0.as_deref(), id, Clock::wall(), self.view.me())
        };
        let begin = BeginRelease {
            name: owner,
            release,
            target,
            base,
        };
        match self.try_edit(begin.into()).await {
            Err(EditError::Conflict) => return Err(lost_race(name)),
            result => result?,
        };
        let release = outcome(self, name, id).await?;
        let version = self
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
                warnings: old
                    .and_then(|old| new.orphaned_data_warning(&old.value))
                    .into_iter()
                    .collect(),
                ..EditOutcome::default()
            });
        };
        let commands = self
            .catalog
            .read()
            .restore_commands(release.is_locked.then_some(&release));
        let restore: String = commands
            .iter()
            .map(|command| format!("; {}", restore_advice(command)))
            .collect();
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
    let owner = ReleaseOwner::Component(name.clone());
    let mut changes = context.catalog.changes();
    loop {
        let row = context.catalog.read().projects.of(&owner).cloned();
        let release = row
            .as_ref()
            .and_then(|row| row.releases().find(|release| release.id == id));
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
