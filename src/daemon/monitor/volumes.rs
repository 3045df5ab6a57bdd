//! Derives the snapshot status of volumes, and their problems, from replicated state. It is
//! therefore also available while a volume's node is down.

use std::time::Duration;

use crate::admin::api::{NodeOutage, ProtectionState, ProtectionView, SnapshotView, rfc3339};
use crate::base::id::NodeId;
use crate::base::time::Wall;
use crate::daemon::agent::Services;
use crate::daemon::snapshots;
use crate::model::alert::{LocalProblem, ProblemKind};
use crate::model::snapshot::{
    Location, Protection, REPLICAS, RETIRED_RETENTION, Replica, Snapshot,
};
use crate::model::units::format_duration;

/// The snapshot status of one volume.
#[derive(Debug)]
pub(crate) struct VolumeStatus {
    pub(crate) name: String,
    pub(crate) node: NodeId,
    node_name: String,
    pub(super) outage: Option<NodeOutage>,
    /// Allocated size when it was last measured.
    pub(crate) bytes: Option<u64>,
    protection: Protection,
    /// Whether another live node can store replicas.
    has_storage_peer: bool,
    /// The latest snapshot of the current data. During an outage, the latest one stored elsewhere.
    snapshot: Option<SnapshotView>,
}

/// Returns the status of every volume that gets snapshots.
pub(crate) fn statuses(services: &Services) -> Vec<VolumeStatus> {
    let owners = snapshots::owners(&services.catalog.read());
    let removed = services.node_bindings.removed.borrow().clone();
    let mut storage = services.cluster.live_nodes();
    storage.retain(|node| {
        let status = services.view.status();
        status
            .nodes
            .get(node)
            .is_some_and(|info| info.snapshots.can_store())
    });
    let status = |(name, node): (String, NodeId)| {
        let outage = outage(services, node);
        let counts = |replica: &Replica| match replica.location {
            Location::Node(at) if removed.contains(&at) => false,
            at @ (Location::Node(_) | Location::Offsite) => {
                outage.is_none() || at != Location::Node(node) && !replica.is_damaged
            }
        };
        let (latest, bytes) =
            services
                .catalog
                .read()
                .snapshots
                .get(&name)
                .map_or((None, None), |history| {
                    let latest = history
                        .restore_points()
                        .find(|one| one.retired.is_none() && one.replicas.iter().any(counts))
                        .cloned();
                    (latest, history.status.as_ref().and_then(|one| one.bytes))
                });
        VolumeStatus {
            node_name: node_name(services, &name, node),
            bytes: bytes.or_else(|| latest.as_ref().map(|one| one.bytes)),
            protection: snapshots::protection(services, &name, node),
            has_storage_peer: storage.iter().any(|other| *other != node),
            snapshot: latest.map(|one| snapshot_view(services, &name, &one)),
            name,
            node,
            outage,
        }
    };
    owners.into_iter().map(status).collect()
}

/// Whether a node is down or removed.
pub(crate) fn outage(services: &Services, node: NodeId) -> Option<NodeOutage> {
    if services.node_bindings.removed.borrow().contains(&node) {
        return Some(NodeOutage::Removed);
    }
    let is_live = node == services.me.node || services.cluster.live_peer(node).is_some();
    (!is_live).then_some(NodeOutage::Down)
}

/// The name of a volume's node. The node binding remembers it after the node was removed.
pub(crate) fn node_name(services: &Services, volume: &str, node: NodeId) -> String {
    let binding = services
        .catalog
        .read()
        .node_bindings
        .having(volume)
        .find(|(_, one)| one.node == node);
    match binding {
        Some((_, binding)) => services.node_bindings.with(|nodes| nodes.name_of(&binding)),
        None => services.cluster.name(node),
    }
}

pub(crate) fn snapshot_view(
    services: &Services,
    volume: &str,
    snapshot: &Snapshot,
) -> SnapshotView {
    let (mut stored_on, mut unavailable_on, mut damaged_on) = (Vec::new(), Vec::new(), Vec::new());
    for replica in &snapshot.replicas {
        let (name, is_down) = match replica.location {
            Location::Node(node) => match outage(services, node) {
                Some(NodeOutage::Removed) => continue,
                Some(_) if services.cluster.is_name_reused(node) => continue,
                outage => (services.cluster.name(node), outage.is_some()),
            },
            Location::Offsite => ("off-site".to_owned(), false),
        };
        match (replica.is_damaged, is_down) {
            (false, false) => stored_on.push(name),
            (false, true) => unavailable_on.push(name),
            (true, false) => damaged_on.push(name),
            // Restoring a cluster marks the replicas on all of its former nodes as damaged.
            (true, true) => {}
        }
    }
    for names in [&mut stored_on, &mut unavailable_on, &mut damaged_on] {
        names.sort();
    }
    SnapshotView {
        id: snapshot.id.clone(),
        volume: volume.to_owned(),
        taken: rfc3339(snapshot.taken),
        verified: rfc3339(snapshot.verified),
        trigger: snapshot.trigger,
        bytes: snapshot.bytes,
        freeze_ms: snapshot.freeze_ms,
        stored_on,
        unavailable_on,
        damaged_on,
        expires: snapshot
            .retired
            .map(|at| rfc3339(at.after(RETIRED_RETENTION))),
    }
}

