//! The restic repositories that this node stores, in `DATA_DIR/snapshots/VOLUME/KEY`.
//!
//! Sessions hold a shared `flock` on the volume's directory and pruning holds an exclusive one. Unlike
//! restic's lock files, it cannot go stale, and it also covers two daemons during an upgrade.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use maelstrom_catalog::Catalog;
use maelstrom_io::disk::try_on_disk;
use maelstrom_proxy::PeerStream;
use maelstrom_runtime::volume::disk_space;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::Notify;

use super::session::{self, FileKind, FileRequest, PAYLOAD_MAX, RepositoryFile, StoreError};
use crate::cluster::rpc::frames::FrameStream;
use crate::cluster::rpc::stream::{Mode, SessionRequest};

/// How long a session waits for a prune. Below the client's stall timeout.
const LOCK_TIMEOUT: Duration = Duration::from_secs(50);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Directory for files that are being written, inside each repository.
pub(super) const TEMP_DIR: &str = "tmp";

/// Unscheduled maintenance that a session has made necessary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Requested {
    /// A backup failed and left unreferenced data.
    pub(super) prune: bool,
    pub(super) verify: bool,
}

#[derive(Debug)]
pub(crate) struct RepositoryStore {
    pub(super) root: PathBuf,
    catalog: Arc<Catalog>,
    /// The spare bytes that the next backups are expected to need. Reset once they are freed.
    pub(super) needed_space: AtomicU64,
    requested: Mutex<BTreeMap<String, Requested>>,
    /// Interrupts a prune in favor of a restore.
    pub(super) preempt: Notify,
}

impl RepositoryStore {
    pub(super) fn new(data_dir: &Path, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            root: data_dir.join("snapshots"),
            catalog: Arc::clone(catalog),
            needed_space: AtomicU64::new(0),
            requested: Mutex::default(),
            preempt: Notify::new(),
        })
    }

    /// Adds the maintenance requested for a volume since the last call to `pending`.
    pub(crate) fn take_requested(&self, volume: &str, pending: &mut Requested) {
        let new = self.requested.lock().remove(volume).unwrap_or_default();
        pending.prune |= new.prune;
        pending.verify |= new.verify;
    }

    /// Serves a session until the client ends it.
    pub(crate) async fn serve(self: Arc<Self>, request: SessionRequest, stream: PeerStream) {
        let mut stream = FrameStream::from(stream);
        let mut needed = Requested::default();
        if let Err(error) = self.run(&request, &mut stream, &mut needed).await {
            tracing::debug!(%error, volume = request.volume, "snapshot repository session ended");
        }

        self.take_requested(&request.volume, &mut needed);
        if needed != Requested::default() {
            self.requested.lock().insert(request.volume, needed);
        }
    }

    async fn run(
        &self,
        request: &SessionRequest,
        stream: &mut FrameStream,
        needed: &mut Requested,
    ) -> io::Result<()> {
        let (_lock, dir) = match self.open(request).await {
            Ok(opened) => opened,
            Err(error) => {
                needed.verify = error == StoreError::NotFound;
                return respond(stream, Err(error)).await;
            }
        };
        respond(stream, Ok((0, Vec::new()))).await?;

        let mut written = 0;
        let mut is_first = false;
        loop {
            let (next, payload) = session::read_request(stream).await?;
            let dir = dir.clone();
            let result = match next {
                FileRequest::Read {
                    file,
                    offset,
                    length,
                } => try_on_disk(move || read(&dir, &file, offset, length)).await,
                FileRequest::List(kind) => try_on_disk(move || list(&dir, kind)).await,
                FileRequest::Write(_) if matches!(request.mode, Mode::Restore { .. }) => {
                    Err(StoreError::Invalid)
                }
                FileRequest::Write(file) => {
                    // The snapshot file is the last one that a backup writes.
                    needed.prune = !matches!(file, RepositoryFile::Hashed(FileKind::Snapshots, _));
                    written += payload.len() as u64;
                    is_first |= file == RepositoryFile::Config;
                    let result = try_on_disk(move || write(&dir, &file, &payload)).await;
                    if result == Err(StoreError::DiskFull) {
                        // The size of the rest is unknown, so double the room with each attempt.
                        self.needed_space.fetch_max(2 * written, Ordering::Relaxed);
                    } else if !needed.prune && !is_first {
                        // The next increment is probably as large as this one.
                        self.needed_space.fetch_max(written, Ordering::Relaxed);
                    }
                    result.map(|()| (0, Vec::new()))
                }
                FileRequest::Verify => {
                    needed.verify = true;
                    Ok((0, Vec::new()))
                }
            };

            needed.verify |= matches!(result, Err(StoreError::Checksum | StoreError::Io(_)));
            respond(stream, result).await?;
        }
    }

    /// Locks the volume's repositories, and returns the directory of the requested one.
    async fn open(&self, request: &SessionRequest) -> Result<(File, PathBuf), StoreError> {
        let SessionRequest { volume, key, mode } = request.clone();
        let is_name = |name: &str| name.starts_with(char::is_alphanumeric) && !name.contains('/');
        if !is_name(&volume) || !is_name(&key) {
            return Err(StoreError::Invalid);
        }

        let current = super::epoch(&self.catalog.read(), &volume);
        if matches!(mode, Mode::Backup { epoch } if epoch < current) {
            return Err(StoreError::StaleEpoch);
        }

        let parent = self.root.join(&volume);
        let dir = self.root.join(&volume);
        let lock = try_on_disk(move || create_dir(&dir).and_then(|()| File::open(dir))).await?;
        let acquire = async {
            loop {
                match lock.try_lock_shared() {
                    Err(TryLockError::WouldBlock) => {}
                    result => return result.map_err(io::Error::from),
                }
                if matches!(mode, Mode::Restore { .. }) {
                    self.preempt.notify_waiters();
                }
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
        };
        let acquired = tokio::time::timeout(LOCK_TIMEOUT, acquire).await;
        acquired.map_err(|_| StoreError::Busy)??;

        let dir = try_on_disk(move || match mode {
            Mode::Backup { .. } => prepare(parent.join(key)),
            Mode::Restore { restic_id } => find(&parent, &restic_id),
        });
        Ok((lock, dir.await?))
    }
}

