//! Finds and kills an instance's processes via `/proc`.
//!
//! A process belongs to an instance if it is in its process group, or has the instance ID in its
//! environment, which is inherited across sessions and groups. Processes that overwrite their
//! environment (php-fpm) are identified by an inherited rlimit marker.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::InstanceId;
use maelstrom_model::instance::ResourceUsage;
use procfs::FromRead as _;
use procfs::process::{LimitValue, Process, Stat};
use rustix::process::{Pid, PidfdFlags, Resource, Rlimit, Signal, WaitId, WaitIdOptions};

use crate::InstanceOwner;

/// Maximum number of kill rounds. The linear backoff (1 ms steps) totals 210 ms. A tree that keeps
/// forking is gone after two or three rounds; anything left after twenty is stuck in the kernel.
const KILL_ROUNDS: u64 = 20;

/// Reads the state of a process; `None` if it does not exist.
pub(crate) fn stat(pid: i32) -> Option<Stat> {
    // Called for every process of the machine, so it avoids the extra open of `Process::new`.
    Stat::from_file(format!("/proc/{pid}/stat")).ok()
}

/// Whether every thread of a process is stopped or has exited.
pub(super) fn is_stopped(pid: Pid) -> bool {
    let threads = Process::new(pid.as_raw_nonzero().get())
        .and_then(|process| process.tasks())
        .into_iter()
        .flatten()
        .flatten();
    threads
        .filter_map(|thread| thread.stat().ok())
        .all(|stat| matches!(stat.state, 'T' | 't' | 'Z' | 'X'))
}

/// Returns the resource usage of `pids`, counting shared memory once.
pub(super) fn usage(pids: &[i32]) -> ResourceUsage {
    let ticks = pids.iter().filter_map(|pid| stat(*pid));
    let ticks: u64 = ticks
        .map(|stat| (stat.utime + stat.stime).saturating_add_signed(stat.cutime + stat.cstime))
        .sum();
    let memory = pids.iter().filter_map(|pid| proportional_memory(*pid));
    ResourceUsage {
        // `USER_HZ` is 100 on all supported systems.
        processor: Duration::from_millis(ticks * 10),
        memory: memory.sum(),
    }
}

/// Returns a process's proportional set size (PSS) in bytes.
fn proportional_memory(pid: i32) -> Option<u64> {
    let rollup = Process::new(pid).ok()?.smaps_rollup().ok()?;
    let total = rollup.memory_map_rollup.0.first()?;
    total.extension.map.get("Pss").copied()
}

/// A process and all its descendants.
pub(crate) fn with_descendants(pid: i32) -> Vec<i32> {
    let mut found = vec![pid];
    let mut next = 0;
    while let Some(pid) = found.get(next).copied() {
        next += 1;
        found.extend(children(pid));
    }
    found
}

/// The processes that a process has started.
pub(crate) fn children(pid: i32) -> Vec<i32> {
    // Check every thread, because `/proc` lists child processes per thread.
    let threads = Process::new(pid)
        .and_then(|process| process.tasks())
        .into_iter()
        .flatten()
        .flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    children.map(u32::cast_signed).collect()
}

/// Returns the host-wide OOM kill count since boot.
pub(super) fn out_of_memory_kills() -> u64 {
    let counters = procfs::vmstat().unwrap_or_default();
    counters.get("oom_kill").map_or(0, |n| n.unsigned_abs())
}

/// Identifies the current boot, to which pids and start times belong.
pub(super) fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id().unwrap_or_default()
}

/// The instance and owner that the environment of a process names. `None` if the variables are
/// missing or we may not read them.
pub(super) fn instance_env(pid: i32) -> Option<(InstanceId, InstanceOwner)> {
    let environ = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let get = |name: &[u8]| {
        let value = environ
            .split(|byte| *byte == 0)
            .find_map(|entry| entry.strip_prefix(name))?;
        std::str::from_utf8(value).ok()
    };

    let owner = InstanceOwner {
        node: get(b"MAELSTROM_NODE_ID=")?.parse().ok()?,
        cluster: get(b"MAELSTROM_CLUSTER_ID=")?.parse().ok()?,
    };
    Some((get(b"MAELSTROM_INSTANCE_ID=")?.parse().ok()?, owner))
}

/// All process ids except our own.
pub(crate) fn all() -> Vec<i32> {
    let own = rustix::process::getpid().as_raw_nonzero().get();
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pids = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| *pid != own).collect()
}

/// The instances of `owner` that have a process. Reads a file for each process of the machine: about
/// 10 µs each.
pub(super) fn of_owner(owner: &InstanceOwner) -> BTreeSet<InstanceId> {
    let found = all().into_iter().filter_map(instance_env);
    found
        .filter(|(_, of)| of == owner)
        .map(|(id, _)| id)
        .collect()
}

/// Returns the `RLIMIT_RTTIME` value, in microseconds, that marks an instance's processes. Too
/// large ever to take effect.
fn mark(id: &InstanceId) -> u64 {
    (1 << 62) | (hash64(id.as_str().as_bytes()) >> 2)
}

/// Marks a newly spawned process. Descendants inherit the marker.
pub(super) fn set_mark(pid: Pid, id: &InstanceId) {
    let limit = Rlimit {
        current: Some(mark(id)),
        maximum: None,
    };
    if let Err(error) = rustix::process::prlimit(Some(pid), Resource::Rttime, limit) {
        tracing::debug!(instance = %id, %error, "cannot set up child process tracking for the instance");
    }
}

