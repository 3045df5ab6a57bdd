//! Archives of a project's files and directories, staged in temporary files for upload.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::sync::Arc;

use maelstrom_model::blob::Digest;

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
    /// Creates a blob from a byte range of `file` and computes its digest unless that is `known`.
    pub(super) fn within(
        file: &Arc<File>,
        offset: u64,
        size: u64,
        known: Option<Digest>,
    ) -> io::Result<Self> {
        let mut blob = Self {
            digest: Digest([0; 32]),
            size,
            file: Arc::clone(file),
            offset,
        };
        blob.digest = known.map_or_else(|| Digest::of(blob.open()?.take(size)), Ok)?;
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

    pub(super) fn written(
        write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
    ) -> io::Result<Self> {
        let file = Arc::new(tempfile::tempfile()?);
        let mut writer = BufWriter::new(&*file);
        write(&mut writer)?;
        writer.flush()?;
        Self::within(&file, 0, file.metadata()?.len(), None)
    }

    pub(super) fn of_bytes(bytes: &[u8]) -> io::Result<Self> {
        Self::written(|file| file.write_all(bytes))
    }
}
