//! Translates a project's `failover` setting.

use std::time::Duration;

use maelstrom_model::failover::LEASE_RANGE;
use maelstrom_model::units::parse_duration;

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::yaml::Node;

impl ComposeFiles {
    /// The duration of the project's lease. `top` has the top-level keys.
    pub(super) fn failover_lease(&self, top: &Node, diagnostics: &Diagnostics) -> Option<Duration> {
        let in_file = top.get("x-maelstrom.failover");
        let text = match (&self.failover, in_file) {
            (Some(flag), _) => flag,
            (None, node) => node?.text().unwrap_or("a map or list"),
        };

        let lease = parse_duration(text).ok();
        if lease.is_some_and(|lease| LEASE_RANGE.contains(&lease)) {
            return lease;
        }

        // An empty variable leaves the default.
        if !["off", ""].contains(&text) {
            let problem = format!(
                "invalid failover time ({text}); use `off`, or a duration from 1m to 1h, such as 5m"
            );
            match in_file {
                Some(node) if self.failover.is_none() => diagnostics.error(node, problem),
                _ => diagnostics.fail(problem),
            }
        }
        None
    }

    /// Whether the files set the project's failover time.
    pub fn sets_failover(&self) -> bool {
        self.root.get("x-maelstrom.failover").is_some()
    }
}
