//! Durable node state: identity, incarnation, clock and registry.
//!
//! All calls block on disk IO. The data directory contains `lock`, held while a daemon runs, and
//! `registry.redb`.
//!
//! redb is a copy-on-write embedded database with checksummed pages and one fsync per commit.
//! Records carry their own checksums to detect corrupt rows in intact pages.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_crdt::Kind;
use maelstrom_crdt::clock::Hlc;
use maelstrom_crdt::registry::Change;
use maelstrom_crdt::row::{Key, Register};
use redb::Database;

mod error;
mod file;

pub use error::StoreError;

/// The file format version, incremented whenever older releases can no longer read the file.
pub(crate) const FORMAT: u64 = 4;

/// Timeout for a killed process to release the lock. It holds the lock until its last disk IO
/// returns, which under load can be after the next daemon starts.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The name of the database in the data directory.
const DATABASE: &str = "registry.redb";

/// Metadata key of the sync watermark, the latest stored write of each writer node. A missing row
/// below the watermark is treated as deleted cluster-wide, so quarantining a row clears the
/// watermark to force a resync from peers.
pub const SYNC_WATERMARK_KEY: &str = "synced";

/// An unreadable row, preserved unchanged in the quarantine table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantinedRow {
    /// The row's key, as far as it can be read.
    pub key: String,
    pub why: String,
}

/// The contents of the data directory.
#[derive(Debug)]
pub struct LoadedState {
    pub node: NodeId,
    /// The cluster of the node. It is random at the first start; a node that joins a cluster takes
    /// over that cluster's id.
    pub cluster: ClusterId,
    /// The node's incarnation, incremented on every start.
    pub epoch: u64,
    /// Whether the new incarnation was persisted. False if the disk is full.
    pub is_durable: bool,
    /// The high-water mark of the clock.
    pub hlc: Hlc,
    /// All rows, sorted by the hash of their key.
    pub registers: Vec<(Key, Register)>,
    /// Rows quarantined during this startup. The caller should warn about each.
    pub quarantined: Vec<QuarantinedRow>,
    /// Whether the directory had no database.
    pub is_first_start: bool,
}

/// The open data directory of this node.
///
/// Invariant: after [`Store::commit`] has returned, the next [`Store::open`] finds its changes,
/// however the process ends.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    /// The database handle. `None` after a failure, since redb then rejects all operations; the
    /// next call reopens the file.
    database: Option<Database>,
    steps: Arc<AtomicU64>,
    /// Exclusive lock on the data directory, held while the store is open.
    _lock: DataDirLock,
}

impl Store {
    /// Opens the data directory and bumps the incarnation. On first start, creates it with IDs
    /// derived from `seed`, which must come from the system RNG.
    ///
    /// A full disk does not prevent startup; see [`LoadedState::is_durable`]. `now` keeps the
    /// incarnation increasing even if previous ones were never persisted.
    ///
    /// # Errors
    /// The directory is locked, inaccessible, incompatible or corrupt. Never panics on file
    /// contents or overwrites an unreadable file.
    pub fn open(dir: &Path, seed: u64, now: Wall) -> Result<(Self, LoadedState), StoreError> {
        create_dir(dir)?;
        let lock = lock(dir)?;

        let path = dir.join(DATABASE);
        let is_first_start = !path
            .try_exists()
            .map_err(|source| StoreError::from_io(dir, "read", source))?;
        if is_first_start {
            create(dir, &path, seed)?;
        }

        // Restrict the file to its owner: it contains the cluster secret, and the directory may be
        // world-readable. Ignore errors, since some file systems do not support permissions.
        let _ = fs::set_permissions(&path, fs::Permissions::from_mode(0o600));

        let load = |is_durable| {
            catch_panic(&path, "read", || {
                let database = file::open(&path)?;
                let loaded = file::load(&database, now, is_durable)?;
                Ok((database, loaded))
            })
        };
        let (database, mut loaded) = match load(true) {
            Err(StoreError::Full { .. }) if !is_first_start => load(false)?,
            loaded => loaded?,
        };
        loaded.is_first_start = is_first_start;

        Ok((
            Self {
                path,
                database: Some(database),
                steps: Arc::default(),
                _lock: lock,
            },
            loaded,
        ))
    }

