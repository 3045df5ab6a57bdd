//! Per-instance files: file-based settings, service mesh names, and the records of [`crate::fence`].
//!
//! They live on tmpfs, never on disk, in a directory accessible only to the instance's user. They
//! are removed with the instance, or by the next daemon after a crash. IO is synchronous because
//! the files are small and in memory.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use maelstrom_base::id::InstanceId;
use maelstrom_model::cfg::{FilePermissions, InjectionMode};
use maelstrom_model::failure::Phase;
use maelstrom_sys::atomic_file::{self, Durability};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::mesh_names::MeshNames;
use super::{InstanceOwner, InstanceSpec, RuntimeError};

/// Common tmpfs mount points. Only root can create a directory in the first.
const TMPFS_MOUNTS: [&str; 2] = ["/run", "/dev/shm"];

/// The types that `statfs` reports for tmpfs and ramfs.
const MEMORY_FS_TYPES: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// Subdirectory for settings files without an explicit path.
const NAMED_SETTINGS_DIR: &str = "named";

/// Subdirectory for an instance's service mesh configuration and the Unix socket through which its
/// supervisor connects to the daemon.
const MESH_DIR: &str = "calls";

/// Subdirectory for the socket on which a parked container waits.
const PARKING_DIR: &str = "gate";

/// File with the ID of an instance's container. Empty with the process runtime.
const RECORD_FILE: &str = "record";

/// Directory, beside those of the instances, for the deadlines of the node's watchdogs.
const LEASE_DIR: &str = "leases";

/// The user that needs read access to the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileAccess {
    /// The user of the daemon.
    Daemon,
    /// Any user, unless a file has permissions of its own. Other host users are still blocked by the
    /// parent directory's permissions, which containers bypass because the files are bind-mounted.
    Anyone,
}

/// The files of one instance.
#[derive(Debug, Default)]
pub(super) struct SettingsFiles {
    /// Directory of the settings files without an explicit path, if any.
    pub(super) dir: Option<PathBuf>,
    /// Settings files with an explicit path, as pairs of host path and path in the instance.
    pub(super) files: Vec<(PathBuf, String)>,
    /// Variables that hold the path of a file: the name of the variable, and the path or name of
    /// the file.
    pub(super) variables: Vec<(String, String)>,
    /// The instance's mesh names and the directory that stores them.
    pub(super) calls: Option<(MeshNames, PathBuf)>,
}

/// Manages the settings and service mesh files of all instances on this node.
#[derive(Debug)]
pub struct InstanceFiles {
    /// The parent of the instances' directories; `None` without a file system in memory. It is never
    /// removed, because another user could then create it again while we still use paths below it.
    root: Option<PathBuf>,
    /// Held while directories are created or removed.
    changing: Mutex<()>,
    has_new_caller: Notify,
}

fn failed(reason: String) -> RuntimeError {
    RuntimeError::new(Phase::Start, reason)
}

impl InstanceFiles {
    /// Selects a writable tmpfs for this node's instance files. Directories are created on first
    /// use.
    pub fn new(owner: &InstanceOwner) -> Self {
        let in_memory =
            |dir: &&str| rustix::fs::statfs(*dir).is_ok_and(|stat| is_memory(stat.f_type));
        let roots = TMPFS_MOUNTS
            .iter()
            .filter(|dir| in_memory(dir) && may_write(dir))
            .map(|dir| Path::new(dir).join(format!("maelstrom-{}", owner.node)));
        // Running instances may have their files where an earlier daemon put them.
        let root = roots.min_by_key(|root| check_root(root).is_err());
        Self {
            root,
            changing: Mutex::default(),
            has_new_caller: Notify::new(),
        }
    }

    /// The instances that may have [`MeshNames`], each with the directory for [`MeshNames::read`].
    pub fn callers(&self) -> impl Iterator<Item = (InstanceId, PathBuf)> {
        self.instances().map(|(id, dir)| (id, dir.join(MESH_DIR)))
    }

    /// Waits until an instance with service mesh names is added to [`Self::callers`]. Supports only
    /// one waiter.
    pub async fn new_caller(&self) {
        self.has_new_caller.notified().await;
    }

