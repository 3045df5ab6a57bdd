//! Archives of a project's files and directories, staged in temporary files for upload.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::sync::Arc;

use ring::digest::{Context, SHA256};
use tar::HeaderMode;

use crate::model::blob::{CONTENT_ENTRY, Digest, VOLUMES};

/// A byte range of a temporary file. The file is unlinked, so it is cleaned up however the process
/// exits.
#[derive(Debug, Clone)]
pub struct Blob {
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    file: Arc<File>,
    offset: u64,
}

impl Blob {
    /// Creates a blob from a byte range of `file` and computes its digest.
    pub(super) fn within(file: &Arc<File>, offset: u64, size: u64) -> io::Result<Self> {
        let mut blob = Self {
            digest: Digest([0; 32]),
            size,
            file: Arc::clone(file),
            offset,
        };
        let (mut bytes, mut hash) = (blob.open()?.take(size), Context::new(&SHA256));
        let mut buffer = vec![0; 1 << 16];
        while let read @ 1.. = bytes.read(&mut buffer)? {
            hash.update(&buffer[..read]);
        }
        blob.digest.0.copy_from_slice(hash.finish().as_ref());
        Ok(blob)
    }

    /// Returns a file handle positioned at the start of the blob. Handles share a cursor, so only
    /// one blob per file can be read at a time.
    ///
    /// # Errors
    /// Any IO error.
    pub fn open(&self) -> io::Result<File> {
        let mut file = self.file.try_clone()?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file)
    }

    fn written(write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>) -> io::Result<Self> {
        let file = Arc::new(tempfile::tempfile()?);
        let mut writer = BufWriter::new(&*file);
        write(&mut writer)?;
        writer.flush()?;
        Self::within(&file, 0, file.metadata()?.len())
    }

    pub(super) fn of_bytes(bytes: &[u8]) -> io::Result<Self> {
        Self::written(|file| file.write_all(bytes))
    }

    /// Archives a file or directory for a `files` mount. Reproducible: depends only on names,
    /// contents and executable bits. All entries are world-readable.
    pub(super) fn of_files(path: &Path) -> io::Result<Self> {
        Self::archive(path, Path::new(CONTENT_ENTRY), HeaderMode::Deterministic)
    }

    /// Archives a directory as a volume seed, preserving owners and timestamps.
    ///
    /// # Errors
    /// A file cannot be read; the error includes its path.
    pub fn of_volume(name: &str, directory: &Path) -> io::Result<Self> {
        Self::archive(
            directory,
            &Path::new(VOLUMES).join(name),
            HeaderMode::Complete,
        )
    }

    fn archive(path: &Path, name: &Path, mode: HeaderMode) -> io::Result<Self> {
        Self::written(|file| {
            let mut archive = tar::Builder::new(file);
            archive.mode(mode);
            archive.follow_symlinks(false);
            archive.sparse(false);
            let mut open = vec![(path.canonicalize()?, name.to_owned())];
            while let Some((path, name)) = open.pop() {
                let mut add = || {
                    let kind = path.symlink_metadata()?.file_type();
                    // Skip special files such as sockets and FIFOs.
                    if kind.is_dir() || kind.is_file() || kind.is_symlink() {
                        archive.append_path_with_name(&path, &name)?;
                    }
                    if kind.is_dir() {
                        let entries = fs::read_dir(&path)?.map(|entry| Ok(entry?.file_name()));
                        let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
                        entries.sort();
                        open.extend(
                            entries
                                .iter()
                                .rev()
                                .map(|one| (path.join(one), name.join(one))),
                        );
                    }
                    io::Result::Ok(())
                };
                add().map_err(|error| {
                    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
                })?;
            }
            archive.finish()
        })
    }
}
