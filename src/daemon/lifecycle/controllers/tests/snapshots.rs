//! The snapshot controller, with real staging copies and the real restic.

use std::fs;
use std::time::Duration;

use maelstrom_admin::api::VersionPrecondition;
use maelstrom_admin::client::DefinitionKind;
use maelstrom_model::snapshot::{PolicyUpdate, ScheduleStatus, Snapshot, SnapshotHistory};
use serde_json::json;

use super::docker::{VOLUME, volume_dir};
use super::{TestNode, assert_elapsed, run_paused, until};

impl TestNode {
    /// Pins the volume to this node, and waits until the controller has started its schedule.
    async fn schedule(&self, every: &str) -> ScheduleStatus {
        let definition = json!({
            "image": "db:1", "pull": "never", "kind": "worker", "instances": {"min": 0},
            "volumes": [format!("{VOLUME}:/data")], "constraints": ["node=n0"],
        });
        self.client
            .put(
                DefinitionKind::Component,
                "db",
                &definition,
                &VersionPrecondition::Any,
                false,
            )
            .await
            .unwrap();
        self.set_interval(every).await;
        until(|| self.history().status).await
    }

    async fn set_interval(&self, every: &str) {
        let update = PolicyUpdate {
            every: Some(every.to_owned()),
            ..PolicyUpdate::default()
        };
        self.client
            .set_snapshot_policy(VOLUME, &update)
            .await
            .unwrap();
    }

    fn history(&self) -> SnapshotHistory {
        let definitions = self.context.catalog.read();
        definitions
            .snapshots
            .get(VOLUME)
            .cloned()
            .unwrap_or_default()
    }

    /// Waits for the attempt after that of `status`, and returns the time between the two.
    async fn next_attempt(&self, status: &mut ScheduleStatus) -> Duration {
        let last = status.attempted;
        *status = until(|| self.history().status.filter(|it| it.attempted != last)).await;
        status.attempted.since(last)
    }

    /// The snapshot of the last attempt, which must have succeeded.
    #[track_caller]
    fn latest_snapshot(&self) -> Snapshot {
        let mut history = self.history();
        assert_eq!(history.status.unwrap().error, None);
        history.snapshots.remove(0)
    }
}

#[test]
#[ignore = "requires root and restic"]
fn the_schedule_starts_after_five_minutes_and_stores_only_changes() {
    let root = tempfile::tempdir().unwrap();
    let file = volume_dir(root.path()).join("row");
    run_paused(Some(root.path()), async |node| {
        fs::write(&file, "first").unwrap();
        let mut status = node.schedule("1h").await;
        assert_elapsed(node.next_attempt(&mut status).await, Duration::from_mins(5));
        let first = node.latest_snapshot();

        let every = Duration::from_mins(2);
        node.set_interval("2m").await;
        node.next_attempt(&mut status).await;
        let unchanged = node.latest_snapshot();
        assert_eq!(unchanged.id, first.id);
        assert_elapsed(unchanged.verified.since(first.verified), every);

        fs::write(&file, "second").unwrap();
        node.next_attempt(&mut status).await;
        let second = node.latest_snapshot();
        assert_ne!(second.id, first.id);
        assert_elapsed(second.taken.since(unchanged.verified), every);
    });
}

#[test]
#[ignore = "requires root and restic"]
fn a_failed_snapshot_is_retried_with_backoff_or_as_soon_as_its_policy_changes() {
    let root = tempfile::tempdir().unwrap();
    let dir = volume_dir(root.path());
    run_paused(Some(root.path()), async |node| {
        let mut status = node.schedule("1h").await;
        fs::remove_dir(&dir).unwrap();
        for (failures, minutes) in [(1, 5), (2, 1), (3, 2)] {
            let elapsed = node.next_attempt(&mut status).await;
            assert_eq!(status.failures, failures);
            assert_elapsed(elapsed, Duration::from_mins(minutes));
        }

        // The next attempt would be due in four minutes.
        fs::create_dir(&dir).unwrap();
        node.set_interval("2h").await;
        let elapsed = node.next_attempt(&mut status).await;
        assert!(elapsed < Duration::from_mins(1), "{elapsed:?}");
        assert_eq!(status.failures, 0, "{status:?}");
        assert_eq!(node.latest_snapshot().replicas.len(), 1);
    });
}
