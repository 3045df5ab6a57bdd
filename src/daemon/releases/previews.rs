//! Plans the release of a preview, removes expired previews, and deletes the volumes and snapshots of
//! removed ones. `registry::access` keeps the references of a preview within its project.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_admin::api::{ApiError, NodeOutage, ProjectSpec};
use maelstrom_base::id::ProjectName;
use maelstrom_io::clock::Clock;
use maelstrom_model::component::VolumeKind;
use maelstrom_model::snapshot::SnapshotHistory;
use maelstrom_placement::controller::Scope;
use maelstrom_placement::rendezvous::Key;
use maelstrom_registry::edit::{Edit, EditError};
use maelstrom_registry::rows::previews::{self, Preview};
use maelstrom_registry::rows::releases::{ProjectState, ReleaseSide};
use maelstrom_registry::rows::{image_volumes, snapshot_policies, snapshots, volume_claims};

use super::removal::{self, Removal};
use crate::agent::rpc::ListInstances;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};
use crate::volumes::rpc::{FindData, RemoveVolume, volume_users};
use crate::volumes::status::outage;

/// A pass only reads in-memory state, unless work is due.
const INTERVAL: Duration = Duration::from_secs(2);

const TTL_MAX_SECONDS: u64 = 90 * 24 * 3600;

pub(crate) struct PreviewController(pub(crate) Arc<Context>);

fn is_due(preview: &Preview) -> bool {
    preview.is_terminating || preview.expires <= Clock::wall()
}

fn terminate(preview: Preview) -> Edit {
    if !preview.is_terminating {
        tracing::info!(project = %preview.name, "removing the preview, because it has expired");
    }
    previews::terminate(preview)
}

impl Controller for PreviewController {
    const NAME: &str = "previews";
    type Key = ProjectName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        let definitions = self.0.catalog.read();
        let due = definitions
            .previews
            .0
            .values()
            .filter(|preview| is_due(preview));
        due.map(|preview| preview.name.clone()).collect()
    }

    fn scope(&self, name: &ProjectName) -> Scope {
        Scope::Leader(Key::controller(Self::NAME, name.as_str()))
    }

    async fn reconcile(&mut self, name: &ProjectName, (): &mut ()) -> Result<(), BoxError> {
        let preview = self.0.catalog.read().previews.0.get(name).cloned();
        let Some(preview) = preview.filter(is_due) else {
            return Ok(());
        };

        let project = self.0.catalog.read().projects.get(name).cloned();
        if let Some(project) = project {
            let target = self
                .0
                .catalog
                .read()
                .releases
                .get(name, project.release.id, ReleaseSide::Target)
                .cloned()
                .ok_or("the preview's release has not replicated to this node yet")?;
            // During a partition, a permanent project may have taken the name.
            if target.preview.is_none() && !target.is_removal() {
                return self.apply(vec![previews::remove(preview)]).await;
            }

            let mut edits = vec![terminate(preview)];
            if let Removal::Apply(edit) = removal::next(&self.0, name)? {
                edits.push(edit);
            }
            return self.apply(edits).await;
        }

        if !preview.is_terminating {
            return self.apply(vec![terminate(preview)]).await;
        }

        // Docker would recreate a volume for an instance that is still starting.
        for component in &preview.components {
            let found = self
                .0
                .cluster
                .gather_all(&ListInstances(Some(component.clone())))
                .await;
            if found.responses.values().any(|all| !all.is_empty()) {
                return Ok(());
            }
        }

        let volumes: BTreeSet<_> = preview
            .all_volumes(&self.0.catalog.read())
            .cloned()
            .collect();
        for volume in &volumes {
            self.delete_volume(&preview, volume).await?;
        }
        self.apply(vec![previews::remove(preview)]).await
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}

