//! Publishes this node's images for locality-aware placement, and garbage-collects unreferenced
//! ones.
//!
//! Only images that this node pulled are ever removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_catalog::Catalog;
use maelstrom_model::component::Workload;
use maelstrom_model::image::ImageRef;
use maelstrom_node::status::image_hash;
use maelstrom_runtime::Runtime;
use tokio::sync::watch;

use crate::agent::Agent;
use crate::context::controller::{BoxError, LocalController};

/// Image listing interval while definitions are unchanged. Docker takes about 100 ms for hundreds
/// of images.
const INTERVAL: Duration = Duration::from_secs(30);

/// Minimum interval between listings. Short, because users deploy a component right after building
/// its image.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of images published. Each takes up to 11 bytes of a 64 KiB row.
const MAX_PUBLISHED: usize = 4096;

/// Image GC interval.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

/// Retention of an image after its last reference is gone.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct ImageController {
    agent: Arc<Agent>,
    changes: watch::Receiver<u64>,
    gc_candidates: GcCandidates,
    next_cleanup: Mono,
}

impl ImageController {
    pub(crate) fn new(agent: &Arc<Agent>) -> Self {
        Self {
            agent: Arc::clone(agent),
            changes: agent.context.catalog.changes(),
            gc_candidates: GcCandidates::default(),
            next_cleanup: Mono(0),
        }
    }
}

impl LocalController for ImageController {
    const NAME: &str = "images";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let context = &self.agent.context;
        let Some(names) = context.runtime.images().await else {
            return Ok(());
        };
        let distinct: BTreeSet<u32> = names.iter().filter_map(|name| image_hash(name)).collect();
        let hashes = distinct.into_iter().take(MAX_PUBLISHED).collect();
        self.agent
            .update_info(move |info| info.images = hashes)
            .await;
        let now = context.clock.mono();
        if self.next_cleanup <= now {
            self.next_cleanup = now.after(CLEANUP_INTERVAL);
            let catalog = Arc::clone(&context.catalog);
            let needed = tokio::task::spawn_blocking(move || needed(&catalog)).await?;
            for name in self.gc_candidates.due(&names, &needed, now) {
                remove(&*context.runtime, &name).await;
            }
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(MIN_INTERVAL).await;
        _ = tokio::time::timeout(INTERVAL, self.changes.changed()).await;
    }
}

async fn remove(runtime: &dyn Runtime, name: &str) {
    match runtime.remove_image(name).await {
        Ok(()) => tracing::info!(image = name, "removed an unused image"),
        Err(error) => tracing::debug!(image = name, %error, "cannot remove an image; will retry"),
    }
}

/// Local names of the images referenced by any current or past revision. Blocks for a few
/// milliseconds per hundred components.
fn needed(catalog: &Catalog) -> BTreeSet<String> {
    let names: Vec<ComponentName> = catalog.read().names().cloned().collect();
    let mut references = Vec::new();
    for name in names {
        // Lock per component, to avoid blocking writers.
        let definitions = catalog.read();
        let component = definitions.component(&name).map(|entry| &entry.value);
        if let Some(Workload::Image(image)) = component.map(|component| &component.workload) {
            references.push(image.resolved_reference());
        }
        let docs = definitions.unparsed_documents(&name);
        references.extend(docs.iter().filter_map(|doc| {
            let pinned = doc.get("pinned").and_then(|name| name.as_str());
            let name = pinned.or_else(|| doc.get("image")?.as_str());
            name.map(str::to_owned)
        }));
    }
    let references = references.iter();
    let images = references.filter_map(|name| ImageRef::parse(name).ok()?.kept());
    images.map(|image| image.to_string()).collect()
}

/// Unreferenced images pulled by this node, with the time each was first seen unreferenced.
#[derive(Debug, Default)]
struct GcCandidates(BTreeMap<String, Mono>);

impl GcCandidates {
    /// Returns the images to remove.
    fn due(&mut self, names: &[String], needed: &BTreeSet<String>, now: Mono) -> Vec<String> {
        let is_unreferenced = |name: &&String| {
            ImageRef::parse(name).is_ok_and(|image| image.is_kept()) && !needed.contains(*name)
        };
        let unreferenced = names.iter().filter(is_unreferenced);
        let since = |name: &String| self.0.get(name).copied().unwrap_or(now);
        self.0 = unreferenced
            .map(|name| (name.clone(), since(name)))
            .collect();
        let due = self
            .0
            .iter()
            .filter(|(_, since)| now.since(**since) >= RETENTION);
        due.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulled_image_is_removed_a_day_after_last_reference() {
        let tags = [
            "app:maelstrom-0000000000000000000000000000000a",
            "app:maelstrom-0000000000000000000000000000000b",
            "app:1",
        ];
        let names = tags.map(str::to_owned);
        let hours = |hours: u64| Mono(0).after(Duration::from_secs(hours * 3600));
        let both = names.clone().into();
        let only_first = [names[0].clone()].into();
        let mut gc_candidates = GcCandidates::default();
        assert!(gc_candidates.due(&names, &both, hours(0)).is_empty());
        assert!(
            gc_candidates
                .due(&names, &only_first, hours(100))
                .is_empty()
        );
        assert!(
            gc_candidates
                .due(&names, &only_first, hours(123))
                .is_empty()
        );
        assert_eq!(
            gc_candidates.due(&names, &only_first, hours(124)),
            [names[1].clone()]
        );
        // A rollback references the image again.
        assert!(gc_candidates.due(&names, &both, hours(125)).is_empty());
        assert!(
            gc_candidates
                .due(&names, &only_first, hours(126))
                .is_empty()
        );
    }
}
