//! Spawns processes with the daemon's original `RLIMIT_NOFILE`. The daemon raises its own limit,
//! which hurts programs that use `select` or close every possible descriptor.

use std::io;
use std::process::{Child, Command};
use std::sync::OnceLock;

use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};

/// File descriptors left available to other threads while the limit is lowered for a spawn.
const FD_HEADROOM: u64 = 256;

/// The original soft limit; `None` if unlimited.
static ORIGINAL_LIMIT: OnceLock<Option<u64>> = OnceLock::new();

/// The number of processes currently being spawned under the lowered limit.
static SPAWNS_IN_PROGRESS: Mutex<u32> = Mutex::new(0);

/// Remembers the soft limit that the daemon was started with, before it raises its own.
pub fn set_file_limit(limit: Option<u64>) {
    _ = ORIGINAL_LIMIT.set(limit);
}

/// Spawns `command`. `newest` is a recently opened descriptor number.
///
/// The daemon temporarily lowers its own limit for the child to inherit. If too many files are open
/// for that, it calls `prlimit` after spawning, which races with the child reading the limit.
pub(super) fn spawn(command: &mut Command, newest: u64) -> io::Result<Child> {
    let Some(old) = ORIGINAL_LIMIT.get() else {
        return command.spawn();
    };
    if old.is_some_and(|old| newest + FD_HEADROOM < old) {
        change(1, *old);
        let started = command.spawn();
        change(-1, *old);
        return started;
    }

    let child = command.spawn()?;
    if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw)
        && let Err(error) = prlimit(Some(pid), Resource::Nofile, soft(*old))
    {
        tracing::debug!(%error, "cannot reset the open file limit of a child process");
    }
    Ok(child)
}

/// Lowers the daemon's limit for the first concurrent spawn, and restores it after the last.
fn change(by: i32, old: Option<u64>) {
    let mut starting = SPAWNS_IN_PROGRESS.lock();
    let before = *starting;
    *starting = before.saturating_add_signed(by);
    let limit = match (before, *starting) {
        (0, _) => soft(old),
        (_, 0) => soft(getrlimit(Resource::Nofile).maximum),
        _ => return,
    };

    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::debug!(%error, "cannot change the open file limit");
    }
}

fn soft(current: Option<u64>) -> Rlimit {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    Rlimit { current, maximum }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    #[test]
    fn concurrent_spawns_inherit_original_limit() {
        const OLD_LIMIT: u64 = 3_000;
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, soft(maximum)).expect("as the daemon does");
        assert!(maximum.is_none_or(|most| most > OLD_LIMIT), "{maximum:?}");
        set_file_limit(Some(OLD_LIMIT));
        let start = || {
            let mut command = Command::new("sh");
            command.args(["-c", "ulimit -S -n"]).stdout(Stdio::piped());
            let child = spawn(&mut command, 10).expect("a shell");
            let output = child.wait_with_output().expect("its output");
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        };
        let found = std::thread::scope(|scope| {
            let each = || (0..20).map(|_| start()).collect::<Vec<_>>();
            let threads = [0; 4].map(|_| scope.spawn(each));
            threads.map(|thread| thread.join().expect("no panic"))
        });
        assert!(
            found.iter().flatten().all(|limit| limit == "3000"),
            "{found:?}"
        );
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
