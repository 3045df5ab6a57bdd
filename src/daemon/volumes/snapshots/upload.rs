//! Stores the replicas of a snapshot, and records them.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_model::snapshot::{Location, REPLICAS, Snapshot, Trigger};
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::snapshots;
use maelstrom_runtime::volume::StagingMethod;

use super::capture::Captured;
use super::operation::Progress;
use super::{SnapshotError, evacuation, replicas};
use crate::context::Context;
use crate::volumes::{VolumeManager, offsite};

/// Number of nodes tried per snapshot, which bounds the time lost if the fault is local.
const NODES_TRIED_MAX: usize = REPLICAS + 3;

const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of storing at least one replica.
pub(super) struct Replication {
    /// Whether a replica would survive the loss of this node.
    pub(super) is_remote: bool,
    /// Why replicas are missing.
    pub(super) warning: Option<String>,
    /// Whether an upload failed, which calls for a backoff. A node that was down does not: its
    /// replica is created as soon as it returns.
    pub(super) has_failed: bool,
}

/// The uploads of one set of volumes.
#[derive(Default)]
struct Upload {
    captured: Captured,
    stored: Vec<Location>,
    problems: Vec<String>,
}

struct Uploads<'a> {
    manager: &'a VolumeManager,
    progress: &'a Progress,
    all: Vec<Upload>,
}

/// Stores each set on the same peers where possible, and returns its result.
pub(super) async fn replicate(
    manager: &VolumeManager,
    sets: Vec<Captured>,
    progress: &Progress,
) -> Vec<(Captured, Result<Replication, SnapshotError>)> {
    let context = &manager.context;
    let Some(first) = sets.iter().flat_map(Captured::keys).next() else {
        return Vec::new();
    };
    let candidates = replicas::candidates(context, first);
    let unavailable = describe_unavailable(context, &candidates);

    let all = sets
        .into_iter()
        .map(|captured| Upload {
            captured,
            ..Upload::default()
        })
        .collect();
    let mut uploads = Uploads {
        manager,
        progress,
        all,
    };

    let is_disk_full = tokio::select! {
        () = uploads.run(candidates) => false,
        () = until_clones_fill_the_disk(manager) => true,
    };

    let results = uploads.all.into_iter().map(|mut upload| {
        if is_disk_full {
            upload.problems.push(SnapshotError::DiskFull.to_string());
        }
        let result = upload.result(context.me.node, &unavailable);
        (upload.captured, result)
    });
    results.collect()
}

/// Adds a replica at `location` to recorded snapshots, from those that they have.
pub(super) async fn copy(
    manager: &VolumeManager,
    captured: Captured,
    location: Location,
    progress: &Progress,
) -> Result<(), SnapshotError> {
    let upload = Upload {
        captured,
        ..Upload::default()
    };
    let records = Box::pin(upload.send(manager, location, progress)).await?;
    manager
        .context
        .registry_writer
        .edit(record(records))
        .await?;
    Ok(())
}

/// Says of some peers why they are not among the `candidates`.
fn describe_unavailable(context: &Context, candidates: &[NodeId]) -> Vec<String> {
    let live = context.cluster.live_nodes();
    let mut unavailable = &live | &context.cluster.down_nodes();
    unavailable.retain(|node| *node != context.me.node && !candidates.contains(node));
    let reasons = unavailable.into_iter().take(REPLICAS).map(|node| {
        let cause = if live.contains(&node) {
            "does not have restic 0.14 or later"
        } else {
            "is down"
        };
        format!("node {} {cause}", context.cluster.name(node))
    });
    reasons.collect()
}

/// What an application overwrites while clones exist takes its space twice. Resolves once that
/// reaches the applications' reserve, because a full disk would stop them.
async fn until_clones_fill_the_disk(manager: &VolumeManager) {
    if let Ok(copier) = super::copier(manager)
        && matches!(copier.staging_method().await, Ok(StagingMethod::Reflink))
    {
        while !matches!(copier.spare_space().await, Ok(0)) {
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        }
        return;
    }
    std::future::pending().await
}

