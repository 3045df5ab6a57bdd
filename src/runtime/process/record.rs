//! Per-instance directory `data_dir/instances/<id>/`, used for adoption after a daemon crash.
//! Contains `record`, the output in `log/`, its read `position`, and the working directory
//! `scratch/`.
//!
//! Nothing is fsynced: a host that loses its page cache has lost the process too. A missing record
//! indicates an interrupted start.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Wall;
use maelstrom_sys::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

use super::tree;
use crate::InstanceOwner;

/// Identifies the process of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProcessRecord {
    pub(super) id: InstanceId,
    pub(super) version: String,
    #[serde(flatten)]
    pub(super) owner: InstanceOwner,
    pub(super) address: SocketAddr,
    pub(super) pid: i32,
    /// Clock ticks from boot to the start of the process.
    pub(super) start: u64,
    /// The kernel's boot ID when the process started.
    pub(super) boot: String,
    #[serde(default)]
    pub(super) started_at: Option<Wall>,
}

impl ProcessRecord {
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

    /// Creates the directory. The scratch directory starts as a copy of `files`.
    pub(super) fn create(&self, scratch: bool, files: Option<&Path>) -> io::Result<()> {
        let mut builder = fs::DirBuilder::new();
        builder.mode(0o700);
        builder.create(&self.0)?;
        builder.create(self.log())?;
        if scratch {
            builder.create(self.scratch())?;
        }
        files.map_or(Ok(()), |files| copy_tree(files, &self.scratch()))
    }

    pub(super) fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.0.join("scratch")
    }

    /// Returns the path of the application's PID file.
    pub(super) fn pid_file(&self) -> PathBuf {
        self.0.join("program.pid")
    }

    /// The file to which the supervisor writes the exit code of a job.
    pub(super) fn exit_file(&self) -> PathBuf {
        self.0.join("exit")
    }

    /// Reads a finished job's exit code. For adopted jobs, this is the only source.
    pub(super) fn exit_code(&self) -> Option<i32> {
        let text = fs::read_to_string(self.exit_file()).ok()?;
        text.trim().parse().ok()
    }

    /// Writes the record atomically.
    pub(super) fn write(&self, record: &ProcessRecord) -> io::Result<()> {
        let bytes = serde_json::to_vec(record)?;
        atomic_file::write(&self.0.join("record"), &bytes, Durability::Buffered)
    }

    /// The record, if there is a complete one.
    pub(super) fn read(&self) -> Option<ProcessRecord> {
        serde_json::from_slice(&fs::read(self.0.join("record")).ok()?).ok()
    }

    /// Removes the directory of an exited instance.
    pub(super) fn clear(&self) {
        if let Err(error) = self.remove() {
            tracing::warn!(dir = %self.0.display(), %error, "cannot remove the instance's state files");
        }
    }

    /// Removes the directory. It is not an error if it is missing.
    pub(super) fn remove(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Copies a directory's content, without following links.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut open = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = open.pop() {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            let copy = to.join(entry.file_name());
            if kind.is_dir() {
                fs::create_dir(&copy)?;
                open.push((entry.path(), copy.clone()));
            } else if kind.is_symlink() {
                symlink(fs::read_link(entry.path())?, &copy)?;
            } else {
                fs::copy(entry.path(), &copy)?;
            }
        }
    }
    Ok(())
}

/// Lists all instance directories, including those without a valid record.
pub(super) fn instance_dirs(instances: &Path) -> io::Result<Vec<(InstanceId, InstanceDir)>> {
    let mut dirs = Vec::new();
    for entry in fs::read_dir(instances)? {
        let entry = entry?;
        if let Some(id) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        {
            dirs.push((id, InstanceDir(entry.path())));
        }
    }
    Ok(dirs)
}
