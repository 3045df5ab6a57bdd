//! Volume snapshots: their settings, the record of each volume's snapshots, the schedule and
//! retention.
//!
//! Only recorded snapshots count. A replica is recorded after restic has stored it completely, and
//! repositories prune whatever is not recorded.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_base::wire::known_entries;
use serde::{Deserialize, Serialize};

use crate::reason::ProgramOutput;

mod policy;
#[cfg(test)]
mod tests;

pub use policy::{PolicyUpdate, SnapshotPolicy};

/// Number of other nodes that store each snapshot.
pub const REPLICAS: usize = 2;

/// A snapshot that freezes containers for longer causes a warning.
pub const FREEZE_WARNING: Duration = Duration::from_secs(2);

/// See [`Snapshot::is_small`].
const SMALL_BYTES: u64 = 128 << 20;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = HOUR.saturating_mul(24);

/// How long the snapshots of a deleted volume are kept.
pub const RETIRED_RETENTION: Duration = DAY.saturating_mul(7);

/// How long the snapshots from before a [`SecondWriter`] are exempt from rotation.
const HOLD_TIME: Duration = DAY.saturating_mul(7);

/// Maximum number of second writers in a history. Each keeps further snapshots in its row.
const SECOND_WRITERS_MAX: usize = 8;

/// Number of recent snapshots that are always kept.
const KEEP_LAST: usize = 3;

/// With failover, one snapshot is kept per period of the first length, for the second.
const RECENT_TIERS: [(Duration, Duration); 2] = [
    (Duration::from_mins(2), Duration::from_mins(20)),
    (Duration::from_mins(10), Duration::from_hours(2)),
];

/// Maximum number of manual, pre-release and displaced snapshots, so that a volume's history fits in
/// one row of the cluster state.
const UNSCHEDULED_MAX: usize = 100;

/// Delay before a volume's first snapshot, so that its application can initialize it.
const INITIAL_DELAY: Duration = Duration::from_secs(300);

/// Delay before missing replicas are replaced. Doubles with each unsuccessful attempt.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Delay after an attempt that hit `max_freeze`. Each such attempt pauses the application for that
/// long, and the next one is likely to fail as well.
const FREEZE_RETRY_DELAY: Duration = DAY;

/// Number of intervals after which a snapshot is overdue.
const OVERDUE_INTERVALS: u32 = 3;

/// Why a snapshot was taken.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Trigger {
    Scheduled,
    Manual,
    /// Taken before a migration or an image change.
    Release,
    /// Holds the data that a restore or a move displaced.
    Restore,
}

/// Where a replica is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Location {
    Node(NodeId),
    Offsite,
}

/// One stored copy of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub location: Location,
    /// The snapshot's ID in the restic repository. Older restic versions report only a prefix.
    pub restic_id: String,
    /// Whether the repository failed verification or is missing. Such a replica is a last resort.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

/// Identifies a release of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseRef {
    pub number: u32,
    /// Numbers repeat when a project is removed and deployed again on the same volumes.
    pub id: u64,
}

/// A crash-consistent, point-in-time copy of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Eight hex digits, shared by the volumes that were captured together: a project's *recovery point*.
    pub id: String,
    /// The volume's restore epoch. Ranks the snapshots of a stale copy below current ones.
    pub epoch: u64,
    /// Orders the snapshots of an epoch without relying on clocks.
    pub sequence: u64,
    /// The instant of the content. Equal within a recovery point, unless a volume had to follow the
    /// others.
    pub taken: Wall,
    /// When the volume was last seen to have exactly this content.
    pub verified: Wall,
    /// The node that had the volume.
    pub node: NodeId,
    /// The CPU architecture of that node. Empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub architecture: String,
    pub trigger: Trigger,
    /// The components that mounted the volume.
    pub components: BTreeSet<ComponentName>,
    /// The last release of the volume's project whose jobs had all run on this data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<ReleaseRef>,
    /// Allocated size of the volume.
    pub bytes: u64,
    /// Size of the volume including the holes of sparse files.
    pub apparent_bytes: u64,
    /// How long the volume's writers were frozen. `None` if no freeze was needed.
    pub freeze_ms: Option<u64>,
    /// Whether the tables of a Postgres were copied before the freeze, by its online backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_online: bool,
    /// Version of the staging copy. An equal version implies equal content.
    pub version: u64,
    /// ID of the key that encrypts the replicas on nodes.
    pub key: String,
    pub replicas: Vec<Replica>,
    /// When the volume was deleted, or its loss was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired: Option<Wall>,
}

