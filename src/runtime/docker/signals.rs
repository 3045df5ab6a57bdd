//! Finds the processes in a container that would handle its stop signal, using the local `/proc`.
//!
//! The kernel drops signals to PID 1 unless it has a handler. Many programs have none, and wrapper
//! shells do not forward signals.

use std::fs;
use std::time::Duration;

use procfs::FromRead as _;
use procfs::process::Status;
use rustix::process::{Pid, Signal, kill_process};

use crate::process::tree;

/// Maximum processes to scan, so that a fork loop cannot delay termination.
const PROCESSES_MAX: usize = 1000;

/// Poll interval while waiting for signaled processes to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Syscall numbers of `rt_sigtimedwait`, native and 32-bit.
const SIGWAIT_SYSCALLS: [&str; 3] = [
    if cfg!(target_arch = "x86_64") {
        "128"
    } else {
        "137"
    },
    "177",
    "421",
];

/// The processes that would handle a signal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SignalTargets {
    /// The container's PID 1 handles the signal. This is also assumed for a remote Docker engine.
    Init,
    /// These descendants of PID 1, but not PID 1 itself.
    Descendants(Vec<i32>),
    Unhandled,
}

/// Finds the processes in a container that would handle `signal`. `init_pid` is the host PID of its
/// PID 1.
pub(super) async fn listeners(init_pid: i64, signal: &str) -> SignalTargets {
    let signal = signal.to_owned();
    let found = tokio::task::spawn_blocking(move || find_listeners(init_pid, &signal));
    found.await.unwrap_or(SignalTargets::Init)
}

fn find_listeners(init_pid: i64, signal: &str) -> SignalTargets {
    let (Ok(init_pid), Some(signal)) = (i32::try_from(init_pid), tree::signal(signal)) else {
        return SignalTargets::Init;
    };
    let drops_signal = |process: SignalDisposition| process.is_init && !process.handles_signal;
    if !SignalDisposition::read(init_pid, signal).is_some_and(drops_signal) {
        return SignalTargets::Init;
    }

    let mut found = Vec::new();
    let mut next = tree::children(init_pid);
    for _ in 0..PROCESSES_MAX {
        let Some(pid) = next.pop() else { break };
        match SignalDisposition::read(pid, signal) {
            // A process that handles the signal is responsible for stopping its own children.
            Some(process) if process.handles_signal => found.push(pid),
            Some(_) => next.extend(tree::children(pid)),
            None => {}
        }
    }

    if found.is_empty() {
        SignalTargets::Unhandled
    } else {
        SignalTargets::Descendants(found)
    }
}

/// Signals `pids` and waits for them to exit. The caller must apply a timeout, since signaling may
/// be denied.
pub(super) async fn end(pids: &[i32], signal: &str) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
        if let Some(signal) = tree::signal(signal)
            && let Err(error) = kill_process(pid, signal)
        {
            tracing::debug!(?pid, %error, "cannot signal a container process");
        }
    }

    let is_running = |pid: &i32| tree::stat(*pid).is_some_and(|stat| stat.state != 'Z');
    while pids.iter().any(is_running) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A process's disposition toward one signal.
struct SignalDisposition {
    /// Whether the process is PID 1 of a nested PID namespace.
    is_init: bool,
    handles_signal: bool,
}

impl SignalDisposition {
    /// Reads a process's disposition toward `signal` from `/proc`. Returns `None` if the process no
    /// longer exists.
    fn read(pid: i32, signal: Signal) -> Option<Self> {
        // Check for `sigwait` both before and after reading the status, because a signal does not
        // appear as blocked while the process waits for it.
        let waited = waits_for_signals(pid);
        let status = Status::from_file(format!("/proc/{pid}/status")).ok()?;
        let waits = waited || waits_for_signals(pid);
        Some(Self {
            is_init: is_init(&status),
            handles_signal: waits || handles(&status, signal),
        })
    }
}

/// Whether a process is blocked in `rt_sigtimedwait`, as minimal init processes are. Returns `true`
/// if its current system call cannot be read.
fn waits_for_signals(pid: i32) -> bool {
    let Ok(call) = fs::read_to_string(format!("/proc/{pid}/syscall")) else {
        return true;
    };
    let number = call.split(' ').next().unwrap_or_default();
    SIGWAIT_SYSCALLS.contains(&number)
}

/// Whether a process is PID 1 of a nested namespace. Guards against mistaking a remote engine's PID
/// for a local one.
fn is_init(status: &Status) -> bool {
    matches!(status.nspid.as_deref(), Some([_, .., 1]))
}

/// Whether a process catches, blocks or ignores a signal. Blocking counts because programs such as
/// `mysqld` block signals and receive them synchronously on a dedicated thread.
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
        status.sigblk = blocked;
        status.sigign = ignored;
        status.sigcgt = caught;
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
        let mut sleeping = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .expect("a process");
        let pid = i32::try_from(sleeping.id()).expect("a process id");
        let is_asleep = || tree::stat(pid).is_some_and(|stat| stat.state == 'S');
        while !is_asleep() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let process = SignalDisposition::read(pid, Signal::TERM).expect("it runs");
        assert!(!process.handles_signal && !process.is_init);
        sleeping.kill().expect("killed");
        sleeping.wait().expect("ended");
    }

    #[test]
    fn detects_container_pid_1() {
        let is = |ids: &str| is_init(&status_of(ids, 0, 0, 0));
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