impl PreviewController {
    async fn apply(&self, edits: Vec<Edit>) -> Result<(), BoxError> {
        for edit in edits {
            match self.0.audited_edit(edit).await {
                Ok(_) | Err(EditError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Deletes every copy of a volume. Fails while the node of one is down.
    async fn delete_volume(&self, preview: &Preview, volume: &str) -> Result<(), BoxError> {
        let context = &*self.0;
        let name = || volume.to_owned();
        let found = context
            .cluster
            .gather_all(&FindData([name()].into()))
            .await
            .responses
            .into_iter()
            .filter(|(_, names)| !names.is_empty());
        let mut nodes: BTreeSet<_> = found.map(|(node, _)| node).collect();

        {
            let definitions = context.catalog.read();
            let is_replaced = definitions.previews.0.get(&preview.name) != Some(preview);
            // An admin may have shared the volume with another project.
            if is_replaced
                || definitions
                    .users(volume)
                    .iter()
                    .any(|user| definitions.versions(user).is_some())
            {
                return Ok(());
            }
            definitions.unknown.require_deletable(volume)?;

            nodes.extend(definitions.volume_claims.claimants(volume));
            nodes.extend(
                definitions
                    .node_bindings
                    .having(volume)
                    .map(|(_, binding)| binding.node),
            );
            if let Some(last) = definitions.volume_moves.get(volume) {
                nodes.extend(last.stale.iter().copied());
            }
        }

        for &node in &nodes {
            if outage(context, node) != Some(NodeOutage::Removed) {
                let removed = context.cluster.call(node, &RemoveVolume(name())).await;
                removed.map_err(|error| {
                    format!(
                        "cannot delete volume {volume} on node {}: {error}",
                        context.cluster.name(node)
                    )
                })?;
            }
        }
        tracing::info!(
            volume,
            "deleted the volume, because its preview was removed"
        );

        let mut edits = vec![
            snapshots::update([name()], |_, history, _| {
                *history = SnapshotHistory::default()
            }),
            snapshot_policies::reset(name()),
        ];
        // An image may have declared a volume that no node created.
        nodes.insert(context.me.node);
        for node in nodes {
            edits.extend([
                volume_claims::release(node, name()),
                image_volumes::forget(name(), node),
            ]);
        }
        self.apply(edits).await
    }
}

fn conflict(message: String) -> ApiError {
    ApiError::conflict(message)
        .hint("nothing was changed; to deploy a separate environment, choose another name")
}

/// Makes `target` a preview if it has a TTL. Expiry deletes all that a preview owns, so it adopts
/// nothing that exists. Returns the warnings of [`disable_sources`].
pub(crate) async fn plan_preview(
    context: &Context,
    name: &ProjectName,
    target: &mut ProjectState,
    ttl_seconds: Option<u64>,
) -> Result<Vec<(String, String)>, ApiError> {
    let old = context.catalog.read().previews.0.get(name).cloned();
    let exists = context.catalog.read().projects.contains_key(name);
    let ttl = match (&old, ttl_seconds) {
        (None, None) => return Ok(Vec::new()),
        (Some(old), _) if old.is_terminating => {
            let hint = "try again after the preview's instances and volumes are deleted; their nodes must be online";
            return Err(
                ApiError::conflict(format!("preview environment {name} is being removed"))
                    .hint(hint),
            );
        }
        (Some(_), None) => {
            return Err(conflict(format!(
                "project {name} is a preview environment; use `--preview` to update it"
            )));
        }
        (None, Some(_)) if exists => {
            return Err(conflict(format!(
                "project {name} exists and is not a preview environment"
            )));
        }
        (_, Some(seconds @ 1..=TTL_MAX_SECONDS)) => Duration::from_secs(seconds),
        (_, Some(_)) => {
            return Err(ApiError::invalid(
                "the TTL of a preview environment must be between 1s and 90d",
            ));
        }
    };

    let prefix = format!("{name}-");
    if !name.as_str().contains(ProjectSpec::PREVIEW_SEPARATOR)
        || target
            .components
            .keys()
            .any(|component| !component.as_str().starts_with(&prefix))
    {
        return Err(ApiError::invalid(
            "a preview environment must be named PROJECT--NAME, and its components PROJECT--NAME-SERVICE",
        ));
    }

    let (components, volumes) = old
        .map(|old| (old.components, old.volumes))
        .unwrap_or_default();
    let mut preview = Preview {
        name: name.clone(),
        expires: Clock::wall().after(ttl),
        is_terminating: false,
        components,
        volumes,
    };
    for component in target.components.keys() {
        let definitions = context.catalog.read();
        if preview.components.insert(component.clone())
            && (definitions.previews.of(component).is_some()
                || !definitions.image_volumes.of(component).is_empty())
        {
            return Err(conflict(format!(
                "name conflict: component {component} belongs to another preview environment or already has volumes"
            )));
        }
    }

    let named = target
        .mounts()
        .filter(|mount| mount.kind == VolumeKind::Volume);
    let mut new: BTreeSet<_> = named.map(|mount| mount.source).collect();
    new.retain(|volume| {
        preview.is_prefix_of(volume)
            && !preview.volumes.contains(volume)
            && !target.external_volumes.contains(volume)
    });
    check_volumes_are_new(context, &new).await?;
    preview.volumes.extend(new);

    target.preview = Some(preview);
    Ok(disable_sources(target))
}

/// Fails if a volume that a preview claims exists already.
async fn check_volumes_are_new(
    context: &Context,
    volumes: &BTreeSet<String>,
) -> Result<(), ApiError> {
    if volumes.is_empty() {
        return Ok(());
    }
    let found = context.cluster.gather_all(&FindData(volumes.clone())).await;
    let mut taken: BTreeSet<_> = found.responses.into_values().flatten().collect();
    taken.extend(volume_users(&context.catalog).into_keys());

    let definitions = context.catalog.read();
    let has_snapshots = |name: &str| {
        definitions
            .snapshots
            .get(name)
            .is_some_and(|history| !history.snapshots.is_empty())
    };
    match volumes
        .iter()
        .find(|volume| taken.contains(*volume) || has_snapshots(volume))
    {
        Some(volume) => Err(conflict(format!(
            "name conflict: volume {volume} already exists and does not belong to this preview environment"
        ))),
        None => Ok(()),
    }
}

/// Leaves only requests to start instances. Returns warnings, each after the name of its resource.
fn disable_sources(target: &mut ProjectState) -> Vec<(String, String)> {
    let mut warnings = Vec::new();
    target.sources.retain(|name, doc| {
        if doc.get("http").is_some() {
            return true;
        }
        doc["enabled"] = false.into();
        // Unlike a queue or port, a schedule is the preview's own, and may be enabled for a test.
        let is_kept = doc.get("cron").is_some();
        // A plan never lists an omitted source, so its component stands for it.
        let component = if is_kept {
            None
        } else {
            doc["component"].as_str()
        };
        warnings.push((
            component.map_or_else(|| name.to_string(), str::to_owned),
            format!("event source {name} is disabled in a preview environment"),
        ));
        is_kept
    });
    warnings
}