impl VolumeStatus {
    pub(crate) fn view(&self, services: &Services) -> ProtectionView {
        let (state, reason) = self.state();
        ProtectionView {
            state,
            reason,
            snapshot: self.snapshot.clone(),
            policy: services
                .catalog
                .read()
                .snapshot_policies
                .get(&self.name)
                .into(),
        }
    }

    /// The state, and why the volume is not fully protected.
    pub(super) fn state(&self) -> (ProtectionState, Option<String>) {
        use ProtectionState as State;
        let node = &self.node_name;
        let (state, reason) = match (self.outage, &self.protection) {
            (Some(_), _) if self.snapshot.is_some() => return (State::Restorable, None),
            (Some(_), _) => (
                State::Unprotected,
                format!("node {node} is unavailable, and no snapshot is available elsewhere"),
            ),
            (None, Protection::Protected) => return (State::Protected, None),
            (None, Protection::Pending) => return (State::Pending, None),
            (None, Protection::Disabled) => return (State::Off, None),
            (None, Protection::LocalOnly) if self.has_storage_peer => (
                State::LocalOnly,
                format!(
                    "snapshots are stored only on node {node}; replication to another node is pending"
                ),
            ),
            (None, Protection::LocalOnly) => (
                State::LocalOnly,
                format!(
                    "snapshots are stored only on node {node} and will be lost if its disk fails; \
                     add a node with restic installed, or configure off-site backups with \
                     `maelctl offsite put`"
                ),
            ),
            (None, Protection::Unsupported(why)) => {
                (State::Unprotected, format!("{why} on node {node}"))
            }
            (None, Protection::Failing(error)) => (State::Failing, error.clone()),
            (None, Protection::Overdue(cause)) => (
                State::Overdue,
                cause.clone().unwrap_or_else(|| {
                    format!("node {node} has not completed a snapshot for three consecutive snapshot intervals")
                }),
            ),
        };
        (state, Some(reason))
    }

    /// The period whose writes a restore could lose. An unchanged volume needs no new snapshot, so
    /// this counts from the last comparison.
    pub(super) fn snapshot_age(&self, now: Wall) -> Option<Duration> {
        Some(now.since(Wall::parse(&self.snapshot.as_ref()?.verified)?))
    }

    /// Rounded up to minutes, because every change of a problem's text is written to disk.
    fn describe_age(&self, now: Wall) -> Option<String> {
        let minutes = self.snapshot_age(now)?.as_secs().div_ceil(60).max(1);
        Some(format_duration(Duration::from_secs(minutes * 60)))
    }

    pub(super) fn problem(&self, now: Wall) -> Option<LocalProblem> {
        // The node's own problem covers an outage.
        if self.outage.is_some() {
            return None;
        }
        let reason = self.state().1.unwrap_or_default();
        let cause = match self.protection {
            Protection::Disabled => return None,
            Protection::Failing(_) => format!("The last snapshot attempt failed: {reason}"),
            Protection::Overdue(_) => format!("Snapshots are overdue: {reason}"),
            // Without earlier snapshots this is a choice of setup, as on a developer's machine.
            Protection::Unsupported(_) if self.snapshot.is_none() => return None,
            Protection::Unsupported(_) => format!("Snapshots have stopped: {reason}"),
            Protection::Protected | Protection::Pending | Protection::LocalOnly => {
                let SnapshotView {
                    id,
                    stored_on,
                    damaged_on,
                    ..
                } = self.snapshot.as_ref()?;
                if damaged_on.is_empty() || stored_on.len() >= REPLICAS {
                    return None;
                }
                let nodes = damaged_on.join(", ");
                format!("Snapshot {id} is corrupt or missing on {nodes}; check for disk errors")
            }
        };
        let text = match self.describe_age(now) {
            Some(age) => format!("{cause}. The latest snapshot is {age} old."),
            None => format!("{cause}. The volume has no snapshot."),
        };
        Some(LocalProblem {
            kind: ProblemKind::Snapshot,
            subject: self.name.clone(),
            since: now,
            text,
        })
    }
}

/// The words before a suggested restore command, and its flag. Without a quorum, only the operator
/// can fence the lost node.
pub(crate) fn restore_advice(needs_force: bool) -> (&'static str, &'static str) {
    if needs_force {
        ("power off the node and run", " --force")
    } else {
        ("run", "")
    }
}

