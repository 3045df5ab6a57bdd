//! Explains what a release is waiting for. Uses only replicated state, so every node can respond.

use maelstrom_catalog::Catalog;
use maelstrom_deploy::release::{Project, SnapshotState, Stage};
use maelstrom_node::ClusterView;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ReleaseSide;

/// What a release waits for, other than the services, whose status says that.
pub(crate) fn reasons(
    catalog: &Catalog,
    view: &ClusterView,
    owner: &ReleaseOwner,
    project: &Project,
) -> Vec<String> {
    let release = &project.release;
    let mut stopping = Vec::new();
    if release.is_open() {
        for name in &release.stopped {
            let home = catalog
                .read()
                .component(name)
                .and_then(|it| it.value.home.clone());
            if let Some(home) = home
                && !view.status().nodes.contains_key(&home.node)
            {
                stopping.push(format!(
                    "{name}: node {} must confirm that it has stopped, but is down",
                    home.name
                ));
            }
        }
    }
    if release.stage != Stage::Rolling || !stopping.is_empty() {
        return stopping;
    }

    let target = catalog
        .read()
        .releases
        .get(owner, release.id, ReleaseSide::Target)
        .cloned();
    let Some(target) = target else {
        // The first release of a component is implied, and has no definitions of its own.
        if !release.put.is_empty() {
            return Vec::new();
        }
        return vec!["the release's definitions have not replicated to this node yet".into()];
    };

    let is_pulling =
        !target.plan.pulls.is_empty() && release.put.is_empty() && release.stopped.is_empty();
    match release.next_snapshot() {
        Some((_, SnapshotState::Pending)) | None if is_pulling && !release.is_locked => {
            return vec!["the new images are being pulled".into()];
        }
        Some((volume, _)) => {
            return vec![format!("the snapshot of volume {volume} has not finished")];
        }
        None => {}
    }
    if release.needs_lock(&target.plan) {
        return vec!["not all nodes have acknowledged the deploy lock".into()];
    }
    Vec::new()
}
