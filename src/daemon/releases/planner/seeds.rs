//! Finds the conflicts between a release's local files and its volumes, before anything changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use maelstrom_admin::api::{ApiError, ProjectPlan};
use maelstrom_base::id::NodeId;
use maelstrom_model::component::VolumeKind;
use maelstrom_model::seed::{Obstacle, OnConflict, Resolution};
use maelstrom_registry::rows::releases::ProjectState;

use crate::context::Context;
use crate::volumes::seeds::{MergePreview, PreviewMerge};

/// The seeded volumes whose place another local mount takes, as after renaming a directory. Docker
/// would still show their files.
fn replaced_volumes(context: &Context, target: &ProjectState) -> Vec<PreviewMerge> {
    let definitions = context.catalog.read();
    let mut replaced = BTreeMap::new();
    for (name, wanted) in &target.components {
        let (Some(old), Ok(new)) = (
            definitions.component(name),
            definitions.wanted(name, wanted),
        ) else {
            continue;
        };

        for mount in &old.value.volumes {
            let mut local = new
                .volumes
                .iter()
                .filter(|volume| volume.seed.is_some() || volume.kind == VolumeKind::Files);
            if let Some(seed) = mount.seed
                && !target.seeds.contains_key(&mount.source)
                && local.any(|volume| Path::new(&mount.target).starts_with(&volume.target))
            {
                let request = PreviewMerge {
                    volume: mount.source.clone(),
                    index: seed.index,
                    target: mount.target.clone(),
                    is_file: mount.is_single_file(),
                    is_rollback: false,
                    is_replaced: true,
                };
                replaced.insert(mount.source.clone(), request);
            }
        }
    }
    replaced.into_values().collect()
}

/// Fails unless `answer` resolves all conflicts, and records it in `target`.
pub(crate) async fn resolve_seeds(
    context: &Context,
    plan: &mut ProjectPlan,
    target: &mut ProjectState,
    answer: Option<OnConflict>,
    is_rollback: bool,
) -> Result<(), ApiError> {
    let answer = answer.or_else(|| is_rollback.then_some(OnConflict::Keep));
    let mounts: BTreeMap<_, _> = target
        .mounts()
        .map(|mount| (mount.source.clone(), mount))
        .collect();

    let mut problems = Vec::new();
    let mut hints = BTreeSet::new();
    for (volume, seed) in &target.seeds {
        let current = context
            .catalog
            .read()
            .seed(volume)
            .map(|desired| desired.seed.index);
        if current == Some(seed.index) {
            continue;
        }
        let Some(mount) = mounts.get(volume) else {
            continue;
        };

        let request = PreviewMerge {
            volume: volume.clone(),
            index: seed.index,
            target: mount.target.clone(),
            is_file: mount.is_single_file(),
            is_rollback,
            is_replaced: false,
        };
        for node in nodes_of(context, plan, volume) {
            let preview = context.cluster.call(node, &request).await.map_err(|error| {
                let message = format!("nothing was changed: cannot compare volume {volume} with the local files: {error}");
                ApiError::unavailable(message)
            })?;
            let Some(MergePreview {
                conflicts,
                retained,
                deleted,
                obstacle,
                fingerprint,
            }) = preview
            else {
                continue;
            };

            if !deleted.is_empty() && !is_rollback {
                plan.warnings.push(format!("volume {volume}: deleting files that were deleted locally (a rollback restores them): {deleted}"));
            }
            if !retained.is_empty() {
                plan.warnings.push(format!("volume {volume}: keeping files that are not in the mount's local source directory, because they may be application data: {retained}"));
            }

            let resolution = Resolution {
                answer,
                fingerprint,
            };
            if conflicts.is_empty() {
                target
                    .resolutions
                    .entry(volume.clone())
                    .or_insert(resolution);
                continue;
            }
            target.resolutions.insert(volume.clone(), resolution);

            let (cause, hint) = explain(obstacle);
            let problem = format!("volume {volume}: {cause}: {conflicts}");
            if let Some(outcome) = outcome(answer, obstacle) {
                plan.warnings.push(format!("{problem}; {outcome}"));
            } else {
                problems.push(problem);
                hints.insert(hint);
            }
        }
    }

    if !is_rollback && answer != Some(OnConflict::Overwrite) {
        for problem in hidden_files(context, target).await {
            problems.push(problem);
            hints.insert("if the container still needs these files, copy them to the new mount's local source directory with `maelctl cp`. To continue, add `--on-conflict overwrite`; the old volume is unmounted but not deleted");
        }
    }

    if problems.is_empty() {
        return Ok(());
    }
    let message = format!("nothing was changed: {}", problems.join("; "));
    Err(ApiError::conflict(message).hint(hints.into_iter().collect::<Vec<_>>().join("; ")))
}