    /// Whether a node has used the data directory.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        dir.join(DATABASE).exists()
    }

    /// Returns the path of the database file in a data directory.
    #[must_use]
    pub fn database(dir: &Path) -> PathBuf {
        dir.join(DATABASE)
    }

    /// Locks a data directory without opening its database.
    ///
    /// # Errors
    /// The directory is in use or missing.
    pub fn lock(dir: &Path) -> Result<DataDirLock, StoreError> {
        lock(dir)
    }

    /// The ID of the process that has the directory open.
    pub fn holder(dir: &Path) -> Option<u32> {
        let lock = dir.join("lock");
        let is_locked = File::open(&lock).ok()?.try_lock_shared().is_err();
        if !is_locked {
            return None;
        }
        holder(&lock)
    }

    /// Checks that the daemon holding the directory lock uses the same file format as this binary.
    ///
    /// # Errors
    /// The lock holder uses a different format.
    pub fn check_holder(dir: &Path) -> Result<(), StoreError> {
        let Ok(mut file) = File::open(dir.join("lock")) else {
            return Ok(());
        };
        let mut text = String::new();
        if file.try_lock_shared().is_ok() || file.read_to_string(&mut text).unwrap_or(0) == 0 {
            return Ok(());
        }

        let found = text.lines().nth(1).and_then(|line| line.parse().ok());
        match found {
            None | Some(FORMAT) => Ok(()),
            Some(found) => Err(StoreError::Format {
                path: Self::database(dir),
                found,
            }),
        }
    }

    /// Removes the database, if there is one.
    ///
    /// # Errors
    /// The disk fails.
    pub fn remove(dir: &Path) -> Result<(), StoreError> {
        remove(&dir.join(DATABASE))
    }

    /// Renames the database to `registry.redb.WHY-TIME`, so that the next [`Store::open`] is a first
    /// start. Returns its new path.
    ///
    /// # Errors
    /// Another process uses the data directory, or the file cannot be renamed.
    pub fn quarantine_database(dir: &Path, why: &str, now: Wall) -> Result<PathBuf, StoreError> {
        let _lock = lock(dir)?;
        let path = dir.join(DATABASE);
        let quarantine_path = dir.join(format!("{DATABASE}.{why}-{}", now.0));
        fs::rename(&path, &quarantine_path)
            .map_err(|source| StoreError::from_io(&path, "rename", source))?;
        Ok(quarantine_path)
    }

    /// Makes rows and the clock's high-water mark durable, all or nothing: they are on the disk
    /// when it returns. Each call costs one fsync, however many changes it has, so callers should
    /// batch.
    ///
    /// # Errors
    /// Nothing is written, except that after [`StoreError::Io`] the state of the disk is unknown.
    /// The store stays usable: the next call tries again.
    pub fn commit(&mut self, changes: &[Change], hlc: Hlc) -> Result<(), StoreError> {
        self.commit_with(changes, &[], hlc, None)
    }

    /// Like [`Store::commit`], but also removes the `forgotten` rows and optionally sets
    /// [`SYNC_WATERMARK_KEY`]. The watermark must be stored atomically with the rows it covers.
    ///
    /// # Errors
    /// As [`Store::commit`].
    pub fn commit_with(
        &mut self,
        changes: &[Change],
        forgotten: &[Key],
        hlc: Hlc,
        synced: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let metadata_entry = synced.map(|bytes| (SYNC_WATERMARK_KEY, bytes));
        self.with("write", |database| {
            file::commit(database, changes, forgotten, hlc, metadata_entry)
        })
    }

    /// Durably changes the cluster id to that of the cluster that this node has joined.
    ///
    /// # Errors
    /// As [`Store::commit`].
    pub fn set_cluster(&mut self, cluster: ClusterId) -> Result<(), StoreError> {
        self.with("write", |database| file::set_cluster(database, cluster))
    }

    /// Durably sets a metadata key; `None` removes it.
    ///
    /// # Errors
    /// As [`Store::commit`].
    pub fn set_metadata(&mut self, name: &str, bytes: Option<&[u8]>) -> Result<(), StoreError> {
        self.with("write", |database| {
            file::set_metadata(database, name, bytes)
        })
    }

    /// Reads a metadata key.
    ///
    /// # Errors
    /// The file is unreadable or the value is corrupt.
    pub fn metadata(&mut self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.with("read", |database| file::get_metadata(database, name))
    }

    /// Opens a consistent view for an online backup.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn read_view(&mut self) -> Result<ReadView, StoreError> {
        let frozen = self.with("read", file::freeze)?;
        Ok(ReadView {
            path: self.path.clone(),
            frozen,
        })
    }

    /// Atomically initializes an empty data directory with the rows, clock and given metadata keys
    /// of `backup`, a file from [`ReadView::write`] or a stopped node's database. `node` maps the
    /// old node ID to the new one; `edit` may make further changes.
    ///
    /// # Errors
    /// The directory is in use or not empty, `backup` is unreadable, or disk IO fails.
    pub fn restore<E: From<StoreError>>(
        backup: &Path,
        dir: &Path,
        node: impl FnOnce(NodeId) -> NodeId,
        metadata_keys: &[&str],
        edit: impl FnOnce(&mut Self, LoadedState) -> Result<(), E>,
    ) -> Result<(), E> {
        create_dir(dir)?;
        let lock = lock(dir)?;
        let path = dir.join(DATABASE);
        if path.exists() {
            return Err(StoreError::NotEmpty(dir.to_owned()).into());
        }

        let new = dir.join("registry.redb.new");
        // Work on a copy, because opening a database may modify it.
        let copy = dir.join("restore.tmp");
        let copied = copy_private(backup, &copy).and_then(|()| {
            create_private(&new)?;
            catch_panic(backup, "read", || {
                let database = file::open(&copy)?;
                file::copy(&file::freeze(&database)?, &new, node, metadata_keys)
            })
        });
        let _ = fs::remove_file(&copy);
        if copied.is_err() {
            let _ = fs::remove_file(&new);
        }

        copied.map_err(|error| {
            if let StoreError::Damaged { path, why } = error {
                StoreError::NoBackup { path, why }
            } else {
                error
            }
        })?;

        let (database, loaded) = catch_panic(&new, "read", || {
            let database = file::open(&new)?;
            let loaded = file::load(&database, Wall(0), true)?;
            Ok((database, loaded))
        })?;
        let mut store = Self {
            path: new.clone(),
            database: Some(database),
            steps: Arc::default(),
            _lock: lock,
        };

        edit(&mut store, loaded)?;
        store.database = None;
        Ok(durable_rename(dir, &new, &path)?)
    }

    /// Counter incremented before and after each operation, so odd while one is in progress. Lets
    /// other threads detect disk stalls.
    pub(crate) fn steps(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.steps)
    }

    fn with<T>(
        &mut self,
        doing: &'static str,
        action: impl FnOnce(&Database) -> Result<T, file::DatabaseFailure>,
    ) -> Result<T, StoreError> {
        self.steps.fetch_add(1, Ordering::Relaxed);
        let result = self.attempt(doing, action);
        self.steps.fetch_add(1, Ordering::Relaxed);
        result
    }

    fn attempt<T>(
        &mut self,
        doing: &'static str,
        action: impl FnOnce(&Database) -> Result<T, file::DatabaseFailure>,
    ) -> Result<T, StoreError> {
        let path = self.path.clone();
        let database = match self.database.take() {
            Some(database) => database,
            None => catch_panic(&path, "open", || file::open(&path))?,
        };
        // After a failure the database is closed inside `catch_panic`, because closing writes too.
        let (database, value) = catch_panic(&path, doing, || {
            action(&database).map(|value| (database, value))
        })?;
        self.database = Some(database);
        Ok(value)
    }
}

