//! Full and slow disks. Needs root.

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use super::daemon::Daemon;

/// Delays each commit of a daemon's cluster state by a second, until dropped.
pub struct SlowCommits(Child);

impl SlowCommits {
    pub fn inject(daemon: &Daemon) -> Self {
        let pid = daemon.pid().to_string();
        let strace = Command::new("strace")
            .args(["-f", "-qq", "-p", &pid, "--trace=fdatasync"])
            .arg("--inject=fdatasync:delay_exit=1s")
            .spawn();
        let injected = Self(strace.expect("strace runs"));
        daemon.until("strace is attached", || {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
            !status.expect("a process").contains("TracerPid:\t0\n")
        });
        injected
    }
}

impl Drop for SlowCommits {
    fn drop(&mut self) {
        // The kernel then detaches it. On SIGTERM, strace deadlocks with a thread that is in vfork.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A mounted file system. Dropping it unmounts it.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory `at` and mounts a tmpfs on it. `size` is the tmpfs size option, such
    /// as `64m`.
    pub fn mount(at: &Path, size: &str) -> Self {
        std::fs::create_dir_all(at).expect("a directory");
        let options = format!("size={size}");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(at)
            .status();
        assert!(
            mounted.expect("mount runs").success(),
            "cannot mount a tmpfs, which requires root"
        );
        Self(at.to_owned())
    }

    /// Makes writes below `at` fail with `EROFS`, as after a file system has met errors.
    pub fn read_only(at: &Path) -> Self {
        let mut mount = Command::new("mount");
        let status = mount.args(["-o", "bind,ro"]).args([at, at]).status();
        assert!(status.expect("mount runs").success(), "cannot mount");
        Self(at.to_owned())
    }

    /// Mounts a new file system of type `kind`, such as `xfs`, from a sparse file of `size`.
    pub fn format(at: &Path, kind: &str, size: &str) -> Self {
        // The loop device keeps the deleted file until it is unmounted.
        let script = r#"mkdir -p "$1"; truncate -s "$3" "$1.img"; "mkfs.$2" -q "$1.img"
            mount -o loop "$1.img" "$1"; rm "$1.img""#;
        let mut shell = Command::new("sh");
        let status = shell
            .args(["-ec", script, "sh"])
            .arg(at)
            .args([kind, size])
            .status();
        assert!(status.expect("a shell").success(), "cannot mount {kind}");
        Self(at.to_owned())
    }

    /// Unmounts the disk without removing the underlying directory.
    pub fn unmount(mut self) {
        let at = std::mem::take(&mut self.0);
        let status = Command::new("umount").arg("-l").arg(at).status();
        assert!(status.expect("umount runs").success());
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Fills the disk. Removing the returned file frees the space.
    pub fn fill(&self) -> PathBuf {
        let ballast = self.0.join("ballast");
        let mut file = std::fs::File::create(&ballast).expect("a file");
        while std::io::Write::write_all(&mut file, &[0; 4096]).is_ok() {}
        ballast
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if self.0.as_os_str().is_empty() {
            return;
        }
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
