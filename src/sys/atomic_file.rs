//! Atomic file replacement: readers see the old content or the new, never a partial write.
//!
//! Files get mode 0600, and a failed write leaves no temporary file. All functions block.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

/// Whether a write must survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Leaves the data in the page cache.
    Buffered,
    /// Fsyncs the file and its directory.
    Synced,
}

/// Creates or replaces `path`.
///
/// # Errors
/// The directory is missing or not writable, or the disk fails.
pub fn write(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    let file = stage(path)?;
    file.as_file().write_all(bytes)?;
    commit(file, path, durability)
}

/// Durably creates `path`.
///
/// # Errors
/// The file already exists, its directory is not writable, or the disk fails.
pub fn create_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = stage(path)?;
    file.as_file().write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    File::open(directory(path))?.sync_all()
}

/// Creates a temporary file next to `path`, to be filled and passed to [`commit`].
///
/// # Errors
/// The directory is missing or not writable.
pub fn stage(path: &Path) -> io::Result<NamedTempFile> {
    NamedTempFile::new_in(directory(path))
}

/// Renames a staged file to `path`.
///
/// # Errors
/// The rename or an fsync fails.
pub fn commit(file: NamedTempFile, path: &Path, durability: Durability) -> io::Result<()> {
    if durability == Durability::Buffered {
        return Ok(file.into_temp_path().persist(path)?);
    }
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(directory(path))?.sync_all()
}

fn directory(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_replacement_is_private_and_a_failure_leaves_no_temporary_file() {
        for durability in [Durability::Buffered, Durability::Synced] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("file");
            let occupied = dir.path().join("dir");
            fs::write(&file, "old").unwrap();
            fs::create_dir(&occupied).unwrap();
            let reader = File::open(&file).unwrap();

            write(&file, b"new", durability).unwrap();
            write(&occupied, b"new", durability).unwrap_err();

            assert_eq!(io::read_to_string(reader).unwrap(), "old");
            assert_eq!(fs::read(&file).unwrap(), b"new");
            assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
        }
    }
}