/// A point-in-time view of a store.
#[derive(Debug)]
pub struct ReadView {
    path: PathBuf,
    frozen: redb::ReadTransaction,
}

impl ReadView {
    /// Hashes all rows except those of one kind.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn fingerprint(&self, except: Kind) -> Result<u64, StoreError> {
        catch_panic(&self.path, "read", || {
            file::fingerprint(&self.frozen, except)
        })
    }

    /// Writes the rows, clock and given metadata keys to a new owner-only file.
    ///
    /// # Errors
    /// A row is corrupt or disk IO fails, leaving the file incomplete.
    pub fn write(&self, to: &Path, metadata_keys: &[&str]) -> Result<(), StoreError> {
        create_private(to)?;
        catch_panic(&self.path, "copy", || {
            file::copy(&self.frozen, to, |own| own, metadata_keys)
        })
    }
}

/// Runs one operation on the file and turns a panic into an error. redb documents that it may panic
/// on a file that was changed from outside, and its internal checks panic in debug builds. That
/// must not stop the node, so a panic means that the file is damaged. Nothing that the closure
/// touched is used after a panic.
fn catch_panic<T>(
    path: &Path,
    doing: &'static str,
    action: impl FnOnce() -> Result<T, file::DatabaseFailure>,
) -> Result<T, StoreError> {
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(action)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(failure)) => Err(failure.at(path, doing)),
        Err(_) => Err(StoreError::Damaged {
            path: path.to_owned(),
            why: "invalid database structure".to_owned(),
        }),
    }
}