impl Uploads<'_> {
    async fn run(&mut self, candidates: Vec<NodeId>) {
        let context = &self.manager.context;
        let all_leave = candidates
            .iter()
            .all(|node| evacuation::is_draining(context, *node));
        for node in candidates.into_iter().take(NODES_TRIED_MAX) {
            self.store(Location::Node(node), REPLICAS).await;
        }
        for upload in self.all.iter_mut().filter(|it| it.stored.len() == REPLICAS) {
            upload.problems.clear();
        }

        // A local replica still protects against a bad migration or an operator's mistake, and
        // outlasts the removal of peers that are being drained.
        let wanted = if all_leave { usize::MAX } else { 1 };
        self.store(Location::Node(context.me.node), wanted).await;

        // Only as a last resort, because the volumes are locked. See `offsite_copies`.
        if offsite::repository(context).is_some() {
            self.store(Location::Offsite, 1).await;
        }
    }

    /// Uploads the sets that have fewer than `wanted` replicas. Records them in one edit, so that the
    /// loss of this node cannot leave half of a recovery point.
    async fn store(&mut self, location: Location, wanted: usize) {
        let context = &self.manager.context;
        let problem = |error: SnapshotError| {
            let location = replicas::describe(context, location);
            tracing::warn!(%error, location, "cannot store a snapshot");
            format!("{location}: {error}")
        };

        let mut records = BTreeMap::new();
        let mut sent = Vec::new();
        for upload in self.all.iter_mut().filter(|it| it.stored.len() < wanted) {
            match Box::pin(upload.send(self.manager, location, self.progress)).await {
                Ok(new) => {
                    records.extend(new);
                    sent.push(upload);
                }
                Err(error) => upload.problems.push(problem(error)),
            }
        }
        if sent.is_empty() {
            return;
        }

        let recorded = context.registry_writer.edit(record(records.clone())).await;
        for upload in sent {
            if let Err(error) = &recorded {
                upload.problems.push(problem(error.clone().into()));
                continue;
            }
            upload.stored.push(location);
            for (volume, (snapshot, _)) in &mut upload.captured {
                snapshot
                    .replicas
                    .extend_from_slice(&records[volume].replicas);
            }
        }
    }
}

impl Upload {
    /// Returns the record of each volume, with only its new replica.
    async fn send(
        &self,
        manager: &VolumeManager,
        location: Location,
        progress: &Progress,
    ) -> Result<BTreeMap<String, Snapshot>, SnapshotError> {
        let mut records = BTreeMap::new();
        for (volume, (snapshot, dir)) in &self.captured {
            let mut record = snapshot.clone();
            record.replicas.clear();
            if snapshot.replica(location).is_none() {
                let dir = dir.as_deref();
                let upload = replicas::upload(manager, volume, snapshot, dir, location, progress);
                record.replicas.push(upload.await?);
            }
            records.insert(volume.clone(), record);
        }
        Ok(records)
    }

    fn result(&self, me: NodeId, unavailable: &[String]) -> Result<Replication, SnapshotError> {
        let remote = || self.stored.iter().filter(|at| **at != Location::Node(me));
        let mut problems = Vec::new();
        if remote().filter(|at| **at != Location::Offsite).count() < REPLICAS {
            problems.extend_from_slice(unavailable);
        }
        problems.extend_from_slice(&self.problems);

        if self.stored.is_empty() {
            return Err(SnapshotError::NotStored(problems.join("; ")));
        }
        Ok(Replication {
            is_remote: remote().next().is_some(),
            warning: (!problems.is_empty()).then(|| problems.join("; ")),
            has_failed: !self.problems.is_empty(),
        })
    }
}

fn record(records: BTreeMap<String, Snapshot>) -> Edit {
    let volumes: Vec<_> = records.keys().cloned().collect();
    snapshots::update(volumes, move |volume, history, now| {
        let Some(mut record) = records.get(volume).cloned() else {
            return;
        };
        match &mut history.status {
            Some(_) if record.trigger == Trigger::Restore => {}
            Some(status) => status.bytes = Some(record.bytes),
            // The volume was deleted during the upload.
            None => record.retired = Some(now),
        }
        history.insert(record);
    })
}