impl Snapshot {
    /// Whether reading or keeping all of the data costs less than opening its repository, for which
    /// restic derives a key.
    pub fn is_small(&self) -> bool {
        self.apparent_bytes <= SMALL_BYTES
    }

    /// The undamaged replica at a location.
    pub fn replica(&self, location: Location) -> Option<&Replica> {
        self.replicas
            .iter()
            .find(|replica| replica.location == location && !replica.is_damaged)
    }

    /// The locations of undamaged replicas that would survive the loss of `node`.
    pub fn locations_outside(&self, node: NodeId) -> impl Iterator<Item = Location> {
        self.replicas
            .iter()
            .filter(move |replica| !replica.is_damaged && replica.location != Location::Node(node))
            .map(|replica| replica.location)
    }

    /// Whether `node` has an undamaged replica, and no other location that `remains` has one.
    pub fn depends_on(&self, node: NodeId, remains: impl FnMut(Location) -> bool) -> bool {
        self.replica(Location::Node(node)).is_some() && !self.locations_outside(node).any(remains)
    }
}

/// The state of a volume's snapshot schedule, written by the node that has the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    pub node: NodeId,
    pub epoch: u64,
    /// When the node first saw the volume in this epoch.
    pub since: Wall,
    /// When the last attempt ended. Initially `since`.
    pub attempted: Wall,
    /// Allocated size of the volume at that time, if the node could measure it.
    pub bytes: Option<u64>,
    /// Why the last attempt stored no snapshot.
    pub error: Option<String>,
    /// Why the last attempt stored fewer replicas than it should have.
    pub warning: Option<String>,
    /// Consecutive attempts in which staging or an upload failed.
    pub failures: u32,
    /// The `max_freeze` at which the last attempt was aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exceeded_freeze: Option<Duration>,
    /// Why the last attempt could not use the online backup of a large Postgres, and what `psql` said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub online_refusal: Option<(String, ProgramOutput)>,
}

impl ScheduleStatus {
    pub fn new(node: NodeId, epoch: u64, now: Wall) -> Self {
        Self {
            node,
            epoch,
            since: now,
            attempted: now,
            bytes: None,
            error: None,
            warning: None,
            failures: 0,
            exceeded_freeze: None,
            online_refusal: None,
        }
    }

    /// Whether scheduled attempts wait, because a recent one needed more than `max_freeze`.
    pub fn is_suspended(&self, max_freeze: Duration, now: Wall) -> bool {
        self.exceeded_freeze
            .is_some_and(|exceeded| max_freeze <= exceeded)
            && (self.attempted..self.attempted.after(FREEZE_RETRY_DELAY)).contains(&now)
    }
}

/// Whether a node can take snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotSupport {
    #[default]
    #[strum(to_string = "snapshot support is unknown")]
    Unknown,
    #[strum(to_string = "snapshots are supported")]
    Available,
    #[strum(to_string = "restic 0.14 or later is not installed")]
    NoRestic,
    #[strum(to_string = "maelstromd is not running as root")]
    NotRoot,
    #[strum(to_string = "maelstromd is not connected to a Docker engine on the same host")]
    NoLocalEngine,
}

impl SnapshotSupport {
    pub fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }

    /// Whether the node can store replicas, which requires only restic.
    pub fn can_store(self) -> bool {
        !matches!(self, Self::Unknown | Self::NoRestic)
    }
}

/// The recorded snapshots of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHistory {
    /// Newest first.
    #[serde(deserialize_with = "known_entries")]
    pub snapshots: Vec<Snapshot>,
    /// `None` until a node has the volume, and after the volume was deleted.
    pub status: Option<ScheduleStatus>,
    /// When a node first saw the volume. `None` if that was before this was recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<Wall>,
    /// The last restore in place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
    /// Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub second_writers: Vec<SecondWriter>,
}

