//! Ballast file in the data directory, deleted when the disk is full and a daemon or instance must
//! start. Otherwise one process filling the disk would block all starts.
//!
//! It is released only for starts, so that registry writes do not consume it first.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Ballast size in bytes: enough for the first registry write and about 30 instance directories.
const SIZE: u64 = 1 << 20;

/// The disk counts as full if fewer bytes are free: an instance takes up to 32 KiB.
const DISK_FULL_THRESHOLD: u64 = 64 << 10;

/// Minimum free bytes required to allocate the ballast.
const FREE_MIN: u64 = 4 * SIZE;

#[derive(Debug, Clone)]
pub struct BallastFile(PathBuf);

impl BallastFile {
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("reserve"))
    }

    /// Deletes the ballast file if the disk is full. Call this before starting the daemon or an
    /// instance.
    pub fn release_if_full(&self) {
        if self.free().is_some_and(|free| free < DISK_FULL_THRESHOLD)
            && fs::remove_file(&self.0).is_ok()
        {
            tracing::warn!(
                "the data directory's disk is full; released {} KiB of reserved emergency space. Free up disk space",
                SIZE >> 10
            );
        }
    }

    /// Allocates the ballast if enough space is free.
    pub fn take(&self) {
        if self.0.exists() || self.free().is_none_or(|free| free < FREE_MIN) {
            return;
        }

        let taken = File::create(&self.0)
            .and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, SIZE)?));
        if let Err(error) = taken {
            // Not fatal: file systems without preallocation, such as ZFS, reserve space themselves.
            tracing::debug!(%error, "cannot reserve emergency disk space");
        }
    }

    fn free(&self) -> Option<u64> {
        let disk = statvfs(self.0.parent()?).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballast_is_allocated_and_kept_while_space_remains() {
        let dir = tempfile::tempdir().expect("a directory");
        let reserve = BallastFile::new(dir.path());
        reserve.take();
        let about = fs::metadata(dir.path().join("reserve")).expect("there is plenty");
        assert_eq!(about.len(), SIZE);
        reserve.release_if_full();
        assert!(reserve.0.exists());
        let nowhere = BallastFile::new(&dir.path().join("missing"));
        nowhere.take();
        nowhere.release_if_full();
    }
}
