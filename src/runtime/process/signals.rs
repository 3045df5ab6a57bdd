//! Freezes, thaws and stops instances with signals.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_model::failure::Phase;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus};

use super::{Inner, tree};
use crate::{RuntimeError, freezer};

/// How long to wait for a killed process to exit. This takes milliseconds unless it is stuck in the
/// kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// An instance's process group leader. `None` once reaped, since the PID may be reused.
#[derive(Debug)]
pub(super) struct GroupLeader(pub(super) Mutex<Option<Pid>>);

impl GroupLeader {
    pub(super) fn pid(&self) -> Option<Pid> {
        *self.0.lock()
    }

    /// Signals the process group, if it still exists.
    pub(super) fn signal(&self, signal: Signal) {
        // Hold the lock so that the process is not reaped concurrently.
        let pid = self.0.lock();
        if let Some(pid) = *pid {
            _ = rustix::process::kill_process_group(pid, signal);
        }
    }

    /// Signals only the group leader, if it still exists.
    fn signal_alone(&self, signal: Signal) {
        let pid = self.0.lock();
        if let Some(pid) = *pid {
            _ = rustix::process::kill_process(pid, signal);
        }
    }

    /// Reaps the exited process and returns its status. `None` for an adopted process, which is not
    /// our child.
    pub(super) fn wait(&self, handle: BorrowedFd<'_>) -> Option<WaitIdStatus> {
        let mut pid = self.0.lock();
        *pid = None;
        rustix::process::waitid(WaitId::PidFd(handle), WaitIdOptions::EXITED).ok()?
    }
}

impl Inner {
    /// Freezes an instance and waits until its threads have stopped, because `SIGSTOP` is
    /// asynchronous. After a timeout, the instance keeps running.
    pub(super) async fn freeze(&self, id: &InstanceId) -> Result<(), RuntimeError> {
        self.set_frozen(id, true)?;
        let Some(running) = self.get(id) else {
            return Ok(());
        };

        let members = self.tree_of(&running).members();
        let stopped = tokio::time::timeout(freezer::FREEZE_TIMEOUT, async {
            for pid in members {
                while !tree::is_stopped(pid) {
                    // The process may have been forked after its parent was listed.
                    _ = rustix::process::kill_process(pid, Signal::STOP);
                    tokio::time::sleep(freezer::POLL_INTERVAL).await;
                }
            }
        });

        if let Err(elapsed) = stopped.await {
            self.set_frozen(id, false)?;
            return Err(RuntimeError::new(
                Phase::Ready,
                io::Error::from(elapsed).to_string(),
            ));
        }
        Ok(())
    }

    pub(super) fn set_frozen(&self, id: &InstanceId, frozen: bool) -> Result<(), RuntimeError> {
        let ready = |reason| RuntimeError::new(Phase::Ready, reason);
        let running = self
            .get(id)
            .ok_or_else(|| ready(format!("instance {id} is not running")))?;

        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        for pid in self.tree_of(&running).members() {
            let sent = rustix::process::kill_process(pid, signal);
            if let Err(error) = sent
                && error != rustix::io::Errno::SRCH
            {
                return Err(ready(format!(
                    "cannot signal process {}: {error}",
                    pid.as_raw_nonzero()
                )));
            }
        }

        running.frozen.store(frozen, Ordering::Release);
        Ok(())
    }

    pub(super) async fn stop(
        &self,
        id: &InstanceId,
        signal: &str,
        grace: Duration,
        leader_only: bool,
    ) -> Result<(), RuntimeError> {
        let Some(running) = self.get(id) else {
            return Ok(());
        };

        if running.frozen.load(Ordering::Acquire)
            && let Err(error) = self.set_frozen(id, false)
        {
            tracing::warn!(instance = %id, %error, "cannot unpause a frozen instance before stopping it");
        }

        let signal = tree::signal(signal).unwrap_or(Signal::TERM);
        if leader_only {
            running.leader.signal_alone(signal);
        } else {
            running.leader.signal(signal);
        }
        if tokio::time::timeout(grace, running.gone.cancelled())
            .await
            .is_ok()
        {
            return Ok(());
        }

        if signal != Signal::KILL {
            self.note(
                id,
                format!("killed: graceful shutdown timed out after {grace:?}"),
            );
        }
        running.leader.signal(Signal::KILL);
        tokio::time::timeout(KILL_TIMEOUT, running.gone.cancelled())
            .await
            .map_err(|_| {
                let pid = running.record.pid;
                let reason = format!("process {pid} did not exit after SIGKILL");
                RuntimeError::new(Phase::Ready, reason)
            })
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn reused_pid_is_not_signaled() {
        let spawn = |seconds: &str| {
            let child = Command::new("sleep")
                .arg(seconds)
                .process_group(0)
                .spawn()
                .expect("a process");
            let pid = Pid::from_child(&child);
            (child, pid)
        };
        let (_ended, ended) = spawn("0");
        let (mut other, pid) = spawn("60");
        let flags = rustix::process::PidfdFlags::empty();
        let handle = rustix::process::pidfd_open(ended, flags).expect("a handle");
        // Simulate PID reuse right after the exit.
        let leader = GroupLeader(Mutex::new(Some(pid)));
        assert!(leader.wait(handle.as_fd()).is_some());
        leader.signal(Signal::KILL);
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(other.try_wait().expect("our child"), None);
        other.kill().expect("our child");
        other.wait().expect("our child");
    }
}
