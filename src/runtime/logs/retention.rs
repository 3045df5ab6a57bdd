//! Log retention by age, size and disk pressure.
//!
//! Age is measured in cumulative daemon uptime for this data directory, using monotonic clocks, so
//! a wrong or jumping wall clock never deletes logs.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;

use super::segments::{self, SealedSegment};
use super::{LogKind, LogStore};

/// File storing the cumulative uptime in milliseconds.
const UPTIME_FILE: &str = "running-time.ms";

/// Minimum number of log rotations per retention period, so that lines are kept at most one seventh
/// longer than configured.
const ROTATIONS_PER_PERIOD: u32 = 7;

/// Free disk percentage to maintain; matches Kubernetes' image GC threshold.
const FREE_PERCENT: u64 = 15;

/// Cap on the free-space target in bytes, since pruning logs cannot free much more.
const FREE_TARGET_MAX: u64 = 2 << 30;

/// Maximum percentage of the disk used by all logs together. Matches the systemd journal's default.
const LOGS_PERCENT: u64 = 10;

/// Per-log retention limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub age: Duration,
    pub bytes: u64,
}

impl Default for Retention {
    /// Defaults to 7 days and 64 MiB. A typical application logs 55 MB a day, or about 60 MB a week
    /// after compression.
    fn default() -> Self {
        Self {
            age: Duration::from_secs(7 * 24 * 3600),
            bytes: 64 << 20,
        }
    }
}

impl Retention {
    /// Maximum sweep interval that still enforces the age limit.
    pub fn period(&self) -> Duration {
        (self.age / ROTATIONS_PER_PERIOD).max(Duration::from_millis(1))
    }
}

/// Total and free disk space in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub total: u64,
    pub free: u64,
}

impl DiskSpace {
    /// Measures the file system that contains `path`.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let disk = rustix::fs::statvfs(path).ok()?;
        let total = disk.f_blocks.saturating_mul(disk.f_frsize);
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        (total > 0).then_some(Self { total, free })
    }

    /// Returns the shortfall from the free-space target, in bytes.
    pub fn shortfall(&self) -> u64 {
        let target = (self.total / 100 * FREE_PERCENT).min(FREE_TARGET_MAX);
        target.saturating_sub(self.free)
    }
}

/// Summary of logs pruned early due to disk pressure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruneSummary {
    pub bytes: u64,
    /// Time after which no log lost lines to pruning.
    pub complete_since: Wall,
}

/// Reads the uptime stored by the last sweep. If it is missing, logs are retained longer.
pub(super) fn stored_running_time(dir: &Path) -> Duration {
    let text = fs::read_to_string(dir.join(UPTIME_FILE)).unwrap_or_default();
    Duration::from_millis(text.trim().parse().unwrap_or(0))
}

impl LogStore {
    /// Returns the size and free space of the log file system, if available.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        DiskSpace::of(&self.shared.dir)
    }

    /// Removes old lines, and the empty logs of components that are not `known`. `passed` is the running
    /// time since the last sweep.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn sweep(
        &self,
        passed: Duration,
        space: Option<DiskSpace>,
        known: &BTreeSet<ComponentName>,
    ) -> io::Result<Option<PruneSummary>> {
        let shared = &self.shared;
        let retention = self.shared.retention;
        let before = *shared.running.lock();
        let uptime = before.saturating_add(passed);
        *shared.running.lock() = uptime;

        // Overwrite in place, which also works on a full disk.
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        let text = format!("{:020}\n", uptime.as_millis());
        _ = options
            .open(shared.dir.join(UPTIME_FILE))
            .and_then(|file| file.write_all_at(text.as_bytes(), 0));

        let period_number = |time: Duration| time.as_millis() / retention.period().as_millis();
        // Compare against the previous sweep's uptime, because segments are stamped with the uptime
        // of the sweep before they were sealed, up to one period early.
        let is_old =
            |sealed: &SealedSegment| before.saturating_sub(sealed.sealed_at) >= retention.age;

        let mut logs = Vec::new();
        let mut current = 0;
        for name in segments::list(&shared.dir)? {
            let log = self.log(&name);
            let segments = &mut log.stored().segments;

            if period_number(before) != period_number(uptime) {
                // If the disk is full, the lines stay in the active segment.
                _ = segments.seal(uptime);
            }

            let sealed = segments.trim(retention.bytes, is_old);
            let bytes = segments.current_bytes();
            let is_removed = name.kind != LogKind::Events && !known.contains(&name.name);
            if is_removed && sealed.is_empty() && bytes == 0 {
                segments.delete();
            }

            current += bytes;
            logs.push((
                sealed.iter().map(|file| file.bytes).sum(),
                VecDeque::from(sealed),
            ));
        }

        let all = current + logs.iter().map(|(bytes, _)| *bytes).sum::<u64>();
        let excess = |space: DiskSpace| {
            space
                .shortfall()
                .max(all.saturating_sub(space.total / 100 * LOGS_PERCENT))
        };
        Ok(prune(logs, space.map_or(0, excess)))
    }
}

/// Frees `excess` bytes by repeatedly deleting the oldest segment of the largest log, so a noisy
/// component cannot evict others' logs. Each log keeps its newest segment.
fn prune(mut logs: Vec<(u64, VecDeque<SealedSegment>)>, excess: u64) -> Option<PruneSummary> {
    let mut pruned = PruneSummary {
        bytes: 0,
        complete_since: Wall(0),
    };
    while pruned.bytes < excess {
        let candidates = logs.iter_mut().filter(|(_, files)| files.len() > 1);
        let Some((bytes, files)) = candidates.max_by_key(|(bytes, _)| *bytes) else {
            break;
        };
        let Some(oldest) = files.pop_front() else {
            break;
        };

        *bytes -= oldest.bytes;
        if fs::remove_file(&oldest.path).is_ok() {
            pruned.bytes += oldest.bytes;
            pruned.complete_since = pruned.complete_since.max(files[0].times.0);
        }
    }
    (pruned.bytes > 0).then_some(pruned)
}
