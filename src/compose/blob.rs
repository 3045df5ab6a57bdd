//! The blobs that a project brings, in temporary files until they are sent: archives of its files and folders.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::sync::Arc;

use ring::digest::{Context, SHA256};
use tar::HeaderMode;

use crate::model::blob::{CONTENT, Digest, VOLUMES};

/// A part of a temporary file. The file has no name, so nothing is left of it however this program ends.
#[derive(Debug, Clone)]
pub struct Blob {
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
    file: Arc<File>,
    offset: u64,
}

impl Blob {
    /// The blob in a part of a file.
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

    /// The file, at the first byte of the blob. Only one blob of a file can be read at a time.
    ///
    /// # Errors
    /// Those of the system.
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

    /// The archive of a file or folder for a mount of type `files`. It depends only on names, contents and
    /// what is executable, and every user may read it.
    pub(super) fn of_files(path: &Path) -> io::Result<Self> {
        Self::archive(path, Path::new(CONTENT), HeaderMode::Deterministic)
    }

    /// The archive that fills a volume with a folder, with its owners and times.
    ///
    /// # Errors
    /// A file cannot be read; the error names it.
    pub fn of_volume(name: &str, folder: &Path) -> io::Result<Self> {
        Self::archive(folder, &Path::new(VOLUMES).join(name), HeaderMode::Complete)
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
                    // Sockets and pipes belong to programs that run.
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
