//! Measures the file systems that hold the data directory and Docker's data.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use maelstrom_admin::api::ByteUsage;
use maelstrom_io::disk::on_disk;
use maelstrom_io::telemetry;
use maelstrom_model::units::round_bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A disk is nearly full if its free space is below both 10% and this many bytes.
const MIN_FREE_BYTES: u64 = 10 << 30;

/// The last measurements. A value is `None` if it is unknown or the file system has no size limit.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Disks {
    pub(crate) data: Option<ByteUsage>,
    /// The fullest of Docker's file systems, other than the data directory's.
    pub(crate) docker: Option<ByteUsage>,
}

impl Disks {
    /// Starts measuring. Each disk has its own task, so that a hung disk does not hide the other.
    pub(super) fn watch(data_dir: &Path, docker_dirs: Vec<PathBuf>) -> watch::Receiver<Self> {
        let (sender, receiver) = watch::channel(Self::default());
        if !docker_dirs.is_empty() {
            let data_dir = data_dir.to_owned();
            let measure = move || fullest_other(&docker_dirs, &data_dir);
            telemetry::spawn_critical(
                "docker disk usage",
                poll(sender.clone(), |disks| &mut disks.docker, measure),
            );
        }

        let data_dir = data_dir.to_owned();
        let measure = move || usage(&data_dir);
        telemetry::spawn_critical("disk usage", poll(sender, |disks| &mut disks.data, measure));
        receiver
    }

    /// Describes the disks that are nearly full, if any.
    pub(crate) fn warning(self) -> Option<String> {
        let disks = [
            ("The data directory", self.data),
            ("Docker's data root (images and volumes)", self.docker),
        ];
        let warnings = disks.into_iter().filter_map(|(name, disk)| {
            let disk = disk.filter(is_nearly_full)?;
            let free = round_bytes(disk.free());
            let total = round_bytes(disk.total);
            Some(format!("{name} has {free} of {total} free."))
        });
        warnings.reduce(|first, second| format!("{first} {second}"))
    }
}

async fn poll(
    disks: watch::Sender<Disks>,
    field: fn(&mut Disks) -> &mut Option<ByteUsage>,
    measure: impl FnOnce() -> Option<ByteUsage> + Clone + Send + 'static,
) {
    loop {
        let usage = on_disk(measure.clone()).await.flatten();
        disks.send_modify(|disks| *field(disks) = usage);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_nearly_full(disk: &ByteUsage) -> bool {
    disk.free() < MIN_FREE_BYTES.min(disk.total / 10)
}

/// Measures the fullest file system among `dirs` that does not hold `data_dir`.
fn fullest_other(dirs: &[PathBuf], data_dir: &Path) -> Option<ByteUsage> {
    let device = |dir: &Path| dir.metadata().ok().map(|metadata| metadata.dev());
    let data_device = device(data_dir);
    dirs.iter()
        .filter(|dir| device(dir) != data_device)
        .filter_map(|dir| usage(dir))
        .min_by_key(|disk| (!is_nearly_full(disk), disk.free()))
}

/// File system usage as `df` reports it, excluding root-reserved blocks.
fn usage(dir: &Path) -> Option<ByteUsage> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    let used = disk
        .f_blocks
        .saturating_sub(disk.f_bfree)
        .saturating_mul(disk.f_frsize);
    let total = used.saturating_add(disk.f_bavail.saturating_mul(disk.f_frsize));
    // File systems without a size limit, such as ramfs, report zero blocks.
    (disk.f_blocks > 0).then_some(ByteUsage { used, total })
}
