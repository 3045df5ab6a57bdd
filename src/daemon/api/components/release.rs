//! Submits a change with a `before` job as a release, and waits for its outcome. The release continues if
//! the client or this node goes away.

use std::sync::Arc;

use super::ValidatedComponent;
use crate::admin::api::{ApiError, ErrorCode};
use crate::base::clock::Clock;
use crate::base::id::{CallId, ComponentName};
use crate::daemon::api::projects::check_unlocked;
use crate::daemon::api::{ApiContext, change};
use crate::daemon::monitor::event_log::AUTHOR;
use crate::deploy::release::{Release, ReleaseFailure, Stage};
use crate::registry::edit::{EditError, EditOutcome};
use crate::registry::rows::projects::{BeginRelease, ReleaseOwner};
use crate::registry::rows::releases::{DesiredComponent, ProjectSnapshot};

pub(super) async fn run(
    context: &ApiContext,
    checked: &ValidatedComponent,
    job: ComponentName,
    call: Option<CallId>,
    ends_instances: bool,
) -> Result<EditOutcome, ApiError> {
    let ValidatedComponent { new, old, .. } = checked;
    let name = &new.name;
    let Ok(_upgrade_waits) = Arc::clone(&context.deploys).try_read_owned() else {
        return Err(busy(name, "cannot be changed while this node is upgraded"));
    };
    let mut wanted = DesiredComponent {
        doc: new.to_doc(),
        ..DesiredComponent::default()
    };
    if checked.has_explicit_kind {
        wanted.doc["kind"] = serde_json::json!(new.kind);
    }
    let target = ProjectSnapshot {
        components: [(name.clone(), wanted)].into(),
        jobs: [job.clone()].into(),
        migrations: [(name.clone(), job.clone())].into(),
        call,
        bindings: checked
            .home
            .iter()
            .map(|binding| (name.clone(), binding.clone()))
            .collect(),
        ends_instances,
        ..ProjectSnapshot::default()
    };
    let (owner, id) = (
        ReleaseOwner::Component(name.clone()),
        context.admission.random(),
    );
    let base = {
        let definitions = context.catalog.read();
        check_unlocked(&definitions, &[name.clone(), job.clone()].into())?;
        if definitions.component(name).map(|entry| entry.version)
            != old.as_ref().map(|entry| entry.version)
        {
            return Err(lost_race(name));
        }
        (
            definitions.projects.of(&owner).cloned(),
            definitions.snapshot(&target.members(), &[]),
        )
    };
    let release = Release {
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
    let problem = outcome(context, name, id).await?;
    let version = context
        .catalog
        .read()
        .component(name)
        .map(|entry| entry.version);
    let Some(ReleaseFailure { component, text }) = problem else {
        return Ok(EditOutcome {
            version,
            created: old.is_none(),
            changed: true,
            warnings: Vec::from_iter(
                old.as_ref()
                    .and_then(|old| new.orphaned_data_warning(&old.value)),
            ),
            ..EditOutcome::default()
        });
    };
    if component.as_ref() == Some(name) {
        let message = format!(
            "component {name} was not changed, although the job that runs before a change has run: {text}"
        );
        return Err(ApiError::conflict(
            message,
            version.map(|version| version.to_string()).as_deref(),
        ));
    }
    let message = format!(
        "nothing was changed, because the job {job}, which runs before a change, failed: {text}"
    );
    Err(ApiError::new(ErrorCode::Upstream, message)
        .hint(format!("`maelctl logs {job}` shows its output")))
}

/// Waits for a release to finish, and returns the failure reason, if any.
async fn outcome(
    context: &ApiContext,
    name: &ComponentName,
    id: u64,
) -> Result<Option<ReleaseFailure>, ApiError> {
    let (owner, mut changes) = (
        ReleaseOwner::Component(name.clone()),
        context.catalog.changes(),
    );
    loop {
        let row = context.catalog.read().projects.of(&owner).cloned();
        let release = row
            .as_ref()
            .and_then(|row| row.releases().find(|one| one.id == id));
        match &release.ok_or_else(|| lost_race(name))?.stage {
            Stage::Done => return Ok(None),
            Stage::Failed(problem) => return Ok(Some(problem.clone())),
            Stage::Rolling | Stage::GoingBack(_) => {}
        }
        if context
            .stopping
            .run_until_cancelled(changes.changed())
            .await
            .is_none()
        {
            let message =
                "this node is stopping; the deploy continues on another node or after the restart";
            return Err(ApiError::new(ErrorCode::Unavailable, message).hint(format!(
                "`maelctl comp show {name}` says whether the change was made"
            )));
        }
    }
}

fn lost_race(name: &ComponentName) -> ApiError {
    busy(
        name,
        "is being changed: another deploy began at the same time",
    )
}

fn busy(name: &ComponentName, reason: &str) -> ApiError {
    ApiError::new(ErrorCode::Busy, format!("component {name} {reason}"))
        .hint("try again later; `maelctl` waits for it")
}
