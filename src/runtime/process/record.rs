//! The directory `data_dir/instances/<id>/` of each instance, by which a daemon that was killed
//! finds it again. It has `record` (written here), `log/` with the output, `position` up to which
//! the output was read, and `scratch/` as a working directory. A program of another user cannot enter it, so `own` leads to a
//! folder of that user for all that the program writes.
//!
//! Nothing is synced to disk: a record is only useful while its process runs, and a machine that
//! loses its page cache has lost the process too. A directory without a record is left from an
//! interrupted start.

use std::fs;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::{account, tree};
use crate::base::atomic_file::{self, Durability};
use crate::base::id::InstanceId;
use crate::runtime::Owner;
use crate::supervisor::user::Account;

/// Identifies the process of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: InstanceId,
    pub(super) version: String,
    #[serde(flatten)]
    pub(super) owner: Owner,
    pub(super) address: SocketAddr,
    pub(super) pid: i32,
    /// Clock ticks from boot to the start of the process.
    pub(super) start: u64,
    /// The kernel's id of that boot.
    pub(super) boot: String,
}

impl Record {
    /// Whether the process still runs and is the one that was started: same boot, pid, start time
    /// and process group, and no variables of another instance in its environment. Missing
    /// variables are accepted, because a program may overwrite its environment to change its title.
    pub(super) fn runs(&self) -> bool {
        if self.boot != tree::boot_id() {
            return false;
        }
        let Some(stat) = tree::stat(self.pid) else {
            return false;
        };
        let same = stat.starttime == self.start && stat.pgrp == self.pid && stat.state != 'Z';
        same && tree::instance_env(self.pid)
            .is_none_or(|(id, owner)| id == self.id && owner == self.owner)
    }
}

/// The directory of one instance.
#[derive(Debug, Clone)]
pub(super) struct InstanceDir(pub(super) PathBuf);

impl InstanceDir {
    pub(super) fn of(instances: &Path, id: &InstanceId) -> Self {
        Self(instances.join(id.as_str()))
    }

    /// Creates the directory for the daemon's user alone, and that for the `user` of the program.
    pub(super) fn create(&self, scratch: bool, user: Option<&Account>) -> io::Result<()> {
        let mut builder = fs::DirBuilder::new();
        builder.mode(0o700);
        builder.create(&self.0)?;
        builder.create(self.log())?;
        if user.is_some() {
            let own = account::instances()?.join(self.0.file_name().unwrap_or_default());
            symlink(&own, self.0.join("own"))?;
            builder.create(own)?;
        }
        // The inner one first: afterwards its user may put a link there.
        let folders = scratch.then(|| self.scratch()).into_iter();
        for folder in folders.chain(user.map(|_| self.own())) {
            builder.recursive(true).create(&folder)?;
            user.map_or(Ok(()), |user| chown(folder, Some(user.uid), Some(user.gid)))?;
        }
        Ok(())
    }

    /// Whether the program runs as another user than the daemon.
    pub(super) fn has_user(&self) -> bool {
        self.own() != self.0
    }

    /// The folder in which the program writes.
    fn own(&self) -> PathBuf {
        fs::read_link(self.0.join("own")).unwrap_or_else(|_| self.0.clone())
    }

    pub(super) fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.own().join("scratch")
    }

    /// The file that a program may use to see whether it runs already.
    pub(super) fn pid_file(&self) -> PathBuf {
        self.own().join("program.pid")
    }

    /// The file to which the supervisor writes the exit code of a job.
    pub(super) fn exit_file(&self) -> PathBuf {
        self.own().join("exit")
    }

    /// The exit code of a job that has ended. A daemon that did not start it learns it only here.
    pub(super) fn exit_code(&self) -> Option<i32> {
        // The program may have put anything there, also a pipe or a link.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::open(self.exit_file(), flags, Mode::empty()).ok()?;
        let text = io::read_to_string(fs::File::from(file).take(16)).ok()?;
        text.trim().parse().ok()
    }

    /// Writes the record atomically.
    pub(super) fn write(&self, record: &Record) -> io::Result<()> {
        let bytes = serde_json::to_vec(record)?;
        atomic_file::write(&self.0.join("record"), &bytes, Durability::Buffered)
    }

    /// The record, if there is a complete one.
    pub(super) fn read(&self) -> Option<Record> {
        serde_json::from_slice(&fs::read(self.0.join("record")).ok()?).ok()
    }

    /// Removes the directory of an instance that has ended.
    pub(super) fn clear(&self) {
        if let Err(error) = self.remove() {
            tracing::warn!(dir = %self.0.display(), %error, "cannot remove the files of an instance");
        }
    }

    /// Removes the directory. It is not an error if it is missing.
    pub(super) fn remove(&self) -> io::Result<()> {
        [&self.own(), &self.0]
            .into_iter()
            .try_for_each(|folder| match fs::remove_dir_all(folder) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            })
    }
}

/// The directories of all instances, whatever they contain.
pub(super) fn instance_dirs(instances: &Path) -> io::Result<Vec<(InstanceId, InstanceDir)>> {
    let mut homes = Vec::new();
    for entry in fs::read_dir(instances)? {
        let entry = entry?;
        if let Some(id) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        {
            homes.push((id, InstanceDir(entry.path())));
        }
    }
    Ok(homes)
}
