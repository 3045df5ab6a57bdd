//! On-disk storage of this node's metrics and problem history, under `metrics` in the data
//! directory.
//!
//! Each hour has a file of per-minute blocks, later downsampled to a single block. Retention is by
//! file count and size, never age, so a clock jump deletes nothing. There is no fsync: a crash
//! loses at most the last few minutes. All methods block.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::PathBuf;

use maelstrom_admin::api::ProblemView;
use maelstrom_base::time::Wall;
use maelstrom_observe::metrics::MetricCounters;
use maelstrom_observe::metrics::blocks::{FORMAT, HOUR_MS, MetricsBlock, MetricsRange};
use maelstrom_sys::atomic_file::{self, Durability};
use parking_lot::Mutex;

/// Hours retained at minute resolution: two days plus a partial hour at each end.
pub(crate) const MINUTE_RESOLUTION_HOURS: usize = 50;

/// Number of older hours for which metrics are retained at one-hour resolution.
const DOWNSAMPLED_HOURS: usize = 31 * 24;

/// Location of the metrics in a data directory.
pub(super) const DIRECTORY: &str = "metrics";

/// Maximum total file size per resolution, in bytes.
const BYTES_MAX: u64 = 32 << 20;

const PROBLEMS_FILE: &str = "problems.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resolution {
    Minutes,
    Hour,
}

