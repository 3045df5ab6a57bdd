//! Finds and kills instances for a watchdog, which must work when everything else has failed.
//!
//! A runtime records each instance in memory before it starts it ([`InstanceFiles::record`]). The
//! processes of a container are then those in its cgroup, whose path has the container's ID. That
//! needs neither Docker nor a disk, and no program can change it.

use std::fs;
use std::io;

use maelstrom_base::id::InstanceId;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal};

use crate::freezer::Freezer;
use crate::process::tree::{self, ProcessTree};
use crate::{InstanceFiles, InstanceOwner, RuntimeError, docker};

/// An instance that has been started, or is about to be. It may have exited since.
#[derive(Debug)]
pub struct RecordedInstance {
    pub id: InstanceId,
    /// Docker's ID of its container. `None` with the process runtime.
    container: Option<String>,
    owner: InstanceOwner,
}

impl RecordedInstance {
    /// Lists the recorded instances of a node.
    pub fn all(owner: InstanceOwner) -> Vec<Self> {
        let records = InstanceFiles::new(&owner).records();
        records
            .into_iter()
            .map(|(id, container)| Self {
                id,
                container,
                owner,
            })
            .collect()
    }

    /// The processes that have yet to exit. Blocks for about 10 µs per process of the machine.
    pub fn processes(&self) -> Vec<Pid> {
        let found = tree::all().into_iter().filter(|pid| self.contains(*pid));
        found.filter_map(Pid::from_raw).collect()
    }

    fn contains(&self, pid: i32) -> bool {
        let Some(container) = &self.container else {
            let tree = ProcessTree {
                id: &self.id,
                owner: &self.owner,
                group: None,
                since: 0,
            };
            return tree.contains(pid);
        };

        // A process whose first thread has ended looks like a zombie, although the others still run.
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"));
        groups.is_ok_and(|groups| groups.contains(container))
            && tree::stat(pid).is_some_and(|stat| stat.state != 'Z' || stat.num_threads > 1)
    }

    /// Kills one of [`Self::processes`], unless it has exited meanwhile.
    ///
    /// # Errors
    /// The process belongs to another user, and this one is not root.
    pub fn kill(&self, pid: Pid) -> io::Result<()> {
        // Checked after the pidfd is open, so that the signal cannot reach a process that reuses the ID.
        let process = match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Ok(process) if self.contains(pid.as_raw_pid()) => process,
            Ok(_) | Err(Errno::SRCH) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let container = self.container.as_deref().unwrap_or_default();
        let freezer = Freezer::find(pid.as_raw_pid().into(), container);

        match rustix::process::pidfd_send_signal(process, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }

        // With cgroup v1, a frozen process dies only when it is thawed.
        if let Some(freezer) = freezer {
            _ = freezer.thaw();
        }
        Ok(())
    }

    /// Has Docker kill the container, for a watchdog that cannot see or signal its processes. Returns
    /// whether it was running. `is_due` is asked once Docker has responded, which can take long.
    ///
    /// # Errors
    /// Docker does not respond, so it may still complete a start.
    pub async fn kill_with_docker(
        &self,
        host: &str,
        is_due: impl Fn() -> bool,
    ) -> Result<bool, RuntimeError> {
        match &self.container {
            Some(container) => docker::kill_container(host, container, is_due).await,
            None => Ok(false),
        }
    }
}