    fn instances(&self) -> impl Iterator<Item = (InstanceId, PathBuf)> {
        // The root must not be writable by others: its records determine mesh routing.
        let root = self.root.as_ref().filter(|root| check_root(root).is_ok());
        let entries = root
            .and_then(|root| fs::read_dir(root).ok())
            .into_iter()
            .flatten()
            .flatten();
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
    }

    /// Writes an instance's files, replacing existing ones.
    ///
    /// # Errors
    /// No tmpfs is available, or it is full. No files are left behind.
    pub(super) fn write_files(
        &self,
        spec: &InstanceSpec,
        reader: FileAccess,
        names: Option<MeshNames>,
    ) -> Result<SettingsFiles, RuntimeError> {
        let has_files = spec
            .cfg
            .iter()
            .any(|setting| matches!(setting.to, InjectionMode::File { .. }));
        let Some(root) = &self.root else {
            if !has_files && spec.component.uses.is_empty() {
                return Ok(SettingsFiles::default());
            }
            return Err(failed(format!(
                "cannot start component {}: no writable tmpfs at {} (required for settings \
                 mounted as files and for the service mesh)",
                spec.component.name,
                TMPFS_MOUNTS.join(" or ")
            )));
        };
        if !has_files && names.is_none() && !spec.keeps_container() {
            return Ok(SettingsFiles::default());
        }

        let placed = self.write(root, spec, reader).and_then(|mut placed| {
            if let Some(names) = names {
                let dir = root.join(spec.id.as_str()).join(MESH_DIR);
                names.write(spec, &dir)?;
                placed.calls = Some((names, dir));
                self.has_new_caller.notify_one();
            }
            Ok(placed)
        });

        if placed.is_err() {
            self.remove(&spec.id);
        }
        placed.map_err(|error| {
            failed(format!(
                "cannot write the instance's configuration files to {}: {error}",
                root.display()
            ))
        })
    }

    fn write(
        &self,
        root: &Path,
        spec: &InstanceSpec,
        reader: FileAccess,
    ) -> io::Result<SettingsFiles> {
        let (dir_mode, file_mode) = match reader {
            FileAccess::Daemon => (0o700, 0o400),
            FileAccess::Anyone => (0o755, FilePermissions::PUBLIC.mode),
        };

        let instance_dir = root.join(spec.id.as_str());
        let named = instance_dir.join(NAMED_SETTINGS_DIR);
        let placed = instance_dir.join("placed");
        {
            let _changing = self.changing.lock();
            create_root(root)?;
            match fs::remove_dir_all(&instance_dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            for dir in [&instance_dir, &named, &placed, &instance_dir.join(MESH_DIR)] {
                fs::create_dir(dir)?;
                // Set the mode explicitly to override the daemon's umask.
                fs::set_permissions(dir, fs::Permissions::from_mode(dir_mode))?;
            }
        }

        let mut all = SettingsFiles::default();
        for setting in &spec.cfg {
            let InjectionMode::File { path, variable } = &setting.to else {
                continue;
            };

            let file = if path.starts_with('/') {
                let file = placed.join(all.files.len().to_string());
                all.files.push((file.clone(), path.clone()));
                file
            } else {
                all.dir = Some(named.clone());
                named.join(path)
            };

            let mut open = fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&file)?;
            open.write_all(&setting.value)?;
            let mode = match setting.permissions {
                Some(wanted) if reader == FileAccess::Anyone && hand_over(&open, wanted)? => {
                    wanted.mode
                }
                Some(_) | None => file_mode,
            };
            open.set_permissions(fs::Permissions::from_mode(mode))?;

            all.variables.extend(
                variable
                    .iter()
                    .map(|variable| (variable.clone(), path.clone())),
            );
        }
        Ok(all)
    }

