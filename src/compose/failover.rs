//! Translates a project's `failover` setting.

use std::time::Duration;

use maelstrom_model::failover::LEASE_RANGE;
use maelstrom_model::units::parse_duration;

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::setting::Setting;
use super::yaml::Node;

impl ComposeFiles {
    /// The duration of the project's lease. `top` has the top-level keys.
    pub(super) fn failover_lease(&self, top: &Node, diagnostics: &Diagnostics) -> Option<Duration> {
        let setting = Setting::find(self.failover.as_deref(), top, "failover")?;
        let lease = parse_duration(setting.text).ok();
        let lease = lease.filter(|lease| LEASE_RANGE.contains(lease));
        if lease.is_none() && setting.text != "off" {
            let valid = "`off`, or a duration from 1m to 1h, such as 5m";
            setting.refuse("failover time", valid, diagnostics);
        }
        lease
    }
}
