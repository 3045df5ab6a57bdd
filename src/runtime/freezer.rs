//! Freezes instances directly through the cgroup freezer where permitted. This is 15 ms faster than
//! Docker's pause, which goes through containerd and runc.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::{FromRead as _, ProcessCGroups};

/// How long a freeze may take. The kernel freezes a few hundred processes in well under a
/// millisecond; a process in uninterruptible IO takes as long as its disk.
pub(super) const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);

/// Poll interval while waiting for all processes to freeze.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A cgroup that can be frozen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Freezer {
    /// `freezer.state` (version 1) or `cgroup.freeze` (version 2).
    control: PathBuf,
    v2: bool,
}

/// Writes a cgroup control file in a single write, since the kernel treats each as one command.
/// Unlike `fs::write`, never creates the file.
pub(super) fn write(file: &Path, text: &str) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).open(file)?;
    io::Write::write_all(&mut file, text.as_bytes())
}

impl Freezer {
    /// The freezer of the cgroup in this directory.
    pub(super) fn of(dir: &Path, v2: bool) -> Self {
        let file = if v2 { "cgroup.freeze" } else { "freezer.state" };
        let control = dir.join(file);
        Self { control, v2 }
    }

    /// The inverse of [`Self::control`].
    pub(super) fn from_control(control: &Path) -> Self {
        Self::of(
            &control.with_file_name(""),
            control.ends_with("cgroup.freeze"),
        )
    }

    /// The control file, which identifies this freezer to another process.
    pub(super) fn control(&self) -> &Path {
        &self.control
    }

    /// Finds a container's cgroup from its main process, or `None` if there is no writable cgroup.
    /// The cgroup path must contain the container ID, so that a PID from another host or namespace
    /// cannot select the wrong cgroup.
    pub(super) fn find(pid: i64, container: &str) -> Option<Self> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let freezer = Self::from_groups(&groups, container, Path::new("/sys/fs/cgroup"))?;
        // Checks the permission without writing anything.
        fs::OpenOptions::new()
            .write(true)
            .open(&freezer.control)
            .ok()?;
        Some(freezer)
    }

    /// Locates a container's freezer in `groups`, the contents of `/proc/PID/cgroup`.
    fn from_groups(groups: &str, container: &str, root: &Path) -> Option<Self> {
        let mut unified = None;
        for group in ProcessCGroups::from_read(groups.as_bytes()).ok()? {
            let path = group.pathname;
            if container.is_empty() || !path.contains(container) || path.contains("..") {
                continue;
            }

            // With --init or a nested systemd, the process may be in a child of the container's
            // cgroup.
            let end = path.find(container).map_or(path.len(), |at| {
                path[at..].find('/').map_or(path.len(), |slash| at + slash)
            });
            let path = path[..end].trim_start_matches('/');

            if group.controllers.iter().any(|name| name == "freezer") {
                return Some(Self::of(&root.join("freezer").join(path), false));
            }
            if group.hierarchy == 0 {
                unified = Some(Self::of(&root.join(path), true));
            }
        }
        unified
    }

    /// Whether the cgroup is frozen or being frozen.
    pub(super) fn is_frozen(&self) -> bool {
        let text = fs::read_to_string(&self.control).unwrap_or_default();
        if self.v2 {
            text.trim() == "1"
        } else {
            !text.is_empty() && text.trim() != "THAWED"
        }
    }

    /// Whether all processes in the cgroup are frozen.
    pub(super) fn is_fully_frozen(&self) -> io::Result<bool> {
        if !self.v2 {
            return Ok(fs::read_to_string(&self.control)?.trim() == "FROZEN");
        }
        let events = fs::read_to_string(self.control.with_file_name("cgroup.events"))?;
        Ok(events.lines().any(|line| line == "frozen 1"))
    }

    /// Freezes the cgroup and waits until all its processes have stopped. Thaws it again if that
    /// fails or takes too long.
    pub(super) async fn freeze(&self) -> io::Result<()> {
        self.set(true)?;
        let settled = tokio::time::timeout(FREEZE_TIMEOUT, async {
            while !self.is_fully_frozen()? {
                tokio::time::sleep(POLL_INTERVAL).await;
                // A cgroup v1 freezer may stay in FREEZING until the state is written again.
                self.set(true)?;
            }
            Ok(())
        });
        let result = settled.await.unwrap_or_else(|_| {
            let reason = "timed out waiting for the cgroup to freeze";
            Err(io::Error::new(io::ErrorKind::TimedOut, reason))
        });

        if result.is_err() {
            self.thaw()?;
        }
        result
    }

    /// Lets the cgroup run again. Returns as soon as the kernel has woken its processes. That
    /// takes tens of microseconds, so it needs no thread of its own.
    pub(super) fn thaw(&self) -> io::Result<()> {
        self.set(false)
    }

    /// Begins to freeze or to thaw, without waiting.
    pub(super) fn set(&self, frozen: bool) -> io::Result<()> {
        let word = match (self.v2, frozen) {
            (false, true) => "FROZEN",
            (false, false) => "THAWED",
            (true, true) => "1",
            (true, false) => "0",
        };
        write(&self.control, word)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789abcdef";

    fn control(groups: &str) -> Option<String> {
        let freezer = Freezer::from_groups(groups, ID, Path::new("/cg"))?;
        Some(freezer.control.to_string_lossy().into_owned())
    }

    #[test]
    fn cgroup_is_found_for_v1_v2_and_both_drivers() {
        let v1 =
            format!("12:memory:/docker/{ID}\n3:cpu,freezer:/docker/{ID}\n0::/system.slice/x\n");
        assert_eq!(
            control(&v1).as_deref(),
            Some("/cg/freezer/docker/0123456789abcdef/freezer.state")
        );
        let v2 = format!("0::/system.slice/docker-{ID}.scope\n");
        assert_eq!(
            control(&v2).as_deref(),
            Some("/cg/system.slice/docker-0123456789abcdef.scope/cgroup.freeze")
        );
        let nested = format!("0::/docker/{ID}/init\n");
        assert_eq!(
            control(&nested).as_deref(),
            Some("/cg/docker/0123456789abcdef/cgroup.freeze")
        );
    }

    #[test]
    fn foreign_process_is_never_frozen() {
        assert_eq!(
            control("0::/system.slice/sshd.service\n3:freezer:/\n"),
            None
        );
        assert_eq!(control(&format!("0::/../docker/{ID}\n")), None);
        assert_eq!(
            Freezer::from_groups("0::/docker/x", "", Path::new("/cg")),
            None
        );
    }

    #[test]
    fn the_state_is_read_from_the_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let freezer = Freezer::of(dir.path(), false);
        assert!(!freezer.is_frozen());
        for (text, frozen) in [
            ("THAWED\n", false),
            ("FREEZING\n", true),
            ("FROZEN\n", true),
        ] {
            fs::write(&freezer.control, text).expect("a file");
            assert_eq!(freezer.is_frozen(), frozen, "{text}");
        }
    }
}