async fn respond(
    stream: &mut FrameStream,
    result: Result<(u64, Vec<u8>), StoreError>,
) -> io::Result<()> {
    let (header, payload): (session::Response, _) = match result {
        Ok((size, payload)) => (Ok(size), payload),
        Err(error) => (Err(error), Vec::new()),
    };
    session::send(stream, &header, &payload).await
}

/// Durably creates a directory and its ancestors.
fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let Some(parent) = dir.parent() else {
        return Ok(());
    };
    create_dir(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    File::open(parent)?.sync_all()
}

/// Creates the directories of a repository.
fn prepare(dir: PathBuf) -> io::Result<PathBuf> {
    // An interrupted `restic init` leaves a key, which would make the next one fail.
    if dir.exists() && !dir.join("config").exists() && files(&dir.join("data"))?.is_empty() {
        fs::remove_dir_all(&dir)?;
    }
    for name in ["data", "index", "keys", "snapshots", "locks", TEMP_DIR] {
        create_dir(&dir.join(name))?;
    }
    Ok(dir)
}

/// Finds the repository that has a snapshot.
fn find(parent: &Path, restic_id: &str) -> io::Result<PathBuf> {
    for entry in fs::read_dir(parent)? {
        let dir = entry?.path();
        let snapshots = files(&dir.join("snapshots"))?;
        if snapshots.iter().any(|(id, _)| id.starts_with(restic_id)) {
            return Ok(dir);
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// Recursively lists the files under `dir` by base name. Tolerates concurrent deletion.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        match entry.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(metadata) if metadata.is_dir() => found.extend(files(&entry.path())?),
            metadata => found.push((entry.file_name().to_string_lossy().into_owned(), metadata?)),
        }
    }
    Ok(found)
}

/// The path of a file in restic's default layout.
fn path(dir: &Path, file: &RepositoryFile) -> PathBuf {
    let RepositoryFile::Hashed(kind, hash) = file else {
        return dir.join("config");
    };
    let mut path = dir.join(kind.as_ref());
    let name = hex::encode(hash);
    if *kind == FileKind::Data {
        path.push(&name[..2]);
    }
    path.join(name)
}

fn list(dir: &Path, kind: FileKind) -> Result<(u64, Vec<u8>), StoreError> {
    let entries: serde_json::Value = files(&dir.join(kind.as_ref()))?
        .into_iter()
        .map(|(name, file)| serde_json::json!({"name": name, "size": file.len()}))
        .collect();
    Ok((0, entries.to_string().into_bytes()))
}

fn read(
    dir: &Path,
    name: &RepositoryFile,
    offset: u64,
    length: u64,
) -> Result<(u64, Vec<u8>), StoreError> {
    let mut file = match File::open(path(dir, name)) {
        // restic would retry a missing pack for a minute before another replica is tried.
        Err(error) if length > 0 => return Err(StoreError::Io(error.to_string())),
        file => file?,
    };

    let size = file.metadata()?.len();
    let length = length.min(size.saturating_sub(offset));
    let mut bytes = vec![0; length.min(PAYLOAD_MAX as u64) as usize];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut bytes)?;

    if length == size {
        check_hash(name, &bytes)?;
    }
    Ok((size, bytes))
}

fn check_hash(file: &RepositoryFile, content: &[u8]) -> Result<(), StoreError> {
    if let RepositoryFile::Hashed(_, hash) = file
        && digest(&SHA256, content).as_ref() != hash
    {
        return Err(StoreError::Checksum);
    }
    Ok(())
}

fn write(dir: &Path, file: &RepositoryFile, content: &[u8]) -> Result<(), StoreError> {
    check_hash(file, content)?;
    if content.len() as u64 > disk_space(dir)?.spare {
        return Err(StoreError::DiskFull);
    }

    let path = path(dir, file);
    // Replacing any other file is harmless, because its name determines its content.
    if *file == RepositoryFile::Config && path.exists() {
        return Err(StoreError::Invalid);
    }

    let parent = path.parent().unwrap_or(dir);
    create_dir(parent)?;
    let mut temp = tempfile::NamedTempFile::new_in(dir.join(TEMP_DIR))?;
    temp.write_all(content)?;
    temp.as_file().sync_all()?;
    temp.persist(&path).map_err(io::Error::from)?;
    Ok(File::open(parent)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_files_cannot_be_changed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = prepare(temp.path().join("volume/key")).unwrap();
        let hash = digest(&SHA256, b"good").as_ref().try_into().unwrap();
        for (file, error) in [
            (
                RepositoryFile::Hashed(FileKind::Data, hash),
                StoreError::Checksum,
            ),
            (RepositoryFile::Config, StoreError::Invalid),
        ] {
            write(&dir, &file, b"good").unwrap();
            assert_eq!(write(&dir, &file, b"evil"), Err(error));
            assert_eq!(read(&dir, &file, 1, u64::MAX), Ok((4, b"ood".to_vec())));
        }
    }
}
