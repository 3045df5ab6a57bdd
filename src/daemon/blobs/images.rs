//! Finds and removes the Docker images that nothing needs any more.
//!
//! Only Maelstrom's own retention tags are removed, so an image stays if it has any other tag. One
//! that runs by its tag, without a resolved digest, has no retention tag and is never removed.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_catalog::Catalog;
use maelstrom_model::component::Workload;
use maelstrom_model::image::ImageRef;

use super::ClusterBlobs;

impl ClusterBlobs {
    /// The retention tags on this node that no revision or release names.
    pub(crate) async fn unused_images(&self) -> Vec<String> {
        let context = &self.context;
        // A node that has not reached its cluster knows of no release.
        if context.cluster.members.load().known.is_joining {
            return Vec::new();
        }

        // Listed first, so that an image which a new release brings meanwhile is not among them.
        let mut names = context.runtime.images().await.unwrap_or_default();
        let catalog = Arc::clone(&context.catalog);
        let Ok(Some(needed)) = tokio::task::spawn_blocking(move || needed(&catalog)).await else {
            return Vec::new();
        };

        names.retain(|name| {
            ImageRef::parse(name).is_ok_and(|image| image.is_kept()) && !needed.contains(name)
        });
        names
    }

    /// Docker refuses to remove an image that a container uses.
    pub(crate) async fn remove_image(&self, name: &str, reason: &str) {
        match self.context.runtime.remove_image(name).await {
            Ok(()) => tracing::info!(image = name, reason, "removed an unused image"),
            Err(error) => {
                tracing::debug!(image = name, %error, "cannot remove an image; will retry")
            }
        }
    }
}

/// The retention tags of all revisions and releases. `None` if an unreadable row may need any.
///
/// Blocks for a few milliseconds per hundred components.
fn needed(catalog: &Catalog) -> Option<BTreeSet<String>> {
    let mut references = Vec::new();
    let mut add = |workload: &Workload| {
        if let Workload::Image(image) = workload {
            references.push(image.resolved_reference());
        }
    };

    catalog.for_each_revision(|_, component| add(&component.workload));
    let releases: Vec<_> = catalog.read().releases.all().cloned().collect();
    for component in releases.iter().flat_map(|release| release.definitions()) {
        add(&component.workload);
    }
    if catalog.read().require_collectable().is_err() {
        return None;
    }

    let tags = references
        .iter()
        .filter_map(|name| ImageRef::parse(name).ok()?.kept());
    Some(tags.map(|tag| tag.to_string()).collect())
}