    /// Records an instance that is about to start, so that a watchdog can find it. Call it after
    /// [`Self::write_files`], which would remove the record.
    pub(super) fn record(
        &self,
        id: &InstanceId,
        container: Option<&str>,
    ) -> Result<(), RuntimeError> {
        // Such a node cannot take a lease either.
        let Some(root) = &self.root else {
            return Ok(());
        };

        let write = || {
            let _changing = self.changing.lock();
            let dir = create_subdir(root, id.as_str())?;
            let record = container.unwrap_or_default().as_bytes();
            atomic_file::write(&dir.join(RECORD_FILE), record, Durability::Buffered)
        };
        write().map_err(|error| {
            failed(format!(
                "cannot record the instance in {}: {error}",
                root.display()
            ))
        })
    }

    /// What [`Self::record`] has written, in any process of this node.
    pub(super) fn records(&self) -> Vec<(InstanceId, Option<String>)> {
        let read = |(id, dir): (InstanceId, PathBuf)| {
            let container = fs::read_to_string(dir.join(RECORD_FILE)).ok()?;
            Some((id, Some(container).filter(|it| !it.is_empty())))
        };
        self.instances().filter_map(read).collect()
    }

    /// Creates and returns the directory for the deadlines of watchdogs.
    ///
    /// # Errors
    /// No tmpfs is available, or it is full.
    pub fn lease_dir(&self) -> io::Result<PathBuf> {
        let missing = || {
            io::Error::other(format!(
                "no writable tmpfs at {}",
                TMPFS_MOUNTS.join(" or ")
            ))
        };
        create_subdir(self.root.as_ref().ok_or_else(missing)?, LEASE_DIR)
    }

    /// Returns the directory for the socket of a parked container.
    pub(super) fn parking_dir(&self, id: &InstanceId) -> io::Result<PathBuf> {
        let root = self.root.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        check_root(root)?;
        Ok(root.join(id.as_str()).join(PARKING_DIR))
    }

    /// Creates [`Self::parking_dir`]. Call it after [`Self::write_files`], which would remove it.
    pub(super) fn create_parking_dir(&self, id: &InstanceId) -> io::Result<PathBuf> {
        let root = self.root.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let _changing = self.changing.lock();
        create_root(root)?;
        fs::set_permissions(root, fs::Permissions::from_mode(0o700))?;

        let dir = self.parking_dir(id)?;
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        Ok(dir)
    }

    /// Returns the locations of files previously written by [`Self::write_files`].
    pub(super) fn placed(&self, spec: &InstanceSpec) -> SettingsFiles {
        let files: Vec<_> = spec
            .cfg
            .iter()
            .filter_map(|setting| match &setting.to {
                InjectionMode::File { path, variable } => Some((path, variable)),
                InjectionMode::Variable(_) => None,
            })
            .collect();

        let variables = files
            .iter()
            .filter_map(|(path, variable)| Some((variable.as_ref()?.clone(), (*path).clone())));
        SettingsFiles {
            dir: if files.is_empty() {
                None
            } else {
                self.root
                    .as_ref()
                    .map(|root| root.join(spec.id.as_str()).join(NAMED_SETTINGS_DIR))
            },
            files: Vec::new(),
            variables: variables.collect(),
            calls: self.root.as_ref().and_then(|root| {
                let dir = root.join(spec.id.as_str()).join(MESH_DIR);
                Some((MeshNames::read(&dir)?, dir))
            }),
        }
    }

    /// Whether an instance has a directory. A retained container has one from its start until a
    /// daemon has seen its exit, or the host reboots.
    pub(super) fn contains(&self, id: &InstanceId) -> bool {
        self.root
            .as_ref()
            .is_some_and(|root| root.join(id.as_str()).exists())
    }

    /// Removes the files of an instance. It is not an error if there are none.
    pub(super) fn remove(&self, id: &InstanceId) {
        let Some(root) = &self.root else { return };
        let _changing = self.changing.lock();
        let remove = || fs::remove_dir_all(root.join(id.as_str()));
        // A concurrent update of the DNS table can add a file, and then rename it.
        match remove().or_else(|_| remove()).or_else(|_| remove()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(instance = %id, %error, "cannot remove the instance's configuration files")
            }
            Ok(()) | Err(_) => {}
        }
    }

    /// Removes the files of all instances for which `keep` returns false.
    pub(super) fn sweep(&self, keep: impl Fn(&InstanceId) -> bool) {
        for (id, _) in self.instances().filter(|(id, _)| !keep(id)) {
            self.remove(&id);
        }
    }
}