/// A container of someone else that began to write to a volume beside its service. Any later snapshot
/// may be corrupt, also once the container is gone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecondWriter {
    pub since: Wall,
    pub container: String,
}

/// A restore in place runs no job, so its data keeps its release until the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub epoch: u64,
    /// The release that was in place.
    pub deployed: Option<ReleaseRef>,
    /// The release of the restored data.
    pub data: Option<ReleaseRef>,
}

impl SnapshotHistory {
    /// Merges concurrently written histories, given newest first. The union may bring back an
    /// expired snapshot until the next write, but never loses one.
    pub fn merge(siblings: impl IntoIterator<Item = Self>) -> Option<Self> {
        siblings.into_iter().reduce(|newer, mut merged| {
            for snapshot in newer.snapshots {
                merged.insert(snapshot);
            }
            let statuses = merged.status.take().into_iter().chain(newer.status);
            merged.status = statuses.max_by_key(|status| (status.epoch, status.attempted));
            merged.created = merged.created.into_iter().chain(newer.created).min();
            let rewinds = merged.rewind.into_iter().chain(newer.rewind);
            merged.rewind = rewinds.max_by_key(|rewind| rewind.epoch);
            for writer in newer.second_writers {
                merged.add_second_writer(writer);
            }
            merged
        })
    }

    /// Adds a snapshot, or adds its replicas if it is already recorded.
    pub fn insert(&mut self, new: Snapshot) {
        if let Some(known) = self.snapshots.iter_mut().find(|known| known.id == new.id) {
            let is_replaced = |at| new.replicas.iter().any(|new| new.location == at);
            known.replicas.retain(|old| !is_replaced(old.location));
            known.replicas.extend(new.replicas);
            known.verified = known.verified.max(new.verified);
            known.retired = known.retired.max(new.retired);
        } else {
            self.snapshots.push(new);
        }

        self.snapshots.sort_by_key(|snapshot| {
            let lifetime = snapshot.retired.unwrap_or(Wall(u64::MAX));
            std::cmp::Reverse((lifetime, snapshot.epoch, snapshot.sequence, snapshot.taken))
        });
    }

    /// Protects the snapshots from before `writer`. See [`Self::expire`].
    pub fn add_second_writer(&mut self, writer: SecondWriter) {
        let writers = &mut self.second_writers;
        writers.push(writer);
        writers.sort();
        writers.dedup();

        // The first one stays, because only the snapshots before it are above suspicion.
        if writers.len() > SECOND_WRITERS_MAX {
            writers.remove(1);
        }
    }

    /// The latest restore point that was taken before `time`.
    pub fn last_before(&self, time: Wall) -> Option<&Snapshot> {
        self.restore_points()
            .find(|snapshot| snapshot.retired.is_none() && snapshot.taken < time)
    }

    /// The first second writer for which `snapshot` is the last one before it.
    pub fn second_writer_after(&self, snapshot: &Snapshot) -> Option<&SecondWriter> {
        self.second_writers.iter().find(|writer| {
            self.last_before(writer.since)
                .is_some_and(|last| last.id == snapshot.id)
        })
    }

    pub fn next_sequence(&self) -> u64 {
        let last = self
            .snapshots
            .iter()
            .map(|snapshot| snapshot.sequence)
            .max();
        last.map_or(1, |last| last.saturating_add(1))
    }

    /// The snapshots that are eligible without an explicit ID, newest first. Data that a restore
    /// replaced is excluded, so that repeating a restore does not undo it.
    pub fn restore_points(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots
            .iter()
            .filter(|snapshot| snapshot.trigger != Trigger::Restore)
    }

    /// The snapshot that a restore uses by default.
    pub(crate) fn latest(&self) -> Option<&Snapshot> {
        self.restore_points().next()
    }

    /// The latest snapshot, unless the volume was deleted or restored since.
    pub fn current(&self, epoch: u64) -> Option<&Snapshot> {
        self.latest()
            .filter(|snapshot| snapshot.retired.is_none() && snapshot.epoch == epoch)
    }