fn has_mark(pid: i32, id: &InstanceId) -> bool {
    let limits = Process::new(pid).and_then(|process| process.limits());
    let limit = limits.map(|limits| limits.max_realtime_timeout.soft_limit);
    matches!(limit, Ok(LimitValue::Value(value)) if value == mark(id))
}

/// Criteria identifying an instance's processes.
#[derive(Debug)]
pub(crate) struct ProcessTree<'a> {
    pub(crate) id: &'a InstanceId,
    pub(crate) owner: &'a InstanceOwner,
    /// The leader's process group. Valid only until the leader is reaped, after which the ID may be
    /// reused.
    pub(crate) group: Option<Pid>,
    /// The leader's start time in clock ticks since boot, or zero. Older processes are skipped.
    pub(crate) since: u64,
}

impl ProcessTree<'_> {
    /// All live processes in the tree. Blocks for about 10 µs per process on the host.
    pub(super) fn members(&self) -> Vec<Pid> {
        let living = all().into_iter().filter(|pid| self.contains(*pid));
        living.filter_map(Pid::from_raw).collect()
    }

    /// Whether a process is in the tree, and has yet to exit.
    pub(crate) fn contains(&self, pid: i32) -> bool {
        let Some(stat) = stat(pid) else {
            return false;
        };
        if matches!(stat.state, 'Z' | 'X') || stat.starttime < self.since {
            return false;
        }

        self.group
            .is_some_and(|group| stat.pgrp == group.as_raw_nonzero().get())
            || instance_env(pid).is_some_and(|(id, of)| id == *self.id && of == *self.owner)
            || has_mark(pid, self.id)
    }

    /// Kills all members until none is left. Returns those that survived. Blocks.
    pub(super) fn kill(&self) -> Vec<Pid> {
        let mut members = Vec::new();
        let mut was_empty = false;
        for round in 1..=KILL_ROUNDS {
            members = self.members();
            // Require two empty scans: a process briefly has no environment during exec.
            if members.is_empty() && was_empty {
                break;
            }
            was_empty = members.is_empty();

            for pid in &members {
                // Ignore errors: a missing process is the goal, and a permission error shows up in
                // the next round.
                _ = rustix::process::kill_process(*pid, Signal::KILL);
            }

            std::thread::sleep(Duration::from_millis(round));
            for pid in &members {
                // Reap orphans in case the daemon is PID 1 of a container. Fails harmlessly
                // otherwise.
                _ = rustix::process::waitid(
                    WaitId::Pid(*pid),
                    WaitIdOptions::EXITED | WaitIdOptions::NOHANG,
                );
            }
        }
        members
    }
}

/// Opens a pidfd if the process has the given start time.
pub(super) fn open(pid: Pid, start: u64) -> Option<std::os::fd::OwnedFd> {
    let handle = rustix::process::pidfd_open(pid, PidfdFlags::NONBLOCK).ok()?;
    // Check after opening the pidfd to rule out PID reuse.
    let stat = stat(pid.as_raw_nonzero().get())?;
    (stat.starttime == start && stat.state != 'Z').then_some(handle)
}

/// Parses the name of a signal, with or without `SIG`. Only accepts signals that can ask a program
/// to stop.
pub(crate) fn signal(name: &str) -> Option<Signal> {
    Some(match name.strip_prefix("SIG").unwrap_or(name) {
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "QUIT" => Signal::QUIT,
        "ABRT" => Signal::ABORT,
        "KILL" => Signal::KILL,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        "ALRM" => Signal::ALARM,
        "TERM" => Signal::TERM,
        "CONT" => Signal::CONT,
        "WINCH" => Signal::WINCH,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_time_of_a_process_does_not_change() {
        let own = rustix::process::getpid().as_raw_nonzero().get();
        assert!(stat(own).is_some_and(|first| first.starttime > 0
            && Some(first.starttime) == stat(own).map(|second| second.starttime)));
        assert!(!all().contains(&own));
    }

    #[test]
    fn daemonized_child_without_environment_is_killed() {
        let id: InstanceId = "api-abcdefgh".parse().expect("an id");
        let owner = InstanceOwner {
            node: maelstrom_base::id::NodeId(1),
            cluster: maelstrom_base::id::ClusterId(1),
        };
        let script = "sleep 0.2; setsid env -i /bin/sleep 1000 & wait";
        let mut child = std::process::Command::new("/bin/sh")
            .args(["-c", script])
            .spawn()
            .expect("a shell");
        let pid = Pid::from_raw(child.id() as i32).expect("an id");
        set_mark(pid, &id);
        let tree = ProcessTree {
            id: &id,
            owner: &owner,
            group: None,
            since: 0,
        };
        let is_helper = |pid: &Pid| {
            let name = fs::read_to_string(format!("/proc/{}/comm", pid.as_raw_nonzero()));
            name.is_ok_and(|name| name.trim() == "sleep")
                && instance_env(pid.as_raw_nonzero().get()).is_none()
                && stat(pid.as_raw_nonzero().get())
                    .is_some_and(|stat| stat.pgrp == pid.as_raw_nonzero().get())
        };
        while !tree.members().iter().any(is_helper) {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(tree.kill().is_empty());
        assert!(tree.members().is_empty());
        _ = child.wait();
    }

    #[test]
    fn signals_are_known_with_and_without_their_prefix() {
        assert_eq!(
            (signal("SIGTERM"), signal("INT"), signal("SIGFOO")),
            (Some(Signal::TERM), Some(Signal::INT), None)
        );
    }
}
