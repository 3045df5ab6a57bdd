//! Rejects changes to the components that a release in progress has locked.

use maelstrom_admin::api::{ApiError, ErrorCode, rfc3339};
use maelstrom_base::id::ComponentName;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{ProjectState, ReleaseSide};
use maelstrom_registry::rows::{Definitions, revisions};

use crate::context::Context;

/// The ID of the release in progress, if a newer deploy may abort it. It must not interrupt what may
/// be migrating data: a job, or the start of a new image on a volume.
pub(crate) fn replaceable(context: &Context, owner: &ReleaseOwner) -> Option<String> {
    let definitions = context.catalog.read();
    let project = definitions.projects.of(owner)?.clone();
    let release = &project.release;
    let target = definitions
        .releases
        .get(owner, release.id, ReleaseSide::Target)?;
    let before = definitions
        .releases
        .get(owner, release.id, ReleaseSide::Before)?;

    let is_running = |job| release.started.contains(job) && !release.ran.contains(job);
    if !release.is_open() || target.is_removal() || target.plan.jobs().any(is_running) {
        return None;
    }

    let may_migrate = |name: &&ComponentName| {
        let old = before
            .components
            .get(*name)
            .and_then(|old| definitions.wanted(name, old).ok());
        definitions.component(name).is_some_and(|new| match &old {
            Some(old) => new.value.may_have_upgraded_data(old),
            None => new.value.remaining_min() > 0 && !new.value.written_data().is_empty(),
        })
    };
    let undecided: Vec<_> = release
        .put
        .iter()
        .filter(may_migrate)
        .filter_map(|name| {
            let revision = revisions::current_revision(&definitions, name)?;
            revision
                .outcome
                .is_none()
                .then_some((name, revision.fingerprint))
        })
        .collect();
    drop(definitions);

    let status = context.view.status();
    let have_started = undecided
        .iter()
        .all(|(name, version)| status.serves(name, version));
    have_started.then(|| format!("{:016x}", release.id))
}

/// Fails with [`ErrorCode::Busy`] if a release locks a component that a release of `target` needs.
pub(crate) fn check_unlocked(
    definitions: &Definitions,
    owner: &ReleaseOwner,
    target: &ProjectState,
) -> Result<(), ApiError> {
    let mut components = target.members().components;
    components.extend(target.plan.jobs().cloned());
    match owner {
        ReleaseOwner::Component(name) => _ = components.insert(name.clone()),
        ReleaseOwner::Project(name) => {
            let project = definitions.projects.get(name).into_iter();
            components.extend(project.flat_map(|project| project.members.components.clone()));
        }
    }

    let Some((holder, project)) = definitions.projects.lock_holder(&components) else {
        return Ok(());
    };

    let release = &project.release;
    let number = release.number;
    let began = rfc3339(release.began);
    let content = definitions
        .releases
        .get(&holder, release.id, ReleaseSide::Target);
    let job = content.and_then(|content| content.plan.jobs().next());
    let (message, hint) = match (&holder, job) {
        (ReleaseOwner::Project(name), _) => (
            format!("release {number} of project {name} has been in progress since {began}"),
            format!(
                "wait for the release with `maelctl project show {name} --wait`, or abort it with `maelctl rollback {name}`"
            ),
        ),
        (ReleaseOwner::Component(name), None) => (
            format!("component {name} is locked by another deploy, which began at {began}"),
            "try again later".to_owned(),
        ),
        (ReleaseOwner::Component(name), Some(job)) => (
            format!(
                "component {name} is locked by another deploy, which has been running job {job} since {began}"
            ),
            format!("try again later; view the job output with `maelctl logs {job}`"),
        ),
    };
    Err(ApiError::new(ErrorCode::Busy, message).hint(hint))
}