    /// Like [`Self::current`], among those that a project with failover keeps for hours.
    pub fn lasting(&self, epoch: u64, now: Wall) -> Option<&Snapshot> {
        let period = |time: Wall| time.0 / 1000 / RECENT_TIERS[1].0.as_secs();
        self.restore_points()
            .find(|snapshot| period(snapshot.taken) < period(now))
            .filter(|snapshot| snapshot.retired.is_none() && snapshot.epoch == epoch)
    }

    /// The latest snapshot that can be restored without `node`.
    pub fn latest_outside(&self, node: NodeId) -> Option<&Snapshot> {
        self.restore_points()
            .find(|snapshot| snapshot.locations_outside(node).next().is_some())
    }

    /// The snapshot that `location` deletes first when space is short: the oldest that has a later
    /// restore point there. Those from after a second writer go first, and the last one before it stays.
    pub fn oldest_expendable(&self, location: Location) -> Option<&Snapshot> {
        let stored = self
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.replica(location).is_some());
        let is_needed = |snapshot: &Snapshot| {
            self.second_writers.iter().any(|writer| {
                let mut earlier = stored.clone().filter(|it| it.taken < writer.since);
                earlier.find(|it| it.trigger != Trigger::Restore) == Some(snapshot)
            })
        };

        let first = self.second_writers.first();
        let is_suspect = |snapshot: &Snapshot| first.is_some_and(|it| it.since <= snapshot.taken);
        stored
            .clone()
            .skip_while(|snapshot| snapshot.trigger == Trigger::Restore)
            .skip(1)
            .filter(|snapshot| !is_needed(snapshot))
            // Of equal ones, this returns the last.
            .max_by_key(|snapshot| is_suspect(snapshot))
    }

    /// Finds a snapshot by its ID.
    pub fn find(&self, id: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.id == id)
    }

    /// The latest snapshot of the same data as snapshot `id`, if it has changes which that one lacks.
    pub fn after(&self, id: &str) -> Option<&Snapshot> {
        let earlier = self.find(id)?;
        let mut same = self.restore_points().filter(|it| it.epoch == earlier.epoch);
        same.next()
            .filter(|it| it.sequence > earlier.sequence && it.version != earlier.version)
    }

    /// Exempts the existing snapshots from rotation for [`RETIRED_RETENTION`], so that a new, empty
    /// volume of the same name cannot displace them.
    pub fn retire(&mut self, now: Wall) {
        self.status = None;
        for snapshot in &mut self.snapshots {
            snapshot.retired.get_or_insert(now);
        }
    }

    /// Applies the retention rule: keeps the last three snapshots, hourly ones for a day, and daily
    /// and unscheduled ones for [`SnapshotPolicy::keep`]. Age is relative to the latest snapshot, so
    /// nothing expires while snapshots fail. The frequent ones of failover thin out by [`RECENT_TIERS`].
    ///
    /// For [`HOLD_TIME`] after a second writer has appeared, no earlier scheduled snapshot expires.
    /// Each further one within that time keeps only the last three before it, which bounds the history
    /// if such a container runs every hour.
    pub fn expire(&mut self, policy: &SnapshotPolicy, has_failover: bool, now: Wall) {
        self.second_writers
            .retain(|writer| now.since(writer.since) < HOLD_TIME);

        let newest = self.latest().map_or(now, |snapshot| snapshot.taken);
        let days_max = policy.keep.as_secs().div_ceil(DAY.as_secs()) as usize;
        let mut count = 0;
        let mut unscheduled = 0;
        let mut periods = BTreeSet::new();
        let mut days = BTreeSet::new();
        let mut most_copies = 0;
        let mut has_offsite = false;
        let mut writers = self.second_writers.iter().rev().peekable();

        self.snapshots.retain(|snapshot| {
            if snapshot.replicas.is_empty() {
                return false;
            }
            if let Some(retired) = snapshot.retired {
                return now.since(retired) < RETIRED_RETENTION;
            }

            let age = newest.since(snapshot.verified);
            let seconds = snapshot.taken.0 / 1000;
            let mut keep = false;
            if snapshot.trigger != Trigger::Scheduled {
                unscheduled += 1;
                keep = age <= policy.keep && unscheduled <= UNSCHEDULED_MAX;
            }
            if snapshot.trigger == Trigger::Restore {
                return keep;
            }

            // What was taken after a second writer is no substitute for what was taken before.
            while writers.next_if(|it| snapshot.taken < it.since).is_some() {
                (count, most_copies, has_offsite) = (0, 0, false);
            }
            let first = self.second_writers.first();
            keep |= snapshot.trigger == Trigger::Scheduled
                && first.is_some_and(|writer| snapshot.taken < writer.since);

            count += 1;
            keep |= count <= KEEP_LAST;
            let recent = RECENT_TIERS.into_iter().filter(|_| has_failover);
            for (period, time) in recent.chain([(HOUR, DAY)]) {
                keep |= periods.insert((period, seconds / period.as_secs())) && age <= time;
            }
            // Days are counted, so that a gap in the snapshots does not expire those before it.
            keep |= days.len() <= days_max && days.insert(seconds / DAY.as_secs());

            // A snapshot is never displaced by less durable ones.
            let copies = snapshot
                .locations_outside(snapshot.node)
                .count()
                .min(REPLICAS);
            let is_offsite = snapshot.replica(Location::Offsite).is_some();
            keep |= copies > most_copies || is_offsite && !has_offsite;
            most_copies = most_copies.max(copies);
            has_offsite |= is_offsite;
            keep
        });
    }

    /// The current snapshot, unless a new one is due: because it is `every` old, the last attempt
    /// failed, or the volume was moved or restored after it.
    pub fn recent(&self, every: Duration, now: Wall) -> Option<&Snapshot> {
        let status = self
            .status
            .as_ref()
            .filter(|status| status.error.is_none())?;
        self.current(status.epoch).filter(|current| {
            (status.since..=now).contains(&current.verified) && now.since(current.verified) < every
        })
    }

    /// Whether the writes until `time` may be unsaved, and no attempt has failed since then.
    pub fn predates(&self, time: Wall) -> bool {
        self.status.as_ref().is_some_and(|status| {
            (status.error.is_none() || status.attempted < time)
                && self
                    .current(status.epoch)
                    .is_none_or(|current| current.verified < time)
        })
    }

    /// Whether a retry has failed too, or is not expected to succeed.
    pub fn keeps_failing(&self) -> bool {
        self.status.as_ref().is_some_and(|status| {
            status.error.is_some() && (status.failures > 1 || status.exceeded_freeze.is_some())
        })
    }

    /// Whether the next scheduled attempt is due.
    pub fn is_due(&self, every: Duration, is_under_replicated: bool, now: Wall) -> bool {
        let Some(status) = &self.status else {
            return false;
        };
        let is_outdated = self.recent(every, now).is_none();
        // A destination that keeps failing must not delay the snapshots for the others.
        let delay = if status.failures > 0 && (status.error.is_some() || !is_outdated) {
            RETRY_DELAY.saturating_mul(2u32.saturating_pow(status.failures - 1))
        } else if self.latest().is_none_or(|latest| latest.retired.is_some()) {
            INITIAL_DELAY
        } else if is_under_replicated || is_outdated {
            RETRY_DELAY
        } else {
            every
        };

        // A clock that was set back must not suspend the schedule.
        now < status.attempted || now.since(status.attempted) >= delay.min(every)
    }

    /// Whether no snapshot has been stored for three intervals. If the last attempt missed a
    /// destination, only those outside the volume's node count.
    pub fn is_overdue(&self, every: Duration, now: Wall) -> bool {
        self.status.as_ref().is_some_and(|status| {
            let latest = match status.warning {
                Some(_) => self.latest_outside(status.node),
                None => self.latest(),
            };
            let since = latest.map_or(status.since, |snapshot| snapshot.verified.max(status.since));
            now.since(since) > every.saturating_mul(OVERDUE_INTERVALS)
        })
    }
}