impl Resolution {
    fn suffix(self) -> String {
        match self {
            Self::Minutes => format!(".minutes{FORMAT}"),
            Self::Hour => format!(".hour{FORMAT}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct MetricsStore {
    dir: PathBuf,
    /// The hour whose file is known to have no torn trailing block. Also serves as the lock for
    /// file access.
    open_hour: Mutex<Option<u64>>,
}

impl MetricsStore {
    pub(super) fn new(dir: PathBuf) -> Self {
        let open_hour = Mutex::default();
        Self { dir, open_hour }
    }

    /// The path of a metrics file. `hour` is in hours since the Unix epoch.
    fn path(&self, hour: u64, kind: Resolution) -> PathBuf {
        self.dir.join(format!("{hour}{}", kind.suffix()))
    }

    /// The sizes of the files of this kind, keyed by hour.
    fn list(&self, kind: Resolution) -> BTreeMap<u64, u64> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let suffix = kind.suffix();
        let file = |entry: fs::DirEntry| {
            let hour = entry
                .file_name()
                .to_str()?
                .strip_suffix(&suffix)?
                .parse()
                .ok()?;
            Some((hour, entry.metadata().ok()?.len()))
        };
        entries.filter_map(file).collect()
    }

    /// Calls `each` for every complete block in a file, and returns their total length in bytes.
    fn read(&self, hour: u64, kind: Resolution, mut each: impl FnMut(MetricsBlock)) -> u64 {
        let bytes = fs::read(self.path(hour, kind)).unwrap_or_default();
        let mut rest = bytes.as_slice();
        while let Some(block) = MetricsBlock::take(&mut rest) {
            each(block);
        }
        (bytes.len() - rest.len()) as u64
    }

    /// Appends a block. Unless `is_whole`, first truncates any torn trailing block.
    fn write(&self, block: &MetricsBlock, kind: Resolution, is_whole: bool) -> io::Result<()> {
        let hour = block.at.0 / HOUR_MS;
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path(hour, kind))?;
        if !is_whole {
            file.set_len(self.read(hour, kind, drop))?;
        }
        file.write_all(&block.encode())
    }

    /// Appends a per-minute block, applying retention when a new hour starts.
    pub(super) fn append(&self, minute: &MetricsBlock) -> io::Result<()> {
        if minute.records.is_empty() {
            return Ok(());
        }

        let mut open_hour = self.open_hour.lock();
        let hour = minute.at.0 / HOUR_MS;
        let is_open = open_hour.take() == Some(hour);
        if !is_open {
            fs::create_dir_all(&self.dir)?;
            self.apply_retention(hour)?;
        }

        self.write(minute, Resolution::Minutes, is_open)?;
        *open_hour = Some(hour);
        Ok(())
    }

    /// Downsamples or deletes files over the retention limits, keeping those closest to the hour
    /// `now`.
    fn apply_retention(&self, now: u64) -> io::Result<()> {
        for (kind, limit) in [
            (Resolution::Minutes, MINUTE_RESOLUTION_HOURS),
            (Resolution::Hour, DOWNSAMPLED_HOURS),
        ] {
            let mut files: Vec<_> = self.list(kind).into_iter().collect();
            files.sort_by_key(|(hour, _)| hour.abs_diff(now));
            let mut bytes = 0;
            for (index, (hour, size)) in files.into_iter().enumerate() {
                bytes += size;
                if index < limit && bytes <= BYTES_MAX {
                    continue;
                }

                let mut minutes = Vec::new();
                if kind == Resolution::Minutes {
                    self.read(hour, kind, |minute| minutes.push(minute));
                }
                // Delete before writing, because the disk may be full.
                fs::remove_file(self.path(hour, kind))?;
                if !minutes.is_empty() {
                    let at = Wall(hour.saturating_mul(HOUR_MS));
                    self.write(
                        &MetricsBlock::hour(at, minutes.into_iter()),
                        Resolution::Hour,
                        false,
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Returns the non-empty steps in a range. Downsampled hours are included only for steps of an
    /// hour or more.
    pub(super) fn steps(&self, range: &MetricsRange) -> BTreeMap<Wall, MetricCounters> {
        let _unchanged = self.open_hour.lock();
        let mut steps = BTreeMap::new();
        let hours = range.since.0 / HOUR_MS..=range.until.0 / HOUR_MS;
        for kind in [Resolution::Minutes, Resolution::Hour] {
            if kind == Resolution::Minutes || range.step_ms >= HOUR_MS {
                for hour in self
                    .list(kind)
                    .into_keys()
                    .filter(|hour| hours.contains(hour))
                {
                    self.read(hour, kind, |block| range.add(&mut steps, &block));
                }
            }
        }
        steps
    }

    pub(super) fn problems(&self) -> Vec<ProblemView> {
        let bytes = fs::read(self.dir.join(PROBLEMS_FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub(super) fn save_problems(&self, problems: &[ProblemView]) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let bytes = serde_json::to_vec(problems)?;
        atomic_file::write(&self.dir.join(PROBLEMS_FILE), &bytes, Durability::Buffered)
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_observe::metrics::blocks::{ComponentRecord, MINUTE_MS};

    use super::*;

    fn append(files: &MetricsStore, hour: u64, minute: u64) {
        let counters = MetricCounters {
            classes: [1, 0, 0, 0, 0],
            ..MetricCounters::default()
        };
        let records = vec![ComponentRecord {
            component: "shop".to_owned(),
            sums: counters,
        }];
        let at = Wall(hour * HOUR_MS + minute * MINUTE_MS);
        files
            .append(&MetricsBlock { at, records })
            .expect("written");
    }

    fn requests(files: &MetricsStore, hours: std::ops::Range<u64>, step_ms: u64) -> u64 {
        let since = Wall(hours.start * HOUR_MS);
        let until = Wall(hours.end * HOUR_MS);
        let steps = files.steps(&MetricsRange {
            component: None,
            since,
            until,
            step_ms,
        });
        steps.values().map(MetricCounters::requests).sum()
    }

    #[test]
    fn retention_and_downsampling_survive_clock_jump() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = MetricsStore::new(dir.path().join("metrics"));
        for hour in 0..900 {
            append(&files, hour, 0);
            append(&files, hour, 59);
        }
        assert_eq!(requests(&files, 852..900, MINUTE_MS), 96);
        assert_eq!(
            requests(&files, 0..900, HOUR_MS),
            2 * (DOWNSAMPLED_HOURS + MINUTE_RESOLUTION_HOURS + 1) as u64
        );
        append(&files, 90_000, 0);
        append(&files, 900, 0);
        assert_eq!(requests(&files, 853..901, MINUTE_MS), 95);
        assert_eq!(requests(&files, 156..900, HOUR_MS), 2 * 744);
    }

    #[test]
    fn torn_block_is_truncated_after_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = MetricsStore::new(dir.path().to_owned());
        append(&files, 7, 0);
        append(&files, 7, 1);
        let path = files.path(7, Resolution::Minutes);
        let whole = fs::read(&path).expect("a file");
        fs::write(&path, &whole[..whole.len() - 3]).expect("written");
        let next = MetricsStore::new(dir.path().to_owned());
        append(&next, 7, 2);
        assert_eq!(requests(&next, 7..8, MINUTE_MS), 2);
    }
}
