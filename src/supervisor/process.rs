//! Spawns processes in their own groups, forwards signals and reaps children.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus};
use tokio::net::unix::pipe;
use tokio::signal::unix::{Signal as Received, SignalKind, signal};
use tokio::sync::oneshot;

use super::SupervisorError;
use super::log::Stream;

/// Output read size in bytes.
pub(super) const CHUNK: usize = 16 * 1024;

/// Maximum chunks per drain: the capacity of two pipes. Bounded because a writer may never stop.
pub(super) const DRAIN_CHUNKS_MAX: usize = 2 * 1024 * 1024 / CHUNK;

/// Maximum rounds of killing orphans.
const ORPHAN_ROUNDS: u32 = 20;
const ORPHAN_ROUND_DELAY: Duration = Duration::from_millis(10);

/// A process group, identified by its leader's PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessGroup(Pid);

impl ProcessGroup {
    /// Signals the group, if it still exists.
    pub(super) fn signal(self, signal: Signal) {
        _ = rustix::process::kill_process_group(self.0, signal);
    }

    /// Whether the leader has exited or is exiting.
    pub(super) fn has_ended(self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let is_running = matches!(
            rustix::process::waitid(WaitId::Pid(self.0), options),
            Ok(None)
        );
        !is_running || {
            let path = format!("/proc/{}/stat", self.0.as_raw_pid());
            std::fs::read_to_string(path).is_ok_and(|stat| is_ending(&stat))
        }
    }

    /// Returns the leader's peak RSS in MB.
    pub(super) fn memory_used(self) -> u64 {
        let path = format!("/proc/{}/status", self.0.as_raw_pid());
        let status = std::fs::read_to_string(path).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
        kilobytes.unwrap_or(0_u64).div_ceil(1024)
    }
}

/// Whether `/proc/PID/stat` shows an exiting process. A killed process can take hundreds of
/// milliseconds to free its memory, with its connections still open.
fn is_ending(stat: &str) -> bool {
    /// The kernel's `PF_EXITING` flag.
    const EXITING: u64 = 4;
    const KILLED: u64 = 1 << (Signal::KILL.as_raw() - 1);

    // The command name is parenthesized and may itself contain parentheses.
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .map_or("", |(_, fields)| fields)
        .split_whitespace()
        .collect();

    // `fields` starts at the state, which is field 3 in proc(5).
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let flags = field(9);
    let pending = field(31);
    let exit_code = field(52);
    let stops = Signal::STOP.as_raw() as u64..=Signal::TTOU.as_raw() as u64;

    flags.is_some_and(|flags| flags & EXITING != 0)
        || pending.is_some_and(|pending| pending & KILLED != 0)
        // Newer kernels set the exit code as soon as the signal is sent. Stop signals set it too.
        || exit_code.is_some_and(|code| code != 0 && !stops.contains(&code))
}

#[derive(Debug)]
pub(super) struct Process {
    pub(super) group: ProcessGroup,
    pub(super) input: Option<pipe::Sender>,
    pub(super) outputs: OutputPipes,
    /// Receives the exit code when the process exits.
    pub(super) ended: oneshot::Receiver<u8>,
}

/// Subreaper that waits for all children, including orphaned descendants.
#[derive(Debug, Default)]
pub(super) struct Reaper {
    /// Exit code channels by PID.
    waiting: RefCell<BTreeMap<i32, oneshot::Sender<u8>>>,
}

impl Reaper {
    pub(super) fn start() -> Result<Rc<Self>, SupervisorError> {
        let fault = |error| SupervisorError::System("wait for child processes", error);
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
            .map_err(|error| fault(error.into()))?;
        let mut ended = signal(SignalKind::child()).map_err(fault)?;

        let reaper = Rc::new(Self::default());
        let reaping = Rc::clone(&reaper);
        tokio::task::spawn_local(async move {
            while ended.recv().await.is_some() {
                reaping.reap();
            }
        });
        Ok(reaper)
    }

    fn reap(&self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if let Some(waiting) = self.waiting.borrow_mut().remove(&pid.as_raw_pid()) {
                _ = waiting.send(exit_code(status));
            }
        }
    }

    /// Kills orphaned descendants, which may have escaped their process group.
    pub(super) fn end_orphans(self: Rc<Self>) {
        tokio::task::spawn_local(async move {
            // Each round finds the processes orphaned by the previous one.
            for _ in 0..ORPHAN_ROUNDS {
                let children =
                    std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
                let ids = children.split_whitespace().filter_map(|id| id.parse().ok());
                let is_known = |id: &i32| self.waiting.borrow().contains_key(id);
                let orphans: Vec<i32> = ids.filter(|id| !is_known(id)).collect();
                if orphans.is_empty() {
                    return;
                }

                for orphan in orphans.into_iter().filter_map(Pid::from_raw) {
                    _ = rustix::process::kill_process(orphan, Signal::KILL);
                }
                tokio::time::sleep(ORPHAN_ROUND_DELAY).await;
            }
        });
    }

    /// Starts a process. Its input is a pipe if `with_input` is set, else empty.
    pub(super) fn spawn(&self, command: &mut Command, with_input: bool) -> io::Result<Process> {
        let input = if with_input {
            Stdio::piped()
        } else {
            Stdio::null()
        };
        let mut child = command
            .process_group(0)
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;

        let pid = Pid::from_child(&child);
        let (sender, ended) = oneshot::channel();
        // The supervisor is single-threaded, so the child cannot be reaped before this function
        // returns.
        self.waiting.borrow_mut().insert(pid.as_raw_pid(), sender);

        let (Some(stdout), Some(stderr)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let input = child.stdin.take().map(OwnedFd::from);
        Ok(Process {
            group: ProcessGroup(pid),
            input: input.map(pipe::Sender::from_owned_fd).transpose()?,
            outputs: OutputPipes::new(stdout, stderr)?,
            ended,
        })
    }
}