/// Exclusive data directory lock, released on drop or process exit.
#[derive(Debug)]
pub struct DataDirLock(File);

impl Drop for DataDirLock {
    fn drop(&mut self) {
        // Unlock explicitly: a forked child shares the descriptor until it calls exec.
        let _ = self.0.unlock();
    }
}

fn lock(dir: &Path) -> Result<DataDirLock, StoreError> {
    let path = dir.join("lock");
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600);
    let mut file = options
        .open(&path)
        .map_err(|source| StoreError::from_io(&path, "open", source))?;

    let mut remaining = EXIT_TIMEOUT;
    while let Err(error) = file.try_lock() {
        if let TryLockError::Error(source) = error {
            return Err(StoreError::from_io(&path, "lock", source));
        }
        let holder = holder(&path);
        if holder.is_some_and(is_running) || remaining.is_zero() {
            let holder = holder.map(|id| format!(" (process {id})"));
            return Err(StoreError::InUse {
                dir: dir.to_owned(),
                holder: holder.unwrap_or_default(),
            });
        }
        remaining = remaining.saturating_sub(LOCK_POLL_INTERVAL);
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }

    // The PID and format are informational, so ignore errors: the node must start even on a full
    // disk.
    let _ = file
        .set_len(0)
        .and_then(|()| writeln!(file, "{}\n{FORMAT}", std::process::id()));
    Ok(DataDirLock(file))
}

/// The process id in a lock file. `None` while the holder has not written it.
fn holder(lock: &Path) -> Option<u32> {
    let mut text = String::new();
    let file = File::open(lock).ok()?;
    file.take(20).read_to_string(&mut text).ok()?;
    text.lines().next()?.parse().ok()
}

/// Whether a process is alive. An exiting process has an empty `cmdline`.
fn is_running(id: u32) -> bool {
    fs::read(format!("/proc/{id}/cmdline")).is_ok_and(|line| !line.is_empty())
}

/// Creates the database under a temporary name and renames it once complete, so that an empty or
/// truncated database file always indicates corruption.
fn create(dir: &Path, path: &Path, seed: u64) -> Result<(), StoreError> {
    let new = dir.join("registry.redb.new");
    create_private(&new)?;
    let mut rng = Rng::from_seed(seed);
    let node = NodeId(rng.next_u64());
    let cluster = ClusterId(rng.next_u64());
    catch_panic(&new, "create", || file::create(&new, node, cluster))?;
    durable_rename(dir, &new, path)
}

fn create_dir(dir: &Path) -> Result<(), StoreError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|source| StoreError::from_io(dir, "create", source))
}

/// Creates an empty, owner-only file, replacing any existing one.
fn create_private(path: &Path) -> Result<File, StoreError> {
    remove(path)?;
    let mut options = OpenOptions::new();
    let created = options.write(true).create_new(true).mode(0o600).open(path);
    created.map_err(|source| StoreError::from_io(path, "create", source))
}

fn remove(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::from_io(path, "remove", error))
        }
        _ => Ok(()),
    }
}

