//! Removes expired previews, and deletes the volumes and snapshots of removed ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::admin::api::NodeOutage;
use crate::base::clock::Clock;
use crate::base::id::ProjectName;
use crate::daemon::agent::Services;
use crate::daemon::agent::rpc::ListInstances;
use crate::daemon::context::controller::{BoxError, Controller};
use crate::daemon::volumes::rpc::{FindData, RemoveVolume};
use crate::daemon::volumes::status::outage;
use crate::model::snapshot::SnapshotHistory;
use crate::placement::controller::Scope;
use crate::placement::rendezvous::Key;
use crate::registry::edit::{Edit, EditError};
use crate::registry::rows::previews::{self, Preview};
use crate::registry::rows::releases::SnapshotKind;
use crate::registry::rows::{image_volumes, projects, snapshot_policies, snapshots, volume_claims};

/// A pass only reads in-memory state, unless work is due.
const INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct PreviewController(pub(crate) Arc<Services>);

fn is_due(preview: &Preview) -> bool {
    preview.is_terminating || preview.expires <= Clock::wall()
}

impl Controller for PreviewController {
    const NAME: &str = "previews";
    type Key = ProjectName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        let definitions = self.0.catalog.read();
        let due = definitions.previews.0.values().filter(|one| is_due(one));
        due.map(|one| one.name.clone()).collect()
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
                .get(name, project.release.id, SnapshotKind::Target)
                .cloned();
            // During a partition, a permanent project may have taken the name.
            if target
                .ok_or("the preview's release has not replicated to this node yet")?
                .preview
                .is_none()
            {
                return self.apply(vec![previews::remove(preview)]).await;
            }
            let mut edits = vec![previews::terminate(preview)];
            edits.extend(projects::removal(&self.0.catalog.read(), name, &project));
            return self.apply(edits).await;
        }
        if !preview.is_terminating {
            return self.apply(vec![previews::terminate(preview)]).await;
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
        let volumes = BTreeSet::from_iter(preview.all_volumes(&self.0.catalog.read()).cloned());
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
        let writer = self.0.audited_writer();
        for edit in edits {
            match writer.edit(edit).await {
                Ok(_) | Err(EditError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Deletes every copy of a volume. Fails while the node of one is down.
    async fn delete_volume(&self, preview: &Preview, volume: &str) -> Result<(), BoxError> {
        let (services, name) = (&*self.0, || volume.to_owned());
        let found = services
            .cluster
            .gather_all(&FindData([name()].into()))
            .await;
        let found = found
            .responses
            .into_iter()
            .filter(|(_, names)| !names.is_empty());
        let mut nodes = BTreeSet::from_iter(found.map(|(node, _)| node));
        {
            let definitions = services.catalog.read();
            let is_replaced = definitions.previews.0.get(&preview.name) != Some(preview);
            // An admin may have shared the volume with another project.
            if is_replaced
                || definitions
                    .users(volume)
                    .iter()
                    .any(|one| definitions.component(one).is_some())
            {
                return Ok(());
            }
            nodes.extend(definitions.volume_claims.claimants(volume));
            nodes.extend(
                definitions
                    .node_bindings
                    .having(volume)
                    .map(|(_, one)| one.node),
            );
            if let Some(last) = definitions.volume_moves.get(volume) {
                nodes.extend(last.stale.iter().copied());
            }
        }
        for &node in &nodes {
            if outage(services, node) != Some(NodeOutage::Removed) {
                let removed = services.cluster.call(node, &RemoveVolume(name())).await;
                removed.map_err(|error| {
                    format!(
                        "cannot delete volume {volume} on node {}: {error}",
                        services.cluster.name(node)
                    )
                })?;
            }
        }
        let mut edits = vec![
            snapshots::update([name()], |_, history, _| {
                *history = SnapshotHistory::default()
            }),
            snapshot_policies::reset(name()),
        ];
        // An image may have declared a volume that no node created.
        nodes.insert(services.me.node);
        for node in nodes {
            edits.extend([
                volume_claims::release(node, name()),
                image_volumes::forget(name(), node),
            ]);
        }
        self.apply(edits).await
    }
}