/// Converts a wait status to a shell-style exit code (128 + signal).
pub(super) fn exit_code(status: WaitStatus) -> u8 {
    let code = status
        .exit_status()
        .or_else(|| status.terminating_signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX)
}

/// Standard output and error of a process.
#[derive(Debug)]
pub(super) struct OutputPipes([OutputPipe; 2]);

#[derive(Debug)]
struct OutputPipe {
    stream: Stream,
    pipe: pipe::Receiver,
    is_open: Cell<bool>,
}

impl OutputPipes {
    fn new(stdout: impl Into<OwnedFd>, stderr: impl Into<OwnedFd>) -> io::Result<Self> {
        let output = |stream, pipe| {
            Ok::<_, io::Error>(OutputPipe {
                stream,
                pipe: pipe::Receiver::from_owned_fd(pipe)?,
                is_open: Cell::new(true),
            })
        };
        Ok(Self([
            output(Stream::Stdout, stdout.into())?,
            output(Stream::Stderr, stderr.into())?,
        ]))
    }

    /// Reads the next chunk from stdout or stderr. Never completes once both are closed.
    pub(super) async fn next(&self, buffer: &mut [u8]) -> (Stream, usize) {
        let [stdout, stderr] = &self.0;
        loop {
            let output = tokio::select! {
                () = stdout.readable() => stdout,
                () = stderr.readable() => stderr,
            };
            match output.pipe.try_read(buffer) {
                Ok(count) if count > 0 => return (output.stream, count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ => output.is_open.set(false),
            }
        }
    }

    /// Reads available output without blocking. Bypasses the reactor, whose readiness may be stale.
    pub(super) fn rest(&self, buffer: &mut [u8]) -> Option<(Stream, usize)> {
        for output in self.0.iter().filter(|output| output.is_open.get()) {
            match rustix::io::read(&output.pipe, &mut *buffer) {
                Ok(0) => output.is_open.set(false),
                Ok(count) => return Some((output.stream, count)),
                Err(_) => {}
            }
        }
        None
    }
}

impl OutputPipe {
    async fn readable(&self) {
        if self.is_open.get() {
            // Any error will surface on the next read.
            _ = self.pipe.readable().await;
        } else {
            std::future::pending().await
        }
    }
}

/// The signals that a supervisor passes on to its child.
#[derive(Debug)]
pub(super) struct Signals(Vec<(Signal, Received)>);

impl Signals {
    pub(super) fn new() -> Result<Self, SupervisorError> {
        let kinds = [
            Signal::TERM,
            Signal::INT,
            Signal::HUP,
            Signal::QUIT,
            Signal::USR1,
            Signal::USR2,
            Signal::WINCH,
        ];

        let listen = |kind: Signal| Ok((kind, signal(SignalKind::from_raw(kind.as_raw()))?));
        let received: io::Result<_> = kinds.into_iter().map(listen).collect();
        received
            .map(Self)
            .map_err(|error| SupervisorError::System("receive signals", error))
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (kind, received) in &mut self.0 {
                if received.poll_recv(context).is_ready() {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for a termination signal.
    pub(super) async fn next_end(&mut self) {
        let ends = [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT];
        while !ends.contains(&self.next().await) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a `/proc/PID/stat` line.
    fn stat(flags: u64, pending: u64, exit_code: u64) -> String {
        let zeros = |count| "0 ".repeat(count);
        let first = zeros(5);
        let second = zeros(21);
        let third = zeros(20);
        format!("7 (a) b) R {first}{flags} {second}{pending} {third}{exit_code}\n")
    }

    #[test]
    fn a_killed_process_is_ending_and_a_stopped_one_is_not() {
        for (flags, pending, exit_code, expected) in [
            (0x0040_0000, 0, 0, false),
            (0x0040_0004, 0, 0, true),
            (0, 1 << 8, 0, true),
            (0, 1 << 14, 0, false),
            (0, 0, 9, true),
            (0, 0, 3 << 8, true),
            (0, 0, 19, false),
        ] {
            assert_eq!(is_ending(&stat(flags, pending, exit_code)), expected);
        }
        assert!(!is_ending(""));
        let own = std::fs::read_to_string("/proc/self/stat").expect("a line");
        assert!(!is_ending(&own), "{own}");
    }
}