/// Changes the owner of a file. Returns false if the daemon may not, because it is not root. The file's
/// mode would then lock out the very user that it is meant for.
fn hand_over(file: &fs::File, to: FilePermissions) -> io::Result<bool> {
    match std::os::unix::fs::fchown(file, Some(to.uid), Some(to.gid)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
        changed => changed.map(|()| true),
    }
}

fn is_memory(kind: impl TryInto<u64>) -> bool {
    kind.try_into()
        .is_ok_and(|kind| MEMORY_FS_TYPES.contains(&kind))
}

fn may_write(dir: &str) -> bool {
    rustix::fs::access(
        dir,
        rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK,
    )
    .is_ok()
}

/// Creates the root directory, private to the daemon's user. In a world-writable parent, another
/// user may have created it first; that is an error unless the daemon can remove it.
fn create_root(root: &Path) -> io::Result<()> {
    if fs::symlink_metadata(root)
        .is_ok_and(|found| found.uid() != rustix::process::geteuid().as_raw())
    {
        _ = fs::remove_dir_all(root).or_else(|_| fs::remove_file(root));
    }

    match fs::DirBuilder::new().mode(0o700).create(root) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    check_root(root)
}

fn create_subdir(root: &Path, name: &str) -> io::Result<PathBuf> {
    create_root(root)?;
    let dir = root.join(name);
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

fn check_root(root: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(root)?;
    let is_ours = found.is_dir()
        && found.uid() == rustix::process::geteuid().as_raw()
        && found.mode() & 0o066 == 0;
    if is_ours {
        return Ok(());
    }

    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "insecure permissions: other users can access the directory; remove it so that maelstromd can recreate it",
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use maelstrom_base::id::{ClusterId, NodeId};
    use maelstrom_model::cfg::SettingValue;

    use super::*;

    fn spec(cfg: Vec<SettingValue>) -> InstanceSpec {
        InstanceSpec {
            cfg,
            ..InstanceSpec::example("x")
        }
    }

    fn file(path: &str, value: &str) -> SettingValue {
        let to = InjectionMode::File {
            path: path.into(),
            variable: Some("P".into()),
        };
        SettingValue::new(to, value.as_bytes()).expect("a value")
    }

    fn files(dir: &Path) -> InstanceFiles {
        InstanceFiles {
            root: Some(dir.join("root")),
            changing: Mutex::default(),
            has_new_caller: Notify::new(),
        }
    }

    fn mode(path: &Path) -> u32 {
        path.metadata()
            .expect("the file exists")
            .permissions()
            .mode()
            & 0o7777
    }

    #[test]
    fn the_default_root_is_in_memory_and_belongs_to_this_node() {
        let files = InstanceFiles::new(&InstanceOwner {
            node: NodeId(7),
            cluster: ClusterId(8),
        });
        let root = files.root.expect("a tmpfs");
        assert!(
            root.ends_with("maelstrom-0000000000000007")
                && TMPFS_MOUNTS.iter().any(|dir| root.starts_with(dir)),
            "{root:?}"
        );
        assert!(!root.exists(), "nothing is made before it is needed");
        let on_disk = rustix::fs::statfs("/proc").expect("proc");
        assert!(!is_memory(on_disk.f_type));
    }

    #[test]
    fn files_are_only_for_their_reader_and_removed_with_the_instance() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = files(dir.path());
        let root = dir.path().join("root");
        let given = || {
            vec![
                file("a.key", "one"),
                file("/etc/b", "two"),
                file("/etc/c", "three"),
            ]
        };
        for (reader, inner, of_file) in [
            (FileAccess::Daemon, 0o700, 0o400),
            (FileAccess::Anyone, 0o755, 0o444),
        ] {
            let spec = spec(given());
            let placed = files.write_files(&spec, reader, None).expect("placed");
            let named = placed.dir.expect("a named one");
            assert_eq!(
                fs::read(named.join("a.key")).expect("the file exists"),
                b"one"
            );
            let read: Vec<_> = placed
                .files
                .iter()
                .map(|(file, at)| (fs::read_to_string(file).expect("the file exists"), &**at))
                .collect();
            assert_eq!(
                read,
                [("two".to_owned(), "/etc/b"), ("three".to_owned(), "/etc/c")]
            );
            assert_eq!(placed.variables.len(), 3);
            assert_eq!(
                (mode(&root), mode(&named), mode(&named.join("a.key"))),
                (0o700, inner, of_file)
            );
        }
        files.remove(&spec(Vec::new()).id);
        assert_eq!(fs::read_dir(&root).expect("the root stays").count(), 0);
        files.remove(&spec(Vec::new()).id);
    }

    #[test]
    fn a_containers_file_has_its_permissions_if_the_daemon_can_give_it_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = dir.path().metadata().expect("a directory");
        let written = |uid, reader| {
            let permissions = Some(FilePermissions {
                uid,
                gid: own.gid(),
                mode: 0o640,
            });
            let spec = spec(vec![SettingValue {
                permissions,
                ..file("/a", "hush")
            }]);
            let placed = files(dir.path()).write_files(&spec, reader, None);
            let (path, _) = placed.expect("placed").files.remove(0);
            (path.metadata().expect("a file").uid(), mode(&path))
        };

        assert_eq!(written(own.uid(), FileAccess::Anyone), (own.uid(), 0o640));
        assert_eq!(written(4321, FileAccess::Daemon), (own.uid(), 0o400));
        let expected = match own.uid() {
            0 => (4321, 0o640),
            daemon => (daemon, 0o444),
        };
        assert_eq!(written(4321, FileAccess::Anyone), expected);
    }

    #[test]
    fn tmpfs_is_required_only_for_instances_with_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let variable =
            SettingValue::new(InjectionMode::Variable("A".into()), b"x").expect("a text");
        files(dir.path())
            .write_files(&spec(vec![variable]), FileAccess::Daemon, None)
            .expect("nothing to do");
        assert!(!dir.path().join("root").exists());
        let none = InstanceFiles {
            root: None,
            changing: Mutex::default(),
            has_new_caller: Notify::new(),
        };
        let error = none
            .write_files(&spec(vec![file("a", "hush")]), FileAccess::Daemon, None)
            .expect_err("no place");
        assert!(
            error.reason.contains("component api") && error.reason.contains("tmpfs"),
            "{error}"
        );
    }

    #[test]
    fn a_root_that_another_user_prepared_is_not_used() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = files(dir.path());
        let root = dir.path().join("root");
        let elsewhere = dir.path().join("elsewhere");
        fs::create_dir(&elsewhere).expect("a directory");
        std::os::unix::fs::symlink(&elsewhere, &root).expect("a link");
        let error = files
            .write_files(&spec(vec![file("a", "hush")]), FileAccess::Daemon, None)
            .expect_err("a link");
        assert!(
            error.reason.contains("other users can access") && !error.reason.contains("hush"),
            "{error}"
        );
        assert_eq!(fs::read_dir(&elsewhere).expect("a directory").count(), 0);
        fs::remove_file(&root).expect("a link");
        fs::create_dir(&root).expect("a directory");
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755)).expect("ours");
        assert!(
            files
                .write_files(&spec(vec![file("a", "hush")]), FileAccess::Daemon, None)
                .is_err()
        );
    }

    #[test]
    fn files_of_a_killed_daemon_are_removed_unless_their_instance_runs() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = files(dir.path());
        let [swept, other] = [1, 2].map(|n| {
            let spec = spec(vec![file("a", "x")]);
            InstanceSpec {
                id: InstanceId::new(&spec.component.name, n),
                ..spec
            }
        });
        for spec in [&swept, &other] {
            files
                .write_files(spec, FileAccess::Daemon, None)
                .expect("placed");
        }
        files.sweep(|id| *id == other.id);
        let left = fs::read_dir(dir.path().join("root"))
            .expect("a directory")
            .flatten();
        assert_eq!(
            left.map(|entry| entry.file_name()).collect::<Vec<_>>(),
            [other.id.as_str()]
        );
    }
}
