//! Publishes this node's images for locality-aware placement, and garbage-collects unreferenced
//! ones: after a day, or at once if a disk is nearly full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::{Mono, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::ProblemKind;
use maelstrom_node::status::image_hash;

use crate::agent::Agent;
use crate::context::controller::{BoxError, LocalController};

/// Interval between checks for a full disk.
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
    /// When the published images were listed, unless they have changed since. A listing costs Docker two
    /// CPU-seconds per hundred images.
    listed_at: Option<Wall>,
    gc_candidates: GcCandidates,
    next_cleanup: Mono,
}

impl ImageController {
    pub(crate) fn new(agent: &Arc<Agent>) -> Self {
        Self {
            agent: Arc::clone(agent),
            listed_at: None,
            gc_candidates: GcCandidates::default(),
            next_cleanup: Mono(0),
        }
    }

    fn is_disk_short(&self) -> bool {
        let view = &self.agent.context.view;
        let status = view.status();
        let own = status.nodes.get(&view.me());
        own.is_some_and(|info| info.problems.iter().any(|it| it.kind == ProblemKind::Disk))
    }
}

impl LocalController for ImageController {
    const NAME: &str = "images";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let context = &self.agent.context;
        if self.listed_at.is_none() {
            let began = Clock::wall();
            let Some(names) = context.runtime.images().await else {
                return Ok(());
            };

            let distinct: BTreeSet<u32> =
                names.iter().filter_map(|name| image_hash(name)).collect();
            let hashes = distinct.into_iter().take(MAX_PUBLISHED).collect();
            self.agent
                .update_info(move |info| info.images = hashes)
                .await;
            self.listed_at = Some(began);
        }

        let blobs = &self.agent.blobs;
        let now = context.clock.mono();
        if self.is_disk_short() {
            blobs.collect_garbage().await;
        } else if self.next_cleanup <= now {
            self.next_cleanup = now.after(CLEANUP_INTERVAL);
            for name in self.gc_candidates.due(blobs.unused_images().await, now) {
                blobs.remove_image(&name, "unused for a day").await;
            }
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(MIN_INTERVAL).await;
        let since = self.listed_at.unwrap_or_else(Clock::wall);
        let changed = self.agent.context.runtime.images_changed(since);
        if tokio::time::timeout(INTERVAL, changed).await.is_ok() {
            self.listed_at = None;
        }
    }
}

/// Unreferenced images pulled by this node, with the time each was first seen unreferenced.
#[derive(Debug, Default)]
struct GcCandidates(BTreeMap<String, Mono>);

impl GcCandidates {
    /// Takes the images that are `unused` now, and returns those to remove.
    fn due(&mut self, unused: Vec<String>, now: Mono) -> Vec<String> {
        let since = |name: &String| self.0.get(name).copied().unwrap_or(now);
        self.0 = unused.iter().map(|it| (it.clone(), since(it))).collect();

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
    fn an_image_is_removed_a_day_after_its_last_reference() {
        let mut candidates = GcCandidates::default();
        let mut due_at = |hour: u64, unused: &[&str]| {
            let unused = unused.iter().map(|it| (*it).to_owned()).collect();
            candidates.due(unused, Mono(0).after(Duration::from_hours(hour)))
        };

        assert!(due_at(100, &["old"]).is_empty());
        assert!(due_at(123, &["old", "new"]).is_empty());
        assert_eq!(due_at(124, &["old", "new"]), ["old"]);

        // A rollback references the image again.
        assert!(due_at(125, &[]).is_empty());
        assert!(due_at(126, &["old"]).is_empty());
    }
}
