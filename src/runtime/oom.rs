//! Reads the OOM kill counter of a cgroup.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// How long an instance must survive an OOM kill for the victim to count as a child process.
pub(super) const SURVIVAL_TIME: Duration = Duration::from_secs(2);

/// Reads the counter from `memory.events` (cgroup v2) or `memory.oom_control` (cgroup v1).
pub(super) fn kills(file: &Path) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix("oom_kill "))?
        .parse()
        .ok()
}