/// Describes how to recover the volumes of a lost node. Returns the text and, if any volume has a
/// snapshot, the restore command. The command comes first, because notifications are truncated.
pub(super) fn recovery(
    lost: &[&VolumeStatus],
    now: Wall,
    needs_force: bool,
) -> (String, Option<String>) {
    let (mut names, mut ages, mut without) = (Vec::new(), Vec::new(), Vec::new());
    for volume in lost {
        if let Some(age) = volume.describe_age(now) {
            names.push(volume.name.as_str());
            ages.push(format!("{} {age}", volume.name));
        } else {
            without.push(volume.name.as_str());
        }
    }
    let (action, flag) = restore_advice(needs_force);
    let command = lost.first().filter(|_| !names.is_empty()).map(|first| {
        if without.is_empty() {
            format!("maelctl volume restore --from {}{flag}", first.node_name)
        } else {
            format!("maelctl volume restore {}{flag}", names.join(" "))
        }
    });
    let mut text = String::new();
    if let Some(command) = &command {
        let ages = ages.join(", ");
        text = format!(
            " If the node is permanently lost, {action} `{command}`. Snapshot age by volume: {ages}."
        );
    }
    if !without.is_empty() {
        let names = without.join(", ");
        text.push_str(&format!(" Volumes with no reachable snapshot: {names}."));
    }
    (text, command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::snapshot::{SnapshotSupport, Trigger};

    const NOW: Wall = Wall(72 * 60_000);

    /// A volume on `n1` that still matched its snapshot 12 minutes ago.
    fn volume(protection: Protection) -> VolumeStatus {
        let snapshot = SnapshotView {
            id: "0a1b2c3d".to_owned(),
            volume: "data".to_owned(),
            taken: rfc3339(Wall(0)),
            verified: rfc3339(Wall(60 * 60_000)),
            trigger: Trigger::Scheduled,
            bytes: 1,
            freeze_ms: None,
            stored_on: vec!["n2".to_owned()],
            unavailable_on: Vec::new(),
            damaged_on: Vec::new(),
            expires: None,
        };
        VolumeStatus {
            name: "data".to_owned(),
            node: NodeId(1),
            node_name: "n1".to_owned(),
            outage: None,
            bytes: None,
            protection,
            has_storage_peer: false,
            snapshot: Some(snapshot),
        }
    }

    fn text(volume: &VolumeStatus) -> String {
        volume.problem(NOW).expect("a problem").text
    }

    #[test]
    fn failing_and_overdue_snapshots_are_problems_unless_the_node_is_down() {
        let cause = || "the disk is full".to_owned();
        for protection in [
            Protection::Failing(cause()),
            Protection::Overdue(Some(cause())),
        ] {
            let mut volume = volume(protection);
            assert!(text(&volume).ends_with("the disk is full. The latest snapshot is 12m old."));
            volume.outage = Some(NodeOutage::Down);
            assert_eq!(volume.problem(NOW), None);
        }
        for protection in [
            Protection::Disabled,
            Protection::Pending,
            Protection::LocalOnly,
        ] {
            assert_eq!(volume(protection).problem(NOW), None);
        }
    }

    #[test]
    fn missing_restic_is_a_problem_only_if_the_volume_had_snapshots() {
        let mut volume = volume(Protection::Unsupported(SnapshotSupport::NoRestic));
        assert!(text(&volume).contains("not installed on node n1"));
        volume.snapshot = None;
        assert_eq!(volume.problem(NOW), None);
        assert_eq!(volume.state().0, ProtectionState::Unprotected);
    }

    #[test]
    fn local_only_volume_asks_for_a_node_only_if_none_can_store_replicas() {
        let mut volume = volume(Protection::LocalOnly);
        assert!(volume.state().1.expect("a reason").contains("add a node"));
        volume.has_storage_peer = true;
        assert!(volume.state().1.expect("a reason").ends_with("is pending"));
    }

    #[test]
    fn damaged_replica_is_a_problem_until_it_is_replaced() {
        let mut volume = volume(Protection::Protected);
        assert_eq!(volume.problem(NOW), None);
        volume
            .snapshot
            .as_mut()
            .expect("a snapshot")
            .damaged_on
            .push("n3".to_owned());
        assert!(text(&volume).contains("0a1b2c3d is corrupt or missing on n3"));
        volume
            .snapshot
            .as_mut()
            .expect("a snapshot")
            .stored_on
            .push("n4".to_owned());
        assert_eq!(volume.problem(NOW), None);
    }

    #[test]
    fn restore_command_covers_only_volumes_with_a_snapshot() {
        let data = volume(Protection::Protected);
        let cache = VolumeStatus {
            name: "cache".to_owned(),
            snapshot: None,
            ..volume(Protection::Disabled)
        };
        let (text, _) = recovery(&[&data], NOW, false);
        assert!(
            text.ends_with("`maelctl volume restore --from n1`. Snapshot age by volume: data 12m.")
        );
        let (text, command) = recovery(&[&cache, &data], NOW, false);
        assert_eq!(command.as_deref(), Some("maelctl volume restore data"));
        assert!(text.ends_with("with no reachable snapshot: cache."));
        assert_eq!(recovery(&[&cache], NOW, false).1, None);
        assert_eq!(recovery(&[], NOW, false), (String::new(), None));
    }
}