/// The nodes on which the plan has a volume, or else all live ones.
fn nodes_of(context: &Context, plan: &ProjectPlan, volume: &str) -> BTreeSet<NodeId> {
    let planned = plan.volumes.iter().filter(|planned| planned.name == volume);
    let mut nodes: BTreeSet<_> = planned
        .filter_map(|planned| planned.node_id.parse().ok())
        .collect();
    if nodes.is_empty() {
        nodes = context.cluster.live_nodes();
    }
    nodes
}

/// What `answer` does about a conflict, or `None` if it does not resolve it.
fn outcome(answer: Option<OnConflict>, obstacle: Option<Obstacle>) -> Option<&'static str> {
    Some(match (answer?, obstacle) {
        (OnConflict::Overwrite, None) => "applying the local changes and deletions to these files",
        (OnConflict::Keep, None) => "keeping the volume's version of these files",
        (
            OnConflict::Keep,
            Some(Obstacle::BinaryFiles | Obstacle::Directory | Obstacle::NoAccess),
        ) => "skipping all local changes for this volume",
        _ => return None,
    })
}

/// Describes the files that containers have written to the [`replaced_volumes`].
async fn hidden_files(context: &Context, target: &ProjectState) -> Vec<String> {
    let mut problems = Vec::new();
    for request in replaced_volumes(context, target) {
        let previews = context.cluster.gather_all(&request).await.responses;
        if let Some(found) = previews
            .into_values()
            .flatten()
            .find(|preview| !preview.conflicts.is_empty())
        {
            problems.push(format!(
                "unmounting volume {} would hide files that a container has written: {}",
                request.volume, found.conflicts
            ));
        }
    }
    problems
}

/// Returns the cause of a conflict and its remedy.
fn explain(obstacle: Option<Obstacle>) -> (&'static str, &'static str) {
    match obstacle {
        None => (
            "files have changed both locally and in the volume, or binary files exist only in the volume",
            "add `--on-conflict keep` to keep the volume's version, or `--on-conflict overwrite` to apply the local changes and deletions",
        ),
        Some(Obstacle::BinaryFiles) => (
            "binary files have changed both locally and in the volume; merging could corrupt a database",
            "add the database files to `.maelignore`, or use `--on-conflict keep` to leave the volume unchanged. To replace the files, use `maelctl cp`",
        ),
        Some(Obstacle::HiddenFiles) => (
            "a new nested mount would hide files that a container has written",
            "copy those files to the new mount's source with `maelctl cp`, then delete the originals with `maelctl exec`",
        ),
        Some(Obstacle::Directory) => (
            "a local file would replace a directory that contains files written by a container",
            "rename the directory in the container with `maelctl exec`",
        ),
        Some(Obstacle::NoAccess) => (
            "maelstromd must run as root on the Docker host to update a writable mount",
            "add `:ro` to the mount, or run maelstromd as root. To skip updating a mounted directory, use `--on-conflict keep`",
        ),
    }
}
