//! Drops privileges from root to the component's user.
//!
//! Until then, the component's environment must have no effect: `LD_PRELOAD` would run its code as
//! root. Its variables therefore carry a prefix, which is stripped on exec.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Access, access};
use rustix::process::{Gid, Uid};
use rustix::thread::{self, CapabilitySet};
use serde::{Deserialize, Serialize};

/// Prefix of environment variables intended for the child.
pub const PREFIX: &str = "MAELSTROM_FOR_";

/// A user of this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
}

impl Account {
    /// Permanently switches to this user. Must be called while single-threaded.
    pub(super) fn enter(&self, program: &Path) -> io::Result<()> {
        let dir = std::env::current_dir()?;
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        thread::set_thread_groups(&Vec::from_iter(
            self.groups.iter().copied().map(Gid::from_raw),
        ))?;
        thread::set_thread_res_gid(gid, gid, gid)?;
        thread::set_thread_res_uid(uid, uid, uid)?;
        thread::set_no_new_privs(true)?;
        // Verify that the user can access the program and the working directory, which was entered
        // as root and may have an inaccessible ancestor.
        let is_closed =
            |path: &Path| access(path, Access::EXEC_OK) == Err(rustix::io::Errno::ACCESS);
        let program = program
            .canonicalize()
            .unwrap_or_else(|_| program.to_owned());
        let closed = [&dir, &program]
            .into_iter()
            .find_map(|path| first_inaccessible(path, is_closed));
        if let Some(path) = closed {
            return Err(io::Error::other(self.permission_error(path)));
        }
        // Enter the directory again as the user, in case the path changed after root resolved it.
        std::env::set_current_dir(dir)
    }

    /// Formats a permission error for `path`, with a hint.
    pub fn permission_error(&self, path: &Path) -> String {
        let (owner, mode) = path
            .metadata()
            .map_or((0, 0), |found| (found.uid(), found.mode() & 0o7777));
        let verb = if path.is_dir() { "access" } else { "use" };
        let owner = if owner == 0 {
            "root".to_owned()
        } else {
            owner.to_string()
        };
        format!(
            "user {} lacks permission to {verb} {} (mode {mode:04o}); change its permissions or owner, or run the component with `--user {owner}`",
            self.name,
            path.display()
        )
    }
}

/// Whether this process can start programs as other users, and still see their sockets and variables. Root in a
/// container usually cannot, because it lacks `CAP_SYS_PTRACE`.
pub fn can_switch_user() -> bool {
    let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::SYS_PTRACE;
    rustix::process::geteuid().is_root()
        && thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}

/// Returns the outermost inaccessible ancestor.
pub fn first_inaccessible(path: &Path, is_closed: impl Fn(&Path) -> bool) -> Option<&Path> {
    Vec::from_iter(path.ancestors())
        .into_iter()
        .rev()
        .find(|part| is_closed(part))
}

/// Sets a command's environment to the prefixed variables only, with the prefix stripped.
pub(super) fn pass_variables(command: &mut Command) {
    command.env_clear();
    for (name, value) in std::env::vars_os() {
        if let Some(name) = name.as_bytes().strip_prefix(PREFIX.as_bytes()) {
            command.env(OsStr::from_bytes(name), value);
        }
    }
}
