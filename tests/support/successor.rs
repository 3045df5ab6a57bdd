//! The new process of a daemon that was replaced by SIGUSR2.

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::path::Path;
use std::time::Duration;

use super::daemon::{Daemon, kill};

/// The daemon process that took over in an upgrade. It is not a child of the test, so it is stopped
/// by PID on drop.
pub struct SuccessorProcess(u32);

impl SuccessorProcess {
    /// Upgrades a daemon, and waits until its successor accepts connections.
    pub fn upgrade(daemon: &Daemon) -> Self {
        daemon.signal("USR2");
        let successor = Self::of(daemon);
        daemon.until("it answers", || daemon.is_responsive());
        successor
    }

    /// Waits until the daemon has logged the start of a successor, and returns the most recent
    /// successor.
    pub fn of(daemon: &Daemon) -> Self {
        let mut pid = None;
        daemon.until("a successor starts", || {
            let log = daemon.log();
            let line = log
                .lines()
                .rfind(|line| line.contains("started the new binary"));
            pid = line.and_then(|line| {
                line.split("pid=")
                    .nth(1)?
                    .split_whitespace()
                    .next()?
                    .parse()
                    .ok()
            });
            pid.is_some()
        });
        Self(pid.expect("a PID"))
    }

    pub fn lives(&self) -> bool {
        Path::new(&format!("/proc/{}/fd/0", self.0))
            .symlink_metadata()
            .is_ok()
    }

    pub fn signal(&self, name: &str) {
        let _ = kill(self.0, name);
    }
}

impl Drop for SuccessorProcess {
    fn drop(&mut self) {
        self.signal("TERM");
        for _ in 0..4000 {
            if !self.lives() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.signal("KILL");
    }
}
