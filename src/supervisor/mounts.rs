//! Mounts a private hosts file for a host process.

use std::io;
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, mount_bind_recursive, mount_change};
use rustix::process::{getgid, getuid};
use rustix::thread::UnshareFlags;

/// Bind-mounts `file` over `/etc/hosts` for this process and its descendants. Must be called while
/// single-threaded.
///
/// # Errors
/// The host forbids it. The process must then exit, since the change may be partial.
pub(super) fn replace_hosts(file: &Path) -> io::Result<()> {
    separate_mounts()?;
    Ok(mount_bind_recursive(file, "/etc/hosts")?)
}

fn separate_mounts() -> io::Result<()> {
    let user = getuid().as_raw();
    let group = getgid().as_raw();
    match unshare(UnshareFlags::NEWNS) {
        // Fall back to an unprivileged user namespace.
        Err(Errno::PERM) => {
            unshare(UnshareFlags::NEWUSER | UnshareFlags::NEWNS)?;
            std::fs::write("/proc/self/setgroups", "deny")?;
            std::fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
            std::fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
        }
        result => result?,
    }

    // Propagate mounts one way only, from the host into this namespace.
    let changes = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    Ok(mount_change("/", changes)?)
}

fn unshare(flags: UnshareFlags) -> Result<(), Errno> {
    #[expect(
        deprecated,
        reason = "its successor is an unsafe function because of a flag for open files, which is not used here"
    )]
    rustix::thread::unshare(flags)
}
