//! Who in a container notices the signal that asks it to stop. The kernel drops a signal to process 1
//! that has no handler for it, where any other process would end. Many programs have no handler, and a
//! shell that waits for a server passes no signal on.
//!
//! Knows only processes of this machine, not the Docker API.

use std::fs;
use std::time::Duration;

use procfs::FromRead as _;
use procfs::process::Status;
use rustix::process::{Pid, Signal, kill_process};

use crate::runtime::process::tree;

/// How many processes are looked at: a program that keeps forking must not hold up its own end.
const PROCESSES_MAX: usize = 1000;

/// The pause between checks whether the processes that got the signal have ended.
const POLL: Duration = Duration::from_millis(20);

/// The numbers of the system calls that wait for a signal: `rt_sigtimedwait`, on this processor and for
/// programs of 32 bits.
const WAITS: [&str; 3] = [
    if cfg!(target_arch = "x86_64") {
        "128"
    } else {
        "137"
    },
    "177",
    "421",
];

/// Who notices a signal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Listeners {
    /// Process 1, or this machine cannot tell, because the engine runs elsewhere.
    First,
    /// Not process 1, but these that it has started.
    Others(Vec<i32>),
    Nobody,
}

/// Finds out who in a container notices a signal. `first` is its process 1, by the id that it has on
/// this machine.
pub(super) async fn listeners(first: i64, signal: &str) -> Listeners {
    let signal = signal.to_owned();
    let found = tokio::task::spawn_blocking(move || find_listeners(first, &signal));
    found.await.unwrap_or(Listeners::First)
}

fn find_listeners(first: i64, signal: &str) -> Listeners {
    let (Ok(first), Some(signal)) = (i32::try_from(first), tree::signal(signal)) else {
        return Listeners::First;
    };
    let is_deaf = |process: Process| process.is_first && !process.notices;
    if !Process::read(first, signal).is_some_and(is_deaf) {
        return Listeners::First;
    }
    let (mut found, mut next) = (Vec::new(), tree::children(first));
    for _ in 0..PROCESSES_MAX {
        let Some(pid) = next.pop() else { break };
        match Process::read(pid, signal) {
            // This process has to end its children itself.
            Some(process) if process.notices => found.push(pid),
            Some(_) => next.extend(tree::children(pid)),
            None => {}
        }
    }
    if found.is_empty() {
        Listeners::Nobody
    } else {
        Listeners::Others(found)
    }
}

/// Sends a signal to these processes and waits until they have ended. If this node may not send signals
/// to them, they run on, and the caller has to limit the time.
pub(super) async fn end(pids: &[i32], signal: &str) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
        if let Some(signal) = tree::signal(signal)
            && let Err(error) = kill_process(pid, signal)
        {
            tracing::debug!(?pid, %error, "cannot send a signal to a process of a container");
        }
    }
    let is_running = |pid: &i32| tree::stat(*pid).is_some_and(|stat| stat.state != 'Z');
    while pids.iter().any(is_running) {
        tokio::time::sleep(POLL).await;
    }
}

/// A process and a signal.
struct Process {
    /// Whether it is the first one of a namespace within ours.
    is_first: bool,
    notices: bool,
}

impl Process {
    /// `None` if it is gone.
    fn read(pid: i32, signal: Signal) -> Option<Self> {
        // A signal for which a process waits does not show as blocked during that time.
        let waited = waits_for_signals(pid);
        let status = Status::from_file(format!("/proc/{pid}/status")).ok()?;
        let waits = waited || waits_for_signals(pid);
        Some(Self {
            is_first: is_first(&status),
            notices: waits || handles(&status, signal),
        })
    }
}

/// Whether a process waits for signals at this moment, as small init processes do. What we may not read
/// may do so.
fn waits_for_signals(pid: i32) -> bool {
    let call = fs::read_to_string(format!("/proc/{pid}/syscall"));
    let waits = |call: String| {
        let number = call.split(' ').next().unwrap_or_default();
        WAITS.contains(&number)
    };
    call.map_or(true, waits)
}

/// Whether a process is the first one of a namespace within ours. So the id of a process on another
/// machine is never taken for one here.
fn is_first(status: &Status) -> bool {
    matches!(status.nspid.as_deref(), Some([_, .., 1]))
}

/// Whether a process has a handler for a signal, blocks it, or has chosen to ignore it. `mysqld` blocks
/// its signals, and one of its threads takes them from the kernel.
fn handles(status: &Status, signal: Signal) -> bool {
    let bit = 1_u64 << (signal.as_raw() - 1);
    (status.sigcgt | status.sigblk | status.sigign) & bit != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_of(ids: &str, blocked: u64, ignored: u64, caught: u64) -> Status {
        let mut status = Status::from_file("/proc/self/status").expect("our own status");
        status.nspid = ids.split('\t').map(|id| id.parse().ok()).collect();
        (status.sigblk, status.sigign, status.sigcgt) = (blocked, ignored, caught);
        status
    }

    #[test]
    fn only_a_signal_without_any_handling_goes_unnoticed() {
        let term = 1 << 14;
        for (blocked, ignored, caught, expected) in [
            (0, 0, 0, false),
            (0, 0, !term, false),
            (0, 0, term, true),
            (term, 0, 0, true),
            (0, term, 0, true),
        ] {
            let status = status_of("812\t1", blocked, ignored, caught);
            assert_eq!(handles(&status, Signal::TERM), expected, "{status:?}");
        }
    }

    #[test]
    fn a_process_that_sleeps_does_not_wait_for_signals() {
        let mut sleeping = std::process::Command::new("sleep");
        let mut sleeping = sleeping.arg("60").spawn().expect("a process");
        let pid = i32::try_from(sleeping.id()).expect("a process id");
        let is_asleep = || tree::stat(pid).is_some_and(|stat| stat.state == 'S');
        while !is_asleep() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let process = Process::read(pid, Signal::TERM).expect("it runs");
        assert!(!process.notices && !process.is_first);
        sleeping.kill().expect("killed");
        sleeping.wait().expect("ended");
    }

    #[test]
    fn the_first_process_of_a_container_is_told_from_all_others() {
        let is = |ids: &str| is_first(&status_of(ids, 0, 0, 0));
        assert_eq!(
            [
                is("812\t1"),
                is("812\t44\t1"),
                is("812"),
                is("1"),
                is("812\t7")
            ],
            [true, true, false, false, false]
        );
    }
}
