//! Rejects changes to the components that a release in progress has locked.

use std::collections::BTreeSet;

use maelstrom_admin::api::{ApiError, ErrorCode, rfc3339};
use maelstrom_base::id::ComponentName;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::projects::ReleaseOwner;

/// Fails with [`ErrorCode::Busy`] while a project release manages the component, because the release
/// would overwrite a direct change.
pub(crate) fn check_not_releasing(
    definitions: &Definitions,
    name: &ComponentName,
) -> Result<(), ApiError> {
    let components = [name.clone()].into();
    match definitions.projects.lock_holder(&components) {
        Some((ReleaseOwner::Project(_), _)) => check_unlocked(definitions, &components),
        // A component release detects a concurrent change and fails instead.
        Some((ReleaseOwner::Component(_), _)) | None => Ok(()),
    }
}

/// Fails with [`ErrorCode::Busy`] if a release locks any of these components.
pub(crate) fn check_unlocked(
    definitions: &Definitions,
    components: &BTreeSet<ComponentName>,
) -> Result<(), ApiError> {
    let Some((owner, project)) = definitions.projects.lock_holder(components) else {
        return Ok(());
    };
    let release = &project.release;
    let members = &project.members.components;
    let number = release.number;
    let began = rfc3339(release.began);
    let (message, hint) = match &owner {
        ReleaseOwner::Project(name) => (
            format!("release {number} of project {name} has been in progress since {began}"),
            format!(
                "wait for the release with `maelctl project show {name} --wait`, or abort it with `maelctl rollback {name}`"
            ),
        ),
        ReleaseOwner::Component(name) if members.len() == 1 => (
            format!(
                "component {name} is locked by another deploy, which has been taking a snapshot since {began}"
            ),
            "try again later".to_owned(),
        ),
        ReleaseOwner::Component(name) => {
            let job = members
                .iter()
                .find(|member| *member != name)
                .unwrap_or(name);
            (
                format!(
                    "component {name} is locked by another deploy, which has been running job {job} since {began}"
                ),
                format!("try again later; view the job output with `maelctl logs {job}`"),
            )
        }
    };
    Err(ApiError::new(ErrorCode::Busy, message).hint(hint))
}
