//! Private mounts: a hosts file, and a per-instance `/tmp` as on AWS Lambda. The latter is a tmpfs
//! that disappears with the instance's last process.
//!
//! The instance's own files stay visible even under `/tmp`, where users often try out functions.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open, readlinkat};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change};
use rustix::process::{getgid, getuid};
use rustix::thread::UnshareFlags;

const TMP: &str = "/tmp";

/// Mounts a private `/tmp` of at most `bytes` for this process and its descendants. Must be called
/// while single-threaded.
///
/// # Errors
/// The host forbids it. The process must then exit, since the change may be partial.
pub(super) fn replace_tmp(bytes: u64, parts: &[PathBuf]) -> io::Result<()> {
    let dir = std::env::current_dir()?;
    if dir == Path::new(TMP) {
        return Ok(());
    }
    separate_mounts()?;
    let kept = open_entries(entries(parts.iter().chain([&dir])));
    let options = CString::new(format!("size={bytes},mode=1777"))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("tmpfs", TMP, "tmpfs", flags, options.as_c_str())?;
    for (name, file) in kept {
        let target = Path::new(TMP).join(name);
        let metadata = file.metadata()?;
        if let Some(destination) = link_destination(&file) {
            symlink(destination, &target)?;
            // Keep the owner for `fs.protected_symlinks`. A user namespace may not map it.
            _ = lchown(&target, Some(metadata.uid()), None);
            continue;
        }
        if metadata.is_dir() {
            std::fs::create_dir(&target)?;
        } else {
            File::create(&target)?;
        }
        mount_bind_recursive(format!("/proc/self/fd/{}", file.as_raw_fd()), &target)?;
    }
    std::env::set_current_dir(dir)
}

/// Bind-mounts `file` over `/etc/hosts` for this process and its descendants. Must be called while
/// single-threaded.
///
/// # Errors
/// As [`replace_tmp`].
pub(super) fn replace_hosts(file: &Path) -> io::Result<()> {
    separate_mounts()?;
    Ok(mount_bind_recursive(file, "/etc/hosts")?)
}

/// Opens entries of `/tmp`, and those that they link to. Symlinks are never followed: mounting a
/// link's destination as root would bypass the permissions of its parent directories.
fn open_entries(mut names: BTreeSet<OsString>) -> BTreeMap<OsString, File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut opened = BTreeMap::new();
    while let Some(name) = names.pop_first() {
        if let Ok(file) = open(Path::new(TMP).join(&name), flags, Mode::empty()) {
            let file = File::from(file);
            let destination = link_destination(&file).map(|path| Path::new(TMP).join(path));
            opened.insert(name, file);
            names.extend(entries(destination.iter()));
            names.retain(|name| name != ".." && !opened.contains_key(name));
        }
    }
    opened
}

/// Reads a symlink that was opened with `O_PATH`. Returns `None` for other files.
fn link_destination(file: &File) -> Option<OsString> {
    let destination = readlinkat(file, "", Vec::new()).ok()?;
    Some(OsString::from_vec(destination.into_bytes()))
}

/// Returns the top-level entries of `/tmp` that contain these paths.
fn entries<'a>(paths: impl Iterator<Item = &'a PathBuf>) -> BTreeSet<OsString> {
    let with_targets = paths.flat_map(|path| [Some(path.clone()), path.canonicalize().ok()]);
    let below = with_targets.flatten().filter_map(|path| {
        let first = path.strip_prefix(TMP).ok()?.components().next()?;
        Some(first.as_os_str().to_owned())
    });
    below.collect()
}

fn separate_mounts() -> io::Result<()> {
    let (user, group) = (getuid().as_raw(), getgid().as_raw());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_files_stay_visible_including_symlink_targets() {
        let dir = tempfile::tempdir_in(TMP).expect("a directory");
        let link = dir.path().join("python");
        symlink("/bin/sh", &link).expect("a link");
        let paths = ["/usr/bin/env", "/tmp", "relative", "/tmp/fn/app/bootstrap"];
        let mut paths: Vec<PathBuf> = paths.map(PathBuf::from).into();
        paths.push(link);
        let expected = [
            "fn".into(),
            dir.path().file_name().expect("a name").to_owned(),
        ];
        assert_eq!(entries(paths.iter()), BTreeSet::from(expected));
    }
}
