//! Components that sleep and wake with their project. `node::sleep` decides when.

use std::ops::RangeInclusive;
use std::time::Duration;

use maelstrom_base::id::ProjectName;

use crate::component::Component;
use crate::reader::{Errors, Object};

/// The allowed idle times of a project. Nodes sample its use twice per second.
pub const SLEEP_AFTER_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(365 * 24);

/// The longest wait for a service that cannot begin its start, such as for lack of memory. One that
/// has begun gets its start timeout.
pub const WAKE_TIMEOUT: Duration = Duration::from_secs(60);

impl Component {
    pub fn sleeps_with_project(&self) -> bool {
        self.sleeps_with().is_some()
    }

    /// The project with which the component sleeps and wakes.
    pub fn sleeps_with(&self) -> Option<&ProjectName> {
        self.sleep_after.and(self.project.as_ref())
    }

    pub(super) fn check_sleep(&self, top: &Object<'_>, e: &mut Errors) {
        if self.sleep_after.is_none() {
            return;
        }

        let one_node = "is not supported in a project that sleeps, which runs on one node";
        let unseen =
            "is not supported in a project that sleeps, because its traffic cannot wake it";
        let (field, problem, allowed) = if self.is_global {
            let allowed = "a number of replicas, or `--idle never`";
            ("instances.global", one_node, allowed)
        } else if self.spans_nodes() {
            let allowed = "instances that fit on one node, or `--idle never`";
            ("instances.per_node", one_node, allowed)
        } else if self.workload.publishes_ports() {
            let allowed = "a `tcp` event source instead, or `--idle never`";
            ("publish", unseen, allowed)
        } else if self.network.as_deref() == Some("host") {
            ("network", unseen, "another network, or `--idle never`")
        } else if self.queue_limit == 0 {
            let problem = "is too small to queue the request that wakes the project";
            ("queue", problem, "at least 1, or `--idle never`")
        } else {
            return;
        };
        top.get(field).reject(e, problem, allowed);
    }
}