fn copy_private(from: &Path, to: &Path) -> Result<(), StoreError> {
    let mut source =
        File::open(from).map_err(|source| StoreError::from_io(from, "read", source))?;
    io::copy(&mut source, &mut create_private(to)?)
        .map(drop)
        .map_err(|source| StoreError::from_io(to, "write", source))
}

/// Durably renames a complete database into place.
fn durable_rename(dir: &Path, new: &Path, path: &Path) -> Result<(), StoreError> {
    let moved = File::open(new)
        .and_then(|file| file.sync_all())
        .and_then(|()| fs::rename(new, path));
    moved
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(|source| StoreError::from_io(path, "create", source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpersisted_start_changes_nothing_and_gets_unique_epoch() {
        let dir = tempfile::tempdir().expect("a folder");
        drop(Store::open(dir.path(), 1, Wall(0)).expect("a store"));
        let start = |now, is_durable| {
            let load = || {
                file::load(
                    &file::open(&dir.path().join("registry.redb"))?,
                    now,
                    is_durable,
                )
            };
            let loaded = catch_panic(dir.path(), "read", load).expect("a store");
            assert_eq!(loaded.is_durable, is_durable);
            loaded.epoch
        };
        assert_eq!(start(Wall(500), false), 500);
        assert_eq!(start(Wall(600), false), 600);
        assert_eq!(start(Wall(0), true), 2, "as if they had never been");
    }

    #[test]
    fn restore_keeps_metadata_and_rejects_truncated_backup() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name);
        let (mut store, old) = Store::open(&path("old"), 1, Wall(5)).expect("a store");
        store.set_metadata("kept", Some(b"yes")).expect("durable");
        store.set_metadata("left", Some(b"yes")).expect("durable");
        let view = store.read_view().expect("readable");
        store.set_metadata("kept", Some(b"later")).expect("durable");
        view.write(&path("backup"), &["kept"]).expect("written");

        let restore = |to: &Path| {
            let edit = |_: &mut Store, _| Ok::<_, StoreError>(());
            Store::restore(&path("backup"), to, |_| NodeId(7), &["kept"], edit)
        };
        restore(&path("new")).expect("restored");
        let (mut new, loaded) = Store::open(&path("new"), 2, Wall(5)).expect("a store");
        assert_eq!((loaded.node, loaded.cluster), (NodeId(7), old.cluster));
        assert_eq!(
            new.metadata("kept").expect("readable"),
            Some(b"yes".to_vec())
        );
        assert_eq!(new.metadata("left").expect("readable"), None);
        drop(new);
        assert!(matches!(
            restore(&path("new")),
            Err(StoreError::NotEmpty(_))
        ));

        let length = fs::metadata(path("backup")).expect("a file").len();
        let file = OpenOptions::new().write(true).open(path("backup"));
        file.and_then(|file| file.set_len(length / 2))
            .expect("the file is truncated");
        let cut = restore(&path("none"));
        assert!(matches!(cut, Err(StoreError::NoBackup { .. })), "{cut:?}");
        let left: Vec<_> = fs::read_dir(path("none"))
            .expect("a folder")
            .flatten()
            .map(|file| file.file_name())
            .collect();
        assert_eq!(left, ["lock"]);
    }

    #[test]
    fn open_waits_for_exiting_process_to_release_lock() {
        let dir = tempfile::tempdir().expect("a folder");
        let first = lock(dir.path()).expect("the lock is free");
        fs::write(dir.path().join("lock"), format!("{}\n", u32::MAX)).expect("written");
        std::thread::scope(|scope| {
            let next = scope.spawn(|| lock(dir.path()));
            std::thread::sleep(LOCK_POLL_INTERVAL * 10);
            drop(first);
            assert!(next.join().expect("a thread").is_ok());
        });
    }

    #[test]
    fn lock_is_released_despite_inherited_descriptor() {
        let dir = tempfile::tempdir().expect("a folder");
        let first = lock(dir.path()).expect("the lock is free");
        let copy = first.0.try_clone().expect("as a fork makes it");
        assert!(lock(dir.path()).is_err());
        drop(first);
        assert!(lock(dir.path()).is_ok());
        drop(copy);
    }
}
