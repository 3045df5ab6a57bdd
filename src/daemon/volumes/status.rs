//! Derives the snapshot status of volumes, and their problems, from replicated state. It is
//! therefore also available while a volume's node is down.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_admin::api::{NodeOutage, ProtectionView, SnapshotView, rfc3339};
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::reason::ProgramOutput;
use maelstrom_model::snapshot::{
    Location, REPLICAS, RETIRED_RETENTION, Replica, Snapshot, SnapshotPolicy,
};
use maelstrom_model::units::format_duration;
use maelstrom_registry::rows::Definitions;

use super::failover;
use super::snapshots;
use crate::context::Context;
use maelstrom_model::failover::SNAPSHOT_INTERVAL;

/// The snapshot status of one volume.
#[derive(Debug)]
pub(crate) struct VolumeStatus {
    pub(crate) name: String,
    pub(crate) node: NodeId,
    node_name: String,
    pub(crate) outage: Option<NodeOutage>,
    /// Allocated size when it was last measured.
    pub(crate) bytes: Option<u64>,
    /// Whether automatic snapshots are turned on.
    pub(crate) is_enabled: bool,
    /// Whether it has no snapshots by choice, but moves together with a volume that has.
    is_cache: bool,
    /// When the volume last matched a snapshot that is reachable outside its node.
    pub(crate) backed_up_at: Option<Wall>,
    error: Option<String>,
    /// Whether snapshots have stopped, as opposed to missing some destinations for a while.
    has_stopped: bool,
    /// The latest snapshot of the current data. During an outage, the latest one stored elsewhere.
    snapshot: Option<SnapshotView>,
    /// See [`ProtectionView::online_refusal`].
    online_refusal: Option<(String, ProgramOutput)>,
}

/// Returns the status of every volume that gets snapshots.
pub(crate) fn statuses(context: &Context) -> Vec<VolumeStatus> {
    let owners = snapshots::owners(&context.catalog.read());
    let removed = context.catalog.removed.borrow().clone();
    owners
        .into_iter()
        .map(|(name, node)| status_of(context, name, node, &removed))
        .collect()
}

fn status_of(
    context: &Context,
    name: String,
    node: NodeId,
    removed: &BTreeSet<NodeId>,
) -> VolumeStatus {
    let outage = outage(context, node);
    let counts = |replica: &Replica| match replica.location {
        Location::Node(at) if removed.contains(&at) => false,
        at @ (Location::Node(_) | Location::Offsite) => {
            outage.is_none() || at != Location::Node(node) && !replica.is_damaged
        }
    };
    let is_reachable = |location| match location {
        Location::Node(at) => self::outage(context, at).is_none(),
        Location::Offsite => context.catalog.read().offsite.config.is_some(),
    };

    let (history, every, failure) = {
        let definitions = context.catalog.read();
        let every = definitions.snapshot_policies.get(&name).every;
        (
            definitions
                .snapshots
                .get(&name)
                .cloned()
                .unwrap_or_default(),
            if definitions.wants_snapshots(&name) {
                every
            } else {
                None
            },
            snapshots::failure(&definitions, &name),
        )
    };

    let points = || {
        history
            .restore_points()
            .filter(|snapshot| snapshot.retired.is_none())
    };
    let latest = points().find(|snapshot| snapshot.replicas.iter().any(counts));
    let backup = points().find(|snapshot| snapshot.locations_outside(node).any(is_reachable));
    let node_name = node_name(context, &name, node);

    let status = history.status.as_ref();
    let (error, has_stopped) = match (every, snapshots::unsupported(&context.view, node)) {
        (None, _) => (None, false),
        // Without earlier snapshots this is a choice of setup, as on a developer's machine.
        (Some(_), Some(why)) => (Some(format!("{why} on node {node_name}")), latest.is_some()),
        (Some(_), None) if failure.is_some() => (failure, true),
        (Some(every), None) => (
            status.and_then(|status| status.warning.clone()),
            history.is_overdue(every, Clock::wall()),
        ),
    };

    VolumeStatus {
        bytes: status
            .and_then(|status| status.bytes)
            .or_else(|| latest.map(|snapshot| snapshot.bytes)),
        is_enabled: every.is_some(),
        is_cache: outage.is_some() && is_cache(&context.catalog.read(), &name),
        backed_up_at: backup.map(|snapshot| snapshot.verified),
        snapshot: latest.map(|snapshot| snapshot_view(context, &name, snapshot)),
        online_refusal: status.and_then(|it| it.online_refusal.clone()),
        error,
        has_stopped,
        name,
        node,
        node_name,
        outage,
    }
}

/// A volume without a claim was never created, as for a job that has not run yet.
fn is_cache(definitions: &Definitions, volume: &str) -> bool {
    let is_saved = |volume: &str| {
        definitions.wants_snapshots(volume)
            && !definitions.volume_claims.claimants(volume).is_empty()
    };
    !is_saved(volume)
        && definitions
            .moving_group([volume.to_owned()])
            .volumes
            .iter()
            .any(|it| is_saved(it))
}

/// Whether a node is down or removed.
pub(crate) fn outage(context: &Context, node: NodeId) -> Option<NodeOutage> {
    if context.catalog.removed.borrow().contains(&node) {
        return Some(NodeOutage::Removed);
    }
    let is_live = node == context.me.node || context.cluster.live_peer(node).is_some();
    (!is_live).then_some(NodeOutage::Down)
}

/// The name of a volume's node. The node binding remembers it after the node was removed.
pub(crate) fn node_name(context: &Context, volume: &str, node: NodeId) -> String {
    let binding = context
        .catalog
        .read()
        .node_bindings
        .having(volume)
        .find(|(_, binding)| binding.node == node);
    match binding {
        Some((_, binding)) => context
            .node_bindings()
            .with(|nodes| nodes.name_of(&binding)),
        None => context.cluster.name(node),
    }
}

pub(crate) fn snapshot_view(context: &Context, volume: &str, snapshot: &Snapshot) -> SnapshotView {
    let mut stored_on = Vec::new();
    let mut unavailable_on = Vec::new();
    let mut damaged_on = Vec::new();
    for replica in &snapshot.replicas {
        let (name, is_down) = match replica.location {
            Location::Node(node) => match outage(context, node) {
                Some(NodeOutage::Removed) => continue,
                Some(_) if context.cluster.is_name_reused(node) => continue,
                outage => (context.cluster.name(node), outage.is_some()),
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

    let definitions = context.catalog.read();
    let history = definitions.snapshots.get(volume);
    let second_writer = history.and_then(|history| history.second_writer_after(snapshot));
    SnapshotView {
        id: snapshot.id.clone(),
        volume: volume.to_owned(),
        taken: rfc3339(snapshot.taken),
        verified: rfc3339(snapshot.verified),
        trigger: snapshot.trigger.into(),
        release: snapshot.release.map(|it| it.number),
        bytes: snapshot.bytes,
        freeze_ms: snapshot.freeze_ms,
        online: snapshot.is_online,
        stored_on,
        unavailable_on,
        damaged_on,
        expires: snapshot
            .retired
            .map(|at| rfc3339(at.after(RETIRED_RETENTION))),
        before_second_writer: second_writer.map(|writer| writer.container.clone()),
    }
}

/// The snapshot settings of a volume, with the interval of its project's failover while that is ready.
pub(crate) fn effective_policy(context: &Context, volume: &String) -> SnapshotPolicy {
    let mut policy = context.catalog.read().snapshot_policies.get(volume);
    let project = context.catalog.read().project_using(volume).cloned();

    let failover = project.and_then(|it| failover::status::view(context, &it));
    if let Some(failover) = failover.filter(|it| it.ready) {
        let interval = Duration::from_secs(failover.lease_seconds).mul_f64(SNAPSHOT_INTERVAL);
        policy.every = policy.every.map(|every| every.min(interval));
    }
    policy
}

impl VolumeStatus {
    pub(crate) fn view(&self, policy: SnapshotPolicy) -> ProtectionView {
        let (online_refusal, output) = self.online_refusal.clone().unzip();
        ProtectionView {
            backed_up_at: self.backed_up_at.map(rfc3339),
            error: self.error.clone(),
            online_refusal,
            online_output: output.unwrap_or_default(),
            snapshot: self.snapshot.clone(),
            policy: policy.into(),
        }
    }

    /// The period whose writes a restore could lose. An unchanged volume needs no new snapshot, so
    /// this counts from the last comparison.
    pub(crate) fn snapshot_age(&self, now: Wall) -> Option<Duration> {
        Some(now.since(Wall::parse(&self.snapshot.as_ref()?.verified)?))
    }

    /// Rounded up to minutes, because every change of a problem's text is written to disk.
    fn describe_age(&self, now: Wall) -> Option<String> {
        let minutes = self.snapshot_age(now)?.as_secs().div_ceil(60).max(1);
        Some(format_duration(Duration::from_secs(minutes * 60)))
    }

    pub(crate) fn problem(&self, now: Wall) -> Option<LocalProblem> {
        // The node's own problem covers an outage.
        if self.outage.is_some() || !self.is_enabled {
            return None;
        }

        let cause = if self.has_stopped {
            let error = self
                .error
                .as_deref()
                .unwrap_or("none has completed for three intervals");
            format!("The volume is unprotected, and snapshots are failing: {error}")
        } else {
            let snapshot = self.snapshot.as_ref()?;
            if snapshot.damaged_on.is_empty() || snapshot.stored_on.len() >= REPLICAS {
                return None;
            }
            let id = &snapshot.id;
            let nodes = snapshot.damaged_on.join(", ");
            format!("Snapshot {id} is corrupt or missing on {nodes}; check for disk errors")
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
            output: ProgramOutput::default(),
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
/// Unless `is_all`, the node has further volumes, which the command must leave alone.
pub(crate) fn recovery(
    lost: &[&VolumeStatus],
    is_all: bool,
    now: Wall,
    needs_force: bool,
) -> (String, Option<String>) {
    let mut names = Vec::new();
    let mut ages = Vec::new();
    let mut without = Vec::new();
    let mut caches = Vec::new();
    for volume in lost {
        if let Some(age) = volume.describe_age(now) {
            names.push(volume.name.as_str());
            ages.push(format!("{} {age}", volume.name));
        } else {
            without.push(volume.name.as_str());
            if volume.is_cache {
                caches.push(volume.name.as_str());
            }
        }
    }

    let (action, flag) = restore_advice(needs_force);
    let command = if names.is_empty() {
        None
    } else {
        lost.first().map(|first| {
            if is_all && without.is_empty() {
                format!("maelctl volume restore --from {}{flag}", first.node_name)
            } else if caches.is_empty() {
                format!("maelctl volume restore {}{flag}", names.join(" "))
            } else {
                // With `--from`, the flag would also empty a database whose snapshots have failed.
                format!(
                    "maelctl volume restore {} {} --allow-empty{flag}",
                    names.join(" "),
                    caches.join(" ")
                )
            }
        })
    };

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
    use maelstrom_model::snapshot::Trigger;

    use super::*;

    const NOW: Wall = Wall(72 * 60_000);

    /// A volume on `n1` that still matched its snapshot 12 minutes ago.
    fn volume() -> VolumeStatus {
        let snapshot = SnapshotView {
            id: "0a1b2c3d".to_owned(),
            volume: "data".to_owned(),
            taken: rfc3339(Wall(0)),
            verified: rfc3339(Wall(60 * 60_000)),
            trigger: Trigger::Scheduled.into(),
            release: None,
            bytes: 1,
            freeze_ms: None,
            online: false,
            stored_on: vec!["n2".to_owned()],
            unavailable_on: Vec::new(),
            damaged_on: Vec::new(),
            expires: None,
            before_second_writer: None,
        };
        VolumeStatus {
            name: "data".to_owned(),
            node: NodeId(1),
            node_name: "n1".to_owned(),
            outage: None,
            bytes: None,
            is_enabled: true,
            is_cache: false,
            backed_up_at: Some(Wall(60 * 60_000)),
            online_refusal: None,
            error: None,
            has_stopped: false,
            snapshot: Some(snapshot),
        }
    }

    fn text(volume: &VolumeStatus) -> String {
        volume.problem(NOW).expect("a problem").text
    }

    #[test]
    fn an_error_is_a_problem_once_snapshots_stop_unless_the_node_is_down() {
        let mut volume = volume();
        volume.error = Some("the disk is full".to_owned());
        assert_eq!(volume.problem(NOW), None);
        volume.has_stopped = true;
        assert!(text(&volume).ends_with("the disk is full. The latest snapshot is 12m old."));
        volume.outage = Some(NodeOutage::Down);
        assert_eq!(volume.problem(NOW), None);
    }

    #[test]
    fn hitting_max_freeze_is_a_problem_that_names_the_ways_out() {
        let error = maelstrom_runtime::docker::CopyError::FreezeBudget {
            volume: "data".to_owned(),
            budget: Duration::from_secs(30),
        };
        let text = text(&VolumeStatus {
            error: Some(error.to_string()),
            has_stopped: true,
            ..volume()
        });
        for part in [
            "is unprotected",
            "once a day",
            "volume set data --max-freeze 60s",
            "XFS or btrfs",
            "examples/postgres-ha",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn damaged_replica_is_a_problem_until_it_is_replaced() {
        let mut volume = volume();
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
        let data = volume();
        let cache = VolumeStatus {
            name: "cache".to_owned(),
            snapshot: None,
            ..volume()
        };
        let (text, _) = recovery(&[&data], true, NOW, false);
        assert!(
            text.ends_with("`maelctl volume restore --from n1`. Snapshot age by volume: data 12m.")
        );
        let (_, command) = recovery(&[&data], false, NOW, false);
        assert_eq!(command.as_deref(), Some("maelctl volume restore data"));
        let (text, command) = recovery(&[&cache, &data], true, NOW, false);
        assert_eq!(command.as_deref(), Some("maelctl volume restore data"));
        assert!(text.ends_with("with no reachable snapshot: cache."));
        let by_choice = VolumeStatus {
            name: "tmp".to_owned(),
            snapshot: None,
            is_cache: true,
            ..volume()
        };
        let (_, command) = recovery(&[&cache, &data, &by_choice], true, NOW, false);
        assert_eq!(
            command.as_deref(),
            Some("maelctl volume restore data tmp --allow-empty")
        );
        assert_eq!(recovery(&[&cache], true, NOW, false).1, None);
        assert_eq!(recovery(&[], true, NOW, false), (String::new(), None));
    }
}
